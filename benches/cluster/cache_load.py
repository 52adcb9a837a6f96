"""Stores or loads blocks of 2 MiB with O_DIRECT, as a KV cache does, and prints the speed in MB/s.

Usage: cache_load.py store|load DIRECTORY FIRST_KEY COUNT
"""

import mmap
import os
import sys
import time
from pathlib import Path

BLOCK_BYTES = 2 << 20


def main() -> None:
    action, directory, first, count = sys.argv[1], Path(sys.argv[2]), int(sys.argv[3]), int(sys.argv[4])
    block = mmap.mmap(-1, BLOCK_BYTES)
    block.write(os.urandom(BLOCK_BYTES))
    started = time.monotonic()
    for key in range(first, first + count):
        if action == "store":
            temporary = directory / f"{key}.tmp"
            file = os.open(temporary, os.O_CREAT | os.O_WRONLY | os.O_DIRECT)
            transferred = os.write(file, block)
            os.close(file)
            temporary.rename(directory / str(key))
        else:
            file = os.open(directory / str(key), os.O_RDONLY | os.O_DIRECT)
            transferred = os.readv(file, [block])
            os.close(file)
        if transferred != BLOCK_BYTES:
            sys.exit(f"block {key}: transferred only {transferred} bytes")
    print(count * BLOCK_BYTES / 1e6 / (time.monotonic() - started))


if __name__ == "__main__":
    main()
