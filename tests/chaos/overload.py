"""Overloads the host with processes that compute, fork and sync. Busy loops alone do not delay the cluster enough."""

import contextlib
import os
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

WORKERS_PER_CORE = 54


def compute(_: Path) -> None:
    sum(range(1_000_000))


def fork(_: Path) -> None:
    subprocess.run(["sh", "-c", "ls /usr/bin | sort"], stdout=subprocess.DEVNULL, check=True)


def sync(directory: Path) -> None:
    with tempfile.TemporaryFile(dir=directory, buffering=0) as file:
        file.write(os.urandom(1 << 20))
        os.fsync(file.fileno())


STEPS = compute, fork, sync


@contextlib.contextmanager
def running(directory: Path) -> Iterator[None]:
    """`directory` must be on the disk that holds the machines' disk images."""
    workers = list[subprocess.Popen[bytes]]()
    try:
        for index in range(WORKERS_PER_CORE * len(os.sched_getaffinity(0))):
            command = [sys.executable, __file__, str(index % len(STEPS)), str(directory), str(os.getpid())]
            # The scheduler may divide the processors by session, so each worker gets its own.
            workers.append(subprocess.Popen(command, stdin=subprocess.DEVNULL, start_new_session=True))
        yield
        if failed := sum(worker.poll() is not None for worker in workers):
            raise RuntimeError(f"{failed} overload workers exited early")
    finally:
        for worker in workers:
            worker.kill()
        for worker in workers:
            worker.wait()


if __name__ == "__main__":
    # A worker also stops if the runner is killed.
    while os.getppid() == int(sys.argv[3]):
        STEPS[int(sys.argv[1])](Path(sys.argv[2]))
