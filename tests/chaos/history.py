"""What programs said of their operations, and of the bytes that they wrote and read."""

import math
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple


class Op(NamedTuple):
    """One operation. Without an end nobody has answered it."""

    machine: int
    kind: str
    key: str
    value: str
    start: float
    end: float
    answer: str

    def is_done(self) -> bool:
        return self.end < math.inf and not self.answer.startswith("!")


class Fault(NamedTuple):
    """What happened to a machine, or to all where that is 0, until all was well again."""

    name: str
    machine: int
    start: float
    end: float
    # Machines whose mount was killed, stopped or lost power.
    crashed: frozenset[int] = frozenset()
    # Machines whose mount may have lost contact with the leader.
    silent: frozenset[int] = frozenset()
    # A silent machine may have lost a lock, and with it all its buffered data.
    may_lose_locks: bool = False

    def hits(self, machine: int) -> bool:
        """Whether programs there may see errors."""
        return machine in self.crashed or machine in self.silent

    def may_discard(self, machine: int) -> bool:
        """Whether the machine may lose data that was neither closed nor synced."""
        return machine in self.crashed or (machine in self.silent and self.may_lose_locks)


def body(tag: str) -> bytes:
    """The bytes of a file: its tag NAME:TIME:SIZE again and again."""
    line, size = tag.encode() + b"\n", int(tag.rsplit(":", 1)[1])
    return (line * (size // len(line) + 1))[:size]


def tag_of(data: bytes) -> str:
    """The tag of a file's bytes, or what else they are."""
    if not data:
        return "empty"
    tag = data.split(b"\n", 1)[0].decode(errors="replace")
    try:
        whole = body(tag)
    except (ValueError, IndexError):
        return f"other-bytes-{data[:40].hex()}"
    if whole == data:
        return tag
    return f"{'part' if whole.startswith(data) else 'mixed'}-{len(data)}-of-{tag}"


def lines(path: Path) -> Iterator[list[str]]:
    """The words of each whole line: a machine may lose power while one is written."""
    for line in path.read_text(errors="replace").splitlines():
        words = line.split()
        if len(words) == 6:
            yield words


def history(logs: dict[int, Path], began: float) -> list[Op]:
    """Of each machine, in the order in which they began."""
    ops = {}
    for machine, path in logs.items():
        for kind, key, value, start, end, answer in lines(path):
            ended = math.inf if end == "-" else float(end) - began
            # The last line of each counts.
            op = Op(machine, kind, key, value, float(start) - began, ended, answer)
            ops[machine, kind, key, value, start] = op
    return sorted(ops.values(), key=lambda op: op.start)
