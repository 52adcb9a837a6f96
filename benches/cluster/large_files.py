"""Compares I/O on large files with plain TCP between the same machines.

The files have the durability class `memory`, so no disk limits the speed. Unlike the TCP reference, kosfs
erasure-codes and encrypts the data. CPU time is that of the whole host.
"""

import math
import shutil
import subprocess
import time
from collections import defaultdict
from collections.abc import Iterator
from statistics import median
from typing import NamedTuple

from testbed import HERE, LEADER, LEADER_ADDRESS, MACHINES, READER, WRITER, Testbed

# The file size at scale 1. A file of less than 512 MiB partly fits into caches.
FILE_MIB = 768
WRITER_THREADS = 4
# The nodes free a deleted file's memory within this time.
FREEING_SECONDS = 2
LOAD = "/tmp/load"
DIRECTORY = "/kos/mem/bytes"

# Each workload's title, and the TCP workload with which it is compared.
ROWS = {
    "stream": ("TCP stream", "stream"),
    "write": ("Write and `fsync`", "stream"),
    "write4": (f"Write and `fsync`, {WRITER_THREADS} files at once", "stream"),
    "read": ("First read", "stream"),
    "map": ("Read through `mmap`", "stream"),
    "ping": ("TCP round trips of 4 KiB", "ping"),
    "random": ("Random 4 KiB reads, `O_DIRECT`", "ping"),
    "fault": ("Random page faults", "ping"),
    "ping16": ("TCP round trips of 4 KiB, 16 threads", "ping16"),
    "random16": ("Random 4 KiB reads, `O_DIRECT`, 16 threads", "ping16"),
}


class Sample(NamedTuple):
    bytes_per_second: float
    cpu_seconds_per_gib: float
    # The latencies are 0 for sequential workloads.
    median_microseconds: float
    p99_microseconds: float


def run_round(testbed: Testbed, file: str, mib: int) -> Iterator[tuple[str, Sample]]:
    def measure(machine: int, workload: str, target: str, size: int = mib, threads: int = 1) -> Sample:
        output = testbed.on(machine, LOAD, workload, target, size, threads)
        transferred, seconds, cpu_seconds, p50, p99 = map(float, output.split())
        return Sample(transferred / seconds, cpu_seconds / transferred * 2**30, p50, p99)

    def delete_files() -> None:
        testbed.on(WRITER, "sh", "-c", f"rm {file}*")
        time.sleep(FREEING_SECONDS)

    yield "stream", measure(READER, "stream", LEADER_ADDRESS, size=4 * mib)
    yield "ping", measure(READER, "ping", LEADER_ADDRESS)
    yield "ping16", measure(READER, "ping", LEADER_ADDRESS, threads=16)
    yield "write", measure(WRITER, "write", file)
    yield "read", measure(READER, "read", file)
    yield "map", measure(READER, "map", file)
    yield "random", measure(READER, "random", file)
    yield "random16", measure(READER, "random", file, threads=16)
    yield "fault", measure(READER, "fault", file)
    delete_files()
    yield "write4", measure(WRITER, "write", f"{file}-4", threads=WRITER_THREADS)
    delete_files()


def ratio(value: float, reference: float) -> str:
    """Formats a ratio. The cell stays empty if the reference is missing or too small to measure."""
    return f"{value / reference:.2f}" if reference > 0 else ""


def print_table(results: dict[str, Sample]) -> None:
    print("| Workload | Speed | Median, µs | p99, µs | CPU-s/GiB | Speed / TCP | Median / TCP | CPU / TCP |")
    print("|---|--:|--:|--:|--:|--:|--:|--:|")
    for workload, (title, reference) in ROWS.items():
        own, tcp = results[workload], results[reference]
        if reference == "stream":
            cells = [f"{own.bytes_per_second / 1e6:,.0f} MB/s", "", ""]
        else:
            operations = own.bytes_per_second / 4096
            cells = [f"{operations:,.0f}/s", f"{own.median_microseconds:,.0f}", f"{own.p99_microseconds:,.0f}"]
        cells += [
            f"{own.cpu_seconds_per_gib:.2f}",
            ratio(own.bytes_per_second, tcp.bytes_per_second),
            ratio(own.median_microseconds, tcp.median_microseconds),
            ratio(own.cpu_seconds_per_gib, tcp.cpu_seconds_per_gib),
        ]
        print(f"| {title} | {' | '.join(cells)} |")


def run(testbed: Testbed, rounds: int, scale: float) -> None:
    mib = math.ceil(FILE_MIB * scale / WRITER_THREADS) * WRITER_THREADS
    program = testbed.directory / "load"
    subprocess.run(["cc", "-O2", "-Wall", "-Wextra", "-pthread", "-o", program, HERE / "load.c"], check=True)
    for machine in MACHINES:
        shutil.copy(program, testbed.host_path(machine, LOAD))
    testbed.on(LEADER, LOAD, "serve", LEADER_ADDRESS)
    testbed.start_cluster(memory_tier_mib=max(3 * mib, 128))
    testbed.on(LEADER, "mkdir", DIRECTORY)
    testbed.on(LEADER, "setfattr", "-n", "user.kos.durability", "-v", "memory", DIRECTORY)
    samples = defaultdict(list)
    for number in range(rounds):
        for workload, sample in run_round(testbed, f"{DIRECTORY}/round-{number}", mib):
            samples[workload].append(sample)
    testbed.check_leader()
    print_table({workload: Sample(*map(median, zip(*runs, strict=True))) for workload, runs in samples.items()})
