#!/usr/bin/env python3
"""Lets a fresh clone reuse the crates that another checkout compiled: source_times.py restore|record

Cargo decides by modification times, and all files of a fresh clone are new. After a build, `record` stores each
file's hash and time in the target directory. Before the next build, `restore` gives each unchanged file its recorded
time, and makes sure that each changed file is newer than the build.

The record is valid only until Cargo next compiles something, because that build may have used other contents.
"""

import hashlib
import json
import os
import sys
from collections.abc import Iterator
from pathlib import Path

RECORD = "source-times.json"


def sources(root: Path, target: Path) -> Iterator[Path]:
    for directory, children, names in os.walk(root):
        children[:] = [
            name
            for name in children
            if not name.startswith(".") and name not in ("target", "dist") and Path(directory, name) != target
        ]
        paths = (Path(directory, name) for name in names)
        yield from (path for path in paths if path.is_file() and not path.is_symlink())


def digest(path: Path) -> str:
    return hashlib.sha256(path.read_bytes()).hexdigest()


def last_build(target: Path) -> int:
    """Returns the time at which Cargo last started to compile a crate, in any profile or for the fuzzer."""
    patterns = (f"{profile}/build/*/*/fingerprint/invoked.timestamp" for profile in ("*", "fuzz/*/*"))
    return max((path.stat().st_mtime_ns for pattern in patterns for path in target.glob(pattern)), default=0)


def store(target: Path, contents: dict[str, object]) -> None:
    new = target / f"{RECORD}.new"
    new.write_text(json.dumps(contents))
    new.replace(target / RECORD)


def record(root: Path, target: Path) -> None:
    files = {str(path.relative_to(root)): (digest(path), path.stat().st_mtime_ns) for path in sources(root, target)}
    store(target, {"root": str(root), "built": last_build(target), "files": files})


def restore(root: Path, target: Path) -> None:
    if not (target / RECORD).exists():
        return
    recorded = json.loads((target / RECORD).read_text())
    built = last_build(target)
    is_valid = built > 0 and built == recorded["built"]
    if not is_valid and recorded["root"] == str(root):
        return
    files = recorded["files"] if is_valid else {}
    for path in sources(root, target):
        old_digest, old_time = files.get(str(path.relative_to(root)), (None, 0))
        time = path.stat().st_mtime_ns
        if old_digest != digest(path):
            if time <= built:
                os.utime(path)
        elif time != old_time:
            os.utime(path, ns=(old_time, old_time))
    # The times in this checkout are now right, so an interrupted build can resume.
    store(target, recorded | {"root": str(root)})


if __name__ == "__main__":
    if sys.argv[1:] not in (["record"], ["restore"]):
        sys.exit("usage: source_times.py restore|record")
    action = record if sys.argv[1] == "record" else restore
    action(Path.cwd(), Path(os.environ["CARGO_TARGET_DIR"]).resolve())
