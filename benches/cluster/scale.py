#!/usr/bin/env python3
"""Measures how throughput grows with the machines, in a scale model whose links are slowed until they limit it.

The disks are RAM. Results are in links: the file data moved per second, divided by what one link carries. One NFS
server cannot exceed 1. Run this as root on an idle host.
"""

import argparse
import os
import shutil
import signal
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from typing import NamedTuple

import chart
import nfs
import peers
from small_files import PYTHON
from testbed import HERE, LEADER, BenchmarkError, Testbed, busy_seconds, link_rate, machines

# The directory or URL of each system, and a program that shows whether it is installed.
SYSTEMS = {
    "kosfs": ("/kos/mem", "sh"),
    "MooseFS": ("/mnt/moosefs", "mfsmaster"),
    "NFS": (nfs.TARGETS["NFS"], "ganesha.nfsd"),
}
RAM_DISK = """
mount -t tmpfs memory /srv; mkfs.ext4 -q -m 0 -E nodiscard /srv/disk 4G
mkdir -p /var/lib/kosfs; mount -o loop /srv/disk /var/lib/kosfs; rmdir /var/lib/kosfs/lost+found
"""
PHOTO_BYTES = 110_000
# The time in which kosfs packs the photos.
SETTLE_SECONDS = 60
FAILED = "All read, one machine has failed"


class Work(NamedTuple):
    action: str
    # The directory that each machine uses.
    directories: dict[int, str]
    files: int
    size: int
    threads: int = 1


class Result(NamedTuple):
    links: float
    cpu_seconds: float


class Model:
    def __init__(self, testbed: Testbed, system: str, count: int, mbit: int) -> None:
        self.testbed, self.system, self.count, self.mbit = testbed, system, count, mbit
        self.target = SYSTEMS[system][0]

    def start(self, cleanup: ExitStack) -> None:
        everyone = range(1, self.count + 1)
        for machine in everyone:
            for script in "nfs_load.py", "scale_load.py":
                shutil.copy(HERE / script, self.testbed.host_path(machine, "/tmp"))
        if self.system == "kosfs":
            for machine in everyone:
                self.testbed.on(machine, "sh", "-ec", RAM_DISK)
            self.testbed.call("form", self.count, "--tier-ram", "64M")
            time.sleep(10)
        elif self.system == "MooseFS":
            peers.start(self.testbed, ["moosefs"], 0, in_memory=True, count=self.count)
            for machine in everyone:
                cleanup.enter_context(peers.mounted(self.testbed, "moosefs", machine, self.target))
        else:
            self.testbed.on(LEADER, "sh", "-ec", f"mount -t tmpfs memory /srv; {nfs.START_SERVER}")
        self.testbed.slow_links(self.count, self.mbit)

    def measure(self, work: Work) -> Result:
        if work.action == "write":
            for machine, directory in work.directories.items():
                where = (LEADER, "/srv") if self.system == "NFS" else (machine, self.target)
                self.testbed.on(where[0], "mkdir", f"{where[1]}/{directory}")
        start = time.time() + 1 + 0.2 * len(work.directories)

        def load(machine: int) -> float:
            arguments = self.target, work.action, work.directories[machine], *work[2:], start
            return float(self.testbed.on(machine, PYTHON, "/tmp/scale_load.py", *arguments))

        with ThreadPoolExecutor(self.count) as pool:
            ends = pool.map(load, work.directories)
            time.sleep(max(0, start - time.time()))
            before, seconds = busy_seconds(), max(ends) - start
        moved = len(work.directories) * work.files * work.size
        return Result(moved / seconds / link_rate(self.mbit), busy_seconds() - before)

    def run(self) -> dict[str, Result]:
        is_nfs = self.system == "NFS"
        # The NFS server's own programs would bypass its link. Its clients move less data, because they share the link.
        clients = range(1 + is_nfs, self.count + 1)
        size = max(1, int(5 * link_rate(self.mbit) / (len(clients) if is_nfs else 1)) >> 22) << 22
        photos = size // 4 // PHOTO_BYTES

        def neighbours(prefix: str, distance: int) -> dict[int, str]:
            return {machine: f"{prefix}{clients[(at + distance) % len(clients)]}" for at, machine in enumerate(clients)}

        results = {"All write large files": self.measure(Work("write", neighbours("large", 0), 1, size))}
        results["All read different files"] = self.measure(Work("read", neighbours("large", 1), 1, size))
        self.measure(Work("write", {2: "model"}, 1, 4 * size))
        readers = {machine: "model" for machine in clients if machine != 2}
        results["All read one model"] = self.measure(Work("read", readers, 1, 4 * size))
        results["All write photos"] = self.measure(Work("write", neighbours("photos", 0), photos, PHOTO_BYTES, 8))
        time.sleep(SETTLE_SECONDS if self.system == "kosfs" else 0)
        results["All read photos"] = self.measure(Work("read", neighbours("photos", 1), photos, PHOTO_BYTES, 8))
        if self.system == "kosfs":
            self.testbed.call("halt", self.count)
            time.sleep(15)
            survivors = {machine: name for machine, name in neighbours("large", 2).items() if machine != self.count}
            results[FAILED] = self.measure(Work("read", survivors, 1, size))
        return results


def print_table(count: int, results: dict[str, dict[str, Result]]) -> None:
    print(f"\n| {count} machines | {' | '.join(results)} |\n|---|{'--:|' * len(results)}")
    for row in dict.fromkeys(row for rows in results.values() for row in rows):
        found = (rows.get(row) for rows in results.values())
        cells = (f"{result.links:.1f} ({result.cpu_seconds:.0f})" if result else "" for result in found)
        print(f"| {row} | {' | '.join(cells)} |", flush=True)


def draw(count: int, mbit: int, results: dict[str, dict[str, Result]]) -> str:
    rows = [row for row in next(iter(results.values())) if row != FAILED]
    panels = [chart.Panel(row, {system: found[row].links for system, found in results.items()}) for row in rows]
    caption = f"Total throughput, as a multiple of one link. A scale model: {count} simulated machines, {mbit} Mbit/s."
    return chart.draw(caption, panels, decimals=1)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--machines", type=int, nargs="+", default=[3, 6, 12], choices=range(3, 33), metavar="COUNT")
    parser.add_argument("--mbit", type=int, default=100, help="the rate of each link (default: 100)")
    parser.add_argument("--systems", nargs="+", choices=SYSTEMS, help="default: those that are installed")
    parser.add_argument("--chart", type=Path, help="draw the last results into this SVG file")
    args = parser.parse_args()
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    os.environ.setdefault("CARGO_TARGET_DIR", str(Path.home() / ".cache/kosfs/target"))
    systems = args.systems or [system for system, (_, program) in SYSTEMS.items() if shutil.which(program)]
    print("Total throughput in links, and in parentheses the CPU-seconds of all machines.")
    try:
        for count in args.machines:
            results = {}
            for system in systems:
                with machines(count) as testbed, ExitStack() as cleanup:
                    model = Model(testbed, system, count, args.mbit)
                    model.start(cleanup)
                    results[system] = model.run()
            print_table(count, results)
            if args.chart:
                args.chart.write_text(draw(count, args.mbit, results))
    except (BenchmarkError, subprocess.CalledProcessError) as error:
        sys.exit(f"scale.py: {error}")


if __name__ == "__main__":
    main()
