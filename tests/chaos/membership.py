#!/usr/bin/env python3
"""Checks that joining, draining and forgetting a machine pause no program for more than a second.

The result depends on timing, so run this on an otherwise idle host.
"""

import argparse
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from machines import MEMORY, SCRIPT, Machines

# The measurement continues for this many seconds after the cluster is healthy, to catch delayed effects.
SETTLE_SECONDS = 4
# Uses the mount until its standard input is closed, and then prints its slowest call.
PROBE = """
import os, select, sys, tempfile, time
home, data, slowest = tempfile.mkdtemp(dir="/kos/mem"), os.urandom(256 << 10), (0.0, "")
def timed(call, *args):
    global slowest
    began = time.monotonic()
    result = call(*args)
    slowest = max(slowest, (time.monotonic() - began, call.__name__))
    return result
print("ready", flush=True)
while not select.select([sys.stdin], [], [], 0.05)[0]:
    file = timed(os.open, home + "/file", os.O_CREAT | os.O_RDWR | os.O_DIRECT)
    timed(os.write, file, data)
    timed(os.fsync, file)
    assert timed(os.pread, file, len(data), 0) == data
    timed(os.close, file)
    timed(os.unlink, home + "/file")
print(*slowest)
"""


def expect(machines: Machines, machine: int, command: str) -> str:
    done = machines.on(machine, command, 180)
    if done.returncode:
        raise RuntimeError(f"{command} on machine {machine}: exit {done.returncode}: {done.stdout}{done.stderr}")
    return done.stdout


def start_probe(machines: Machines, machine: int) -> subprocess.Popen[str]:
    command = ["bash", str(SCRIPT), "on", str(machine), "python3", "-c", PROBE]
    probe = subprocess.Popen(
        command, env=machines.environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    )
    if not probe.stdout or probe.stdout.readline() != "ready\n":
        raise RuntimeError(f"the probe on machine {machine} does not start")
    return probe


def measure(machines: Machines, name: str, users: list[int], machine: int, command: str) -> float:
    """Runs a command on `machine`. Prints and returns the longest pause on the machines in `users`."""
    probes = {user: start_probe(machines, user) for user in users}
    expect(machines, machine, command)
    if not machines.wait(lambda: machines.status(users[0]).get("health") == "ok", 120):
        raise RuntimeError(f"{name}: the cluster stays degraded: {machines.status(users[0]).get('remarks')}")
    time.sleep(SETTLE_SECONDS)
    pauses = []
    for user, probe in probes.items():
        output, _ = probe.communicate(timeout=60)
        if probe.returncode:
            raise RuntimeError(f"{name}: a call failed on machine {user}")
        seconds, call = output.split()
        pauses.append((float(seconds), f"{call} on machine {user}"))
    pause, where = max(pauses)
    print(f"{name:28}{pause:5.2f} s  {where}", flush=True)
    return pause


def change_membership(machines: Machines) -> list[float]:
    """Grows a standalone node to five machines, and removes a follower and the leader. Returns the pauses."""
    members = [1]
    invited = machines.run("invite", 1, "--joins", 4, "--tier-ram", MEMORY, limit=180)
    if invited.returncode:
        raise RuntimeError(f"machine 1 does not start a cluster: {invited.stderr}")
    join = f"kos join {invited.stdout.strip()}"
    # Every change has to move shards of this file.
    expect(machines, 1, "head -c 64M /dev/urandom >/kos/mem/data && sync /kos/mem/data")
    pauses = [measure(machines, "no change", members, 1, "true")]
    for new in machines.all[1:]:
        pauses.append(measure(machines, f"join machine {new}", members, new, f"{join} --tier-ram {MEMORY}"))
        members.append(new)
    for role in ("follower", "leader"):
        # Machines joined in order, so their numbers are also their node IDs.
        leader = machines.status(members[0])["leader"]
        old = leader if role == "leader" else max(set(members) - {leader})
        members.remove(old)
        pauses.append(measure(machines, f"drain the {role}", [*members, old], members[0], f"kos drain node-{old}"))
        pauses.append(measure(machines, "stop it", members, old, "kos down"))
        pauses.append(measure(machines, "forget it", members, members[0], f"kos forget node-{old}"))
    return pauses


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--limit", type=float, default=1, help="the longest acceptable pause, in seconds")
    limit = parser.parse_args().limit
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    directory = Path(tempfile.mkdtemp(prefix="kos-membership."))
    machines = Machines(directory, 5)
    try:
        machines.run("machines", 0)
        for machine in machines.all:
            machines.boot(machine)
        # Each machine has just received its own copy of the binaries. An fsync would wait for their writeback.
        subprocess.run(["sync", "--file-system", str(directory)], check=True)
        longest = max(change_membership(machines))
        if longest > limit:
            for machine in machines.all:
                print(machines.on(machine, "hostname; tail -n 200 /var/lib/kosfs/log/*.log").stdout, file=sys.stderr)
            sys.exit(f"membership: a program waited {longest:.2f} s, and the limit is {limit} s")
    finally:
        machines.end()
        shutil.rmtree(directory)


if __name__ == "__main__":
    main()
