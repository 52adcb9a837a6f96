#!/usr/bin/env python3
"""Measures how the CPU time and peak memory of commands and API routes grow with ten times as much input.

Each size gets its own standalone node in each round. A cost is the sum for the command, the daemon and the console,
and is the median of the rounds.
The exit status is 1 if a cost grows more than 15-fold. Run it as root; it needs GNU time.
"""

import argparse
import ctypes
import http.client
import json
import os
import resource
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from statistics import median
from urllib.parse import urlsplit

GROWTH, RATIO_MAX = 10, 15
# On a virtual machine, single samples of a short command differ by half.
ROUNDS = 3
# The usual sizes.
JOBS, TASKS, CHAIN, FILES, SPEC_ENTRIES, ATTRIBUTES, SNAPSHOTS = 1000, 1000, 300, 2000, 1000, 50, 10
# A larger scale would exceed the limit of 1,024 attributes for a file.
SCALE_MAX = 2
# Smaller costs are mostly noise, so ratios use at least these values.
CPU_SECONDS_MIN, MEMORY_MIB_MIN = 0.02, 4.0
CONSOLE_CACHE_SECONDS, TIMEOUT_SECONDS = 1.0, 120
# No node has this many cores, so the job stays in the queue.
QUEUED_JOB = 'command = "true"\ncpus = 4000\n'
LIBC = ctypes.CDLL(None)


@dataclass(frozen=True)
class Cost:
    cpu_seconds: float
    # The command's peak size, plus the most that the daemon and the console have added to their sizes.
    memory_mib: float


def cpu_seconds(pid: int) -> float:
    clock = ctypes.c_int()
    if error := LIBC.clock_getcpuclockid(pid, ctypes.byref(clock)):
        raise OSError(error, f"cannot read the CPU time of process {pid}")
    return time.clock_gettime(clock.value)


def peak_kib(pid: int) -> int:
    return int(Path(f"/proc/{pid}/status").read_text().split("VmHWM:")[1].split()[0])


def wait_until(is_ready: Callable[[], bool]) -> None:
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while not is_ready():
        if time.monotonic() > deadline:
            raise TimeoutError("a job did not reach the expected state")
        time.sleep(0.1)


class Node:
    """A standalone node, and the costs that were measured on it."""

    def __init__(self, kos: str, directory: Path, scale: float) -> None:
        self.kos, self.directory, self.scale, self.mount = kos, directory, scale, directory / "mount"
        self.environment = os.environ | {
            "KOS_STATE": str(directory / "state"),
            "KOS_MOUNT": str(self.mount),
            "KOS_CONFIG": "/dev/null",
        }
        self.costs: dict[str, Cost] = {}
        self.pids: list[int] = []
        self.address = self.token = ""
        self.command_kib = 0

    def start(self) -> None:
        self.run("kos", "up", "--tier-ram=64M", "--web=127.0.0.1:0")
        self.run("kos", "slurm", self.directory / "bin")
        self.address = urlsplit(json.loads(self.run("kos", "status", "--json"))["web"]).netloc
        self.token = self.run("kos", "login", "--token", "growth")
        for process in Path("/proc").glob("[0-9]*"):
            with suppress(FileNotFoundError, ProcessLookupError):
                words = (process / "cmdline").read_bytes()
                if b"kos-serve\0" in words and bytes(self.mount) in words:
                    self.pids.append(int(process.name))
        if len(self.pids) != 2:
            raise RuntimeError(f"expected the console's server and helper, but found the processes {self.pids}")
        self.pids.append(json.loads((self.mount / "sys/status").read_text())["leader_pid"])

    def count(self, usual: int) -> int:
        return max(1, round(usual * self.scale))

    def run(self, program: str, *words: str | Path) -> str:
        """Runs `kos` or one of its Slurm commands, and returns the output."""
        path = self.kos if program == "kos" else str(self.directory / "bin" / program)
        report = self.directory / "peak"
        # The peak size of a direct child would include the size of this Python process.
        command = ["time", "-f%M", f"-o{report}", "timeout", str(TIMEOUT_SECONDS), path, *map(str, words)]
        output = subprocess.check_output(command, env=self.environment, cwd=self.directory, text=True)
        self.command_kib = max(self.command_kib, int(report.read_text()))
        return output.strip()

    def get(self, route: str) -> bytes:
        with closing(http.client.HTTPConnection(self.address, timeout=TIMEOUT_SECONDS)) as connection:
            connection.request("GET", route, headers={"Authorization": f"Bearer {self.token}"})
            response = connection.getresponse()
            if response.status != 200:
                raise RuntimeError(f"GET {route}: {response.status} {response.read().decode()}")
            return response.readline() if route == "/api/events" else response.read()

    def submit(self, name: str, text: str) -> str:
        (self.mount / "jobs" / name).write_text(text)
        return (self.mount / "jobs/by-name" / name).readlink().name

    def await_end(self, job: str) -> None:
        wait_until(lambda: 'ended = ""' not in (self.mount / f"jobs/{job}/status").read_text())

    def total_cpu_seconds(self) -> float:
        commands = resource.getrusage(resource.RUSAGE_CHILDREN)
        return commands.ru_utime + commands.ru_stime + sum(map(cpu_seconds, self.pids))

    def settle(self) -> None:
        """Waits up to two seconds for background work to end."""
        for _ in range(40):
            before = self.total_cpu_seconds()
            time.sleep(0.05)
            if self.total_cpu_seconds() - before < 0.005:
                return

    @contextmanager
    def measure(self, name: str) -> Iterator[None]:
        self.settle()
        for pid in self.pids:
            # This resets the peak to the current size.
            Path(f"/proc/{pid}/clear_refs").write_text("5")
        self.command_kib = 0
        cpu, memory = self.total_cpu_seconds(), sum(map(peak_kib, self.pids))
        yield
        self.settle()
        added = max(0, sum(map(peak_kib, self.pids)) - memory)
        self.costs[name] = Cost(self.total_cpu_seconds() - cpu, (self.command_kib + added) / 1024)


def fill(node: Node) -> dict[str, str]:
    """Creates jobs, files and snapshots. Returns the values of the placeholders in the measured commands."""
    lines = node.count(10_000)
    oldest = node.submit("oldest", f"#!/bin/sh\nseq {lines}; seq {lines} >&2; exit 1\n")
    node.await_end(oldest)
    array = node.run("sbatch", "--parsable", "--hold", f"--array=1-{node.count(TASKS)}", "--wrap=true")
    for number in range(node.count(JOBS)):
        job = node.submit(f"job-{number}", QUEUED_JOB)
        if number % 2:
            (node.mount / f"jobs/{job}/ctl").write_text("kill\n")
    files = node.mount / "mem/files"
    files.mkdir()
    for number in range(node.count(FILES)):
        (files / str(number)).write_bytes(b"x")
    for number in range(node.count(SNAPSHOTS)):
        node.run("kos", "snap", "create", f"snapshot-{number}")
    attributes = node.mount / "mem/attributes"
    attributes.touch()
    with node.measure("set attributes of 64 KiB"):
        for number in range(node.count(ATTRIBUTES)):
            os.setxattr(attributes, f"user.a{number}", b"v" * 65536)
    return {"JOB": oldest, "ARRAY": array, "DIR": str(files), "FILE": str(attributes)}


def measure_commands(node: Node, values: dict[str, str]) -> None:
    for line in (
        "kos ps",
        "kos ps --all",
        "kos ps --is failed",
        "kos ps --all --user root",
        "kos ps --all --name oldest",
        "kos logs oldest",
        "kos usage",
        "kos du DIR",
        "kos info DIR",
        "kos info FILE",
        "kos quota DIR --bytes 1G",
        "kos quota",
        "kos snap list",
        "squeue",
        "squeue -t RUNNING",
        "sacct",
        "sacct --name oldest",
        "scontrol show job",
        "scontrol show job ARRAY",
    ):
        with node.measure(f"`{line}`"):
            node.run(*(values.get(word, word) for word in line.split()))


def measure_routes(node: Node, job: str) -> None:
    paths = json.loads(node.get("/api/openapi.json"))["paths"]
    routes = [path.replace("{word}", "stdout") for path, methods in paths.items() if "get" in methods]
    routes += [f"/api/jobs?{query}" for query in ("state=failed", "state=closed", "name=oldest")]
    routes += ["/api/jobs/{job}/stderr", "/api/regions?dir=files", "/api/openapi.json"]
    for route in sorted(routes):
        time.sleep(CONSOLE_CACHE_SECONDS)
        with node.measure(f"`GET {route}`"):
            node.get(route.replace("{job}", job))


def measure_changes(node: Node, array: str) -> None:
    with node.measure("`scancel` of a tenth of the tasks"):
        node.run("scancel", *(f"{array}_{task}" for task in range(1, node.count(TASKS) + 1, 10)))

    first = last = node.submit("chain", QUEUED_JOB)
    for number in range(node.count(CHAIN)):
        last = node.submit(f"chain-{number}", f'command = "true"\nafterok = {last}\n')
    with node.measure("cancel a chain of jobs"):
        node.run("kos", "cancel", first)
        node.await_end(last)

    entries = range(node.count(SPEC_ENTRIES))
    for kind, text in {
        "TOML": 'cpus = 4000\ncommand = ["true",\n' + "".join(f'"shard-{n}",\n' for n in entries) + "]\n",
        "YAML": "cpus: 4000\ncommand: [/bin/true]\nenv:\n" + "".join(f"  V{n}: x\n" for n in entries),
        "JSON": json.dumps({"cpus": 4000, "command": ["true"], "env": {f"V{n}": "x" for n in entries}}, indent=1),
    }.items():
        (node.directory / kind).write_text(text)
        with node.measure(f"submit a large {kind} job file"):
            node.run("kos", "submit", node.directory / kind)


def measure_size(kos: str, scale: float) -> dict[str, Cost]:
    print(f"measuring at scale {scale:g}", file=sys.stderr)
    with tempfile.TemporaryDirectory(prefix="kos-growth.") as temporary:
        # The console runs as the user nobody, and must be able to reach the mount.
        os.chmod(temporary, 0o755)
        node = Node(kos, Path(temporary), scale)
        try:
            node.start()
            values = fill(node)
            measure_commands(node, values)
            measure_routes(node, values["JOB"])
            measure_changes(node, values["ARRAY"])
        finally:
            node.run("kos", "down", "--wipe")
        return node.costs


def medians(rounds: list[dict[str, Cost]]) -> dict[str, Cost]:
    return {
        name: Cost(median(run[name].cpu_seconds for run in rounds), median(run[name].memory_mib for run in rounds))
        for name in rounds[0]
    }


def print_table(usual: dict[str, Cost], large: dict[str, Cost]) -> list[str]:
    """Prints the costs and their ratios. Returns the operations whose costs grow too fast."""
    print("| Operation | CPU-seconds | Ten times | Ratio | Peak MiB | Ten times | Ratio |")
    print("|---|--:|--:|--:|--:|--:|--:|")
    failed = []
    for name, one in usual.items():
        ten = large[name]
        cpu = max(ten.cpu_seconds, CPU_SECONDS_MIN) / max(one.cpu_seconds, CPU_SECONDS_MIN)
        memory = max(ten.memory_mib, MEMORY_MIB_MIN) / max(one.memory_mib, MEMORY_MIB_MIN)
        print(
            f"| {name} | {one.cpu_seconds:.3f} | {ten.cpu_seconds:.3f} | {cpu:.1f} "
            f"| {one.memory_mib:.1f} | {ten.memory_mib:.1f} | {memory:.1f} |"
        )
        if max(cpu, memory) > RATIO_MAX:
            failed.append(name)
    print(f"\nIn the ratios, each cost counts as at least {CPU_SECONDS_MIN} CPU-seconds and {MEMORY_MIB_MIN:g} MiB.")
    return failed


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--scale", type=float, default=1.0, help=f"multiplies all sizes; from 0.1 to {SCALE_MAX}")
    parser.add_argument("--kos", default="kos", help="the path of the program")
    args = parser.parse_args()
    if not 0.1 <= args.scale <= SCALE_MAX:
        parser.error(f"--scale must be from 0.1 to {SCALE_MAX}")
    kos = shutil.which(args.kos)
    if kos is None or shutil.which("time") is None:
        parser.error(f"{args.kos} and GNU time must be installed")
    # A stricter umask would make the jobs private, and most listings would omit them.
    os.umask(0o022)
    # Waking another core can cost more than a request itself, and the scheduler's choice of cores varies between runs.
    os.sched_setaffinity(0, {min(os.sched_getaffinity(0))})
    runs = [measure_size(os.path.abspath(kos), args.scale * factor) for factor in (1, GROWTH) * ROUNDS]
    if failed := print_table(medians(runs[::2]), medians(runs[1::2])):
        sys.exit(f"a ratio is above {RATIO_MAX} for: {', '.join(failed)}")


if __name__ == "__main__":
    main()
