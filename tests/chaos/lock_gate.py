"""Controls whether the faulted machine holds a lock that other machines want.

A mount that loses a lock discards the holder's buffered data. The oracle can therefore require that a silent mount
loses nothing only if the mount held no shared lock. The runner and the workloads communicate through the machine's
/tmp.
"""

import contextlib
import fcntl
import functools
import time
from collections.abc import Callable, Iterator
from pathlib import Path

from machines import Machines
from oplog import STOP, Here

GATE, PAUSE, HOLD, HOLDING = (f"tmp/locks-{name}" for name in ("gate", "pause", "hold", "holding"))
ROOT = Path("/")
LIMIT = 120.0
# The mount releases the lock of a closed descriptor shortly after close returns.
RELEASE = 0.5


def gated(load: Callable[[Here], None]) -> Callable[[Here], None]:
    """Wraps a workload that takes shared locks, so that `paused` can suspend it."""

    @functools.wraps(load)
    def step(here: Here) -> None:
        with (ROOT / GATE).open("a") as gate:
            fcntl.flock(gate, fcntl.LOCK_SH)
            if not (ROOT / PAUSE).exists():
                load(here)

    return step


def wait_if_held() -> None:
    """Called by a workload that holds a shared lock. Blocks while `held` is active."""
    while (ROOT / HOLD).exists() and not STOP.exists():
        (ROOT / HOLDING).touch()
        time.sleep(0.1)


def is_idle(tree: Path) -> bool:
    with (tree / GATE).open("a") as gate:
        try:
            fcntl.flock(gate, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            return False
    return True


@contextlib.contextmanager
def paused(tree: Path) -> Iterator[bool]:
    """Keeps a machine from taking shared locks. Yields False if its workloads did not pause in time."""
    (tree / PAUSE).touch()
    try:
        idle = Machines.wait(lambda: is_idle(tree), LIMIT)
        time.sleep(RELEASE)
        yield idle
    finally:
        (tree / PAUSE).unlink()


@contextlib.contextmanager
def held(tree: Path) -> Iterator[bool]:
    """Makes a machine hold a shared lock. Yields False if it did not get the lock in time."""
    (tree / HOLDING).unlink(missing_ok=True)
    (tree / HOLD).touch()
    try:
        yield Machines.wait((tree / HOLDING).exists, LIMIT)
    finally:
        (tree / HOLD).unlink()
