"""Where functions can be defined, and the directory in which they run."""

import sys
from contextlib import chdir
from pathlib import Path

from support import EXAMPLES, Case, jobs_and_calls, run

import kosfs

WITHOUT_DEPENDENCIES = ("env", f"PYTHONPATH={EXAMPLES}", "/usr/bin/python3", "-S")
INTERACTIVE = """
import dataclasses, kosfs

@dataclasses.dataclass
class Point:
    x: int

class Diverged(Exception):
    pass

def shift(point):
    return Point(point.x + step)

def fail():
    raise Diverged

with kosfs.Executor() as executor:
    for step in 1, 2:
        print(executor.submit(shift, Point(5)).result() == Point(5 + step))
    print(type(executor.submit(fail).exception()) is Diverged, *executor.map(lambda n: n * step, [3, 4]))
"""
WITH_A_LOCK = """
import kosfs, threading
lock = threading.Lock()

def double(n):
    with lock:
        return 2 * n

if __name__ == "__main__":
    print(*kosfs.Executor().map(double, [4]))
"""


class DefinitionTest(Case):
    def test_definitions_that_no_job_can_import(self) -> None:
        expected = "True\nTrue\nTrue 6 8\n"
        self.assertEqual(run(sys.executable, stdin=INTERACTIVE), expected)
        (self.local / "__main__.py").write_text(INTERACTIVE)
        self.assertEqual(run(sys.executable, self.local), expected)

    def test_prompt_imports_from_its_new_directory(self) -> None:
        (self.shared / "helper.py").write_text("def seven(): return 7")
        program = f"import kosfs, os; os.chdir('{self.shared}'); import helper\n"
        program += "print(kosfs.Executor().submit(helper.seven).result())"
        self.assertEqual(run(sys.executable, stdin=program), "7\n")

    def test_map_blocks_accepts_a_closure(self) -> None:
        array, step = kosfs.array(self.shared / "array", 2), 3
        self.assertEqual(list(kosfs.map_blocks(lambda block: block + step, array, array, rows=1)), [3, 3])

    def test_script_with_unpicklable_state(self) -> None:
        (self.shared / "script.py").write_text(WITH_A_LOCK)
        for python in ((sys.executable,), WITHOUT_DEPENDENCIES):
            for arguments in (["script.py"], ["-m", "script"]):
                self.assertEqual(run("env", "-C", self.shared, *python, *arguments), "8\n")

    def test_missing_dependency_is_named(self) -> None:
        with self.assertRaisesRegex(AssertionError, "cannot import shift; install cloudpickle"):
            run(*WITHOUT_DEPENDENCIES, stdin=INTERACTIVE)
        with self.assertRaisesRegex(AssertionError, "need the package opentelemetry-sdk"):
            run(*WITHOUT_DEPENDENCIES, stdin="import kosfs; kosfs.enable_tracing()")


class DirectoryTest(Case):
    def test_function_runs_in_the_callers_directory(self) -> None:
        with kosfs.Executor() as executor, chdir(self.shared):
            saved = executor.submit(Path("file").write_text, "result")
        saved.result()
        self.assertEqual((self.shared / "file").read_text(), "result")

    def test_files_are_kept_if_the_caller_is_outside_the_mount(self) -> None:
        cases = (("work", "pass", False), ("work", "raise SystemExit(3)", True), ("result", "pass", False))
        for place, ending, fails in cases:
            before = jobs_and_calls()
            with chdir(self.local), self.assertWarns(RuntimeWarning) as warned, kosfs.Executor() as executor:
                executor.submit(abs, 1).result()
                saved = executor.submit(exec, f"open('../{place}/file', 'w').close(); {ending}")
            self.assertEqual(saved.exception() is not None, fails)
            (kept,) = jobs_and_calls() - before
            self.assertIn(f"{kept}/{place}", str(warned.warning))
            self.assertTrue((kept / place / "file").exists())
            run("kos", "rm", kept.name)
