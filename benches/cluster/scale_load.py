"""Runs one machine's part of the scale model: scale_load.py TARGET ACTION DIRECTORY FILES BYTES THREADS START

Begins at the Unix time START, and prints the time at which it has ended. TARGET is a directory or an NFS URL.
"""

import os
import random
import sys
import time
from concurrent.futures import ThreadPoolExecutor

from nfs_load import BLOCK_BYTES, Mounted, Nfs


def main(target: str, action: str, directory: str, *numbers: str) -> None:
    files, size, threads = map(int, numbers[:3])
    block, blocks = os.urandom(min(size, BLOCK_BYTES)), max(1, size // BLOCK_BYTES)
    clients: list[Nfs | Mounted] = [
        Nfs(target) if target.startswith("nfs:") else Mounted(target, syncs=files == 1) for _ in range(threads)
    ]
    names = [f"{directory}/{number}" for number in range(files)]
    if action == "read":
        random.shuffle(names)

    def work(thread: int) -> None:
        buffer = bytearray(len(block))
        for name in names[thread::threads]:
            if action == "write":
                clients[thread].write(name, block, blocks)
            elif clients[thread].read(name, buffer, blocks) != size:
                raise OSError(f"{name} is too short")

    time.sleep(max(0, float(numbers[3]) - time.time()))
    with ThreadPoolExecutor(threads) as pool:
        list(pool.map(work, range(threads)))
    print(time.time())


if __name__ == "__main__":
    main(*sys.argv[1:])
