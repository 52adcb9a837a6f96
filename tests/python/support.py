"""Shared setup for the tests, which run.sh starts on machines of their own."""

import subprocess
import tempfile
import unittest
from pathlib import Path

SOURCES = Path("/srv")
EXAMPLES = SOURCES / "examples/python"


def run(*command: str | Path, stdin: str = "") -> str:
    """Runs a command that must succeed, and returns its output."""
    done = subprocess.run(command, input=stdin, capture_output=True, text=True, check=False)
    assert done.returncode == 0, f"{command}: exit status {done.returncode}\n{done.stdout}{done.stderr}"
    return done.stdout


def jobs_and_calls() -> set[Path]:
    return {*Path("/kos/jobs").glob("[0-9]*"), *Path("/kos/mem").glob("call-*")}


class Case(unittest.TestCase):
    """Provides a directory on kosfs and one that jobs cannot see. Fails if a test leaves a job or call behind."""

    def setUp(self) -> None:
        self.shared = Path(tempfile.mkdtemp(dir="/kos/mem"))
        self.local = Path(tempfile.mkdtemp())
        before = jobs_and_calls()
        self.addCleanup(lambda: self.assertEqual(jobs_and_calls(), before))
