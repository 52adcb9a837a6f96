"""Machines that only run jobs, and the example that starts and stops them."""

import re
import shutil

from case import contains, equal
from cluster import MEMBERS, ROOT, wait_until
from scenario import REPOSITORY, Scenario, guide, test
from test_restarts import check_counter_moved, start_counter

PAGE = "admin/spot-machines.md"
SIGNING_KEYS = "find /var/lib/kosfs -name ca.key -not -path '*/backups/*' -exec sha256sum {} + | sort"


def workers(s: Scenario) -> set[str]:
    """Returns the names of the job-only machines that accept jobs."""
    return set(re.findall(r"worker +(worker-\w{8}) +up", s.cluster.attempt(1, "kos status")[1]))


def power_off(s: Scenario, machine: int) -> None:
    if (s.cluster.directory / str(machine) / "pid").exists():
        s.cluster.control("halt", machine)


def boot(s: Scenario, machine: int) -> None:
    s.cluster.control("boot", machine)
    s.cleanup.callback(s.cluster.attempt, 1, f"kos forget 10.77.0.{machine}")
    s.cleanup.callback(power_off, s, machine)


def invite(s: Scenario) -> str:
    """Creates a token as the guide does, and returns the command that joins with it."""
    init, command, _ = guide(PAGE, "Add a machine")
    address, token = s.run(init, ROOT).split("sudo kos join ")[-1].splitlines()[0].split()
    return f"echo {token} > /root/token; {command.replace('10.0.0.1:7660', address)} --cpus 1 --web off"


def join(s: Scenario, machine: int, command: str) -> str:
    """Joins a machine, and returns the name of its worker."""
    before = workers(s)
    s.cluster.run(machine, command)
    wait_until("the new worker is up", lambda: workers(s) - before)
    (name,) = workers(s) - before
    return name


def occupy_members(s: Scenario) -> str:
    """Takes all free cores of the members, and returns a command that releases them."""
    jobs = [s.submit("echo started; exec sleep 600", f"--cpus=2 --on=host=machine{machine}") for machine in MEMBERS]
    for job in jobs:
        s.await_text(job, "started")
    return f"kos cancel {' '.join(jobs)}"


@test()
def drained_machine_hands_over_its_job_and_is_forgotten(s: Scenario) -> None:
    keys = s.run(SIGNING_KEYS, ROOT)
    boot(s, 4)
    name = join(s, 4, invite(s))
    contains(s.run(guide(PAGE, "Add a machine")[2]), name)
    wait_until("the mount has polled the list of nodes", lambda: name in s.run("ls /kos/nodes"))
    equal(len(s.cluster.status()["nodes"]), len(MEMBERS))
    equal(s.run(SIGNING_KEYS, ROOT, on=4), "")
    release = occupy_members(s)
    job, host = start_counter(s)
    equal(host, "machine4")
    s.run(release)
    drain, forget = guide(PAGE, "Remove a machine")
    s.cluster.run(4, drain.replace("90s", "14s"))
    check_counter_moved(s, job, host)
    s.run(forget.replace("10.0.0.9", "10.77.0.4"), ROOT)
    equal(s.run(SIGNING_KEYS, ROOT), keys)
    assert s.cluster.attempt(4, f"kos up --web off; ls {s.directory}", seconds=5)[0] != 0
    assert name not in workers(s)


@test()
def lost_machine_takes_no_data_with_it(s: Scenario) -> None:
    boot(s, 5)
    name = join(s, 5, invite(s))
    release = occupy_members(s)
    script = """[ $KOS_ATTEMPT = 1 ] || exec sha256sum -c sum
        head -c 8M /dev/urandom > data; sha256sum data > sum; sync data sum; echo $HOSTNAME; exec sleep 600"""
    job = s.submit(script)
    s.await_text(job, "machine5")
    s.run(release)
    power_off(s, 5)
    contains(s.output(job), "data: OK")
    equal(s.run("cat /kos/sys/health"), "ok")
    s.cluster.control("boot", 5)
    equal(join(s, 5, "kos up --web off"), name)


@test()
def example_starts_and_stops_a_machine(s: Scenario) -> None:
    shutil.copy(REPOSITORY / "examples/autoscale/autoscale.py", s.cluster.tree(1) / "srv")
    occupy_members(s)
    for verb in "start", "stop":
        s.write(f"{verb}-machine", f'#!/bin/sh\necho {verb} "$1" >> requests\n')
    s.run("chmod +x ./*-machine; touch requests", ROOT)
    command = guide(PAGE, "Start machines on demand")[0].replace("examples/autoscale", "/srv")
    command = command.replace("spot1 spot2", "machine6 machine7 --interval 0.2 --idle 2")
    pid = s.run(f"setsid {command} > log 2>&1 & echo $!", ROOT)
    s.cleanup.callback(s.cluster.attempt, 1, f"kill {pid}")

    def requests() -> str:
        return s.run(f"kill -0 {pid} || {{ cat log; false; }}; cat requests", ROOT)

    job = s.submit("sleep 3; echo $HOSTNAME $KOS_ATTEMPT")
    wait_until("the script starts a machine", requests)
    boot(s, 6)
    s.cluster.run(6, invite(s))
    wait_until("the script stops the machine", lambda: "stop" in requests())
    equal(s.read(job, "stdout"), "machine6 1")
    equal(requests(), "start machine6\nstop machine6")


@test(soak=True)
def hundred_joins_and_departures(s: Scenario) -> None:
    keys, command = s.run(SIGNING_KEYS, ROOT), invite(s)
    boot(s, 8)
    for _ in range(100):
        name = join(s, 8, command)
        equal(s.output(s.submit("hostname", f"--on=node={name}")), "machine8")
        s.run(f"kos drain {name} --within 30s", ROOT)
        s.cluster.run(8, "kos down --wipe")
        s.run("kos forget 10.77.0.8", ROOT)
    equal(s.run(SIGNING_KEYS, ROOT), keys)
    equal(s.run("cat /kos/sys/health"), "ok")
    wait_until("no departed worker is listed", lambda: "worker-" not in s.run("kos status; ls /kos/nodes"))
