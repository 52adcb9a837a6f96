"""array and map_blocks on one machine."""

import os
import signal
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import numpy as np
from numpy.testing import assert_array_equal
from numpy.typing import ArrayLike, NDArray
from support import Case

import kosfs
from kosfs.blocks import _divide


def fail_or_hang(block: NDArray[Any]) -> NDArray[Any]:
    if os.environ["KOS_TASK"] != "0":
        signal.pause()
    raise ArithmeticError("bad block")


def maps_source_file(block: NDArray[Any], other: NDArray[Any]) -> ArrayLike:
    return np.full(block.shape, "/source" in Path("/proc/self/maps").read_text()) + other


def fail_once(block: NDArray[Any]) -> ArrayLike:
    if os.environ["KOS_ATTEMPT"] == "1":
        raise ArithmeticError("first attempt")
    return block + int(os.environ["OMP_NUM_THREADS"])


class ArrayTest(Case):
    def test_concurrent_creators_share_one_array_with_the_inherited_class(self) -> None:
        with ThreadPoolExecutor(8) as threads:
            list(threads.map(lambda index: kosfs.array(self.shared / "a", 9, "u1").put(index, 1), range(8)))
        self.assertEqual((self.shared / "a").read_bytes(), b"\1" * 8 + b"\0")
        self.assertEqual(os.listdir(self.shared), ["a"])
        self.assertEqual(kosfs.policies(self.shared / "a")["durability"], "disk")
        kosfs.set_policies(self.shared, durability="memory")
        self.assertEqual(kosfs.policies(self.shared / "a")["durability"], "memory")

    def test_only_sealed_array_is_read_only(self) -> None:
        (self.shared / "old").write_bytes(b"\1\2")
        kosfs.seal(self.shared / "old")
        old = kosfs.array(self.shared / "old", 2, "u1")
        self.assertEqual((old.tolist(), old.flags.writeable), ([1, 2], False))
        kosfs.set_policies(self.shared, seal="on-close")
        self.assertTrue(kosfs.array(self.shared / "new", 2).flags.writeable)

    def test_bad_input_changes_nothing(self) -> None:
        old, new = self.shared / "old", self.shared / "new"
        kosfs.array(old, 2, durability="disk")
        self.assertRaisesRegex(ValueError, "has 16 bytes", kosfs.array, old, 3)
        self.assertRaisesRegex(ValueError, "durability disk", kosfs.array, old, 2, durability="memory")
        self.assertRaisesRegex(ValueError, "tape", kosfs.array, new, 2, durability="tape")
        self.assertRaisesRegex(ValueError, "positive", kosfs.array, new, (-1, -1))
        self.assertRaisesRegex(ValueError, "object", kosfs.array, new, 2, object)
        self.assertRaisesRegex(ValueError, "not stored in kosfs", kosfs.array, self.local / "new", 2)
        self.assertEqual((os.listdir(self.shared), os.listdir(self.local), old.stat().st_size), (["old"], [], 16))


class MapBlocksTest(Case):
    def setUp(self) -> None:
        super().setUp()
        self.source = kosfs.array(self.shared / "source", (5, 3))
        self.out = kosfs.array(self.shared / "out", (5, 3))

    def test_views_of_npy_files_are_read_and_written_at_their_offsets(self) -> None:
        np.save(self.shared / "a.npy", np.arange(60).reshape(6, 10))
        view = np.load(self.shared / "a.npy", mmap_mode="r").T[8:2:-2, 1:4]
        kosfs.map_blocks(np.add, view, self.out[1:4], rows=2, args=(view[0],), reads=[sys.prefix, Path.cwd()])
        assert_array_equal(self.out, [[0, 0, 0], *(view + view[0]), [0, 0, 0]])

    def test_tasks_read_a_clone_only_of_writable_inputs(self) -> None:
        assert_array_equal(kosfs.map_blocks(maps_source_file, self.source, self.out, args=(self.source,)), 0)
        read_only = np.memmap(self.shared / "source", "float64", "r", shape=(5, 3))
        assert_array_equal(kosfs.map_blocks(maps_source_file, self.source, self.out, args=(read_only,)), 1)

    def test_array_can_be_reversed_in_place(self) -> None:
        numbers = kosfs.array(self.shared / "numbers", 5, durability="scratch")
        numbers[:] = range(5)
        assert_array_equal(kosfs.map_blocks(np.copy, numbers[::-1], numbers, rows=1), [4, 3, 2, 1, 0])

    def test_failed_block_cancels_the_others(self) -> None:
        with self.assertRaisesRegex(kosfs.JobError, "ArithmeticError: bad block"):
            kosfs.map_blocks(fail_or_hang, self.source, self.out, rows=3)

    def test_failed_block_is_retried_on_request(self) -> None:
        assert_array_equal(kosfs.map_blocks(fail_once, self.source, self.out, retries=1), 1)

    def test_result_of_wrong_shape_or_type_is_an_error(self) -> None:
        with self.assertRaisesRegex(kosfs.JobError, r"returned shape \(3, 5\)"):
            kosfs.map_blocks(np.transpose, self.source, self.out)
        with self.assertRaisesRegex(kosfs.JobError, "Cannot cast"):
            kosfs.map_blocks(np.cos, self.source, self.out.view("int64"))
        assert_array_equal(self.out, 0)

    def test_bad_input_is_refused(self) -> None:
        kosfs.set_policies(self.shared / "source", consistency="release")
        cases: list[tuple[str, dict[str, Any]]] = [
            ("`array` is not a shared", {"array": self.source.copy()}),
            ("`array` is not a shared", {"array": np.memmap(self.local / "a", mode="w+", shape=5)}),
            ("`out` is not a shared", {"out": np.memmap(self.shared / "out", mode="c", shape=5)}),
            ("writable", {"out": np.memmap(self.shared / "out", mode="r", shape=5)}),
            ("contiguous", {"out": self.out[::-1]}),
            ("same number of rows", {"out": self.out[1:]}),
            ("consistency=strong", {"array": self.out, "out": self.source}),
            ("must be a tuple", {"args": self.source}),
            ("at least 1", {"rows": 0}),
            ("batch", {"batch": 2}),
        ]
        for message, changes in cases:
            arguments = {"array": self.source, "out": self.out} | changes
            self.assertRaisesRegex((TypeError, ValueError), message, kosfs.map_blocks, np.cos, **arguments)
        assert_array_equal(self.out, 0)

    def test_number_and_size_of_blocks_are_bounded(self) -> None:
        counts = [_divide(size // 8, size, None)[1] for size in (8, 16 << 20, 1 << 30, 64 << 30, 1 << 50)]
        self.assertEqual(counts, [1, 4, 64, 1024, 100_000])
        self.assertRaisesRegex(ValueError, "limit", _divide, 100_001, 100_001, 1)
