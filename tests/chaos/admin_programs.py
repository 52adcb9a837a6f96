"""The programs that the random test of administration runs on a machine: admin_programs.py FUNCTION [NUMBER…]

Each works in a directory of its own, which the model does not know. Any error ends the program.
"""

import errno
import itertools
import os
import random
import select
import socket
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

MIB, GIB = 1 << 20, 1 << 30


def write_synced(path: Path, data: bytes) -> None:
    with path.open("wb") as file:
        file.write(data)
        file.flush()
        os.fsync(file.fileno())


def enter(name: str) -> None:
    Path("/kos/mem", name).mkdir(exist_ok=True)
    os.chdir(Path("/kos/mem", name))


def keep_busy() -> None:
    """Writes, syncs, reads and deletes files until the standard input is closed."""
    enter(f"busy-{socket.gethostname()}")
    files: dict[Path, bytes] = {}
    for number in itertools.count():
        path = Path(str(number))
        files[path] = random.randbytes(random.choice((100, 100_000, 300_000)))
        write_synced(path, files[path])
        if number == 0:
            print("ready", flush=True)
        is_last = bool(select.select([sys.stdin], [], [], 0.1)[0])
        for old in list(files)[: None if is_last else -10]:
            with old.open("rb") as file:
                os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
                found, written = file.read(), files.pop(old)
            if found != written:
                sys.exit(
                    f"{old.absolute()} has wrong contents: {len(found)} of {len(written)} bytes, of which"
                    f" {found.count(0)} are zeros; a second read matches: {old.read_bytes() == written}"
                )
            old.unlink()
        if is_last:
            return


def fill(mib_max: int) -> None:
    """Writes files until the pool is full, and prints the names of those that were synced. A name seeds the data."""
    enter("fill")
    for number in range(mib_max // 4):
        try:
            write_synced(Path(str(number)), random.Random(number).randbytes(4 * MIB))
        except OSError as error:
            if error.errno != errno.ENOSPC:
                raise
            return
        print(number)
    sys.exit(f"the pool is not full after {mib_max} MiB")


def make_small_files(thousands: int) -> None:
    """Writes files that are stored in the metadata."""
    enter("small")

    def make(directory: int) -> None:
        os.mkdir(str(directory))
        for number in range(1000):
            Path(f"{directory}/{number}").write_bytes(os.urandom(4000))

    with ThreadPoolExecutor(4) as pool:
        list(pool.map(make, range(thousands)))


def make_large_files(count: int, gib: int) -> None:
    """Makes files that consist of clones of one stripe, so that they need metadata but no space."""
    enter("large")

    def clone(source: int, target: int, size: int, offset: int) -> None:
        if os.copy_file_range(source, target, size, 0, offset) != size:
            sys.exit("a clone is incomplete")

    write_synced(Path("seed"), os.urandom(4 * MIB))
    seed = os.open("seed", os.O_RDWR)
    for offset in range(4 * MIB, GIB, 4 * MIB):
        clone(seed, seed, 4 * MIB, offset)
    for number in range(count):
        file = os.open(str(number), os.O_CREAT | os.O_WRONLY)
        for offset in range(0, gib * GIB, GIB):
            clone(seed, file, GIB, offset)
        os.fsync(file)
        os.close(file)


def cycle_snapshots(count: int) -> None:
    """Takes and deletes snapshots. Each must show the current contents of a file that keeps its inode and size."""
    enter("cycle")
    snapshot = Path("/kos/snap/passing")
    file = os.open("file", os.O_CREAT | os.O_WRONLY)
    for number in range(count):
        data = os.urandom(8192)
        os.pwrite(file, data, 0)
        os.fsync(file)
        snapshot.mkdir()
        if (snapshot / "cycle/file").read_bytes() != data:
            sys.exit(f"snapshot {number + 1} of {count} shows other bytes than the file had")
        snapshot.rmdir()


if __name__ == "__main__":
    programs = (keep_busy, fill, make_small_files, make_large_files, cycle_snapshots)
    {program.__name__: program for program in programs}[sys.argv[1]](*map(int, sys.argv[2:]))
