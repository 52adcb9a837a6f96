#!/usr/bin/env python3
"""Measures a rebuild in a scale model: eight machines whose links are slowed until they limit the cluster.

To rebuild a shard of a 4+2 stripe, a machine receives four others. That gives the rate which the links allow. The
rebuild runs once in an idle cluster, and once while every machine reads. Run this as root on an idle host.
"""

import argparse
import json
import os
import signal
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from testbed import BenchmarkError, Testbed, link_rate, machines

COUNT, SOURCES = 8, 4
DEADLINE_SECONDS = 900
# Reads files past the caches until /tmp/stop exists, and prints the bytes per second.
READER = """
import mmap, os, random, time
buffer, began, done = mmap.mmap(-1, 4 << 20), time.time(), 0
names = [entry.path for entry in os.scandir("/kos/mem/data")]
while not os.path.exists("/tmp/stop"):
    file = os.open(random.choice(names), os.O_RDONLY | os.O_DIRECT)
    done += os.readv(file, [buffer])
    os.close(file)
os.unlink("/tmp/stop")
print(done / (time.time() - began))
"""


class Model:
    def __init__(self, testbed: Testbed, mbit: int) -> None:
        self.testbed, self.mbit, self.running = testbed, mbit, list(range(1, COUNT + 1))

    def shell(self, script: str) -> str:
        return self.testbed.on(1, "sh", "-c", script)

    def await_metric(self, name: str, is_zero: bool) -> None:
        test = "" if is_zero else "!"
        script = f"until {test} grep -q '^{name} 0$' /kos/sys/metrics; do sleep 0.2; done"
        self.testbed.on(1, "timeout", DEADLINE_SECONDS, "sh", "-c", script)

    def lose_machine(self) -> int:
        """Switches the last machine off, while rebuilds are held back. Returns the bytes of its shards."""
        machine = self.running.pop()
        disks = json.loads(self.testbed.on(machine, "kos", "disk", "--json"))["disks"]
        self.shell("echo 'delay_after_crash = \"1d\"' >/kos/sys/repair")
        self.testbed.call("halt", machine)
        self.await_metric("kos_stripes_under_replicated", is_zero=False)
        time.sleep(10)
        return sum(disk["bytes_shards"] for disk in disks)

    def rebuild(self) -> float:
        """Lets the rebuild start, and returns how long it takes."""
        self.shell("echo 'delay_after_crash = 10' >/kos/sys/repair")
        self.await_metric("kos_rebuild_stripes_left", is_zero=False)
        began = time.monotonic()
        self.await_metric("kos_stripes_under_replicated", is_zero=True)
        return time.monotonic() - began

    def read_during(self, rebuilds: bool) -> tuple[float, float]:
        """Returns the bytes per second that all machines read during a rebuild or a pause, and its duration."""
        with ThreadPoolExecutor(COUNT) as pool:
            readers = [pool.submit(self.testbed.on, machine, "python3", "-c", READER) for machine in self.running]
            try:
                seconds = self.rebuild() if rebuilds else 20
                time.sleep(0 if rebuilds else seconds)
            finally:
                for machine in self.running:
                    self.testbed.host_path(machine, "/tmp/stop").touch()
            return sum(float(reader.result()) for reader in readers), seconds

    def share(self, held: int, seconds: float) -> float:
        return held / seconds / (len(self.running) * link_rate(self.mbit) / SOURCES)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--mbit", type=int, default=100, help="the rate of each link (default: 100)")
    parser.add_argument("--files", type=int, default=600, help="the number of files of 4 MiB (default: 600)")
    args = parser.parse_args()
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    os.environ.setdefault("CARGO_TARGET_DIR", str(Path.home() / ".cache/kosfs/target"))
    try:
        with machines(COUNT) as testbed:
            testbed.call("form", COUNT, "--tier-ram", "64M")
            model = Model(testbed, args.mbit)
            model.shell(
                "mkdir /kos/mem/data; head -c 4M /dev/urandom >/tmp/noise;"
                f"for n in $(seq {args.files}); do cat /tmp/noise >/kos/mem/data/$n; done; kos sync"
            )
            testbed.slow_links(COUNT, args.mbit)
            print("| cluster | rebuilt MB | seconds | share of what the links allow | programs' share of their speed |")
            print("|---|--:|--:|--:|--:|")
            held, seconds = model.lose_machine(), model.rebuild()
            print(f"| idle | {held / 1e6:.0f} | {seconds:.0f} | {model.share(held, seconds):.2f} | |", flush=True)
            held = model.lose_machine()
            (usual, _), (slowed, seconds) = model.read_during(rebuilds=False), model.read_during(rebuilds=True)
            shares = f"{model.share(held, seconds):.2f} | {slowed / usual:.2f}"
            print(f"| busy | {held / 1e6:.0f} | {seconds:.0f} | {shares} |")
    except (BenchmarkError, subprocess.CalledProcessError) as error:
        sys.exit(f"rebuild.py: {error}")


if __name__ == "__main__":
    main()
