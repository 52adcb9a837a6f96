"""Verifies what health `ok` promises: with the checker, through a mount, and from the disks alone."""

import hashlib
import json
import os
import shutil
import subprocess
from pathlib import Path

from admin_files import FileSteps
from admin_model import CACHE
from admin_site import DEADLINE_SECONDS, Failure, wait_until


class Oracle:
    def __init__(self, steps: FileSteps) -> None:
        self.steps, self.site, self.model = steps, steps.site, steps.model

    def verify(self) -> None:
        """Waits for health `ok`, which must return by itself, and then verifies all files."""
        self.steps.machine = self.steps.rng.choice(self.site.all)
        wait_until(self.is_healthy, lambda: f"the health stays {self.site.health()}; {self.findings()}")
        self.rescue()
        self.read_files()
        for file in self.model.by_path().values():
            file.may_be_lost = False

    def findings(self) -> list[dict[str, str]]:
        # Release 0.2.0 has no checker.
        if self.site.before:
            return []
        done = self.site.on(self.steps.machine, "kos check --deep --json", DEADLINE_SECONDS)
        lines = [json.loads(line) for line in done.stdout.splitlines()]
        return lines[:-1] if lines and "problems" in lines[-1] else [{"kind": "unfinished", "detail": done.stderr}]

    def is_healthy(self) -> bool:
        if self.site.health() != "ok":
            if any(file.may_be_lost for file in self.model.by_path().values()):
                self.delete_permitted_losses()
            return False
        findings = self.findings()
        # A drained leader hands over at any time, which ends a check.
        if self.site.health() != "ok" or any("the leader has changed" in finding["detail"] for finding in findings):
            return False
        if findings:
            raise Failure(f"the health is ok, but kos check finds: {findings}")
        return True

    def delete_permitted_losses(self) -> None:
        """Deletes the lost files that had no promise, as an administrator would."""
        for path in [finding["path"] for finding in self.findings() if finding["kind"] == "lost"]:
            if (file := self.model.by_path().get(path)) and file.may_be_lost:
                print(f"        {path} is lost, which its policy permits", flush=True)
                if path.startswith("/kos/snap/"):
                    self.steps.delete_snapshot(Path(path).parts[3])
                else:
                    self.steps.delete(self.model.live.names(file))

    def read_files(self) -> None:
        files = self.model.by_path()
        done = self.site.on(self.steps.machine, f"md5sum /dev/null {' '.join(files)}", DEADLINE_SECONDS)
        found = {path: digest for digest, path in map(str.split, done.stdout.splitlines())}
        for path, file in files.items():
            if path.startswith(f"/kos/mem/{CACHE}/") and f"{path}: No such file" in done.stderr:
                del self.model.live.files[path.removeprefix("/kos/mem/")]
            elif found.get(path) != hashlib.md5(file.data).hexdigest():
                raise Failure(f"{path} is wrong or unreadable on machine {self.steps.machine}: {done.stderr}")

    def rescue(self) -> None:
        domains, target = self.site.domains(), self.site.directory / "rescued"
        # `kos rescue` runs this program, but refuses the directories of running nodes.
        program = Path(os.environ["CARGO_TARGET_DIR"], os.environ.get("KOS_PROFILE", "release"), "fabricd")
        for lost in domains if len(domains) > 1 else [[]]:
            left = [path for domain in domains if domain != lost for path in domain]
            for snapshot, tree in {"": self.model.live, **self.model.snapshots}.items():
                command = [
                    str(program),
                    "--rescue",
                    *left,
                    f"--to={target}",
                    *[f"--snapshot={snapshot}"] * bool(snapshot),
                ]
                # Exit code 4 reports files that were not promised to survive.
                done = subprocess.run(command, check=False, capture_output=True, text=True, timeout=DEADLINE_SECONDS)
                if done.returncode not in (0, 4):
                    raise Failure(f"`{' '.join(command)}` fails: {done.stderr}")
                copies = {target / "mem" / path: file.data for path, file in tree.rescuable(len(domains))}
                if wrong := [
                    str(copy) for copy, data in copies.items() if not copy.exists() or copy.read_bytes() != data
                ]:
                    raise Failure(f"`{' '.join(command)}` does not return {wrong}: {done.stdout}{done.stderr}")
                shutil.rmtree(target)
