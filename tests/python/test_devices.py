"""Jobs on the devices of several machines. These tests run as root.

Machines 1 and 2 each have a simulated NVIDIA GPU and a simulated RDMA port. Machine 3 has PoCL's OpenCL device.
"""

import time
from collections.abc import Callable
from pathlib import Path

import numpy as np
from numpy.testing import assert_array_equal
from support import Case

import kosfs

WAIT_SECONDS_MAX = 300
MANIFEST = """source.cuda = "mark.cu"
split = "x"
args = [{ name = "x", type = "i32", direction = "inout" }, { name = "is_opencl", type = "i32", direction = "inout" }]
"""
KERNEL = """extern "C" __global__ void mark(int *x, int *is_opencl) {
    x[blockIdx.x * blockDim.x + threadIdx.x] += 1000 * gridDim.x + blockIdx.x;
#ifdef __OPENCL_VERSION__
    if (threadIdx.x == 0) is_opencl[blockIdx.x] = 1;
#endif
}
"""
# The first attempt runs until a file with its machine's name appears, and then fails. Later attempts succeed.
FAILS_ON_REQUEST = """host=$(uname -n); echo "$KOS_ATTEMPT $host"
[ "$KOS_ATTEMPT" = 1 ] || exit 0
until [ -e "$REQUESTS/$host" ]; do sleep 0.1; done; exit 7
"""


def wait_for(condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + WAIT_SECONDS_MAX
    while not condition():
        assert time.monotonic() < deadline, "timed out"
        time.sleep(0.1)


def hosts(job: kosfs.Job, attempt: int) -> list[str]:
    return sorted(line.split()[1] for line in job.logs().splitlines() if line.startswith(f"{attempt} "))


def repair_gpu(host: str) -> None:
    """Follows the manual's procedure for resetting a GPU."""
    node = Path("/kos/nodes", host.replace("machine", "node-"))
    Path(f"/kos/mem/faults-{host}/ecc-0").unlink()
    (node / "ctl").write_text("drain-gpu 0")
    wait_for(lambda: "\nout it is drained" in (node / "gpus").read_text())
    (node / "ctl").write_text("undrain-gpu 0")
    wait_for(lambda: "\nout " not in (node / "gpus").read_text())


class DevicesTest(Case):
    def start(self, tasks: int, **keys: object) -> kosfs.Job:
        job = kosfs.submit(FAILS_ON_REQUEST, gpus=1, retries=0, env={"REQUESTS": self.shared}, **keys)
        self.addCleanup(job.remove)
        wait_for(lambda: len(hosts(job, 1)) == tasks)
        return job

    def break_gpu(self, host: str) -> None:
        Path(f"/kos/mem/faults-{host}").mkdir(exist_ok=True)
        Path(f"/kos/mem/faults-{host}/ecc-0").touch()
        self.addCleanup(repair_gpu, host)

    def test_parts_on_cuda_and_opencl_devices_write_to_the_same_pages(self) -> None:
        kernel = Path("/kos/kernels/mark")
        kernel.mkdir()
        (kernel / "kernel.toml").write_text(MANIFEST)
        (kernel / "mark.cu").write_text(KERNEL)
        files = [self.shared / "x", self.shared / "is_opencl"]
        np.arange(3000, dtype="int32").tofile(files[0])
        np.zeros(30, "int32").tofile(files[1])
        env = {"LD_LIBRARY_PATH": "/mnt"}
        job = kosfs.submit(kernel="mark", grid=30, block=100, parts=3, gang=True, device="gpu", args=files, env=env)
        self.addCleanup(job.remove)
        job.wait(WAIT_SECONDS_MAX, check=True)
        assert_array_equal(np.fromfile(files[0], "int32"), np.arange(3000) + 30_000 + np.arange(3000) // 100)
        self.assertEqual(np.fromfile(files[1], "int32").sum(), 10, "one part ran through OpenCL")

    def test_task_on_broken_gpu_restarts_on_another_machine(self) -> None:
        job = self.start(1, on="gpu=nvidia")
        [broken] = hosts(job, 1)
        self.break_gpu(broken)
        (self.shared / broken).touch()
        job.wait(WAIT_SECONDS_MAX, check=True)
        self.assertCountEqual([broken, *hosts(job, 2)], ["machine1", "machine2"])
        wait_for(lambda: "uncorrected memory errors" in Path("/kos/sys/health").read_text())

    def test_ranks_restart_even_if_the_rank_on_a_healthy_gpu_fails_first(self) -> None:
        job = self.start(2, ranks=2)
        broken, healthy = hosts(job, 1)
        self.break_gpu(broken)
        (self.shared / healthy).touch()
        job.wait(WAIT_SECONDS_MAX, check=True)
        self.assertCountEqual([broken, *hosts(job, 2)], ["machine1", "machine2", "machine3"])

    def test_ranks_on_healthy_gpus_fail_with_the_first_exit_status(self) -> None:
        job = self.start(3, ranks=3)
        (self.shared / "machine2").touch()
        self.assertEqual((job.wait(WAIT_SECONDS_MAX), job.status()["state"], hosts(job, 2)), (7, "failed", []))

    def test_why_names_the_machines_on_which_rdma_cannot_work(self) -> None:
        why = self.start(3, ranks=3).path / "why"
        wait_for(lambda: "RDMA" in why.read_text())
        self.assertIn("there is no RDMA on node-3,", why.read_text())
        self.assertRegex(why.read_text(), "RDMA may fail on .*node-2, where kosfs cannot lift the limit")
