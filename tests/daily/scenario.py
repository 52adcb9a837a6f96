"""Registers the tests, and runs commands as the users."""

import re
import shlex
import textwrap
import tomllib
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from case import equal
from cluster import ROOT, USER, Cluster, wait_until
from directory import NAMES
from registry import Registry

REPOSITORY = Path(__file__).resolve().parents[2]
# The exit status of `timeout`.
TIMED_OUT = 124


class Scenario:
    """One run of a test. By default, commands run as ann on machine 1, in the test's own directory."""

    def __init__(self, name: str, cluster: Cluster, registry: Registry) -> None:
        self.name, self.cluster, self.registry = name, cluster, registry
        self.directory = f"/kos/mem/{name}"
        self.jobs: list[str] = []
        self.cleanup = ExitStack()
        cluster.run(1, f"mkdir -m 1777 {self.directory}")

    def in_session(self, script: str, uid: int) -> str:
        variables = f"export USER={NAMES[uid]} HOME=/home/{NAMES[uid]} PATH=$PATH:/kos/mem/bin"
        return f"{variables}; cd {self.directory}\n{script}"

    def run(self, script: str, uid: int = USER, on: int = 1) -> str:
        return self.cluster.run(on, self.in_session(script, uid), uid)

    def fails(self, script: str, uid: int = USER) -> str:
        """Runs a command that must fail promptly, and returns its output."""
        status, output = self.cluster.attempt(1, self.in_session(script, uid), uid, seconds=60)
        assert status not in (0, TIMED_OUT), f"`{script}` should fail, but exited with {status}: {output}"
        return output

    def write(self, path: str, text: str, uid: int = USER) -> None:
        self.run(f"printf %s {shlex.quote(text)} > {path}", uid)

    def set_policy(self, text: str) -> None:
        self.cleanup.callback(self.write, "/kos/sched/policy", "", ROOT)
        self.write("/kos/sched/policy", f"{text}\n", ROOT)

    def track(self, job: str, uid: int = USER) -> str:
        """Cancels a job at the end of the test."""
        self.jobs.append(job)
        self.cleanup.callback(self.cluster.attempt, 1, f"kos cancel {job} && kos wait {job}", uid)
        return job

    def submit(self, script: str, options: str = "", uid: int = USER) -> str:
        """Submits a bash script, and returns the job's ID."""
        output = self.run(f"kos submit {options} -- /bin/bash -c {shlex.quote(script)}", uid)
        return self.track(next(line for line in output.splitlines() if line.isdigit()), uid)

    def read(self, job: str, name: str) -> str:
        return self.run(f"cat /kos/jobs/{job}/{name}", ROOT)

    def status(self, job: str) -> dict[str, Any]:
        return tomllib.loads(self.read(job, "status"))

    def output(self, job: str) -> str:
        """Waits for a job that must succeed, and returns its output."""
        equal(self.read(job, "wait"), "0")
        return self.read(job, "stdout")

    def await_text(self, job: str, pattern: str, name: str = "stdout") -> None:
        """Waits until a file of a job matches a regular expression."""

        def matches() -> bool:
            status = self.status(job)
            found = re.search(pattern, self.read(job, name))
            assert found or not status["ended"], f"the job ended without {pattern!r} in {name}: {status}"
            return bool(found)

        wait_until(f"{name} of job {job} matches {pattern!r}", matches)


def guide(page: str, heading: str) -> list[str]:
    """Returns the `sh` blocks of one section of the manual. The caller runs those that need sudo as root."""
    section = (REPOSITORY / "docs" / page).read_text().split(f"\n## {heading}\n")[1].split("\n## ")[0]
    blocks = re.findall(r"```sh\n(.*?)```", section, re.DOTALL)
    return [textwrap.dedent(block).strip().replace("sudo ", "") for block in blocks]


Body = Callable[[Scenario], None]


@dataclass
class Test:
    body: Body
    background: bool
    soak: bool

    @property
    def name(self) -> str:
        return f"{self.body.__module__.removeprefix('test_')}.{self.body.__name__}"


TESTS: list[Test] = []


def test(*, background: bool = False, soak: bool = False) -> Callable[[Body], None]:
    """Registers a test. Tests run one at a time, except that a `background` test runs beside the others."""
    return lambda body: TESTS.append(Test(body, background, soak))
