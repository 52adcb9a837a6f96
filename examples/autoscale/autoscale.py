#!/usr/bin/env python3
"""Starts job-only machines while jobs wait, and stops them when they are idle. Run it as root on a cluster member.

Both commands get a host name as their last argument. The start command must create a machine with that host name,
which then runs `kos join --only-jobs`. The stop command must delete the machine, and succeed if there is none.
"""

import argparse
import json
import logging
import math
import os
import shlex
import subprocess
import time
from pathlib import Path

MOUNT = Path(os.environ.get("KOS_MOUNT", "/kos"))
# A task that has just made a machine busy can still count as waiting. This many seconds later, it no longer does.
SETTLING_SECONDS = 5


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    add = parser.add_argument
    add("hosts", nargs="+", metavar="HOST", help="the machines that this script may start and stop")
    add("--start", required=True, type=shlex.split, metavar="COMMAND", help="creates a machine")
    add("--stop", required=True, type=shlex.split, metavar="COMMAND", help="deletes a machine")
    add("--jobs-per-machine", type=int, default=1, metavar="N", help="waiting tasks for each new machine (default: 1)")
    add("--count-unfit", action="store_true", help="also count jobs that fit on no running machine")
    add("--idle", type=float, default=300, metavar="SECONDS", help="idle time before a stop (default: 300)")
    add("--timeout", type=float, default=600, metavar="SECONDS", help="limit for a command or a join (default: 600)")
    add("--interval", type=float, default=10, metavar="SECONDS", help="time between checks (default: 10)")
    options = parser.parse_args()
    if options.jobs_per_machine < 1:
        parser.error("--jobs-per-machine must be at least 1")
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(message)s")
    pool = Pool(options)
    while True:
        try:
            pool.adjust()
        except (OSError, subprocess.SubprocessError) as error:
            logging.warning("%s", error)
        time.sleep(options.interval)


class Pool:
    def __init__(self, options: argparse.Namespace) -> None:
        self.options = options
        # For each machine that may exist, when it was last started or needed.
        self.needed_at: dict[str, float] = {}
        self.busy_since: dict[str, float] = {}

    def adjust(self) -> None:
        options, now = self.options, time.monotonic()
        waiting = waiting_jobs(options.count_unfit)
        workers = json.loads((MOUNT / "sys/status").read_text())["workers"]
        workers = [one | {"host": host_of(one["name"])} for one in workers if one["name"].startswith("worker-")]
        joined = {worker["host"]: worker for worker in workers if worker["state"] == "up"}
        busy = {worker["host"] for worker in workers if worker["busy"]}
        for host in options.hosts:
            if host in busy or (host in joined and (waiting or host not in self.needed_at)):
                self.needed_at[host] = now
            # A machine that never joined or has vanished is stopped too, because it may still cost money.
            if now - self.needed_at.get(host, now) > (options.idle if host in joined else options.timeout):
                if host in joined:
                    self.run("kos", "drain", joined[host]["name"])
                self.run(*options.stop, host)
                del self.needed_at[host]
        self.busy_since = {host: self.busy_since.get(host, time.monotonic()) for host in busy}
        occupied = {host for host, since in self.busy_since.items() if now - since > SETTLING_SECONDS}
        starting = len(self.needed_at.keys() - occupied)
        missing = max(0, math.ceil(waiting / options.jobs_per_machine) - starting)
        for host in [host for host in options.hosts if host not in self.needed_at][:missing]:
            self.needed_at[host] = time.monotonic()
            self.run(*options.start, host)

    def run(self, *words: str) -> None:
        logging.info("running %s", shlex.join(words))
        subprocess.run(words, check=True, timeout=self.options.timeout)


def host_of(worker: str) -> str:
    """Returns a worker's host name, which is empty while the worker is disconnected."""
    return (MOUNT / "nodes" / worker / "status").read_text().partition("label host=")[2].partition("\n")[0]


def waiting_jobs(count_unfit: bool) -> int:
    """Counts the tasks that wait for resources. More machines cannot help a task that waits for a quota or a job."""
    counts = dict(line.split(" = ") for line in (MOUNT / "sched/counts").read_text().splitlines())
    kinds = ("room", "turn", "never") if count_unfit else ("room", "turn")
    return sum(int(counts[f"tasks_why_{kind}"]) for kind in kinds)


if __name__ == "__main__":
    main()
