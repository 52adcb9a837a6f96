"""Runs small-file workloads inside a machine, and prints one JSON line for each.

Usage: small_workloads.py FILESYSTEM MOUNT DIRECTORY SCALE WORKLOAD...
"""

import json
import math
import os
import random
import subprocess
import sys
import time
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path
from typing import NamedTuple

# small_files.py copies this script into the directory that holds the inputs.
INPUTS = Path(__file__).parent
DATA = random.Random(1).randbytes(1 << 20)
FILE_SIZES = 1000, 3000, 10_000, 30_000
FILES_PER_DIRECTORY = 500
SNAPSHOT_WRITERS = 8


class Sample(NamedTuple):
    workload: str
    files: int
    seconds: float
    packets: int = 0


def execute(*command: str | Path) -> None:
    subprocess.run(command, check=True, stdout=subprocess.DEVNULL)


def contents(number: int) -> bytes:
    return DATA[number * 7919 % 1_000_000 :][: FILE_SIZES[number % len(FILE_SIZES)]]


def write_file(path: str, data: bytes) -> None:
    """Creates a file without the extra system calls of Python's `open`."""
    descriptor = os.open(path, os.O_CREAT | os.O_WRONLY)
    if data:
        os.write(descriptor, data)
    os.close(descriptor)


def flush_mount(mount: Path) -> None:
    descriptor = os.open(mount, os.O_RDONLY)
    os.fsync(descriptor)
    os.close(descriptor)


def packets_sent() -> int:
    listing = json.loads(subprocess.check_output(["nft", "-j", "list", "counter", "inet", "bench", "sent"]))
    return int(listing["nftables"][1]["counter"]["packets"])


class Workloads:
    """Each workload starts in `directory`, and returns the number of files or operations that it handled."""

    def __init__(self, directory: Path, scale: float) -> None:
        self.directory = directory
        self.files = math.ceil(2000 * scale)
        self.appends = math.ceil(200 * scale)
        archived = subprocess.check_output(["tar", "-tf", INPUTS / "tree.tar"]).splitlines()
        self.source_files = sum(not name.endswith(b"/") for name in archived)
        self.venv_files = sum(len(files) for _, _, files in os.walk(INPUTS / "venv"))

    def create(self) -> int:
        os.mkdir("empty")
        os.chdir("empty")
        for number in range(self.files):
            write_file(str(number), b"")
        return self.files

    def write(self) -> int:
        for number in range(self.files):
            parent = f"set/{number // FILES_PER_DIRECTORY}"
            if number % FILES_PER_DIRECTORY == 0:
                os.makedirs(parent)
            write_file(f"{parent}/{number:05}", contents(number))
        return self.files

    def fsync(self) -> int:
        descriptor = os.open("log", os.O_CREAT | os.O_WRONLY)
        for _ in range(self.appends):
            os.write(descriptor, DATA[:3000])
            os.fsync(descriptor)
        os.close(descriptor)
        return self.appends

    def untar(self) -> int:
        os.mkdir("tree")
        execute("tar", "-xf", INPUTS / "tree.tar", "-C", "tree")
        return self.source_files

    def copy(self) -> int:
        execute("cp", "-r", INPUTS / "venv", "venv")
        return self.venv_files

    def clone(self) -> int:
        execute("git", "clone", "-q", "--no-hardlinks", INPUTS / "repo.git", "clone")
        return self.source_files

    def list_tree(self) -> int:
        execute("ls", "-lR", "tree")
        return self.source_files

    def remove(self) -> int:
        execute("rm", "-rf", "tree")
        return self.source_files

    def read(self, shuffle: bool = False) -> int:
        paths = [
            f"{self.directory}/set/{parent}/{name}"
            for parent in sorted(os.listdir("set"))
            for name in sorted(os.listdir(f"set/{parent}"))
        ]
        if len(paths) != self.files:
            sys.exit(f"found {len(paths)} files instead of {self.files}")
        if shuffle:
            random.Random(1).shuffle(paths)
        for path in paths:
            with open(path, "rb") as file:
                if file.read() != contents(int(path[-5:])):
                    sys.exit(f"{path} has the wrong contents")
        return self.files

    def read_shuffled(self) -> int:
        return self.read(shuffle=True)

    def imports(self) -> int:
        [packages] = (self.directory / "venv/lib").glob("*/site-packages")
        program = (
            f"import sys; sys.path.insert(0, {str(packages)!r}); import pip._internal.commands.install; "
            "print(sum(name.startswith('pip') for name in sys.modules))"
        )
        return int(subprocess.check_output([sys.executable, "-S", "-B", "-c", program]))


def fill_directory(writer: int, files: int) -> None:
    os.makedirs(f"many/{writer}")
    for number in range(files):
        write_file(f"many/{writer}/{number}", b"x")


def time_snapshot(mount: Path, scale: float) -> Sample:
    """Times a snapshot on a mount that has written many files, and has a buffered write to one more."""
    counts = [math.ceil(2500 * scale)] * SNAPSHOT_WRITERS
    with ProcessPoolExecutor(SNAPSHOT_WRITERS) as pool:
        list(pool.map(fill_directory, range(SNAPSHOT_WRITERS), counts))
    flush_mount(mount)
    with open("open", "wb", buffering=0) as file:
        file.write(b"kept")
        start = time.perf_counter()
        os.mkdir(mount / "snap/bench")
        seconds = time.perf_counter() - start
        file.write(b" too")
        os.fsync(file)
    if Path("open").read_bytes() != b"kept too":
        sys.exit("a buffered write was lost during the snapshot")
    return Sample("snapshot", sum(counts), seconds)


def time_workload(workloads: Workloads, name: str, system: str, mount: Path) -> Sample:
    packets_before = packets_sent() if system == "kosfs" else 0
    start = time.perf_counter()
    files = getattr(workloads, name)()
    seconds = time.perf_counter() - start
    os.chdir("/")
    if system != "kosfs":
        return Sample(name, files, seconds)
    # Make the mount send the requests that it has postponed, so that they are counted too.
    flush_mount(mount)
    os.statvfs(mount)
    return Sample(name, files, seconds, packets_sent() - packets_before)


def main() -> None:
    system, mount, directory, scale, *names = sys.argv[1:]
    workloads = Workloads(Path(mount, directory), float(scale))
    if not workloads.directory.is_dir():
        workloads.directory.mkdir()
    for name in names:
        os.chdir(workloads.directory)
        if name == "snapshot":
            sample = time_snapshot(Path(mount), float(scale))
        else:
            sample = time_workload(workloads, name, system, Path(mount))
        print(json.dumps(sample))


if __name__ == "__main__":
    main()
