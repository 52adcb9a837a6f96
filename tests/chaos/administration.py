#!/usr/bin/env python3
"""The random test of administration. It combines file operations, policies, changes of machines and disks, and faults.

Whenever the health is `ok`, `kos check` must find nothing, and the disks of any N-1 machines must return every file
whose policy promises that. A seed determines the shape of the cluster, the changes and the faults. The file
operations also depend on timing.
"""

import argparse
import contextlib
import itertools
import random
import signal
import sys
import time
from collections.abc import Callable
from pathlib import Path

import lab
from admin_cases import CASES
from admin_files import FileSteps
from admin_model import Model
from admin_oracle import Oracle
from admin_random import EVENTS, RandomRun, bucket_directories
from admin_site import Failure


def passes(
    name: str, shape: lab.Shape, rng: random.Random, args: argparse.Namespace, scenario: Callable[[FileSteps], None]
) -> bool:
    """Runs a scenario on a new cluster."""
    name += " --encrypt" * args.encrypt
    print(f"== {name}: {shape}", flush=True)
    began = time.monotonic()
    try:
        with lab.build(shape, args.before, args.encrypt) as site:
            files = FileSteps(site, Model(), rng)
            files.create_directories()
            scenario(files)
    except Failure as failure:
        print(f"FAILED {name}: {failure}", flush=True)
        return False
    print(f"passed after {time.monotonic() - began:.0f} s", flush=True)
    return True


def run_case(name: str, args: argparse.Namespace) -> bool:
    def scenario(files: FileSteps) -> None:
        CASES[name].run(files)
        Oracle(files).verify()

    return passes(f"--cases {name}", CASES[name].shape, random.Random(0), args, scenario)


def run_seed(seed: int, args: argparse.Namespace) -> bool:
    def scenario(files: FileSteps) -> None:
        run = RandomRun(files, args.events)
        with bucket_directories(files) if args.s3 else contextlib.nullcontext():
            for _ in range(args.rounds):
                run.round()

    name = f"--seed {seed}{' --s3' * args.s3}"
    for option, values in {"machines": [args.machines], "traits": args.traits, "events": args.events}.items():
        name += f" --{option} {' '.join(map(str, values))}" * any(values)
    rng = random.Random(seed)
    return passes(name, lab.draw(rng, args.machines, args.traits), rng, args, scenario)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seed", type=int, default=random.randrange(10**9), help="the first seed [default: random]")
    parser.add_argument("--rounds", type=int, default=20, help="the number of changes and faults for each seed")
    parser.add_argument("--minutes", type=float, default=0, help="start further seeds for this long")
    sizes = range(1, lab.MACHINES_MAX + 1)
    parser.add_argument("--machines", type=int, choices=sizes, help="start with this many machines [default: 1 to 5]")
    parser.add_argument("--traits", nargs="+", default=[], choices=lab.TRAITS, help="give each cluster these traits")
    parser.add_argument("--events", nargs="+", default=[], choices=EVENTS, help="use one of these in every round")
    parser.add_argument("--s3", action="store_true", help="also use an upstream directory and an export directory")
    parser.add_argument("--cases", nargs="*", choices=CASES, help="run these fixed sequences instead, or all of them")
    parser.add_argument("--before", type=Path, help="install the programs in this directory until the first upgrade")
    parser.add_argument("--encrypt", action="store_true", help="encrypt the data directories, and rotate their keys")
    args = parser.parse_args()
    if args.encrypt and args.before:
        parser.error("--encrypt cannot be combined with --before")
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    if args.cases is None:
        end = time.monotonic() + 60 * args.minutes
        seeds = itertools.takewhile(
            lambda seed: seed == args.seed or time.monotonic() < end, itertools.count(args.seed)
        )
        results = [run_seed(seed, args) for seed in seeds]
    else:
        results = [run_case(name, args) for name in args.cases or CASES]
    print(f"administration: {sum(results)} of {len(results)} runs passed")
    sys.exit(not all(results))


if __name__ == "__main__":
    main()
