#!/usr/bin/env python3
"""Compares OpenCL kernels in kosfs with a minimal host program, on the CPU device: compare.py BINARIES.

Each kernel runs through kos-kernel on tmpfs files, and as a job on files in a temporary node's memory tier. The
host program always uses the same files. Times cover whole commands, with compiled kernels cached. Needs root.
"""

import os
import shutil
import struct
import subprocess
import sys
import tempfile
import time
from pathlib import Path

HERE = Path(__file__).resolve().parent
RUNS = 7
MANIFEST = """source.opencl = "kernels.cl"
args = [
    { name = "x", type = "f32", direction = "in" },
    { name = "y", type = "f32", direction = "inout" },
    { name = "n", type = "i32" },
]
"""
# The name, the argument n, the number of elements, the grid, the block, and the result if all inputs are 1.
KERNELS = [
    ("saxpy", 1 << 23, 1 << 23, "32768,1,1", "256,1,1", 3),
    ("saxpy", 1 << 26, 1 << 26, "262144,1,1", "256,1,1", 3),
    ("matrix_product", 384, 384 * 384, "24,24,1", "16,16,1", 384),
    ("matrix_product", 1024, 1 << 20, "64,64,1", "16,16,1", 1024),
]
# Submits the job file $0 to the directory $1, and waits for the job to succeed.
SUBMIT = 'cp "$0" "$1/job" && read -r status <"$1/by-name/job/wait" && exit "$status"'
ONE = struct.pack("f", 1)


def run(*words: str | Path) -> float:
    """Runs a command, and returns its duration in milliseconds."""
    began = time.monotonic()
    subprocess.run(words, check=True, stdout=subprocess.DEVNULL)
    return 1000 * (time.monotonic() - began)


def measure(commands: list[list[str | Path]], output: Path, expected: float) -> list[list[float]]:
    """Runs the commands alternately, and returns the durations of each. A first run fills the caches."""
    times: list[list[float]] = [[] for _ in commands]
    for _ in range(1 + RUNS):
        for command, own in zip(commands, times, strict=True):
            with output.open("r+b", buffering=0) as file:
                last = output.stat().st_size - len(ONE)
                os.pwrite(file.fileno(), ONE, last)
                own.append(run(*command))
                if os.pread(file.fileno(), len(ONE), last) != struct.pack("f", expected):
                    raise SystemExit(f"{command[0]} computed a wrong result")
    return [own[1:] for own in times]


def compare(binaries: Path, root: Path) -> None:
    mount = root / "kos"
    (mount / "mem/data").mkdir()
    os.setxattr(mount / "mem/data", "user.kos.durability", b"scratch")
    print("| Kernel | Run as | kosfs (ms) | Host program (ms) | Relative speed |\n|---|---|---|---|---|")
    for name, n, elements, grid, block, expected in KERNELS:
        kernel = mount / "kernels" / name
        kernel.mkdir(exist_ok=True)
        source = shutil.copy(HERE / "kernels.cl", kernel)
        (kernel / "kernel.toml").write_text(MANIFEST)
        for how, data in (("kos-kernel", root), ("job", mount / "mem/data")):
            x, y, job = data / "x", data / "y", root / "job.toml"
            for file in (x, y):
                file.write_bytes(ONE * elements)
            command: list[str | Path] = [binaries / "kos-kernel", name, grid, block, x, y, str(n)]
            if how == "job":
                launch = f'grid = [{grid}]\nblock = [{block}]\nargs = ["{x}", "{y}", {n}]\n'
                job.write_text(f'kernel = "{name}"\ndevice = "gpu"\n{launch}')
                command = ["sh", "-c", SUBMIT, job, mount / "jobs"]
            ours, bare = measure([command, [root / "host", source, name, x, y, str(n)]], y, expected)
            ranges = " | ".join(f"{min(times):.0f} to {max(times):.0f}" for times in (ours, bare))
            print(f"| {name}, n = {n} | {how} | {ranges} | {min(bare) / min(ours):.2f} |", flush=True)
            x.unlink()
            y.unlink()


def main(binaries: Path) -> None:
    with tempfile.TemporaryDirectory(prefix="kosfs-opencl-") as name:
        root = Path(name) / "tmpfs"
        root.mkdir()
        os.environ.update(KOS_CONFIG=os.devnull, KOS_STATE=f"{name}/state", KOS_MOUNT=str(root / "kos"))
        os.environ.update(KOS_DEVICE="gpu", KOS_GPU_VENDOR="cpu", POCL_CACHE_DIR=str(root / "pocl"))
        run("mount", "-t", "tmpfs", "none", root)
        try:
            run("clang", "-O2", "-o", root / "host", HERE / "host.c", "-lOpenCL")
            run(binaries / "kos", "up", "--tier-ram=2G", "--web=off", "--gpu-vendor=cpu")
            try:
                compare(binaries, root)
            finally:
                run(binaries / "kos", "down")
        finally:
            run("umount", root)


if __name__ == "__main__":
    if len(sys.argv) != 2:
        sys.exit(__doc__)
    main(Path(sys.argv[1]).resolve())
