"""The package on a cluster of three machines."""

import os
import sys
import time
from pathlib import Path
from typing import Any

import numpy as np
from numpy.testing import assert_array_equal
from numpy.typing import ArrayLike, NDArray
from support import EXAMPLES, Case, run

import kosfs


def double_on_three_machines(block: NDArray[Any], hosts: Path) -> ArrayLike:
    """Waits until tasks have started on three machines, so that all machines write at the same time."""
    (hosts / os.uname().nodename).touch()
    while len(os.listdir(hosts)) < 3:
        time.sleep(0.05)
    return block * 2


class ClusterTest(Case):
    def test_all_machines_write_blocks_that_share_pages(self) -> None:
        cores = max(2, len(os.sched_getaffinity(0)))  # A machine offers at least two cores.
        source, out = (kosfs.array(self.shared / name, (3001, 7), "int64") for name in ("source", "out"))
        # Each task reserves a whole machine. In the second round, every machine has already used `out`.
        for start in (0, 100):
            hosts = self.shared / f"hosts-{start}"
            hosts.mkdir()
            source[:] = np.arange(start, start + source.size).reshape(source.shape)
            out[:] = -1
            kosfs.map_blocks(double_on_three_machines, source, out, rows=1001, args=(hosts,), cpus=cores)
            assert_array_equal(out, source * 2)
            self.assertEqual(sorted(os.listdir(hosts)), ["machine1", "machine2", "machine3"])

    def test_matrix_example_runs_from_a_script_that_only_this_machine_has(self) -> None:
        run("cp", EXAMPLES / "matmul.py", self.local)
        output = run(sys.executable, self.local / "matmul.py", "--size=300", "--blocks=6")
        self.assertEqual(output, "the 300 x 300 product is correct\n")

    def test_exception_on_another_machine_is_reported(self) -> None:
        source, out = (kosfs.array(self.shared / name, 4) for name in ("source", "out"))
        with self.assertRaisesRegex(kosfs.JobError, "LinAlgError"):
            kosfs.map_blocks(np.linalg.inv, source, out, rows=1, on="host=machine3")

    def test_warm_caches_on_all_nodes(self) -> None:
        file = self.shared / "file"
        file.write_bytes(os.urandom(100_000))
        kosfs.seal(file)
        kosfs.warm(file, all_nodes=True)
        self.assertEqual(os.getxattr(file, "user.kos.copies").count(b"=100000/100000"), 3)
