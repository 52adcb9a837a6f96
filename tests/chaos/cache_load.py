"""A workload that keeps a small cache directory full, and the check of its results."""

import contextlib
import os
import random
import time
from collections.abc import Iterator

import rules
from history import Fault, Op
from oplog import HOME, Here, op

DIRECTORY = HOME / "cache"
SETUP = f"mkdir {DIRECTORY} && setfattr -n user.kos.cache -v bytes=8M {DIRECTORY}"
KINDS = ("cache-load", "cache-store")
KEYS = 100
BLOCK_BYTES = 300_000


def caches(here: Here) -> None:
    """Loads a random block, and stores it after a miss."""
    key = str(random.randrange(KEYS))
    block = random.Random(key).randbytes(BLOCK_BYTES)
    with op("cache-load", key) as got, contextlib.suppress(FileNotFoundError):
        got.append("hit" if (DIRECTORY / key).read_bytes() == block else "corrupt")
    if not got:
        temporary = DIRECTORY / f"{here.machine}.{time.monotonic_ns()}"
        with op("cache-store", key), temporary.open("wb") as file:
            file.write(block)
            file.flush()
            os.fsync(file)
            temporary.rename(DIRECTORY / key)


def violations(ops: list[Op], faults: list[Fault]) -> Iterator[str]:
    """A cache never returns wrong data. Its data has no redundancy, so calls may fail, but only during a fault."""
    for call in ops:
        has_failed = call.answer.startswith("!") and not rules.during(faults, call.start, call.end)
        if call.kind in KINDS and (call.answer == "corrupt" or has_failed):
            yield f"cache: {call}"
