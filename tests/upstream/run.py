#!/usr/bin/python3
"""Tests upstream and export directories end to end, against real S3 servers and a mock hub.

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
from contextlib import ExitStack

import servers
from case import TESTS, Case, Skipped, Test
from cluster import HERE, STANDALONE, Cluster, private_network

CONCURRENT_TESTS = 4


def run_test(test: Test, server: str, cluster: Cluster, store: servers.Store) -> bool:
    """Runs one test, prints its result, and returns False if it failed."""
    name, started = f"{test.name}.{server}", time.monotonic()
    machine = STANDALONE if "standalone" in test.tags else 2
    result, details = "ok", ""
    try:
        case = Case(name, cluster, store, machine)
        with case.cleanup:
            test.body(case)
            case.remove()
    except Skipped as reason:
        result = f"skipped, because {reason}"
    except Exception:
        state = cluster.attempt(machine, f"tail -n 8 /kos/sys/events; grep -F {name} /kos/sys/upstreams", seconds=20)
        result, details = "FAILED", f"{traceback.format_exc()}{state[1]}\n\n"
    print(f"{name}: {result} ({time.monotonic() - started:.1f} s)\n{details}", end="", flush=True)
    return not details


def run_all(selected: list[tuple[Test, str]]) -> list[bool]:
    needed = sorted({server for _, server in selected})
    servers.install(*needed)
    with private_network() as cluster, ExitStack() as stack:
        stores = {name: stack.enter_context(servers.serve(name, cluster.directory)) for name in needed}
        if any("standalone" in test.tags for test, _ in selected):
            cluster.start_standalone()
        if any("standalone" not in test.tags for test, _ in selected):
            cluster.start()
        pool = ThreadPoolExecutor(CONCURRENT_TESTS)
        stack.callback(pool.shutdown, wait=False, cancel_futures=True)
        runs = [(test, server, cluster, stores[server]) for test, server in selected]
        futures = [pool.submit(run_test, *run) for run in runs if "alone" not in run[0].tags]
        return [future.result() for future in futures] + [run_test(*run) for run in runs if "alone" in run[0].tags]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("names", nargs="*", metavar="NAME", help="run only the tests whose names contain a NAME")
    parser.add_argument("--soak", action="store_true", help="add the slow tests, SeaweedFS and the real hub")
    parser.add_argument("--list", action="store_true", help="print the names of the tests instead of running them")
    options = parser.parse_args()
    for module in sorted(HERE.glob("test_*.py")):
        importlib.import_module(module.stem)
    each_server = list(servers.PORTS) if options.soak else ["minio", "rclone"]
    tests = {
        f"{test.name}.{server}": (test, server)
        for test in TESTS
        if options.soak or "soak" not in test.tags
        for server in (each_server if "each-server" in test.tags else ["minio"])
    }
    if unknown := [part for part in options.names if not any(part in name for name in tests)]:
        parser.error(f"no test matches {', '.join(unknown)}")
    names = [name for name in tests if any(part in name for part in options.names or [""])]
    if options.list:
        print("\n".join(names))
        return
    if os.geteuid() != 0 or "CARGO_TARGET_DIR" not in os.environ:
        parser.error("run this as root, with CARGO_TARGET_DIR set")
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # Remove the machines, as after Ctrl-C.
    results = run_all([tests[name] for name in names])
    print(f"upstream: {results.count(False)} of {len(results)} tests failed")
    sys.exit(0 if all(results) else 1)


if __name__ == "__main__":
    main()
