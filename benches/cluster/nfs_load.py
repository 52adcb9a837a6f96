"""Runs the workloads of the NFS comparison inside a machine: nfs_load.py DIRECTORY-OR-URL SCALE WORKLOAD

Prints the amount of work and the seconds. A directory is used through system calls, and an NFS URL through libnfs.
"""

import ctypes
import os
import sys
import time
from concurrent.futures import ThreadPoolExecutor

SMALL_FILES, SMALL_BYTES = 2000, 10_000
# The client has neither read-ahead nor write-behind, so several threads keep the server busy.
THREADS, BLOCKS_PER_THREAD, BLOCK_BYTES = 4, 128, 1 << 20


class Mounted:
    def __init__(self, directory: str, *, syncs: bool = True) -> None:
        os.chdir(directory)
        self.syncs = syncs

    def write(self, name: str, block: bytes, count: int) -> None:
        with open(name, "wb") as file:
            for _ in range(count):
                file.write(block)
            file.flush()
            if self.syncs:
                os.fsync(file)

    def read(self, name: str, buffer: bytearray, count: int) -> int:
        with open(name, "rb", buffering=0) as file:
            return sum(file.readinto(buffer) for _ in range(count))

    def remove(self, name: str) -> None:
        os.unlink(name)


class Nfs:
    """One connection of libnfs 4. Closing a file commits it to the server's disk."""

    def __init__(self, url: str) -> None:
        self.library = ctypes.CDLL("libnfs.so.13")
        self.library.nfs_init_context.restype = ctypes.c_void_p
        self.library.nfs_parse_url_dir.restype = ctypes.POINTER(ctypes.c_char_p)
        self.context = ctypes.c_void_p(self.library.nfs_init_context())
        server, path = self.library.nfs_parse_url_dir(self.context, url.encode())[:2]
        self.call("mount", server, path)

    def call(self, name: str, *arguments: object) -> int:
        result: int = getattr(self.library, f"nfs_{name}")(self.context, *arguments)
        if result < 0:
            raise OSError(-result, f"nfs_{name}: {os.strerror(-result)}")
        return result

    def write(self, name: str, block: bytes, count: int) -> None:
        file = ctypes.c_void_p()
        self.call("creat", f"/{name}".encode(), 0o644, ctypes.byref(file))
        for _ in range(count):
            self.call("write", file, ctypes.c_uint64(len(block)), block)
        self.call("close", file)

    def read(self, name: str, buffer: bytearray, count: int) -> int:
        file, memory = ctypes.c_void_p(), (ctypes.c_char * len(buffer)).from_buffer(buffer)
        self.call("open", f"/{name}".encode(), os.O_RDONLY, ctypes.byref(file))
        total = sum(self.call("read", file, ctypes.c_uint64(len(buffer)), memory) for _ in range(count))
        self.call("close", file)
        return total

    def remove(self, name: str) -> None:
        self.call("unlink", f"/{name}".encode())


def main(target: str, scale: str, workload: str) -> None:
    action, size = workload.split("-")
    is_large = size == "large"
    files = 1 if is_large else max(1, round(SMALL_FILES * float(scale)))
    blocks = max(1, round(BLOCKS_PER_THREAD * float(scale))) if is_large else 1
    block = os.urandom(BLOCK_BYTES if is_large else SMALL_BYTES)
    clients: list[Nfs | Mounted] = [
        Nfs(target) if target.startswith("nfs:") else Mounted(target) for _ in range(THREADS if is_large else 1)
    ]

    def work(thread: int) -> None:
        for name in (f"{size}-{thread}-{number:05}" for number in range(files)):
            if action == "write":
                clients[thread].write(name, block, blocks)
            elif action == "remove":
                clients[thread].remove(name)
            elif clients[thread].read(name, bytearray(len(block)), blocks) != len(block) * blocks:
                raise OSError(f"{name} is too short")

    began = time.perf_counter()
    with ThreadPoolExecutor(len(clients)) as pool:
        list(pool.map(work, range(len(clients))))
    print(THREADS * blocks * BLOCK_BYTES / 1e6 if is_large else files, time.perf_counter() - began)


if __name__ == "__main__":
    main(*sys.argv[1:])
