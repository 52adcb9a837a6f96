#!/usr/bin/env python3
"""What GPU memory behind /kos/mem rests on, tried on the GPU that is here: probe.py [MIB].

1. A file descriptor alone keeps memory, when its maker is killed and nobody uses CUDA, and processes share it.
2. Sandboxes and PyTorch take such memory as it is, and a copy that may only be read stays as it is.
3. How fast a file gets there through pinned buffers, beside a copy from pinned memory.

It ends with 1 when one of the first two is not so.
"""

import ctypes
import glob
import importlib.util
import mmap
import os
import random
import signal
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from ctypes import c_size_t, c_uint64, c_void_p

from cuda import READ, READ_WRITE, UNIT, Cuda, Failed, Pinned

PIECE = 8 * UNIT
SECONDS_MAX = 120
CHANGED = b"changed by another process"


def piece(number: int) -> bytes:
    """Bytes that no other piece has."""
    return random.Random(number).randbytes(UNIT) * (PIECE // UNIT)


def start(role: str, size: int, descriptor: int, *wrapper: str) -> subprocess.Popen[bytes]:
    """Another process of this program."""
    words = [*wrapper, sys.executable, __file__, role, str(size), str(descriptor)]
    return subprocess.Popen(words, pass_fds=[descriptor])


def make(size: int, channel: int) -> None:
    """Make memory, fill it, give it away, and wait to be killed."""
    gpu = Cuda()
    handle = gpu.create(size)
    address = gpu.map(handle, size, READ_WRITE)
    for at in range(0, size, PIECE):
        gpu.send(address + at, piece(at))
    with socket.socket(fileno=channel) as sender:
        socket.send_fds(sender, [b"made"], [gpu.give(handle)])
    signal.pause()


def read(size: int, memory: int) -> None:
    """Find everything in it, and change nothing."""
    gpu = Cuda()
    address = gpu.map(gpu.take(memory), size, READ)
    for at in range(0, size, PIECE):
        if gpu.fetch(address + at, PIECE) != piece(at):
            raise Failed(f"other bytes at {at}")
    try:
        gpu.send(address, b"changed")
        gpu.call("cuCtxSynchronize")
    except Failed:
        return
    raise Failed("memory that was mapped to be read was written")


def change(size: int, memory: int) -> None:
    gpu = Cuda()
    gpu.send(gpu.map(gpu.take(memory), size, READ_WRITE), CHANGED)


def share(size: int, memory: int) -> None:
    """See what another process writes meanwhile."""
    gpu = Cuda()
    address = gpu.map(gpu.take(memory), size, READ)
    if not ends_well("change", size, memory) or gpu.fetch(address, len(CHANGED)) != CHANGED:
        raise Failed("it is not seen")


class Array:
    """Memory of the GPU as a matrix, by the protocol that frameworks share."""

    def __init__(self, address: int, side: int) -> None:
        self.__cuda_array_interface__ = {
            "shape": (side, side),
            "typestr": "<f4",
            "data": (address, False),
            "version": 2,
        }


def compute(size: int, memory: int) -> None:
    """PyTorch multiplies in place."""
    import torch

    gpu = Cuda()
    address = gpu.map(gpu.take(memory), size, READ)
    matrix = torch.as_tensor(Array(address, 512), device="cuda")
    if matrix.data_ptr() != address:
        raise Failed("PyTorch has made a copy")
    copy = matrix.cpu()
    product, expected = (
        (matrix.nan_to_num(0, 0, 0).sign() @ torch.ones(512, 1, device="cuda")).cpu(),
        copy.nan_to_num(0, 0, 0).sign().sum(1),
    )
    if not torch.equal(product[:, 0], expected):
        raise Failed("another product")


def has_gpu_torch() -> bool:
    """Returns whether PyTorch is installed and was built for GPUs. Debian's package is not."""
    script = "import sys, torch; sys.exit(not (torch.version.cuda or torch.version.hip))"
    is_installed = importlib.util.find_spec("torch") is not None
    return is_installed and subprocess.run([sys.executable, "-c", script], check=False).returncode == 0


def keeps(size: int) -> int:
    """Have memory whose maker is dead, by its descriptor."""
    ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    ours.settimeout(SECONDS_MAX)
    maker = start("make", size, theirs.fileno())
    theirs.close()
    try:
        _, descriptors, _, _ = socket.recv_fds(ours, 64, 1)
    finally:
        maker.kill()
        maker.wait()
    if not descriptors:
        raise Failed("the maker has failed")
    # Its context is gone by then.
    time.sleep(1)
    return descriptors[0]


def ends_well(role: str, size: int, memory: int, *wrapper: str) -> bool:
    return start(role, size, memory, *wrapper).wait(SECONDS_MAX) == 0


def rate(size: int, work: Callable[[], None]) -> float:
    """GB/s, the best of three."""
    times = []
    for _ in range(3):
        began = time.monotonic()
        work()
        times.append(time.monotonic() - began)
    return size / min(times) / 1e9


def load(gpu: Cuda, file: int, size: int, address: int, threads: int, part: int) -> float:
    """Through a buffer for each thread."""
    buffers = [Pinned(gpu, part) for _ in range(threads)]

    def copy(number: int) -> None:
        gpu.enter()
        for at in range(number * part, size, threads * part):
            found = os.preadv(file, [memoryview(buffers[number].memory)[: size - at]], at)
            buffers[number].send(address + at, found)

    def copies() -> None:
        with ThreadPoolExecutor(threads) as workers:
            list(workers.map(copy, range(threads)))

    speed = rate(size, copies)
    for buffer in buffers:
        buffer.free()
    return speed


def speeds(size: int) -> None:
    gpu = Cuda()
    address = gpu.map(gpu.create(size), size, READ_WRITE)
    with tempfile.TemporaryFile(dir="/dev/shm") as file:
        for at in range(0, size, PIECE):
            file.write(piece(at))
        file.flush()
        whole = Pinned(gpu, min(size, 1 << 30))
        best = rate(len(whole.memory), lambda: whole.send(address, len(whole.memory)))
        whole.free()
        print(f"3. from pinned memory: {best:.1f} GB/s; from a file in memory, of that:", flush=True)
        for part in (8 << 20, 32 << 20):
            for threads in (1, 4, 8, 16):
                speed = load(gpu, file.fileno(), size, address, threads, part)
                print(f"   {threads:2} threads, {part >> 20:2} MiB each: {speed / best:.2f}", flush=True)
        began = time.monotonic()
        mapped = mmap.mmap(file.fileno(), size)
        host = c_void_p(ctypes.addressof(ctypes.c_char.from_buffer(mapped)))
        gpu.call("cuMemHostRegister_v2", host, c_size_t(size), 0)
        gpu.call("cuMemcpyHtoD_v2", c_uint64(address), host, c_size_t(size))
        gpu.call("cuMemHostUnregister", host)
        print(f"   pinned as a whole: {size / (time.monotonic() - began) / 1e9 / best:.2f}", flush=True)


def main(size: int) -> int:
    # As whoever keeps such memory does: the driver resets a GPU that nobody uses.
    nodes = [os.open(node, os.O_RDWR | os.O_CLOEXEC) for node in glob.glob("/dev/nvidia[0-9]*")]
    good = True

    def tell(what: str, is_so: bool) -> None:
        nonlocal good
        good &= is_so
        print(f"{what}: {'yes' if is_so else 'NO'}", flush=True)

    memory = keeps(size)
    tell("1. a descriptor alone keeps memory", ends_well("read", size, memory))
    tell("2. a sandbox takes it", ends_well("read", size, memory, "unshare", "--user", "--map-root-user", "--mount"))
    tell("1. a process sees there what another one writes", ends_well("share", size, memory))
    if has_gpu_torch():
        tell("2. PyTorch computes in it", ends_well("compute", size, memory))
    else:
        print("2. PyTorch with GPU support is not installed", flush=True)
    os.close(memory)
    speeds(size)
    for node in nodes:
        os.close(node)
    return 0 if good else 1


ROLES = {"make": make, "read": read, "change": change, "share": share, "compute": compute}

if __name__ == "__main__":
    if len(sys.argv) == 4:
        ROLES[sys.argv[1]](int(sys.argv[2]), int(sys.argv[3]))
    else:
        sys.exit(main(int(sys.argv[1] if len(sys.argv) > 1 else 8192) << 20))
