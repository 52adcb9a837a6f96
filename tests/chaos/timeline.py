"""What the logs of all machines say, in one file and with the times at which they said it: a power cut takes their own ends."""

import contextlib
import threading
import time
from collections import Counter

from machines import STATE, Machines

LOGS = "log/fabricd.log", "log/mount.log", "first/log/events"
PERIOD = 0.1


def follow(machines: Machines, began: float) -> None:
    read = Counter[tuple[int, str]]()
    with (machines.directory / "timeline").open("w", buffering=1) as timeline:
        while True:
            for machine in machines.all:
                for log in LOGS:
                    # It is off, or has no such log yet.
                    with contextlib.suppress(OSError), open(f"{machines.root(machine)}{STATE}/{log}", "rb") as file:
                        file.seek(min(read[machine, log], file.seek(0, 2)))
                        new, read[machine, log] = file.read().replace(b"\0", b""), file.tell()
                        for line in new.decode(errors="replace").splitlines():
                            print(f"{time.monotonic() - began:6.1f} {machine} {line}", file=timeline)
            time.sleep(PERIOD)


def start(machines: Machines, began: float) -> None:
    """It goes on until the run ends."""
    threading.Thread(target=follow, args=(machines, began), daemon=True).start()
