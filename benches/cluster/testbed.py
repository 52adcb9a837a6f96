"""Creates the benchmarks' machines with tests/chaos/machines.sh, and joins them into a cluster."""

import json
import os
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, NamedTuple

HERE = Path(__file__).resolve().parent
REPOSITORY = HERE.parents[1]
MACHINES = LEADER, WRITER, READER = 1, 2, 3
LEADER_ADDRESS = "10.77.0.1"
COMMAND_SECONDS = 600


def link_rate(mbit: int) -> float:
    """Returns the bytes of TCP data that a link carries per second."""
    return mbit * 1e6 / 8 * 1448 / 1514


def busy_seconds() -> float:
    """Returns the CPU time that the host has used."""
    user, nice, system, _, _, irq, softirq = map(int, Path("/proc/stat").read_text().split()[1:8])
    return (user + nice + system + irq + softirq) / os.sysconf("SC_CLK_TCK")


class BenchmarkError(Exception):
    """The benchmark cannot produce a valid result."""


class Options(NamedTuple):
    """The command-line options, which run.py describes."""

    rounds: int
    scale: float
    peers: list[str]
    chart: Path | None
    policy: str | None


class Testbed:
    """Machines that keep their files directly on the host's disk, without the chaos suite's loop devices."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory

    def call(self, *arguments: object) -> str:
        """Calls a function of machines.sh, and returns its output."""
        words = [str(argument) for argument in arguments]
        result = subprocess.run(
            ["bash", str(REPOSITORY / "tests/chaos/machines.sh"), *words],
            env=os.environ | {"CLUSTER": str(self.directory)},
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            check=False,
        )
        if result.returncode:
            raise BenchmarkError(f"`{' '.join(words)}` exited with {result.returncode}: {result.stderr.strip()}")
        return result.stdout

    def on(self, machine: int, *command: object) -> str:
        """Runs a command on a machine, and returns its output."""
        return self.call("on", machine, "timeout", "--kill-after=10", COMMAND_SECONDS, *command)

    def host_path(self, machine: int, path: str) -> Path:
        """Returns where the host stores one of a machine's local files."""
        return self.directory / str(machine) / "tree" / path.lstrip("/")

    def slow_links(self, count: int, mbit: int) -> None:
        """Limits both directions of each machine's link."""
        shape = ["root", "tbf", "rate", f"{mbit}mbit", "burst", "256kb", "latency", "20ms"]
        switch = (self.directory / "switch/pid").read_text().strip()
        for machine in range(1, count + 1):
            self.on(machine, "tc", "qdisc", "add", "dev", "eth0", *shape)
            command = ["nsenter", "-t", switch, "-n", "tc", "qdisc", "add", "dev", f"port{machine}", *shape]
            subprocess.run(command, check=True)

    def start_cluster(self, memory_tier_mib: int) -> None:
        """Joins the machines, and waits until each has an in-sync metadata replica."""
        self.call("form", len(MACHINES), "--tier-ram", f"{memory_tier_mib}M")
        self.check_leader()

    def resize_memory_tiers(self, mib: int) -> None:
        for machine in MACHINES:
            self.on(machine, "kos", "up", "--tier-ram", f"{mib}M")

    def status(self) -> dict[str, Any]:
        """Returns the cluster's status, or an empty dictionary if the cluster does not respond."""
        # `kos status` also fails while the cluster is merely degraded, but still prints the status.
        status: dict[str, Any] = json.loads(self.on(LEADER, "sh", "-c", "kos status --json || true") or "{}")
        return status

    def check_leader(self) -> None:
        """Fails if the writer or the reader has become the leader, because its requests would then be local."""
        status = self.status()
        leaders = [node["host"] for node in status.get("nodes", []) if node["id"] == status["leader"]]
        if leaders != [f"machine{LEADER}"]:
            raise BenchmarkError(f"machine {LEADER} is not the leader; the host may be too busy")


@contextmanager
def machines(count: int) -> Iterator[Testbed]:
    """Boots the machines, and removes them with all their files afterwards."""
    testbed = Testbed(Path(tempfile.mkdtemp(prefix="kos-bench-")))
    try:
        testbed.call("machines", count)
        yield testbed
    finally:
        testbed.call("end")
        subprocess.run(["rm", "-rf", "--one-file-system", testbed.directory], check=True)
