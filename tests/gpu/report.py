#!/usr/bin/env python3
"""Tests kosfs on this machine's GPUs, and writes a report for the developers. Run it with `make gpu-test`.

It starts a temporary node, so it needs root. A check is skipped if the machine lacks what it needs.
"""

import argparse
import array
import importlib.util
import json
import os
import platform
import re
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from probe import has_gpu_torch

HERE = Path(__file__).resolve().parent
REPOSITORY = HERE.parent.parent
COMMAND_SECONDS_MAX = 600
WAIT_SECONDS_MAX = 120
# The beginnings of a job's `why` file if no node can run the job.
UNSCHEDULABLE = re.compile("it needs a GPU, and no node|no node ")
OUTPUT_CHARACTERS_MAX = 4000
VECTOR_ADD = """kernel void vector_add(global const float *a, global const float *b, global float *c, int n) {
    int i = get_global_id(0);
    if (i < n) c[i] = a[i] + b[i];
}"""
PACKAGE = """import os, kosfs
job = kosfs.submit("echo $KOS_GPU_VENDOR", gpus=1)
job.wait(check=True)
print(job.logs(), kosfs.Executor(gpus=0.5).submit(os.getenv, "KOS_GPU_VENDOR").result())
"""
TENSORS = """import sys, torch
from kosfs import gpu
tensor = gpu.tensors(sys.argv[1])["x"]
assert tensor.is_cuda and tensor.data_ptr() % 256 == 0 and (tensor + 1).tolist() == [2, 3], tensor
assert bytes(torch.from_dlpack(gpu.take(sys.argv[1])).tolist()) == open(sys.argv[1], "rb").read()
"""
# Prints the first bytes of a file's copy in GPU memory. With a second argument, it first overwrites those bytes in the
# copy only, so that a later run can tell the same copy from a reloaded one.
MARK = """import sys
from ctypes import byref, c_size_t, c_uint64, create_string_buffer
from kosfs import gpu
memory, found = gpu.take(sys.argv[1]), create_string_buffer(4)
address = c_uint64(memory.pointer)
if sys.argv[2:]:
    access = gpu.Access(gpu.DEVICE, 0, gpu.READ_AND_WRITE)
    gpu.cuda("cuMemSetAccess", address, c_size_t(memory.size), byref(access), c_size_t(1))
    gpu.cuda("cuMemcpyHtoD_v2", address, sys.argv[2].encode(), c_size_t(4))
    gpu.synchronize(0)
gpu.cuda("cuMemcpyDtoH_v2", found, address, c_size_t(4))
print(found.raw.decode())
"""


class CheckError(Exception):
    """A check has failed."""


class UnavailableError(Exception):
    """The machine lacks something that a check needs."""


def run(*words: str | Path, **variables: str) -> str:
    """Runs a command with additional environment variables, and returns its standard output."""
    done = subprocess.run(
        words, env=os.environ | variables, capture_output=True, text=True, timeout=COMMAND_SECONDS_MAX, check=False
    )
    if done.returncode != 0:
        raise CheckError(f"{done.stderr}{done.stdout}{words[0]} exited with {done.returncode}")
    return done.stdout


def wait_for(what: str, condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + WAIT_SECONDS_MAX
    while not condition():
        if time.monotonic() > deadline:
            raise CheckError(f"timed out waiting for {what}")
        time.sleep(0.1)


def require(condition: object, what: str) -> None:
    if not condition:
        raise UnavailableError(f"needs {what}")


class Checks:
    """The checks, which share one running node. Each returns details for the report."""

    def __init__(self, kos: Path, mount: Path, options: argparse.Namespace) -> None:
        self.kos = kos
        self.mount = mount
        self.options = options
        self.packages = mount / "mem/python"
        shutil.copytree(REPOSITORY / "python", self.packages)
        self.node = next((mount / "nodes").iterdir())
        self.job("--", "true")  # The GPUs are listed once the agent runs jobs.
        text = (self.node / "gpus").read_text()
        self.gpus: list[str] = re.findall(r"^gpu (\d+)\nworker", text, re.MULTILINE)
        if not self.gpus:
            raise CheckError("kosfs finds no GPU; for an integrated GPU, set KOS_GPU_VENDOR to amd or intel")
        self.vendor: str = re.findall(r"^vendor (\w+)", text, re.MULTILINE)[0]

    def submit(self, *words: str | Path) -> Path:
        return self.mount / "jobs" / run(self.kos, "submit", *words).strip()

    def finish(self, job: Path) -> str:
        """Waits for a job to succeed, and returns its output. Fails at once if no node can run the job."""

        def has_ended() -> bool:
            why = (job / "why").read_text()
            if UNSCHEDULABLE.match(why):
                raise CheckError(f"job {job.name} cannot start: {why}")
            return bool(re.match("it is (done|failed|lost)", why))

        try:
            wait_for(f"job {job.name}", has_ended)
        except CheckError:
            run(self.kos, "cancel", job.name)
            raise
        if (job / "wait").read_text().strip() != "0":
            raise CheckError("".join((job / name).read_text() for name in ("stdout", "stderr", "why")))
        return (job / "stdout").read_text()

    def job(self, *words: str | Path) -> str:
        return self.finish(self.submit(*words))

    def hardware(self) -> str:
        text = (self.node / "gpus").read_text() + (self.node / "network").read_text()
        text = re.sub(r"^(worker|uuid|program) .*\n", "", text, flags=re.MULTILINE)
        if "\nout " in text:
            raise CheckError(text)
        driver = Path("/proc/driver/nvidia/version")
        return text + (driver.read_text() if driver.exists() else "")

    def kernel_job(self, language: str, source: str) -> str:
        """Writes a job file that adds two vectors, with one part for each GPU and at least two parts."""
        kernel, data, count = self.mount / "kernels" / language, self.mount / "mem" / language, 1 << 16
        kernel.mkdir()
        data.mkdir()
        _, arguments = (REPOSITORY / "examples/vector_add/kernel.toml").read_text().split("\n", 1)
        (kernel / "kernel.toml").write_text(f'entry = "vector_add"\nsplit = "x"\nsource.{language} = "k"\n{arguments}')
        (kernel / "k").write_text(source)
        for name in "abc":
            (data / name).write_bytes(array.array("f", range(count)).tobytes())
        (self.mount / "jobs" / language).write_text(
            f'kernel = "{language}"\ndevice = "gpu"\non = "gpu={self.vendor}"\nparts = {max(len(self.gpus), 2)}\n'
            f'threads = {count}\nargs = ["{data}/a", "{data}/b", "{data}/c", {count}]\n'
        )
        self.finish((self.mount / "jobs/by-name" / language).resolve())
        if (data / "c").read_bytes() != array.array("f", range(0, 2 * count, 2)).tobytes():
            raise CheckError("the sums are wrong")
        return ""

    def cuda_c_kernel_job(self) -> str:
        return self.kernel_job("cuda", (REPOSITORY / "examples/vector_add/vector_add.cu").read_text())

    def opencl_kernel_job(self) -> str:
        return self.kernel_job("opencl", VECTOR_ADD)

    def kernel_results(self) -> str:
        require(self.options.kernel_tests, "the option --kernel-tests")
        cuda = ["compiled::", "gpu::", "opencl::native", "--include-ignored", "--skip", "plain_c"]
        tests = cuda if self.vendor == "nvidia" else ["opencl::"]
        return run(self.options.kernel_tests, *tests, KOS_DEVICE="gpu", KOS_GPU_VENDOR=self.vendor)

    def shared_gpu(self) -> str:
        script = "echo $KOS_GPU_UUIDS /dev/dri/*"
        first, second = self.job("--ranks=2", "--gpus=0.5", "--", "sh", "-c", script).splitlines()
        if first != second:
            raise CheckError("two halves got different GPUs")
        return ""

    def drained_gpu(self) -> str:
        (self.node / "ctl").write_text(f"drain-gpu {self.gpus[0]}")
        try:
            wait_for("the drain", lambda: "out it is drained" in (self.node / "gpus").read_text())
            job = self.submit(f"--gpus={len(self.gpus)}", "--", "true")
            wait_for("the job to lack a GPU", lambda: "no node" in (job / "why").read_text())
        finally:
            (self.node / "ctl").write_text(f"undrain-gpu {self.gpus[0]}")
        wait_for("the GPU to return", lambda: not UNSCHEDULABLE.match((job / "why").read_text()))
        return self.finish(job)

    def cuda_in_sandboxes(self) -> str:
        require(self.vendor == "nvidia", "an NVIDIA GPU")
        script = "import ctypes; error = ctypes.CDLL('libcuda.so.1').cuInit(0); assert not error, error"
        for sandbox in ("full", "light"):
            self.job("--gpus=1", f"--sandbox={sandbox}", "--", sys.executable, "-c", script)
        return ""

    def driver_in_image(self) -> str:
        require(self.vendor == "nvidia", "an NVIDIA GPU")
        program = shutil.which("nvidia-smi") or ""
        require(program, "nvidia-smi")
        image = self.mount / "mem/image"
        libraries = re.findall(r"(/\S+) \(0x", run("ldd", "/bin/sh", program))
        for file in ["/bin/sh", *libraries]:
            run("install", "-D", file, f"{image}{file}")
        listed = self.job("--gpus=1", f"--image={image}", "--", "/bin/sh", "-c", "nvidia-smi -L")
        return re.sub(r" \(UUID.*", "", listed)

    def gpu_memory(self) -> str:
        require(self.vendor == "nvidia", "an NVIDIA GPU")
        return run(sys.executable, "-B", HERE / "probe.py", "1024")

    def files_in_gpu_memory(self) -> str:
        require(self.vendor == "nvidia", "an NVIDIA GPU")
        return run(sys.executable, "-B", HERE / "bench.py", self.kos.parent, "256")

    def python_package(self) -> str:
        """Builds and installs the package, and runs GPU jobs through it."""
        python, target = self.options.package_python, self.mount / "mem/installed"
        run(python, "-m", "pip", "install", "--no-index", "--no-build-isolation", f"--target={target}", REPOSITORY)
        vendors = run(python, "-c", PACKAGE, PYTHONPATH=str(target)).split()
        if vendors != [self.vendor] * 2:
            raise CheckError(f"the jobs got these GPUs: {vendors}")
        example = shutil.copy(REPOSITORY / "examples/python/matmul.py", target)
        return run(python, example, "--size=300", "--blocks=4")

    def file_stays_in_gpu_memory(self) -> str:
        """Marks a file's copy in GPU memory, and finds the mark after each event that the copy must survive."""
        require(self.vendor == "nvidia", "an NVIDIA GPU")
        run(self.kos, "up", "--web=off", "--tier-gpu=64M")
        file = self.mount / "mem/resident"
        file.write_bytes(b"file" * (1 << 20))
        os.setxattr(file, "user.kos.seal", b"1")

        def expect(text: str, when: str, *mark: str) -> None:
            found = run(sys.executable, "-c", MARK, file, *mark, PYTHONPATH=str(self.packages)).strip()
            if found != text:
                raise CheckError(f"{when}, the copy in GPU memory begins with {found!r} instead of {text!r}")

        def daemon() -> int:
            return int(json.loads((self.mount.parent / "state/run.json").read_text())["pid"])

        expect("file", "after the first load")
        expect("mark", "after marking it", "mark")
        time.sleep(2)  # The driver frees an ended program's memory in the background.
        expect("mark", "after its program ended")
        killed = daemon()
        os.kill(killed, signal.SIGKILL)
        wait_for("the next daemon", lambda: daemon() != killed)
        expect("mark", "after kill -9 of the daemon")
        run(self.kos, "upgrade")
        expect("mark", "after kos upgrade")
        return ""

    def python_tensors(self) -> str:
        require(self.vendor == "nvidia", "an NVIDIA GPU")
        require(has_gpu_torch(), "PyTorch with GPU support")
        run(self.kos, "up", "--web=off", "--tier-gpu=64M")
        file, header = self.mount / "mem/model", b'{"x": {"dtype": "F32", "shape": [2], "data_offsets": [0, 8]}}'
        file.write_bytes(len(header).to_bytes(8, "little") + header + array.array("f", [1, 2]).tobytes())
        os.setxattr(file, "user.kos.seal", b"1")
        return self.job("--gpus=1", f"--env=PYTHONPATH={self.packages}", "--", sys.executable, "-c", TENSORS, file)

    def models_and_checkpoints(self) -> str:
        require(self.vendor == "nvidia", "an NVIDIA GPU")
        require(has_gpu_torch(), "PyTorch with GPU support")
        require(all(map(importlib.util.find_spec, ["transformers", "accelerate"])), "transformers and accelerate")
        run(self.kos, "up", "--web=off", "--tier-gpu=64M")
        shutil.copy(REPOSITORY / "tests/python/test_models.py", self.packages)
        options = ["--gpus=1", f"--env=PYTHONPATH={self.packages}"]
        return self.job(*options, "--", sys.executable, "-m", "unittest", "test_models")

    def rdma_in_job(self) -> str:
        require("state active" in (self.node / "network").read_text(), "an active RDMA port")
        require(shutil.which("ibv_devinfo"), "ibv_devinfo")
        return self.job("--ranks=1", "--", "bash", "-c", "ibv_devinfo >/dev/null && echo locked memory: $(ulimit -l)")

    def all_reduce(self) -> str:
        require(self.vendor in ("nvidia", "amd") and len(self.gpus) > 1, "two GPUs from NVIDIA or AMD")
        require(has_gpu_torch(), "PyTorch with GPU support")
        count, script = len(self.gpus), shutil.copy(HERE / "all_reduce.py", self.mount / "mem")
        with socket.create_server(("127.0.0.1", 0)) as free:
            shared = {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(free.getsockname()[1]), "WORLD_SIZE": str(count)}

        def rank(number: int) -> str:
            return run(sys.executable, script, RANK=str(number), LOCAL_RANK=str(number), NCCL_DEBUG="INFO", **shared)

        with ThreadPoolExecutor(count) as pool:
            outside = "".join(pool.map(rank, range(count)))
        options = [f"--ranks={count}", f"--per-node={count}", "--gpus=1", "--env=NCCL_DEBUG=INFO"]
        logs = (self.job(*options, "--", sys.executable, script), outside)
        rates = [float(re.findall(r"throughput (\S+) GB/s", log)[0]) for log in logs]
        transports = [sorted(set(re.findall(r" via ((?:P2P|SHM|NET)\S*)", log))) for log in logs]
        summary = (
            f"in a job: {rates[0]} GB/s via {transports[0]}\noutside: {rates[1]} GB/s via {transports[1]}\n"
            f"ratio: {rates[0] / rates[1]:.2f} (target: 0.98)"
        )
        if transports[0] != transports[1]:
            raise CheckError(summary)
        return summary

    def run_all(self) -> Iterator[tuple[str, str, str]]:
        """Yields the name, verdict and details of each check."""
        for check in (
            self.hardware,
            self.cuda_in_sandboxes,
            self.driver_in_image,
            self.cuda_c_kernel_job,
            self.opencl_kernel_job,
            self.kernel_results,
            self.shared_gpu,
            self.drained_gpu,
            self.gpu_memory,
            self.files_in_gpu_memory,
            self.python_package,
            self.python_tensors,
            self.models_and_checkpoints,
            self.rdma_in_job,
            self.all_reduce,
            self.file_stays_in_gpu_memory,
        ):
            name = check.__name__.replace("_", " ")
            try:
                yield name, "passed", check()
            except UnavailableError as error:
                yield name, "skipped", str(error)
            except (CheckError, OSError, ValueError, LookupError, subprocess.TimeoutExpired) as error:
                yield name, "FAILED", str(error)


def results(kos: Path, options: argparse.Namespace) -> Iterator[tuple[str, str, str]]:
    """Runs the checks on a temporary node."""
    root = Path(tempfile.mkdtemp(prefix="kosfs-gpu-"))
    os.environ.update(KOS_CONFIG=os.devnull, KOS_STATE=str(root / "state"), KOS_MOUNT=str(root / "kos"))
    try:
        run(kos, "up", "--tier-ram=256M", "--web=off", f"--gpu-vendor={options.vendor}")
        try:
            yield from Checks(kos, root / "kos", options).run_all()
        finally:
            run(kos, "down")
            shutil.rmtree(root)
    except CheckError as error:
        yield "temporary node", "FAILED", str(error)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binaries", type=Path, help="the directory that contains kos")
    parser.add_argument("--vendor", default="auto", help="the value for kos up --gpu-vendor")
    parser.add_argument("--kernel-tests", type=Path, help="the executable of the integration tests of kos-kernel")
    parser.add_argument("--package-python", default="/usr/bin/python3", help="a Python with pip, hatchling and NumPy")
    parser.add_argument("--output", type=Path, default=Path("gpu-report.txt"))
    options = parser.parse_args()
    kos = options.binaries.resolve() / "kos"
    has_failed = False
    # Each verdict is written at once, so that an interrupted run still leaves a report.
    with options.output.open("w", buffering=1) as report:
        report.write(f"{run(kos, '--version')}{platform.platform()}\n")
        for name, verdict, text in results(kos, options):
            details = text.strip()[-OUTPUT_CHARACTERS_MAX:]
            report.write(f"\n== {name}: {verdict}\n{details}\n")
            print(f"{verdict:8} {name}" + (f": {details}" if verdict != "passed" else ""), flush=True)
            has_failed |= verdict == "FAILED"
    print(f"\nThe details are in {options.output}. Please read that file, and send it to the kosfs developers.")
    return int(has_failed)


if __name__ == "__main__":
    sys.exit(main())
