"""kosfs.transaction."""

import itertools
import os
import signal
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from unittest import mock

from support import Case, run

import kosfs

NAMES = ("a", "sub/b")
# Increments both files. It kills itself before its Nth call that changes, locks or syncs a file, or waits for cp.
WRITER = """
import kosfs, os, signal, sys
left = int(sys.argv[2])
steps = {"flock", "rename", "unlink", "rmdir", "mkdir", "fork_exec", "waitpid", "write", "fsync", "_exchange"}

def count(frame, event, function):
    global left
    if event.endswith("call") and (function.__name__ if function else frame.f_code.co_name) in steps:
        left -= 1
        if left == 0:
            os.kill(os.getpid(), signal.SIGKILL)

sys.setprofile(count)
with kosfs.transaction(sys.argv[1]) as draft:
    for file in draft / "a", draft / "sub/b":
        file.write_text(str(int(file.read_text()) + 1))
"""


class TransactionTest(Case):
    def setUp(self) -> None:
        super().setUp()
        self.tree = self.shared / "tree"
        (self.tree / "sub").mkdir(parents=True)
        for name in NAMES:
            (self.tree / name).write_text("0")

    def version(self, directory: Path) -> int:
        first, second = (int((directory / name).read_text()) for name in NAMES)
        self.assertEqual(first, second)
        return first

    def increment(self) -> None:
        with kosfs.transaction(self.tree) as draft:
            version = self.version(draft)
            for name in NAMES:
                (draft / name).write_text(str(version + 1))

    def test_writer_killed_at_each_step_changes_all_or_nothing(self) -> None:
        changes = ""
        for step in itertools.count(1):
            self.increment()
            self.assertEqual(len(os.listdir(self.shared)), 3, "the tree, its lock and one replaced version")
            before = self.version(self.tree)
            reader = os.open(self.tree, os.O_RDONLY)
            self.addCleanup(os.close, reader)
            status = subprocess.call([sys.executable, "-c", WRITER, self.tree, str(step)])
            self.assertEqual(self.version(Path(f"/proc/self/fd/{reader}")), before)
            if status == 0:
                break
            self.assertEqual(status, -signal.SIGKILL)
            changes += str(self.version(self.tree) - before)
        self.assertRegex(changes, "^0{15,}1+$")

    def test_concurrent_writers_lose_nothing_and_a_reader_sees_no_mixture(self) -> None:
        with ThreadPoolExecutor(4) as threads:
            writers = [threads.submit(self.increment) for _ in range(40)]
            seen = set()
            while not all(writer.done() for writer in writers):
                reader = os.open(self.tree, os.O_RDONLY)
                try:
                    seen.add(self.version(Path(f"/proc/self/fd/{reader}")))
                except FileNotFoundError:  # Only a replaced version may be deleted.
                    self.assertNotEqual(os.readlink(f"/proc/self/fd/{reader}"), str(self.tree))
                finally:
                    os.close(reader)
        self.assertEqual([writer.exception() for writer in writers], [None] * 40)
        self.assertEqual(self.version(self.tree), 40)
        self.assertGreater(len(seen), 1)

    def test_exception_discards_the_draft(self) -> None:
        with self.assertRaises(KeyError), kosfs.transaction(self.tree) as draft:
            (draft / "a").write_text("1")
            raise KeyError
        self.assertEqual((self.version(self.tree), draft.exists()), (0, False))

    def test_direct_write_during_the_block_is_kept(self) -> None:
        for name in "a", "sub/new":
            with self.assertRaisesRegex(kosfs.ConflictError, "changed nothing"), kosfs.transaction(self.tree) as draft:
                (draft / "sub/b").write_text("draft")
                (self.tree / name).write_text("1")
            self.assertEqual([(self.tree / file).read_text() for file in (name, "sub/b")], ["1", "0"])
        self.assertCountEqual(os.listdir(self.shared), ["tree", ".tree.transaction-lock"])

    def test_direct_write_just_before_the_swap_is_kept(self) -> None:
        exchange = kosfs.transactions._exchange

        def write_and_exchange(draft: Path, directory: Path) -> None:
            (directory / "a").write_text("direct")
            exchange(draft, directory)

        with mock.patch.object(kosfs.transactions, "_exchange", write_and_exchange):
            self.assertRaisesRegex(kosfs.ConflictError, "has taken effect", self.increment)
        self.increment()
        self.assertEqual([file.read_text() for file in self.shared.glob("tree.conflict-*/a")], ["direct"])

    def test_write_to_the_replaced_version_is_kept(self) -> None:
        with (self.tree / "a").open("a") as file:
            self.increment()
            file.write("late")
        self.assertRaisesRegex(kosfs.ConflictError, "has not started", self.increment)
        self.increment()
        self.assertEqual([file.read_text() for file in self.shared.glob("tree.conflict-*/a")], ["0late"])

    def test_writer_that_lost_its_lock_cannot_publish(self) -> None:
        with self.assertRaises(FileNotFoundError), kosfs.transaction(self.tree):
            (self.shared / ".tree.transaction-lock").unlink()
            self.increment()
        self.assertEqual(self.version(self.tree), 1)

    def test_modes_policies_and_links_are_kept(self) -> None:
        kosfs.set_policies(self.tree, durability="memory", compress="none")
        kosfs.set_policies(self.tree / "sub", consistency="release")
        kosfs.set_policies(self.tree / "sub/b", durability="disk")
        policies = [kosfs.policies(self.tree / name) for name in NAMES]
        kosfs.seal(self.tree / "a")
        (self.tree / "hard").hardlink_to(self.tree / "a")
        (self.tree / "soft").symlink_to("..")
        os.mkfifo(self.tree / "pipe")
        (self.tree / "sub").chmod(0o550)
        listing = ("find", str(self.tree), "-printf", "%p,%M,%n,%l\n")
        before = run(*listing).split()
        self.increment()
        self.increment()
        self.assertCountEqual(run(*listing).split(), before)
        after = [kosfs.policies(self.tree / name) for name in NAMES]
        self.assertEqual(after, [policies[0] | {"seal": "0"}, policies[1]])

    def test_replaced_working_directory_is_refused(self) -> None:
        self.addCleanup(os.chdir, Path.cwd())
        os.chdir(self.tree)
        with kosfs.transaction(".") as draft, kosfs.transaction(draft / "sub") as inner:
            (inner / "first").touch()
        for path in (".", "sub"):
            self.assertRaisesRegex(ValueError, f"replaced version of {self.tree}", kosfs.transaction(path).__enter__)
        self.assertTrue((self.tree / "sub/first").exists())

    def test_tree_that_cannot_be_cloned_is_refused(self) -> None:
        self.assertRaises(FileNotFoundError, kosfs.transaction(self.tree / "absent").__enter__)
        self.assertRaises(NotADirectoryError, kosfs.transaction(self.tree / "a").__enter__)
        (self.tree / "a").chmod(0)
        self.assertRaisesRegex(OSError, "cannot clone .*Permission denied", self.increment)
        (self.tree / "cache").mkdir()
        os.setxattr(self.tree / "cache", "user.kos.cache", b"bytes=1G")
        self.assertRaisesRegex(ValueError, "the cache directory", self.increment)
        self.assertCountEqual(os.listdir(self.shared), ["tree", ".tree.transaction-lock"])
