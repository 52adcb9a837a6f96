"""Reads a file in blocks of 1 MiB, and prints the seconds taken and its CRC-32: read.py sequential|mapped PATH"""

import mmap
import os
import random
import sys
import time
import zlib

BLOCK_BYTES = 1 << 20


def main(way: str, path: str) -> None:
    # Fill the buffer beforehand, so that its page faults are not timed.
    buffer = memoryview(bytearray(b"x") * os.path.getsize(path))
    blocks = [slice(at, at + BLOCK_BYTES) for at in range(0, len(buffer), BLOCK_BYTES)]
    start = time.monotonic()
    with open(path, "rb") as file:
        if way == "mapped":
            mapping = memoryview(mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ))
            for block in random.Random(0).sample(blocks, len(blocks)):
                buffer[block] = mapping[block]
        else:
            for block in blocks:
                file.readinto(buffer[block])
        print(time.monotonic() - start, zlib.crc32(buffer))


if __name__ == "__main__":
    main(*sys.argv[1:])
