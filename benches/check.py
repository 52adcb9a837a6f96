#!/usr/bin/env python3
"""Measures how the time and memory of `kos check` grow with the number of files, beside `find` on the same tree.

Every file has a striped extent. One file in a hundred has its own data, and the others are clones.
"""

import argparse
import json
import os
import subprocess
import tempfile
import time
from pathlib import Path

FILES_PER_DIRECTORY, CLONES, FILE_BYTES = 1000, 100, 70_000


def fill(directory: Path) -> None:
    directory.mkdir()
    for first in range(0, FILES_PER_DIRECTORY, CLONES):
        with open(directory / str(first), "w+b", buffering=0) as source:
            source.write(os.urandom(FILE_BYTES))
            for number in range(first + 1, first + CLONES):
                with open(directory / str(number), "wb", buffering=0) as clone:
                    if os.copy_file_range(source.fileno(), clone.fileno(), FILE_BYTES, 0) != FILE_BYTES:
                        raise OSError("a clone is incomplete")


def measure(daemon: Path, *command: str | Path) -> str:
    """Returns the command's time, and the CPU time and additional memory that the daemon has used meanwhile."""

    def cpu_seconds() -> float:
        return sum(map(int, (daemon / "stat").read_text().split()[13:15])) / os.sysconf("SC_CLK_TCK")

    def peak_mib() -> int:
        return int((daemon / "status").read_text().split("VmHWM:")[1].split()[0]) >> 10

    # This resets the peak to the current size.
    (daemon / "clear_refs").write_text("5")
    began, cpu, memory = time.monotonic(), cpu_seconds(), peak_mib()
    subprocess.run(command, check=True, stdout=subprocess.DEVNULL)
    return f"{time.monotonic() - began:6.1f} s {cpu_seconds() - cpu:6.1f} CPU-s {peak_mib() - memory:5} MiB"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("files", type=int, nargs="*", default=[100_000, 1_000_000])
    parser.add_argument("--kos", default="kos", help="the path of the program")
    args = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="kos-check.") as temporary:
        state, mount, created = Path(temporary, "state"), Path(temporary, "mount"), 0

        def kos(*words: str | Path) -> bytes:
            return subprocess.check_output([args.kos, *words, "--state", state])

        up = ("up", f"--mount={mount}", "--tier-ram=64M", "--web=off")
        kos(*up)
        try:
            for count in sorted(args.files):
                while created < count:
                    fill(mount / f"mem/{created}")
                    created += FILES_PER_DIRECTORY
                # A new daemon has empty caches, and no free memory to reuse.
                kos("down")
                kos(*up)
                daemon = Path("/proc", str(json.loads((mount / "sys/status").read_text())["leader_pid"]))
                print(f"{created:9} files  kos check {measure(daemon, args.kos, 'check', mount)}", flush=True)
                print(f"{created:9} files  find -ls  {measure(daemon, 'find', mount / 'mem', '-ls')}", flush=True)
        finally:
            kos("down", "--wipe")


if __name__ == "__main__":
    main()
