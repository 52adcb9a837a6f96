#!/usr/bin/env python3
"""Benchmarks a Raft cluster of three machines, which are Linux namespaces on this host.

Machine 1 leads, machine 2 writes and machine 3 reads. The result is a Markdown table of medians.
Run this as root on an idle host. It uses the binaries in $CARGO_TARGET_DIR/release, or those of the
Cargo profile that KOS_PROFILE names.
"""

import argparse
import os
import shutil
import signal
import subprocess
import sys
from fractions import Fraction
from pathlib import Path

import cache_dirs
import large_files
import nfs
import peers
import small_files
from testbed import MACHINES, BenchmarkError, Options, machines

# Each benchmark's entry point, and the programs that it needs.
BENCHMARKS = {
    "small-files": (small_files.run, ["ip", "bindfs", "git", "nft", "setfattr"]),
    "large-files": (large_files.run, ["ip", "cc", "setfattr"]),
    "nfs": (nfs.run, ["ip", "ganesha.nfsd", "rpcbind", "nfs-ls"]),
    "cache-dirs": (cache_dirs.run, ["ip", "setfattr"]),
}
# The options that only some of the benchmarks have.
SPECIFIC_OPTIONS = {"peers": ["small-files", "large-files"], "chart": ["large-files"], "policy": ["small-files"]}


def peer_names(text: str) -> list[str]:
    names = [] if text == "none" else list(dict.fromkeys(text.split(",")))
    if not set(names) <= set(peers.PEERS):
        raise argparse.ArgumentTypeError(f"must be none, or a list of {', '.join(peers.PEERS)}")
    return names


def scale(text: str) -> float:
    """Parses a decimal number or a fraction."""
    try:
        value = Fraction(text)
    except ZeroDivisionError as error:
        raise ValueError(text) from error
    if not 0 < value <= 10:
        raise argparse.ArgumentTypeError("must be greater than 0 and at most 10")
    return float(value)


def check_requirements(programs: list[str]) -> None:
    if os.geteuid() != 0:
        raise BenchmarkError("only root can create the machines")
    target = Path(os.environ.setdefault("CARGO_TARGET_DIR", str(Path.home() / ".cache/kosfs/target")))
    built = target / os.environ.get("KOS_PROFILE", "release")
    binaries = [str(built / name) for name in ("kos", "fabricd", "mount-kosfs")]
    if missing := [program for program in binaries + programs if not shutil.which(program)]:
        raise BenchmarkError(f"missing programs: {', '.join(missing)}")


def parse_arguments() -> tuple[str, Options]:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("benchmark", choices=BENCHMARKS)
    parser.add_argument("--rounds", type=int, default=3, metavar="N", help="runs of each workload (default: 3)")
    parser.add_argument(
        "--scale",
        type=scale,
        default=1.0,
        metavar="F",
        help="multiplies the amount of generated data, as in 0.1 or 1/10 (default: 1); "
        "the source tree and the virtual environment of small-files keep their size",
    )
    parser.add_argument(
        "--peers",
        type=peer_names,
        metavar="LIST",
        help=f"other filesystems to measure, as in {','.join(peers.PEERS)}, or none (default: those installed)",
    )
    parser.add_argument("--chart", type=Path, metavar="FILE", help="writes the results of large-files as an SVG chart")
    parser.add_argument("--policy", metavar="NAME=VALUE", help="kosfs policy for small-files, as in durability=memory")
    options = parser.parse_args()
    if options.rounds < 1:
        parser.error("--rounds must be at least 1")
    for name, benchmarks in SPECIFIC_OPTIONS.items():
        if getattr(options, name) is not None and options.benchmark not in benchmarks:
            parser.error(f"{options.benchmark} has no option --{name}")
    if options.chart and (options.chart.is_dir() or not options.chart.parent.is_dir()):
        parser.error("--chart must name a file in an existing directory")
    names = peers.installed() if options.peers is None else options.peers
    return options.benchmark, Options(options.rounds, options.scale, names, options.chart, options.policy)


def main() -> None:
    benchmark, options = parse_arguments()
    run, programs = BENCHMARKS[benchmark]
    # Exit through an exception, so that the machines are removed.
    for number in signal.SIGINT, signal.SIGTERM, signal.SIGHUP:
        signal.signal(number, lambda received, _: sys.exit(128 + received))
    try:
        check_requirements(programs + [program for name in options.peers for program in peers.PEERS[name].programs])
        with machines(len(MACHINES)) as testbed:
            print(f"## {benchmark} (rounds: {options.rounds}, scale: {options.scale:g})\n", flush=True)
            run(testbed, options)
    except (BenchmarkError, subprocess.CalledProcessError) as error:
        sys.exit(f"run.py: {error}")


if __name__ == "__main__":
    main()
