"""Checks rule 4: `kos rescue` and the mounts still have every witness, a file that was synced and never changed."""

import hashlib
import shutil
import subprocess
from collections.abc import Iterable
from pathlib import Path

from history import body
from machines import STATE, Machines
from oplog import HOME

WITNESSES = HOME / "witnesses"
# Stored in the metadata, packed into a shared stripe, and striped.
SIZES = 3000, 70_000, 2_000_000
ATTEMPTS = 3


def missing(tags: Iterable[str], directory: Path) -> list[str]:
    """Returns the witnesses that are absent from the directory or have other contents."""
    return [tag for tag in tags if not (directory / tag).is_file() or (directory / tag).read_bytes() != body(tag)]


class Audit:
    def __init__(self, machines: Machines) -> None:
        self.machines = machines
        self.tags = list[str]()
        self.violations = list[str]()

    def write(self, machine: int, label: str) -> None:
        for size in SIZES:
            tag = f"{label}:{len(self.tags)}:{size}"
            path = WITNESSES / tag
            done = self.machines.on(machine, f"yes {tag} | head -c {size} >{path} && sync {path} {WITNESSES}", 120)
            if done.returncode:
                self.violations.append(f"machine {machine} cannot write {path}: {done.stderr.strip()}")
                return
            self.tags.append(tag)

    def check_mount(self, machine: int, when: str) -> bool:
        """Returns whether the machine reads every witness."""
        done = self.machines.on(machine, f"cd {WITNESSES} && sha256sum -- *", 120)
        found = set(done.stdout.splitlines())
        if lost := [tag for tag in self.tags if f"{hashlib.sha256(body(tag)).hexdigest()}  {tag}" not in found]:
            self.violations.append(f"rule 4: {when}, machine {machine} cannot read {lost}: {done.stderr[-300:]}")
        return not lost

    def check_disks(self, survivors: list[int], when: str) -> None:
        """Copying the disks of running machines is not atomic. A real loss is permanent, so a miss is retried."""
        for _ in range(ATTEMPTS):
            lost, output = self.rescue(survivors)
            if not lost:
                return
        self.violations.append(f"rule 4: {when}, kos rescue on the disks of {survivors} misses {lost}: {output}")

    def rescue(self, survivors: list[int]) -> tuple[list[str], str]:
        """Runs `kos rescue` on copies of the data directories. Returns the missing witnesses and the output."""
        scratch = self.machines.tree(survivors[0]) / "tmp/rescue"
        scratch.mkdir()
        try:
            output = ""
            for machine in survivors:
                source = f"{self.machines.root(machine)}{STATE}"
                # cp fails if a file is deleted during the copy. That matters only if a witness is then missing.
                command = ["cp", "-ax", "--sparse=always", source, str(scratch / f"disk{machine}")]
                output += subprocess.run(command, check=False, capture_output=True, text=True).stderr
            done = self.machines.on(survivors[0], "kos rescue /tmp/rescue/disk* --to /tmp/rescue/files", 300)
            rescued = scratch / "files" / WITNESSES.relative_to("/kos")
            return missing(self.tags, rescued), (output + done.stdout + done.stderr)[-600:]
        finally:
            shutil.rmtree(scratch)
