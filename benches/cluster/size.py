#!/usr/bin/env python3
"""Takes eight machines with millions of stripes through the events of a cluster's life, and prints what each costs.

The stripes are generated without their bytes, so the costs are those per stripe. CPU times are those of the node
processes, less what they use when idle. The test fails if a count or the health is wrong, or if the leader needs more
than 256 MB for a dead machine. Run it as root. It needs about 1.2 GB of disk and 0.7 GB of RAM per million stripes.
"""

import argparse
import json
import os
import shutil
import signal
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from testbed import BenchmarkError, Testbed, machines

COUNT, STATE, MEMORY = 8, "/var/lib/kosfs", ("--tier-ram", "64M")
# The machine through whose mount the cluster is watched. It has no replica, so it never leads.
WITNESS = COUNT
DEADLINE_SECONDS = 3600
DEAD_MACHINE_BYTES_MAX = 256e6
TICKS = os.sysconf("SC_CLK_TCK")


def wait_until(condition: Callable[[], object], what: str) -> None:
    deadline = time.monotonic() + DEADLINE_SECONDS
    while not condition():
        if time.monotonic() > deadline:
            raise BenchmarkError(f"waited {DEADLINE_SECONDS} s for {what}")
        time.sleep(0.5)


def require(condition: bool, problem: str) -> None:
    if not condition:
        raise BenchmarkError(problem)


class Cluster:
    def __init__(self, testbed: Testbed) -> None:
        self.testbed = testbed
        self.running = set(range(1, COUNT + 1))
        # The CPU-seconds that the leader and all other nodes use in an idle second.
        self.idle = (0.0, 0.0)

    def inside(self, machine: int, path: str) -> Path:
        return Path(f"/proc/{(self.testbed.directory / str(machine) / 'pid').read_text().strip()}/root{path}")

    def status(self) -> dict[str, Any]:
        """Returns the status, or an empty dictionary while there is no leader."""
        try:
            status: dict[str, Any] = json.loads(self.inside(WITNESS, "/kos/sys/status").read_text())
        except (OSError, ValueError):
            return {}
        return status

    def remarks(self) -> str:
        return " ".join(self.status().get("remarks", []))

    def metric(self, name: str) -> float:
        lines = self.inside(WITNESS, "/kos/sys/metrics").read_text().splitlines()
        return float(dict(line.rsplit(" ", 1) for line in lines if not line.startswith("#"))[name])

    def nodes(self) -> dict[int, dict[str, Any]]:
        """Returns the status of each machine whose name the leader knows."""
        named = (node for node in self.status().get("nodes", []) if node["host"])
        return {int(node["host"].removeprefix("machine")): node for node in named}

    def leader(self) -> int | None:
        leader = self.status().get("leader")
        return next((machine for machine, node in self.nodes().items() if node["id"] == leader), None)

    def follower(self) -> int:
        return next(machine for machine, node in self.nodes().items() if node.get("copy") and machine != self.leader())

    def process(self, machine: int) -> Path | None:
        """Returns the /proc directory of a machine's node process, which is the supervisor's child."""
        for process in self.inside(machine, "/proc").glob("[0-9]*"):
            try:
                words = (process / "cmdline").read_bytes().split(b"\0")
            except (FileNotFoundError, ProcessLookupError):
                continue
            if b"--store" in words and b"--restart" not in words:
                return process
        return None

    def cpu_ticks(self) -> Counter[tuple[int, str]]:
        """Returns the CPU time of each node process in ticks, by its machine and its start time."""
        used: Counter[tuple[int, str]] = Counter()
        for machine in self.running:
            if process := self.process(machine):
                fields = (process / "stat").read_text().rsplit(")", 1)[1].split()
                used[machine, fields[19]] = int(fields[11]) + int(fields[12])
        return used

    def leader_bytes(self) -> int:
        process = self.process(self.leader() or 0)
        require(process is not None, "no machine leads")
        return int(Path(f"{process}/status").read_text().split("RssAnon:")[1].split()[0]) * 1024

    def settle(self) -> None:
        def is_well() -> bool:
            status = self.status()
            copies = [node.get("copy") for node in status.get("nodes", [])]
            is_complete = status.get("nodes_up") == len(self.running) and copies.count("in sync") >= 5
            return status.get("health") == "ok" and is_complete

        wait_until(is_well, "health ok")

    def await_check(self) -> None:
        """Waits until the leader has noticed a machine's absence, and has assessed the stripes."""

        def is_assessed() -> bool:
            remarks = self.remarks()
            return "no answer from node" in remarks and "check" not in remarks

        wait_until(is_assessed, "the assessment")

    def start(self, *numbers: int) -> None:
        """Starts the nodes together, because each waits for a leader."""
        command = ["bash", str(Path(__file__).parents[2] / "tests/chaos/machines.sh"), "on"]
        environment = os.environ | {"CLUSTER": str(self.testbed.directory)}
        started = [
            subprocess.Popen([*command, str(number), "kos", "up", *MEMORY], env=environment, stdout=subprocess.DEVNULL)
            for number in numbers
        ]
        require(not any([process.wait() for process in started]), f"`kos up` fails on one of the machines {numbers}")
        self.running.update(numbers)

    def halt(self, machine: int) -> None:
        self.testbed.call("halt", machine)
        self.running.remove(machine)

    def power_on(self, machine: int) -> None:
        self.testbed.call("boot", machine)
        self.start(machine)

    @contextmanager
    def event(self, name: str) -> Iterator[None]:
        """Prints a row with the cost of an event. The first event must be the idle cluster."""
        before, began = self.cpu_ticks(), time.monotonic()
        yield
        used, took, leader = self.cpu_ticks() - before, time.monotonic() - began, self.leader()
        own = sum(ticks for (machine, _), ticks in used.items() if machine == leader) / TICKS
        others = used.total() / TICKS - own
        net = [max(0, seconds - rate * took) for seconds, rate in zip((own, others), self.idle, strict=True)]
        print(f"| {name} | {took:.0f} | {net[0]:.1f} | {net[1]:.1f} | {self.leader_bytes() / 1e6:.0f} |", flush=True)
        self.idle = self.idle if any(self.idle) else (own / took, others / took)


def generate(cluster: Cluster, stripes: int) -> dict[int, int]:
    """Stops the cluster and adds the stripes. Returns how many stripes have a shard on each machine."""
    testbed, nodes, leader = cluster.testbed, cluster.nodes(), cluster.leader() or 1
    # The last machine to stop has the newest metadata, which replaces the other replicas.
    for machine in sorted(nodes, key=lambda machine: (machine == leader, bool(nodes[machine].get("copy")))):
        testbed.on(machine, "kos", "down")
    program = Path(os.environ["CARGO_TARGET_DIR"], os.environ.get("KOS_PROFILE", "release"), "kos-generate")
    members = [f"{node['id']}={testbed.host_path(machine, STATE)}" for machine, node in nodes.items()]
    source = testbed.host_path(leader, f"{STATE}/first")
    printed = subprocess.check_output([str(program), str(stripes), str(source), *members], text=True)
    for machine in (machine for machine, node in nodes.items() if node.get("copy") and machine != leader):
        replica = testbed.host_path(machine, f"{STATE}/first/meta")
        shutil.rmtree(replica)
        shutil.copytree(source / "meta", replica)
    counts = {int(node): int(count) for node, count in map(str.split, printed.splitlines())}
    return {machine: counts[node["id"]] for machine, node in nodes.items()}


def live(cluster: Cluster, stripes: int) -> None:
    testbed = cluster.testbed
    testbed.call("form", COUNT, *MEMORY)
    cluster.settle()
    # The shards are holes, so they cannot be rebuilt.
    testbed.on(WITNESS, "sh", "-c", ": >/kos/sys/snapshots; echo 'delay_after_crash = \"1d\"' >/kos/sys/repair")
    held = generate(cluster, stripes)
    began = time.monotonic()
    cluster.start(*cluster.running)
    cluster.settle()
    print(f"All machines started with {stripes:,} stripes in {time.monotonic() - began:.0f} s.\n")
    print("| event | seconds | leader's CPU-seconds | other nodes' CPU-seconds | leader's memory afterwards, MB |")
    print("|---|--:|--:|--:|--:|")
    time.sleep(10)
    with cluster.event("idle"):
        time.sleep(20)

    def require_endangered(machine: int) -> None:
        found = cluster.status()["under_replicated_stripes"]
        require(found == held[machine], f"{found} stripes lack shards, but machine {machine} holds {held[machine]}")

    follower = cluster.follower()
    with cluster.event("a follower restarts"):
        testbed.on(follower, "kos", "down")
        cluster.await_check()
        require_endangered(follower)
        cluster.start(follower)
        cluster.settle()

    leader = cluster.leader() or 1
    with cluster.event("the leader fails and returns"):
        cluster.halt(leader)
        wait_until(lambda: cluster.leader() not in (None, leader), "a new leader")
        cluster.power_on(leader)
        cluster.settle()

    dead, memory = cluster.follower(), cluster.leader_bytes()
    with cluster.event("a machine dies, and counts as missing a minute later"):
        cluster.halt(dead)
        wait_until(lambda: "may be rebooting" in cluster.remarks(), "the machine to count as out")
        cluster.await_check()
    require_endangered(dead)
    grown = cluster.leader_bytes() - memory
    require(grown <= DEAD_MACHINE_BYTES_MAX, f"the leader needs {grown} more bytes for a dead machine")
    with cluster.event("100 reads each of the status, the metrics and `sys/memory` meanwhile"):
        for name in ("status", "metrics", "memory") * 100:
            cluster.inside(WITNESS, f"/kos/sys/{name}").read_text()
    with cluster.event("it returns"):
        cluster.power_on(dead)
        cluster.settle()

    with cluster.event("a ninth machine joins"):
        invitation = testbed.call("invite", WITNESS, *MEMORY).split()
        testbed.call("boot", COUNT + 1)
        testbed.on(COUNT + 1, "kos", "join", *invitation, *MEMORY)
        cluster.running.add(COUNT + 1)
        cluster.settle()

    follower = cluster.follower()
    testbed.on(follower, "kos", "down")
    shutil.rmtree(testbed.host_path(follower, f"{STATE}/first/meta"))
    with cluster.event("a node starts without its metadata replica, and gets a new one"):
        cluster.start(follower)
        cluster.settle()

    repaired = cluster.metric("kos_shards_repaired_total") + cluster.metric("kos_shards_moved_total")
    require(repaired == 0, f"{repaired} shards were rebuilt or moved, although none was lost")
    with cluster.event("all files are deleted"):
        shutil.rmtree(cluster.inside(WITNESS, "/kos/mem/generated"))
        wait_until(lambda: cluster.metric("kos_stripes_freed_total") >= stripes, "the stripes to be freed")
        cluster.settle()

    def stored_bytes() -> int:
        disks = (json.loads(testbed.on(machine, "kos", "disk", "--json"))["disks"] for machine in cluster.running)
        return sum(disk["bytes_shards"] for listed in disks for disk in listed)

    wait_until(lambda: stored_bytes() == 0, "the nodes to free all shards")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--stripes", type=int, default=5_000_000, help="a multiple of 100 (default: 5000000)")
    stripes = parser.parse_args().stripes
    if stripes <= 0 or stripes % 100:
        parser.error("--stripes must be a positive multiple of 100")
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    os.environ.setdefault("CARGO_TARGET_DIR", str(Path.home() / ".cache/kosfs/target"))
    try:
        with machines(COUNT) as testbed:
            live(Cluster(testbed), stripes)
    except (BenchmarkError, subprocess.CalledProcessError) as error:
        sys.exit(f"size.py: {error}")


if __name__ == "__main__":
    main()
