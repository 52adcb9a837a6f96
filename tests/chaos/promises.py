"""What was promised and not kept, as far as the operations of all machines and the files that are left tell."""

import bisect
import itertools
import math
from collections import Counter, defaultdict
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import cache_load
import rules
import trees
from history import Fault, Op, tag_of

# What a program that found another one's work gets, whatever happens to machines.
RACES = {"claim": ("!EEXIST",), "check": ("!ENOENT",)}


class Zone(NamedTuple):
    """When a value was there for certain."""

    start: float
    end: float
    value: str

    def __str__(self) -> str:
        return f"{self.value} (there {self.start:.2f} to {self.end:.2f})"


def linearizable(key: str, ops: list[Op]) -> Iterator[str]:
    """Gibbons and Korach: a value is there from the first end to the last start of what wrote or saw it. No two such times
    overlap, and none has all of another value's operations in it."""
    seen: dict[str, list[tuple[float, float, bool]]] = defaultdict(list)
    for op in ops:
        if op.kind == "write":
            seen[op.value].append((op.start, op.end if op.is_done() else math.inf, True))
        elif op.is_done():
            seen[op.answer].append((op.start, op.end, False))
    there, brief = list[Zone](), list[Zone]()
    for value, times in seen.items():
        if value == "0" or ":0:" in value:
            times.append((-math.inf, -math.inf, True))
        written = [start for start, _, is_write in times if is_write]
        first, last = min(end for _, end, _ in times), max(start for start, _, _ in times)
        if not written:
            yield f"{key}: {value} was read at {first:.2f} and never written"
        elif first < written[0]:
            yield f"{key}: {value} was read before it was written"
        elif first < math.inf:
            (there if first < last else brief).append(Zone(min(first, last), max(first, last), value))
    there.sort()
    for one, next_one in itertools.pairwise(there):
        if next_one.start < one.end:
            yield f"{key}: an older value came back: {one}, {next_one}"
    for zone in brief:
        at = bisect.bisect(there, zone) - 1
        if at >= 0 and zone.end < there[at].end:
            yield f"{key}: a value was lost: {zone} within {there[at]}"


class Check:
    """`files` is a copy of what the machines shared, made at the end."""

    def __init__(self, ops: list[Op], faults: list[Fault], files: Path, began: float) -> None:
        self.ops, self.faults, self.files, self.began = ops, faults, files, began
        self.by: dict[str, list[Op]] = defaultdict(list)
        for op in ops:
            self.by[op.kind].append(op)

    def all(self) -> list[str]:
        parts = (
            self.registers(), self.errors(), self.appends(), self.locks(), self.large(),
            self.names(), self.jobs(), self.programs(),
            rules.journals(self.ops, self.faults, self.files / "journals"),
            rules.results(self.ops, self.faults, self.files / "results"),
            trees.violations(self.ops, self.faults, self.files / "trees"),
            cache_load.violations(self.ops, self.faults),
        )  # fmt: skip
        return list(itertools.chain(*parts))

    def registers(self) -> Iterator[str]:
        registers: dict[str, list[Op]] = defaultdict(list)
        for op in self.ops:
            if op.kind in ("read", "write"):
                registers[op.key].append(op)
        for key, ops in registers.items():
            yield from linearizable(key, ops)

    def errors(self) -> Iterator[str]:
        """Rules 2 and 5. The errors of journals and caches have their own checks."""
        for op in self.ops:
            if not op.answer.startswith("!") or op.kind.startswith(("journal-", "cache-")):
                continue
            is_due = op.answer in RACES.get(op.kind, ()) or self.is_of_killed_mount(op)
            rule = rules.error_rule(op.kind, op.machine, rules.during(self.faults, op.start, op.end))
            if rule and not is_due:
                yield f"{rule}: an error: {op}"

    def made(self, tag: str) -> float:
        return int(tag.split(":")[1]) / 1e9 - self.began

    def is_of_killed_mount(self, op: Op) -> bool:
        """A file that was open there stays dead, when the machine has a mount again."""
        kills = (fault for fault in self.faults if fault.name == "kill-mount" and fault.hits(op.machine))
        is_dead = (op.kind, op.answer) == ("held", "!ENOTCONN")
        return is_dead and any(self.made(op.value) < kill.end and kill.start < op.end for kill in kills)

    def appends(self) -> Iterator[str]:
        lines = Counter((self.files / "log").read_text(errors="replace").splitlines())
        known = {op.value: op for op in self.by["append"]}
        for line, times in lines.items():
            if times > 1 or line not in known:
                yield f"append: {line} is there {times} times"
        for line, op in known.items():
            if op.is_done() and line not in lines:
                yield f"append: {line} is lost, {op}"

    def locks(self) -> Iterator[str]:
        for how in ("flock", "lockf", "guarded"):
            counts = [op for op in self.by["count"] if op.key == how]
            told = Counter(op.answer for op in counts if op.is_done())
            for number, times in told.items():
                if times > 1:
                    yield f"{how}: {number} was counted {times} times"
            value = int((self.files / how).read_text())
            if not len(told) <= value <= len(counts):
                yield f"{how}: {value} after {len(told)} answers to {len(counts)}"

    def large(self) -> Iterator[str]:
        for op in self.by["check"]:
            if op.is_done() and op.answer != "same":
                yield f"large: {op}"

    def is_excused(self, tag: str, got: str | None) -> bool:
        """Rule 1: a closed file may be incomplete only after a power cut of all machines."""
        if "c:" not in tag or not str(got).startswith(("part", "empty")):
            return False
        return rules.unsynced_at_power_cut(self.faults, self.made(tag))

    def met_power_cut(self, op: Op) -> bool:
        """All machines lost power before anybody's fsync had made it stable."""
        return any(not fault.machine and fault.start - 1 < op.end < fault.start + 1 for fault in self.faults)

    def names(self) -> Iterator[str]:
        for op in self.by["held"]:
            if op.is_done() and op.answer != op.value and not self.is_excused(op.value, op.answer):
                yield f"an open file has other bytes: {op}"
        for key, times in Counter(op.key for op in self.by["claim"] if op.is_done()).items():
            if times > 1:
                yield f"claim: {key} was made {times} times"
        there: dict[str, tuple[str | None, Op]] = {}
        unsure = set[str]()
        for op in self.ops:
            if op.kind not in ("create", "sync", "rename", "link", "unlink"):
                continue
            if not op.is_done() or op.kind != "sync" and self.met_power_cut(op):
                unsure |= {op.key, op.value}
                continue
            makes = op.kind in ("create", "sync")
            tag = op.value if makes else there[op.key][0] if op.key in there else None
            there[op.key] = (None if op.kind in ("rename", "unlink") else tag, op)
            if op.kind in ("rename", "link"):
                there[op.value] = (tag, op)
        found = {path.name: tag_of(path.read_bytes()) for path in (self.files / "names").glob("[0-9]*")}
        for name, (tag, op) in there.items():
            got = found.get(name)
            if got != tag and name not in unsure and not (tag and self.is_excused(tag, got)):
                yield f"names: {name} is {got}, not {tag}: {op}"
        for name, got in found.items():
            if got.startswith(("mixed", "other")):
                yield f"names: {name} has other bytes: {got}"

    def jobs(self) -> Iterator[str]:
        tasks = Counter(path.name.split(".")[0] for path in (self.files / "jobs").iterdir())
        for path in (self.files / "jobs").iterdir():
            beats = [line.split() for line in path.read_text(errors="replace").splitlines()]
            own = sorted((beat for beat in beats if len(beat) == 3), key=lambda beat: beat[0].zfill(16))
            attempts = [beat[1] for beat in own]
            if attempts != sorted(attempts):
                yield f"jobs: two attempts of {path.name} ran at once: {beats}"
            if len(own) < len(beats) or "7" not in [beat[2] for beat in own]:
                yield f"jobs: {path.name} has other bytes, or not all of its own: {beats}"
        for op in self.by["submit"]:
            if op.is_done() and tasks[op.answer] < 3 and not self.met_power_cut(op):
                yield f"jobs: {op.answer} did not run, {op}"

    def programs(self) -> Iterator[str]:
        for op in self.by["died"]:
            if not any(fault.hits(op.machine) and fault.start < op.start < fault.end + 5 for fault in self.faults):
                yield f"{op.key} died on {op.machine} at {op.start:.2f}: {op.value}"


GROUPS = {
    "files": ("read", "write", "append", "create", "sync", "rename", "link", "unlink"),
    "locks": ("count",),
    "maps": ("write",),
    "caches": cache_load.KINDS,
}


def standstills(ops: list[Op], faults: list[Fault], machines: list[int]) -> Iterator[str]:
    """A table: for how long programs on the other machines had no answer at each fault."""
    yield f"{'at':>6} {'fault':18}{'machine':8}{'until all is well':>18}" + "".join(f"{name:>7}" for name in GROUPS)
    for fault in faults:
        near = [op for op in ops if fault.start - 1 < op.end and op.start < fault.end and op.machine != fault.machine]
        # These are answered from memory for a while.
        near, gaps = [op for op in near if not op.key.startswith("seen")], []
        for group, kinds in GROUPS.items():
            fits = [
                op for op in near
                if op.kind in kinds and op.is_done() and op.key.startswith("slot") == (group == "maps")
            ]  # fmt: skip
            ends = [sorted(op.end for op in fits if op.machine == machine) for machine in machines]
            gaps.append(max((b - a for of in ends for a, b in itertools.pairwise(of)), default=0.0))
        who = str(fault.machine or "all")
        took = fault.end - fault.start
        yield f"{fault.start:6.1f} {fault.name:18}{who:8}{took:18.1f}" + "".join(f"{gap:7.1f}" for gap in gaps)
