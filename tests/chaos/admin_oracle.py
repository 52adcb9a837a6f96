"""Verifies what health `ok` promises: with the checker, through a mount, and from the disks alone."""

import hashlib
import json
import os
import re
import subprocess
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from admin_files import FileSteps
from admin_mirror import Mirror
from admin_model import CACHE, File, directory_of
from admin_site import DEADLINE_SECONDS, LONE_MEMBER, SECOND_SITE, Failure, wait_until

# The health must report a dead disk within 15 seconds. The test allows more, because the host may be busy.
DETECTION_DEADLINE_SECONDS = 4 * 15
RESCUE_ATTEMPTS_MAX = 5


class Oracle:
    def __init__(self, steps: FileSteps) -> None:
        self.steps, self.site, self.model = steps, steps.site, steps.model

    def verify(self) -> None:
        """Waits for health `ok`, which must return by itself, and then verifies all files."""
        self.steps.machine = self.steps.rng.choice(self.site.all)
        wait_until(self.is_healthy, lambda: f"the health stays {self.site.health()}; {self.findings()}")
        self.rescue()
        self.read_files()
        if SECOND_SITE in self.site.disks:
            Mirror(self.steps).verify()
        for file in self.model.by_path().values():
            file.may_be_lost = False

    def findings(self) -> list[dict[str, str]]:
        done = self.site.on(self.steps.machine, "kos check --deep --json", DEADLINE_SECONDS)
        lines = [json.loads(line) for line in done.stdout.splitlines()]
        return lines[:-1] if lines and "problems" in lines[-1] else [{"kind": "unfinished", "detail": done.stderr}]

    def is_healthy(self) -> bool:
        if self.site.health() != "ok":
            if SECOND_SITE in self.site.disks or any(file.may_be_lost for file in self.model.by_path().values()):
                self.delete_permitted_losses()
            return False
        if not self.site.have_joined():
            return False
        findings = self.findings()
        # A drained leader hands over at any time, which ends a check.
        if self.site.health() != "ok" or any("the leader has changed" in finding["detail"] for finding in findings):
            return False
        warnings = [finding for finding in findings if re.fullmatch(LONE_MEMBER, finding["detail"])]
        if not self.site.old and bool(warnings) != self.site.has_lone_member():
            raise Failure(f"kos check misjudges the disks of a lone member: {findings}")
        if findings != warnings:
            raise Failure(f"the health is ok, but kos check finds: {findings}")
        return True

    def verify_during_fault(self, observer: int, began: float) -> None:
        """If the health is `ok`, any one machine can fail. The health may need some time to notice the fault."""
        while self.site.health(observer) == "ok":
            is_overdue = time.monotonic() > began + DETECTION_DEADLINE_SECONDS
            try:
                self.rescue()
                return
            except Failure as failure:
                if is_overdue and self.site.health(observer) == "ok":
                    raise Failure(f"the health is ok during a fault, but {failure}") from failure
            time.sleep(1)

    def delete_permitted_losses(self) -> None:
        """Deletes the lost files that had no promise, as an administrator would after trying to get them back."""
        lost = {finding["path"] for finding in self.findings() if finding["kind"] == "lost"}
        permitted = [path for path, file in self.model.by_path().items() if path in lost and file.may_be_lost]
        if permitted:
            self.meet_losses(lost)
        for path in permitted:
            if file := self.model.by_path().get(path):
                print(f"        {path} is lost, which its policy permits", flush=True)
                if path.startswith("/kos/snap/"):
                    self.steps.delete_snapshot(Path(path).parts[3])
                else:
                    self.steps.delete(self.model.live.names(file))
        # The mirror's snapshot holds lost files until its next round, which also clears the mirror's warning.
        if SECOND_SITE in self.site.disks and (lost or "mirror west" in self.site.health()):
            Mirror(self.steps).run()

    def meet_losses(self, lost: set[str]) -> None:
        """Lets a repeated rescue, restores and a mirror meet lost files. None of them may pass off a wrong result."""
        self.repeat_rescue(self.steps.rng.choice(self.site.domains()))
        for name, snapshot in self.model.snapshots.items():
            for directory in {Path(path).parts[3] for path in lost if path.startswith("/kos/mem/")}:
                old = {path: file for path, file in snapshot.files.items() if directory_of(path) == directory}
                if old and not any(file.may_be_lost for file in old.values()):
                    self.verify_restore(name, directory, old)
        if SECOND_SITE in self.site.disks:
            Mirror(self.steps).verify(may_be_incomplete=True)

    def verify_restore(self, snapshot: str, directory: str, old: dict[str, File]) -> None:
        """Restores a directory that has lost files from an intact snapshot, and then undoes the restore."""
        print(f"        restore {directory} from {snapshot}", flush=True)
        self.steps.shell(f"kos restore /kos/mem/{directory} --from {snapshot}")
        self.compare(self.steps.machine, {f"/kos/mem/{path}": file for path, file in old.items()})
        self.steps.shell(f"rm -r {directory}; mv {directory}.before-restore {directory}; sync . log")

    def read_files(self) -> None:
        for path in self.compare(self.steps.machine, self.model.by_path()):
            del self.model.live.files[path.removeprefix("/kos/mem/")]

    def read_protected_files(self, machine: int) -> None:
        """Reads the files whose policies promise that they outlast the absence of one machine."""
        protected = self.model.live.rescuable(len(self.site.domains()))
        self.compare(machine, {f"/kos/mem/{path}": file for path, file in protected if not file.may_be_lost})

    def compare(self, machine: int, files: dict[str, File]) -> list[str]:
        """Requires a machine to read these contents. Returns the files that a cache directory has evicted."""
        done = self.site.on(machine, f"md5sum /dev/null {' '.join(files)}", DEADLINE_SECONDS)
        found = {path: digest for digest, path in map(str.split, done.stdout.splitlines())}
        cached = [path for path in files if path.startswith(f"/kos/mem/{CACHE}/")]
        evicted = [path for path in cached if f"{path}: No such file" in done.stderr]
        for path, file in files.items():
            if path not in evicted and found.get(path) != hashlib.md5(file.data).hexdigest():
                raise Failure(f"{path} is wrong or unreadable on machine {machine}: {done.stderr}")
        return evicted

    def rescue(self) -> None:
        """Recovers the promised files from the disks that work, without each machine and each rack in turn."""
        for domains in filter(None, (self.site.domains(), self.site.rack_domains())):
            for lost in range(len(domains)) if len(domains) > 1 else [None]:
                left = [path for number, domain in enumerate(domains) if number != lost for path in domain]
                for snapshot, tree in {"": self.model.live, **self.model.snapshots}.items():
                    self.rescue_tree(left, snapshot, dict(tree.rescuable(len(domains))))

    def rescue_tree(self, directories: list[str], snapshot: str, promised: dict[str, File]) -> None:
        """A healthy node moves shards between its disks, and a rescue misses a shard that moves after its scan."""
        for attempt in range(1, RESCUE_ATTEMPTS_MAX + 1):
            before = shard_files(directories)
            with self.rescue_target() as target:
                done = require_rescue(directories, target, snapshot)
                found = rescued_files(target)
            wrong = [path for path, file in promised.items() if found.get(path) != file.data]
            if not wrong:
                return
            after = shard_files(directories)
            changed = sorted({path for path, *_ in before ^ after})
            if not changed or attempt == RESCUE_ATTEMPTS_MAX:
                raise Failure(f"`{' '.join(done.args)}` does not return {wrong}: {done.stdout}{done.stderr}")
            print(f"        a rescue missed {wrong} while {changed} changed, and is repeated", flush=True)

    def repeat_rescue(self, first: list[str]) -> dict[str, bytes]:
        """Rescues from some directories, which may lack metadata, and then from all into the same place."""
        with self.rescue_target() as target:
            run_rescue(first, target)
            done = require_rescue([path for domain in self.site.domains() for path in domain], target)
            found = rescued_files(target)
        if wrong := [path for path, file in self.model.live.files.items() if found.get(path, file.data) != file.data]:
            raise Failure(f"a repeated rescue returns wrong contents of {wrong}: {done.stdout}{done.stderr}")
        return found

    @contextmanager
    def rescue_target(self) -> Iterator[Path]:
        with tempfile.TemporaryDirectory(dir=self.site.directory) as directory:
            yield Path(directory, "rescued")


def run_rescue(directories: list[str], target: Path, snapshot: str = "") -> subprocess.CompletedProcess[str]:
    # `kos rescue` runs this program, but refuses the directories of running nodes.
    program = Path(os.environ["CARGO_TARGET_DIR"], os.environ.get("KOS_PROFILE", "release"), "fabricd")
    command = [str(program), "--rescue", *directories, f"--to={target}", *[f"--snapshot={snapshot}"] * bool(snapshot)]
    return subprocess.run(command, check=False, capture_output=True, text=True, timeout=DEADLINE_SECONDS)


def require_rescue(directories: list[str], target: Path, snapshot: str = "") -> subprocess.CompletedProcess[str]:
    done = run_rescue(directories, target, snapshot)
    # Exit code 4 reports files that the rescue could not recover.
    if done.returncode not in (0, 4):
        raise Failure(f"`{' '.join(done.args)}` fails: {done.stderr}")
    return done


def rescued_files(target: Path) -> dict[str, bytes]:
    top = target / "mem"
    return {str(path.relative_to(top)): path.read_bytes() for path in top.glob("*/*") if path.is_file()}


def shard_files(directories: list[str]) -> set[tuple[str, ...]]:
    """Returns the path, the allocated size and the modification time of each file that holds shards."""
    command = ["find", *(f"{path}shards" for path in directories), "-type", "f", "-printf", r"%p %b %T@\n"]
    # A file can vanish during the search, which then differs from the previous one, as it should.
    listed = subprocess.run(command, check=False, capture_output=True, text=True).stdout if directories else ""
    return {tuple(line.split()) for line in listed.splitlines()}
