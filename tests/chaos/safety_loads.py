"""Workloads that depend on buffered data, locks and job output surviving a fault."""

import fcntl
import os
import random
import subprocess
import time

import lock_gate
from oplog import HOME, STOP, Here, op
from records import JOB_LINES, RECORD_BYTES, record, summarize

# The job neither syncs nor closes its result, so it exits with 0 even if its buffered output was discarded.
JOB = (
    "import os, time; out = os.open(os.environ['KOS_RESULT'] + '/out', os.O_CREAT | os.O_WRONLY | os.O_TRUNC); "
    f"[(os.write(out, b'%d\\n' % n), os.write(1, b'%d\\n' % n), time.sleep(0.4)) for n in range({JOB_LINES})]"
)


def journals(here: Here) -> None:
    """Writes records to a locked file that no other machine writes or locks, and seldom calls fsync."""
    name, written = f"{here.machine}.{time.monotonic_ns()}", 0
    with op("journal-open", name) as got:
        file = os.open(HOME / "journals" / name, os.O_CREAT | os.O_WRONLY)
    if got:
        return
    with op("journal-lock", name) as got:
        fcntl.flock(file, fcntl.LOCK_EX)
    length = random.randint(20, 60)
    while not got and written < length and not STOP.exists():
        with op("journal-write", name, str(written + 1)) as got:
            os.pwrite(file, record(name, written), written * RECORD_BYTES)
            written += 1
        if not got and random.random() < 0.02:
            with op("journal-sync", name, str(written)) as got:
                os.fsync(file)
        time.sleep(0.2)
    with op("journal-close", name, str(written)):
        os.close(file)


def followers(here: Here) -> None:
    """Reads a machine's newest journal, as `tail -f` would. A reader must not cost the writer any data."""
    time.sleep(random.uniform(0.5, 1.0) * here.machines)
    writer, found = random.randint(1, here.machines), list[str]()
    with op("list"):
        found = [name for name in os.listdir(HOME / "journals") if name.startswith(f"{writer}.")]
    if found:
        name = max(found, key=lambda name: int(name.split(".")[1]))
        with op("follow", name) as got:
            got.append(summarize(name, (HOME / "journals" / name).read_bytes()))


@lock_gate.gated
def guarded(_: Here) -> None:
    """Increments a counter that a separate lock file protects. After a lost lock, the update must fail."""
    with op("count", "guarded") as got, (HOME / "guard").open("rb", 0) as guard:
        fcntl.flock(guard, fcntl.LOCK_EX)
        count = int((HOME / "guarded").read_bytes()) + 1
        lock_gate.wait_if_held()
        with (HOME / "guarded").open("r+b", 0) as file:
            file.write(b"%9d" % count)
            os.fsync(file.fileno())
        got.append(str(count))


def results(here: Here) -> None:
    """Submits a job that writes its result and its standard output over four seconds."""
    time.sleep(random.uniform(2, 5) * here.machines)
    with op("result") as got:
        command = ["kos", "submit", "--", "/usr/bin/python3", "-c", JOB]
        got.append(subprocess.run(command, check=True, capture_output=True, text=True).stdout.split()[-1])
