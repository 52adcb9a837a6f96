"""Compares storing blocks into a full cache directory, which must evict, with storing into an empty one."""

import shutil
import time
from statistics import median

from cache_load import BLOCK_BYTES
from large_files import FREEING_SECONDS
from testbed import HERE, LEADER, READER, WRITER, Options, Testbed

# The number of blocks that the cache holds at scale 1.
CAPACITY = 400
TARGET_RATIO = 0.9
LOAD = "/tmp/cache_load.py"
DIRECTORY = "/kos/mem/cache"


def run_round(testbed: Testbed, capacity: int) -> tuple[float, float, float]:
    def measure(machine: int, action: str, first: int, count: int) -> float:
        return float(testbed.on(machine, "python3", LOAD, action, DIRECTORY, first, count))

    testbed.on(LEADER, "mkdir", DIRECTORY)
    testbed.on(LEADER, "setfattr", "-n", "user.kos.cache", "-v", f"bytes={capacity * BLOCK_BYTES}", DIRECTORY)
    # Eviction starts above nine tenths of the capacity.
    count = capacity * 9 // 10
    empty = measure(WRITER, "store", 0, count)
    load = measure(READER, "load", 0, count)
    full = measure(WRITER, "store", count, 2 * count)
    testbed.on(WRITER, "rm", "-rf", DIRECTORY)
    time.sleep(FREEING_SECONDS)
    return empty, full, load


def run(testbed: Testbed, options: Options) -> None:
    capacity = max(int(CAPACITY * options.scale), 20)
    for machine in WRITER, READER:
        shutil.copy(HERE / "cache_load.py", testbed.host_path(machine, LOAD))
    testbed.start_cluster(memory_tier_mib=max(2 * capacity * BLOCK_BYTES >> 20, 512))
    rounds = [run_round(testbed, capacity) for _ in range(options.rounds)]
    empty, full, load = map(median, zip(*rounds, strict=True))
    testbed.check_leader()
    print("| Blocks of 2 MiB, `O_DIRECT` | Result |\n|---|--:|")
    print(f"| Store into an empty cache | {empty:,.0f} MB/s |")
    print(f"| Store into a full cache | {full:,.0f} MB/s |")
    print(f"| Full / empty (target: {TARGET_RATIO}) | {full / empty:.2f} |")
    print(f"| Load on another machine | {load:,.0f} MB/s |")
