"""The second site of the random test of administration. Its copy must equal the files, or name those that differ."""

import hashlib
import itertools
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor

from admin_files import FileSteps
from admin_site import DEADLINE_SECONDS, SECOND_SITE, Failure, wait_until
from machines import HERE

# The directory at the second site that receives the mirror.
COPY = "/kos/mem/copy"
# Each transfer must bring a new version of this file.
MARKER = "log/mirrored"
MARKS = itertools.count(1)


class Mirror:
    def __init__(self, steps: FileSteps) -> None:
        self.steps, self.site = steps, steps.site

    def run(self) -> subprocess.CompletedProcess[str]:
        shell = f"python3 -S {HERE}/remote_shell.py 10.77.0.{SECOND_SITE}"
        return self.site.on(self.steps.machine, f"kos snap mirror west {COPY} --once -- {shell}", DEADLINE_SECONDS)

    def lose_power(self, delay: float) -> None:
        """Cuts the power of the second site after a transfer has run for `delay` seconds."""
        with ThreadPoolExecutor() as pool:
            transfer = pool.submit(self.run)
            time.sleep(delay)
            self.site.power_off(SECOND_SITE)
            self.site.power_on(SECOND_SITE)
            transfer.result()

    def verify(self, may_be_incomplete: bool = False) -> None:
        """Requires a transfer to complete. Only with `may_be_incomplete` may it leave out files that can be lost."""
        mark, errors = str(next(MARKS)), []
        self.steps.shell(f"echo {mark} >{MARKER}")

        def completes() -> bool:
            done = self.run()
            errors.append(done.stderr)
            return not done.returncode or (may_be_incomplete and "the copy is incomplete" in done.stderr)

        wait_until(completes, lambda: f"every transfer to the second site fails: {errors[-1]}", 60)
        if self.site.expect(SECOND_SITE, f"cat {COPY}/{MARKER}").strip() != mark:
            raise Failure(f"the mirror has made no progress: {errors[-1]}")
        self.compare(may_be_incomplete)

    def compare(self, may_be_incomplete: bool) -> None:
        live = self.steps.model.live
        listed = self.site.expect(SECOND_SITE, f"find {COPY} -path '*/.kos-mirror/missing-*' -exec cat {{}} +")
        missing = {record[1:] for record in listed.split("\0") if record}
        if missing and not may_be_incomplete:
            raise Failure(f"the mirror reports success, but its copy lacks {missing}")
        lost = {name for path in missing if path in live.files for name in live.names(live.files[path])}
        if unexplained := [path for path in lost if not live.files[path].may_be_lost]:
            raise Failure(f"the mirror has skipped the readable files {unexplained}")
        paths = [path for path in live.stored() if path not in lost]
        done = self.site.on(SECOND_SITE, f"cd {COPY}; md5sum /dev/null {' '.join(paths)}", DEADLINE_SECONDS)
        found = {path: digest for digest, path in map(str.split, done.stdout.splitlines())}
        if wrong := [path for path in paths if found.get(path) != hashlib.md5(live.files[path].data).hexdigest()]:
            raise Failure(f"the copy has wrong or unreadable files, and does not name them: {wrong} {done.stderr}")
        listing = f"find {' '.join(live.directories)} -type f"
        names = [
            set(self.site.expect(machine, f"cd {top}; {listing}").split())
            for machine, top in ((SECOND_SITE, COPY), (self.steps.machine, "/kos/mem"))
        ]
        if surplus := names[0] - names[1]:
            raise Failure(f"the copy has files that were deleted: {surplus}")
