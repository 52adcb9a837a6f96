#!/usr/bin/env python3
"""Files that are created in a second with the metadata on three machines, by turns with three that have an earlier build."""

import argparse
import contextlib
import shutil
import statistics
import tempfile
from collections.abc import Iterator
from pathlib import Path

from machines import Machines

TURNS = 15
# So many programs make empty files for two seconds, each in a directory of its own. It says how many in a second.
CREATE = """
import multiprocessing, os, sys, tempfile, time
def create(_):
    home, count, began = tempfile.mkdtemp(dir="/kos/mem"), 0, time.monotonic()
    while time.monotonic() < began + 2:
        os.close(os.open(f"{home}/{count}", os.O_CREAT | os.O_WRONLY))
        count += 1
    return count / (time.monotonic() - began)
print(sum(multiprocessing.Pool(int(sys.argv[1])).map(create, range(int(sys.argv[1])))))
"""


@contextlib.contextmanager
def cluster(before: Path | None) -> Iterator[Machines]:
    directory = Path(tempfile.mkdtemp(prefix="kos-creates."))
    machines = Machines(directory, 3, before)
    try:
        machines.run("machines", 0)
        for machine in machines.all:
            machines.boot(machine)
            machines.exchange(machine)
        machines.join()
        yield machines
    finally:
        machines.end()
        shutil.rmtree(directory)


def rate(machines: Machines, machine: int, programs: int) -> float:
    return float(machines.run("on", machine, "python3", "-c", CREATE, programs).stdout)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("before", type=Path, help="programs of the earlier build")
    with cluster(parser.parse_args().before) as old, cluster(None) as new:
        print(f"{'on':18}{'programs':>9}{'before':>8}{'now':>8}{'ratio':>7}")
        for machine, name in ((1, "the leader"), (2, "another machine")):
            for programs in (1, 8):
                turns = [[rate(one, machine, programs) for one in (old, new)] for _ in range(TURNS)]
                before, now = map(statistics.median, zip(*turns, strict=True))
                print(f"{name:18}{programs:9}{before:8.0f}{now:8.0f}{now / before:7.2f}", flush=True)


if __name__ == "__main__":
    main()
