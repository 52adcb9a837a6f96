#!/usr/bin/env python3
"""What users see of a mounted state, a line for each thing, in a fixed order: look.py MOUNT"""

import hashlib
import os
import stat
import sys
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

SPARSE_BYTES = 1 << 30
SEAL = "user.kos.seal"


def parts(path: Path) -> Iterator[bytes]:
    """The bytes of a file; of a very large one those that are no hole."""
    with path.open("rb") as file:
        size = os.fstat(file.fileno()).st_size
        if size <= SPARSE_BYTES:
            while part := file.read(1 << 20):
                yield part
            return
        at = 0
        while True:
            try:
                begin = os.lseek(file.fileno(), at, os.SEEK_DATA)
            except OSError:
                return
            at = os.lseek(file.fileno(), begin, os.SEEK_HOLE)
            yield os.pread(file.fileno(), at - begin, begin).strip(b"\0")


def contents(path: Path, mode: int) -> str:
    """A link's target, or what tells the bytes of a file."""
    if stat.S_ISLNK(mode):
        return os.readlink(path)
    if not stat.S_ISREG(mode):
        return ""
    digest = hashlib.sha256()
    for part in parts(path):
        digest.update(part)
    return digest.hexdigest()[:16]


def attributes_of(path: Path) -> list[tuple[str, bytes]]:
    """All that are set."""
    names = set(os.listxattr(path, follow_symlinks=False))
    # The list omits policies and quotas, so that copies do not get them.
    with suppress(OSError):
        names.update(os.getxattr(path, "system.kos.settings").decode().split())
    # Of a sealed file it is not listed, so that copies are not sealed.
    if path.is_file() and os.getxattr(path, SEAL) == b"1":
        names.add(SEAL)
    return [(name, os.getxattr(path, name, follow_symlinks=False)) for name in sorted(names)]


def line(mount: str, path: Path) -> str:
    """One name of the tree."""
    found = path.lstat()
    is_dir = stat.S_ISDIR(found.st_mode)
    fields = [
        repr(os.fspath(path)[len(mount) + 1 :]),
        oct(found.st_mode),
        found.st_uid,
        found.st_gid,
        "" if is_dir else found.st_nlink,
        found.st_size if stat.S_ISREG(found.st_mode) else "",
        "" if is_dir else found.st_mtime_ns,
        contents(path, found.st_mode),
        [] if stat.S_ISLNK(found.st_mode) else attributes_of(path),
    ]
    return " ".join(map(str, fields))


def look(mount: str) -> Iterator[str]:
    """Everything that is looked at."""
    for top in ("mem", "snap"):
        for where, dirs, files in os.walk(f"{mount}/{top}"):
            dirs.sort()
            for name in sorted(dirs + files):
                yield line(mount, Path(where, name))
    job = Path(mount, "jobs/by-name/fixture")
    for name in ("spec", "stdout"):
        lines = (job / name).read_text().split("\n")
        yield f"job {name} {sorted(lines)}"
    pairs = (text.split(" = ", 1) for text in (job / "status").read_text().splitlines() if " = " in text)
    status = dict(pairs)
    keys = ("id", "name", "state", "exit", "tasks", "tasks_done")
    shown = {key: status.get(key) for key in keys}
    yield f"job {shown}"
    yield f"job result {sorted(os.listdir(job / 'result'))}"
    yield f"kernels {sorted(name for name in os.listdir(f'{mount}/kernels') if name[0] != '.')}"
    policy = Path(mount, "sched/policy").read_text().splitlines()
    yield f"policy {[text for text in policy if text.startswith('policy')]}"


if __name__ == "__main__":
    print("\n".join(look(sys.argv[1])))
