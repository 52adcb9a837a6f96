"""The operation log that the workloads write to standard output and that history.py reads."""

import contextlib
import errno
import os
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

HOME = Path("/kos/mem/chaos")
STOP = Path("/tmp/stop")


class Here(NamedTuple):
    """The workload's machine, the number of machines, and whether the `names` workload calls fsync."""

    machine: int
    machines: int
    syncs: bool


@contextlib.contextmanager
def op(kind: str, key: str = "-", value: str = "-") -> Iterator[list[str]]:
    """Logs an operation before and after it runs. The yielded list receives its result or its error."""
    start, got = time.monotonic(), list[str]()
    os.write(1, f"{kind} {key} {value} {start:.5f} - -\n".encode())
    try:
        yield got
    except (OSError, subprocess.SubprocessError) as error:
        number = getattr(error, "errno", None) or 0
        got[:] = ["!" + errno.errorcode.get(number, type(error).__name__)]
        time.sleep(0.2)
    answer = got[0] if got else "ok"
    os.write(1, f"{kind} {key} {value} {start:.5f} {time.monotonic():.5f} {answer}\n".encode())
