#!/usr/bin/python3
"""Programs, then functions, that do nothing, by Dask or Ray on this machine: prints how many a second."""

import importlib.util
import os
import subprocess
import sys
import time


def program(_):
    return subprocess.call(["true"])


def nothing(number):
    return number


def dask(measure):
    from distributed import Client, LocalCluster

    workers = LocalCluster(n_workers=os.cpu_count(), threads_per_worker=1, dashboard_address=None)
    with workers as cluster, Client(cluster) as client:
        measure(lambda function, numbers: client.gather([client.submit(function, n, pure=False) for n in numbers]))


def ray(measure):
    import ray

    ray.init(num_cpus=os.cpu_count(), include_dashboard=False, logging_level="error")
    measure(lambda function, numbers: ray.get([ray.remote(function).remote(n) for n in numbers]))
    ray.shutdown()


def measure(run):
    # The first ones wait for what is imported.
    run(nothing, range(100))
    for function in [program, nothing]:
        start = time.perf_counter()
        run(function, range(count))
        print(count / (time.perf_counter() - start))


if __name__ == "__main__":
    count = int(sys.argv[2])
    module, start = {"dask": ("distributed", dask), "ray": ("ray", ray)}[sys.argv[1]]
    if importlib.util.find_spec(module) is None:
        sys.exit(77)
    start(measure)
