#!/usr/bin/env python3
"""Tests kosfs on this machine's GPUs, and writes a report for the developers. Run it with `make gpu-test`.

It starts a temporary node, so it needs root. A check is skipped if the machine lacks what it needs.
"""

import argparse
import array
import os
import platform
import re
import shutil
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from probe import has_gpu_torch

HERE = Path(__file__).resolve().parent
REPOSITORY = HERE.parent.parent
# `make gpu-test` installs pip, hatchling and NumPy for this interpreter.
SYSTEM_PYTHON = "/usr/bin/python3"
COMMAND_SECONDS_MAX = 3600
WAIT_SECONDS_MAX = 300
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

    def __init__(self, kos: Path, mount: Path, kernel_tests: Path | None) -> None:
        self.kos, self.mount, self.kernel_tests = kos, mount, kernel_tests
        self.packages = mount / "mem/python"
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
        """Waits for a job to succeed, and returns its output."""
        try:
            wait_for(f"job {job.name}", lambda: re.match("it is (done|failed|lost)", (job / "why").read_text()))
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
        """Adds two vectors, with one part for each GPU and at least two parts."""
        kernel, data, count = self.mount / "kernels" / language, self.mount / "mem" / language, 1 << 16
        kernel.mkdir()
        data.mkdir()
        _, arguments = (REPOSITORY / "examples/vector_add/kernel.toml").read_text().split("\n", 1)
        (kernel / "kernel.toml").write_text(f'entry = "vector_add"\nsplit = "x"\nsource.{language} = "k"\n{arguments}')
        (kernel / "k").write_text(source)
        for name in "abc":
            (data / name).write_bytes(array.array("f", range(count)).tobytes())
        (data / "job.toml").write_text(
            f'kernel = "{language}"\ndevice = "gpu"\non = "gpu={self.vendor}"\nparts = {max(len(self.gpus), 2)}\n'
            f'threads = {count}\nargs = ["{data}/a", "{data}/b", "{data}/c", {count}]\n'
        )
        self.job(data / "job.toml")
        if (data / "c").read_bytes() != array.array("f", range(0, 2 * count, 2)).tobytes():
            raise CheckError("the sums are wrong")
        return ""

    def cuda_c_kernel_job(self) -> str:
        return self.kernel_job("cuda", (REPOSITORY / "examples/vector_add/vector_add.cu").read_text())

    def opencl_kernel_job(self) -> str:
        return self.kernel_job("opencl", VECTOR_ADD)

    def kernel_results(self) -> str:
        require(self.kernel_tests, "the option --kernel-tests")
        cuda = ["compiled::", "gpu::", "opencl::native", "--include-ignored", "--skip", "plain_c"]
        tests = cuda if self.vendor == "nvidia" else ["opencl::"]
        return run(str(self.kernel_tests), *tests, KOS_DEVICE="gpu", KOS_GPU_VENDOR=self.vendor)

    def shared_gpu(self) -> str:
        script = "echo $CUDA_VISIBLE_DEVICES /dev/dri/*"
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
        return self.finish(job)

    def cuda_in_sandboxes(self) -> str:
        require(self.vendor == "nvidia", "an NVIDIA GPU")
        script = "import ctypes; error = ctypes.CDLL('libcuda.so.1').cuInit(0); assert not error, error"
        for sandbox in ("full", "light"):
            self.job("--gpus=1", f"--sandbox={sandbox}", "--", sys.executable, "-c", script)
        return ""

    def driver_in_image(self) -> str:
        require(self.vendor == "nvidia", "an NVIDIA GPU")
        require(Path("/usr/bin/nvidia-smi").exists(), "/usr/bin/nvidia-smi")
        image = self.mount / "mem/image"
        libraries = re.findall(r"(/\S+) \(0x", run("ldd", "/bin/sh", "/usr/bin/nvidia-smi"))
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
        options = ["--no-index", "--no-build-isolation", f"--target={self.packages}"]
        run(SYSTEM_PYTHON, "-m", "pip", "install", *options, REPOSITORY)
        vendors = run(SYSTEM_PYTHON, "-c", PACKAGE, PYTHONPATH=str(self.packages)).split()
        if vendors != [self.vendor] * 2:
            raise CheckError(f"the jobs got these GPUs: {vendors}")
        example = shutil.copy(REPOSITORY / "examples/python/matmul.py", self.packages)
        return run(SYSTEM_PYTHON, example, "--size=300", "--blocks=4")

    def python_tensors(self) -> str:
        require(self.vendor == "nvidia", "an NVIDIA GPU")
        require(has_gpu_torch(), "PyTorch with GPU support")
        run(self.kos, "up", "--web=off", "--tier-gpu=64M")
        file, header = self.mount / "mem/model", b'{"x": {"dtype": "F32", "shape": [2], "data_offsets": [0, 8]}}'
        file.write_bytes(len(header).to_bytes(8, "little") + header + array.array("f", [1, 2]).tobytes())
        os.setxattr(file, "user.kos.seal", b"1")
        return self.job("--gpus=1", f"--env=PYTHONPATH={self.packages}", "--", sys.executable, "-c", TENSORS, file)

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

    def run_all(self) -> list[tuple[str, str, str]]:
        """Returns the name, verdict and details of each check."""
        results = []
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
            self.rdma_in_job,
            self.all_reduce,
        ):
            name = check.__name__.replace("_", " ")
            print(f"checking: {name}", flush=True)
            try:
                results.append((name, "passed", check()))
            except UnavailableError as error:
                results.append((name, "skipped", str(error)))
            except (CheckError, OSError, ValueError, LookupError, subprocess.TimeoutExpired) as error:
                results.append((name, "FAILED", str(error)))
        return results


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binaries", type=Path, help="the directory that contains kos")
    parser.add_argument("--vendor", default="auto", help="the value for kos up --gpu-vendor")
    parser.add_argument("--kernel-tests", type=Path, help="the executable of the integration tests of kos-kernel")
    parser.add_argument("--output", type=Path, default=Path("gpu-report.txt"))
    args = parser.parse_args()
    kos, root = args.binaries.resolve() / "kos", Path(tempfile.mkdtemp(prefix="kosfs-gpu-"))
    os.environ.update(KOS_CONFIG=os.devnull, KOS_STATE=str(root / "state"), KOS_MOUNT=str(root / "kos"))
    try:
        run(kos, "up", "--tier-ram=256M", "--web=off", f"--gpu-vendor={args.vendor}")
        try:
            results = Checks(kos, root / "kos", args.kernel_tests).run_all()
        finally:
            run(kos, "down")
            shutil.rmtree(root)
    except CheckError as error:
        results = [("temporary node", "FAILED", str(error))]
    summary = "".join(f"{verdict:8} {name}\n" for name, verdict, _ in results)
    details = "".join(f"\n== {name}\n{text.strip()[-OUTPUT_CHARACTERS_MAX:]}\n" for name, _, text in results if text)
    args.output.write_text(f"{run(kos, '--version')}{platform.platform()}\n\n{summary}{details}")
    print(f"\n{summary}\nThe details are in {args.output}. Please read that file, and send it to the kosfs developers.")
    return int(any(verdict == "FAILED" for _, verdict, _ in results))


if __name__ == "__main__":
    sys.exit(main())
