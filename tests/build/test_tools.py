"""Tests the scripts that build and count the tests, with the real Cargo and cargo-nextest on a tiny crate."""

import os
import re
import shutil
import subprocess
import tempfile
import unittest
from pathlib import Path

TOOLS = Path(__file__).resolve().parents[2] / "tools"
NEXTEST = Path(os.environ["CARGO_TARGET_DIR"], "conda/nextest/bin/cargo-nextest")


def printing(word: str) -> str:
    return f'fn main() {{ print!("{word}") }}'


class WithCrate(unittest.TestCase):
    def setUp(self) -> None:
        self.root = Path(tempfile.mkdtemp())
        self.addCleanup(shutil.rmtree, self.root)

    def checkout(self, name: str, source: str) -> Path:
        path = self.root / name
        (path / "src").mkdir(parents=True)
        (path / "Cargo.toml").write_text('[package]\nname = "tiny"\nedition = "2024"\n')
        (path / "src/main.rs").write_text(source)
        return path

    def call(self, checkout: Path, *command: str | Path, status: int = 0) -> subprocess.CompletedProcess[str]:
        env = os.environ | {"CARGO_TARGET_DIR": str(self.root / "target")}
        done = subprocess.run(command, cwd=checkout, env=env, capture_output=True, text=True, timeout=300)
        self.assertEqual(done.returncode, status, done.stdout + done.stderr)
        return done


class SourceTimes(WithCrate):
    def build(self, checkout: Path) -> tuple[str, bool]:
        """Returns the program's output, and whether Cargo compiled it."""
        self.call(checkout, TOOLS / "source_times.py", "restore")
        done = self.call(checkout, "cargo", "run")
        self.call(checkout, TOOLS / "source_times.py", "record")
        return done.stdout, "Compiling" in done.stderr

    def test_unchanged_clone_is_not_compiled(self) -> None:
        self.assertEqual(self.build(self.checkout("a", printing("one"))), ("one", True))
        self.assertEqual(self.build(self.checkout("b", printing("one"))), ("one", False))

    def test_older_checkout_with_other_contents_is_compiled(self) -> None:
        older = self.checkout("a", printing("one"))
        self.build(self.checkout("b", printing("two")))
        self.assertEqual(self.build(older), ("one", True))

    def test_unrecorded_build_in_a_second_checkout_is_resumed(self) -> None:
        self.build(self.checkout("a", printing("one")))
        second = self.checkout("b", printing("two"))
        self.call(second, TOOLS / "source_times.py", "restore")
        self.call(second, "cargo", "build")
        self.assertEqual(self.build(second), ("two", False))

    def test_unrecorded_build_of_a_reverted_edit_is_not_reused(self) -> None:
        checkout = self.checkout("a", printing("one"))
        self.build(checkout)
        (checkout / "src/main.rs").write_text(printing("two"))
        self.assertEqual(self.call(checkout, "cargo", "run").stdout, "two")
        (checkout / "src/main.rs").write_text(printing("one"))
        self.assertEqual(self.build(checkout), ("one", True))


class Summary(WithCrate):
    def test_counts_tests_and_keeps_the_first_failure_of_a_retried_test(self) -> None:
        source = """
            fn main() {}
            #[test] fn passes() {}
            #[test] fn fails() { panic!() }
            #[test] fn fails_once() { assert!(std::fs::create_dir("tried").is_err(), "first attempt") }
        """
        checkout = self.checkout("a", source)
        step = TOOLS / "step.sh"
        for is_repeated in (False, True):
            self.call(checkout, step, "begin")
            self.call(checkout, step, "rust", NEXTEST, "nextest", "run", "--no-fail-fast", "--retries=1", status=100)
            self.call(checkout, step, "good", "true")
            self.call(checkout, step, "bad", "false", status=1)
            summary = self.call(checkout, step, "end", status=1).stdout
            self.assertEqual(summary.splitlines()[-1], "3 passed, 2 failed")
            kept = summary.split("fails_once; its first failure is in ")[1].splitlines()[0]
            self.assertIn("first attempt", Path(kept).read_text())
            self.assertEqual("has needed a retry before" in summary, is_repeated)
            (checkout / "tried").rmdir()


class Tiers(unittest.TestCase):
    def test_every_named_test_exists(self) -> None:
        """cargo-nextest ignores an unknown name, so a renamed test would silently change its tier."""
        names = re.findall(r"\btest\(=(.*?)\)", (TOOLS.parent / ".config/nextest.toml").read_text())
        self.assertTrue(names)
        files = list(TOOLS.parent.rglob("*.rs"))
        for name in names:
            *modules, function = name.split("::")
            candidates = (file for file in files if str(file.with_suffix("")).endswith("/".join(modules)))
            self.assertTrue(any(f"fn {function}(" in file.read_text() for file in candidates), name)
