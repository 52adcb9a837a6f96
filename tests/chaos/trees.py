"""A workload that fills new directories, where creates are deferred, and the check of what it leaves behind."""

import os
import random
import time
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path

import rules
from history import Fault, Op, body
from oplog import HOME, Here, op

FILES = 6


def trees(here: Here) -> None:
    """Writes a few files into a new directory, with `user.kos.names=buffered` or without, and lists another one."""
    name = f"{here.machine}.{time.monotonic_ns()}.{random.choice(('committed', 'buffered'))}"
    directory = HOME / "trees" / name
    with op("tree", name) as got:
        directory.mkdir()
        if name.endswith("buffered"):
            set_buffered(directory)
    for number in range(FILES):
        if got:
            return
        tag = f"{number}:{time.monotonic_ns()}:{random.choice((120, 3000, 9000))}"
        path = path_of(directory, tag)
        with op("tree-file", name, tag) as got:
            if path.parent != directory:
                path.parent.mkdir()
            with path.open("xb", 0) as file:
                file.write(body(tag))
    with op("list") as got:
        name = max(os.listdir(HOME / "trees"), key=lambda name: int(name.split(".")[1]), default=name)
    if not got:
        with op("tree-list", name) as got:
            got.append(str(len(os.listdir(HOME / "trees" / name))))
    time.sleep(0.1 * here.machines)


def path_of(directory: Path, tag: str) -> Path:
    """One file has a subdirectory to itself, so that a queued mkdir meets the faults too."""
    return directory / "sub" / tag if tag.startswith("3:") else directory / tag


def set_buffered(directory: Path) -> None:
    os.setxattr(directory, "user.kos.names", b"buffered")


def violations(ops: list[Op], faults: list[Fault], copy: Path) -> Iterator[str]:
    closed: dict[str, list[Op]] = defaultdict(list)
    for write in ops:
        if write.kind == "tree-file" and write.is_done() and not rules.unsynced_at_power_cut(faults, write.end):
            closed[write.key].append(write)
    for name, writes in closed.items():
        yield from lost_files(writes, faults, copy / name)
    for listing in ops:
        if listing.kind == "tree-list" and listing.is_done():
            due = [write for write in closed[listing.key] if write.end < listing.start and not risks(write, faults)]
            if int(listing.answer) < len(due):
                yield f"a listing missed some of {len(due)} closed files: {listing}"


def risks(write: Op, faults: list[Fault]) -> list[Fault]:
    """Returns the faults that may have kept a closed file from reaching the leader."""
    near = rules.during(faults, write.start, write.end) if write.key.endswith("buffered") else []
    return [fault for fault in near if fault.hits(write.machine)]


def lost_files(writes: list[Op], faults: list[Fault], directory: Path) -> Iterator[str]:
    """A closed file is complete. Only buffered files may vanish, and only together with those written after them."""
    vanished = None
    for write in writes:
        path = path_of(directory, write.value)
        if not path.exists():
            vanished = write
            if not any(fault.may_discard(write.machine) for fault in risks(write, faults)):
                yield f"rule 1: a closed file is missing: {write}"
        elif path.read_bytes() != body(write.value):
            yield f"rule 1: a closed file is incomplete: {write}"
        elif vanished and not any(fault.may_lose_locks for fault in risks(vanished, faults)):
            yield f"a buffered file vanished although a later one survived: {vanished}"
