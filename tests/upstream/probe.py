"""Runs on a machine: evaluates each argument as Python, and prints the result or the name of the errno."""

import errno
import hashlib
import mmap
import os
import random
import signal
import sys
import threading
from concurrent.futures import ThreadPoolExecutor

BLOCK_BYTES = 1 << 20


def digest(data: bytes) -> str:
    return hashlib.sha256(data).hexdigest()


def read(file: str | int, offset: int = 0, length: int = -1) -> str:
    """Returns the digest of a part of a file, which is given by its path or by a descriptor."""
    with open(file, "rb", closefd=isinstance(file, str)) as stream:
        stream.seek(offset)
        return digest(stream.read(length))


def read_direct(path: str) -> str:
    """Returns the digest of a file's first block, bypassing the page cache."""
    with mmap.mmap(-1, BLOCK_BYTES) as buffer:
        return digest(buffer[: os.readv(os.open(path, os.O_RDONLY | os.O_DIRECT), [buffer])])


def read_mapped(path: str) -> str:
    """Returns a file's digest, after reading its blocks through a mapping in random order."""
    with open(path, "rb") as file, mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ) as mapping:
        offsets = range(0, len(mapping), BLOCK_BYTES)
        blocks = {at: mapping[at : at + BLOCK_BYTES] for at in random.Random(0).sample(offsets, len(offsets))}
        return digest(b"".join(blocks[at] for at in offsets))


def read_together(paths: list[str]) -> str:
    """Opens all files, reads them at the same moment, and returns the digest of their concatenation."""
    barrier = threading.Barrier(len(paths))

    def contents(path: str) -> bytes:
        with open(path, "rb") as file:
            barrier.wait()
            return file.read()

    with ThreadPoolExecutor(len(paths)) as pool:
        return digest(b"".join(pool.map(contents, paths)))


def read_until_alarm(path: str) -> str:
    """Reads a file, but is killed by SIGALRM after a second."""
    descriptor = os.open(path, os.O_RDONLY)
    signal.alarm(1)
    return read(descriptor)


if __name__ == "__main__":
    for expression in sys.argv[1:]:
        try:
            print(eval(expression), flush=True)
        except OSError as error:
            print(errno.errorcode[error.errno or 0], flush=True)
