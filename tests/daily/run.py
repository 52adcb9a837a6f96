#!/usr/bin/python3
"""Tests daily work with jobs end to end: batch scripts in a lab, images, SSH, moving jobs, and job-only machines.

The tests run on machines made of namespaces, and need root and the programs in $CARGO_TARGET_DIR/release.
"""

import argparse
import importlib
import os
import signal
import sys
import time
import traceback
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parent.parent / "upstream"))

from cluster import MEMBERS, private_network
from directory import serve_directory
from lab import mount_shared_directories, prepare_machine, unpack_servers
from registry import serve_registry
from scenario import TESTS, Scenario, Test


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("names", nargs="*", metavar="NAME", help="run only the tests whose names contain a NAME")
    parser.add_argument("--soak", action="store_true", help="add the slow tests")
    parser.add_argument("--list", action="store_true", help="print the names of the tests instead of running them")
    options = parser.parse_args()
    for module in sorted(Path(__file__).parent.glob("test_*.py")):
        importlib.import_module(module.stem)
    tests = [test for test in TESTS if options.soak or not test.soak]
    if unknown := [part for part in options.names if not any(part in test.name for test in tests)]:
        parser.error(f"no test matches {', '.join(unknown)}")
    tests = [test for test in tests if any(part in test.name for part in options.names or [""])]
    if options.list:
        print("\n".join(test.name for test in tests))
        return
    if os.geteuid() != 0 or "CARGO_TARGET_DIR" not in os.environ:
        parser.error("run this as root, with CARGO_TARGET_DIR set")
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # Remove the machines, as after Ctrl-C.
    results = run_all(tests)
    print(f"daily: {results.count(False)} of {len(results)} tests failed")
    sys.exit(0 if all(results) else 1)


def run_all(tests: list[Test]) -> list[bool]:
    with unpack_servers() as servers, private_network() as cluster:
        registry_server = serve_registry(cluster.directory / "registry", servers)
        directory_server = serve_directory(cluster.directory / "directory", servers)
        with registry_server as registry, directory_server, ThreadPoolExecutor() as pool:
            # A process reads the name service's settings only once, so kosfs starts afterwards.
            cluster.control("machines", len(MEMBERS))
            for machine in MEMBERS:
                prepare_machine(cluster, machine, servers, registry)
            cluster.start(cpus=2)
            mount_shared_directories(cluster)

            def run(test: Test) -> bool:
                return run_test(test, Scenario(test.name, cluster, registry))

            futures = [pool.submit(run, test) for test in tests if test.background]
            results = [run(test) for test in tests if not test.background]
            return results + [future.result() for future in futures]


def run_test(test: Test, scenario: Scenario) -> bool:
    """Runs one test, prints its result, and returns False if it failed."""
    started, details = time.monotonic(), ""
    with scenario.cleanup:
        try:
            test.body(scenario)
        except Exception:
            files = " ".join(f"/kos/jobs/{job}/{{why,stdout,stderr}}" for job in scenario.jobs[-3:])
            state = scenario.cluster.attempt(1, f"kos ps; tail -n 8 /kos/sys/events {files}", seconds=20)[1]
            details = f"{traceback.format_exc()}{state}\n\n"
    result = "FAILED" if details else "ok"
    print(f"{test.name}: {result} ({time.monotonic() - started:.1f} s)\n{details}", end="", flush=True)
    return not details


if __name__ == "__main__":
    main()
