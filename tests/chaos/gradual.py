"""Load that saturates links and disks, and faults that make a machine worse without stopping it."""

import contextlib
import os
import random
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import overload
from machines import STATE, Machines
from oplog import HOME
from scene import Effect, Entry, Scene

BUSY = HOME / "busy"
# Seconds that a writer may take. The slowest of them need about 60.
WRITE_LIMIT = 240
DISK_BYTES_PER_SECOND = 8_000_000
SYNC_THREADS = """
import os, threading, time
data, end, errors = os.urandom(1 << 20), time.time() + 15, []
def write(name):
    try:
        descriptor = os.open(name, os.O_WRONLY | os.O_CREAT)
        while time.time() < end:
            os.pwrite(descriptor, data, 0)
            os.fsync(descriptor)
    except OSError as error:
        errors.append(error)
threads = [threading.Thread(target=write, args=(f"thread-{n}",)) for n in range(200)]
for thread in threads: thread.start()
for thread in threads: thread.join()
assert not errors, errors[:3]
"""
# Sends 32 TCP streams to the address in the argument for a minute, or receives them if there is no argument.
STREAMS = """
import socket, sys, threading, time
def send():
    connection = socket.create_connection((sys.argv[1], 5201))
    while True: connection.sendall(bytes(1 << 16))
def receive():
    connection, _ = server.accept()
    while connection.recv(1 << 20): pass
server = None if sys.argv[1:] else socket.create_server(("", 5201))
time.sleep(0 if server else 2)
threads = [threading.Thread(target=receive if server else send, daemon=True) for _ in range(32)]
for thread in threads: thread.start()
time.sleep(70 if server else 60)
assert server or all(thread.is_alive() for thread in threads)
"""
# Spins in 600 threads for half a minute. hashlib releases Python's global lock.
SPINNERS = """
import hashlib, threading, time
data, start = bytes(1 << 22), threading.Barrier(600)
def spin():
    start.wait()
    while time.time() < end: hashlib.sha256(data)
threads = [threading.Thread(target=spin) for _ in range(600)]
end = time.time() + 30
for thread in threads: thread.start()
for thread in threads: thread.join()
"""


def must(machines: Machines, machine: int, command: str) -> str:
    """Runs a command of the test itself, and returns its output."""
    done = machines.on(machine, command)
    if done.returncode:
        raise RuntimeError(f"`{command}` fails on machine {machine}: {done.stderr}")
    return done.stdout.strip()


def expect(scene: Scene, machine: int, command: str, what: str) -> None:
    """Runs a command that must succeed because no machine has failed."""
    done = scene.machines.on(machine, command, WRITE_LIMIT)
    if done.returncode:
        scene.audit.violations.append(f"rule 5: {what} on machine {machine}: {(done.stderr or done.stdout)[-400:]}")


@contextlib.contextmanager
def bystanders(scene: Scene) -> Iterator[None]:
    """Runs an idle job on every machine, and holds a lock on the victim. Neither may suffer from the load."""
    machines, victim, other = scene.machines, scene.victim, scene.others()[0]
    must(machines, victim, f"mkdir {BUSY} && rm -f /tmp/held /tmp/release")
    submit = "kos submit --restart no --time 6h --on host=$(hostname) -- sleep 3000"
    jobs = [must(machines, machine, submit) for machine in machines.all]
    are_running = " && ".join(f"grep -x 'state = \"running\"' /kos/jobs/{job}/status" for job in jobs)
    # Earlier load can have left a queue of the workloads' jobs.
    if machines.on(victim, f"until {are_running}; do sleep 0.5; done", 2 * WRITE_LIMIT).returncode:
        reasons = must(machines, victim, f"cd /kos/jobs && cat {'/why '.join(jobs)}/why && kos ps")
        raise RuntimeError(f"the idle jobs do not start: {reasons}")
    hold = f"flock {BUSY}/lock sh -c 'touch /tmp/held; until [ -e /tmp/release ]; do sleep 0.5; done'"
    with ThreadPoolExecutor() as pool:
        pool.submit(machines.on, victim, hold, 2 * WRITE_LIMIT)
        try:
            must(machines, victim, "until [ -e /tmp/held ]; do sleep 0.1; done")
            waiter = pool.submit(machines.on, other, f"flock {BUSY}/lock true", 2 * WRITE_LIMIT)
            yield
            if waiter.done():
                scene.audit.violations.append(f"rule 5: the lock of machine {victim} has passed to machine {other}")
        finally:
            (machines.tree(victim) / "tmp/release").touch()
    expect(scene, other, are_running, "an idle job has ended")
    expect(scene, other, f"kos cancel {' '.join(jobs)}", "the idle jobs cannot be cancelled")
    must(machines, other, f"rm -r {BUSY}")


def checkpoints(scene: Scene, writers: list[int], mebibytes: int) -> None:
    """Eight programs on each writer write and sync a file, while another machine lists the files."""
    machines, reader = scene.machines, scene.others()[-1]
    for machine in machines.all:
        (machines.tree(machine) / "tmp/checkpoint").write_bytes(random.Random(0).randbytes(mebibytes << 20))
    write = f"seq 8 | xargs -P 8 -I N dd if=/tmp/checkpoint of={BUSY}/$(hostname)-N bs=1M conv=fsync status=none"
    with ThreadPoolExecutor() as pool:
        running = [pool.submit(expect, scene, machine, write, "a checkpoint fails") for machine in writers]
        time.sleep(5)
        expect(scene, reader, f"ls -l {BUSY}", "the checkpoints cannot be listed")
        for writer in running:
            writer.result()
    compare = f"for file in {BUSY}/machine*; do cmp /tmp/checkpoint $file || exit; done"
    expect(scene, writers[0], compare, "a checkpoint is wrong")


@contextlib.contextmanager
def slow_link(scene: Scene) -> Iterator[None]:
    must(scene.machines, scene.victim, "tc qdisc add dev eth0 root tbf rate 100mbit burst 256k latency 50ms")
    yield
    must(scene.machines, scene.victim, "tc qdisc del dev eth0 root")


@contextlib.contextmanager
def beside(machines: Machines, commands: dict[int, str]) -> Iterator[None]:
    """Runs a command on some machines during the block, and waits for them afterwards."""
    with ThreadPoolExecutor() as pool:
        running = [pool.submit(machines.on, machine, command, WRITE_LIMIT) for machine, command in commands.items()]
        yield
    if failed := [done.stderr for future in running if (done := future.result()).returncode]:
        raise RuntimeError(f"the foreign load has failed: {failed}")


@contextlib.contextmanager
def slow_disks(machines: Machines) -> Iterator[None]:
    """Limits the bytes per second that each machine's disk writes.

    The machines have no control groups of their own, so their processes are in those of this process.
    """
    lines = Path("/proc/self/cgroup").read_text().splitlines()
    groups = {controller: path for _, controller, path in (line.split(":", 2) for line in lines)}
    devices = [Path(f"{machines.root(machine)}{STATE}").stat().st_dev for machine in machines.all]

    def limit(rate: int) -> None:
        for number in devices:
            device = f"{os.major(number)}:{os.minor(number)}"
            if "blkio" in groups:
                group = Path(f"/sys/fs/cgroup/blkio{groups['blkio']}")
                (group / "blkio.throttle.write_bps_device").write_text(f"{device} {rate}")
            else:
                Path(f"/sys/fs/cgroup{groups['']}/io.max").write_text(f"{device} wbps={rate or 'max'}")

    try:
        limit(DISK_BYTES_PER_SECOND)
        yield
    finally:
        # The limit belongs to the loop device, which the host will use again.
        limit(0)


@contextlib.contextmanager
def dropping(machines: Machines, machine: int, packets: str) -> Iterator[None]:
    """Drops the packets that arrive at a machine and match an nftables expression."""
    chain = f"chain in {{ type filter hook input priority 0; iifname eth0 {packets} drop; }}"
    must(machines, machine, f"printf '%s\\n' 'table inet gradual {{' '{chain}' '}}' | nft -f -")
    yield
    must(machines, machine, "nft delete table inet gradual")


def busy_link(scene: Scene) -> None:
    with bystanders(scene), slow_link(scene):
        checkpoints(scene, [scene.victim], 32)


def busy_threads(scene: Scene) -> None:
    with bystanders(scene), slow_link(scene):
        expect(scene, scene.victim, f"cd {BUSY} && python3 -c '{SYNC_THREADS}'", "a thread cannot sync")


def busy_streams(scene: Scene) -> None:
    """Another program takes most of the victim's link."""
    other, streams = scene.others()[0], f"python3 -c '{STREAMS}'"
    commands = {other: streams, scene.victim: f"{streams} 10.77.0.{other}"}
    with bystanders(scene), slow_link(scene), beside(scene.machines, commands):
        checkpoints(scene, [scene.victim], 12)


def busy_disks(scene: Scene) -> None:
    with bystanders(scene), slow_disks(scene.machines):
        checkpoints(scene, scene.machines.all, 25)


def busy_scratch(scene: Scene) -> None:
    """Another program queues 50 s of writes for the disk of each machine."""
    copy = f"dd if=/dev/zero of={STATE}/scratch bs=1M count=400 conv=fsync && rm {STATE}/scratch"
    with bystanders(scene), slow_disks(scene.machines), beside(scene.machines, dict.fromkeys(scene.machines.all, copy)):
        time.sleep(2)
        checkpoints(scene, [scene.victim], 2)


def busy_decline(scene: Scene) -> None:
    """While the others write checkpoints, the victim's syncs get slow, then it loses packets, and then it fails."""
    machines, victim, writers = scene.machines, scene.victim, scene.others()
    marker = machines.tree(victim) / "var/lib/slow"
    must(machines, victim, f"mkdir {BUSY}")
    with slow_disks(machines), ThreadPoolExecutor() as pool:
        written = pool.submit(checkpoints, scene, writers, 16)
        marker.touch()
        time.sleep(random.uniform(2, 8))
        must(machines, victim, "tc qdisc add dev eth0 root tbf rate 10mbit burst 32k latency 5ms")
        time.sleep(random.uniform(2, 8))
        scene.halt(victim)
        marker.unlink()
        machines.boot(victim)
        written.result()
    must(machines, writers[0], f"rm -r {BUSY}")


def busy_syncs(scene: Scene) -> None:
    """Syncs take 4 s on all machines. The victim's become slow first."""
    markers = [scene.machines.tree(machine) / "var/lib/slower" for machine in (scene.victim, *scene.others())]
    with bystanders(scene):
        for marker in markers:
            marker.touch()
            time.sleep(0.5)
        time.sleep(50)
        for marker in markers:
            marker.unlink()
        time.sleep(10)


@contextlib.contextmanager
def same_leader(scene: Scene) -> Iterator[None]:
    """The load in the block must cause no election."""
    before = scene.machines.leading()
    yield
    scene.machines.wait(scene.machines.are_well, WRITE_LIMIT)
    if (after := scene.machines.leading()) != before:
        scene.audit.violations.append(f"rule 5: machine {after} has replaced the leader on machine {before}")


def spinning(scene: Scene) -> None:
    with bystanders(scene), same_leader(scene):
        expect(scene, scene.victim, f"python3 -c '{SPINNERS}'", "the busy threads fail")


def overloaded(scene: Scene) -> None:
    with bystanders(scene), same_leader(scene), overload.running(scene.machines.directory):
        time.sleep(15)


def small_frames(scene: Scene) -> None:
    """The victim's large frames reach no other machine. What it has synced must survive its later failure."""
    machines, victim = scene.machines, scene.victim
    path = HOME / f"small-frames-{time.monotonic_ns()}"
    with contextlib.ExitStack() as filters:
        for other in scene.others():
            filters.enter_context(dropping(machines, other, f"ip saddr 10.77.0.{victim} meta length gt 1200"))
        # The sync may wait or fail, but it must not succeed with a single copy.
        is_synced = not machines.on(victim, f"seq 4000 >{path} && timeout -s KILL 20 sync {path}", 30).returncode
        scene.halt(victim)
    machines.boot(victim)
    if is_synced:
        expect(scene, scene.others()[0], f"seq 4000 | cmp - {path}", "a synced file is lost")


def split_followers(scene: Scene) -> None:
    """The cluster works, but would not survive the failure of its leader."""
    machines, leader = scene.machines, scene.machines.leading()
    one, other, *_ = (machine for machine in machines.replicas() if machine != leader)
    with dropping(machines, one, f"ip saddr 10.77.0.{other}"):
        if not machines.wait(lambda: machines.status(leader).get("health", "ok") != "ok", 60 * machines.patience):
            scene.audit.violations.append(f"the health is ok although machine {one} cannot hear machine {other}")


def wrong_clock(scene: Scene) -> None:
    """The victim's clock is ahead by more than the time limit of the idle jobs, and is then corrected."""
    with bystanders(scene):
        must(scene.machines, scene.victim, "touch /run/clock-ahead && sleep 15 && rm /run/clock-ahead && sleep 5")


def flapping(scene: Scene) -> None:
    for _ in range(5):
        scene.machines.run("unplug", scene.victim)
        time.sleep(random.uniform(1, 6))
        scene.machines.run("plug", scene.victim)
        time.sleep(random.uniform(1, 6))


SCENARIOS: dict[str, Entry] = {
    "busy-link": (Effect.NONE, busy_link),
    "busy-threads": (Effect.NONE, busy_threads),
    "busy-streams": (Effect.NONE, busy_streams),
    "busy-disks": (Effect.NONE, busy_disks),
    "busy-scratch": (Effect.NONE, busy_scratch),
    "busy-decline": (Effect.CRASH, busy_decline),
    "busy-syncs": (Effect.NONE, busy_syncs),
    "spinning": (Effect.NONE, spinning),
    "overload": (Effect.NONE, overloaded),
    "small-frames": (Effect.CRASH, small_frames),
    "split-followers": (Effect.NONE, split_followers),
    "wrong-clock": (Effect.NONE, wrong_clock),
    "flapping": (Effect.SILENCE, flapping),
}
