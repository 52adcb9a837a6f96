"""Faults with several steps, and the catalog of all faults."""

import random
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import faults
import gradual
from machines import HERE, STATE, Machines
from oplog import HOME
from scene import REPAIR_TIME, Effect, Entry, Scene


def long_cut(scene: Scene) -> None:
    scene.machines.run("unplug", scene.victim)
    scene.outlast_rebuild_delay()
    scene.machines.run("plug", scene.victim)


def long_halt(scene: Scene) -> None:
    scene.halt(scene.victim)
    scene.outlast_rebuild_delay()
    scene.machines.boot(scene.victim)


def second_fault(scene: Scene) -> None:
    """A second machine fails during a long outage of the victim. The victim's return must make all files readable."""
    second = random.choice(scene.others())
    survivors = [machine for machine in scene.machines.all if machine != second]
    scene.halt(scene.victim)
    scene.outlast_rebuild_delay()
    scene.lost_quorum = True
    scene.halt(second)
    scene.machines.boot(scene.victim)
    scene.restart(scene.victim)
    # Leaves the cluster time to free shards that it wrongly considers surplus.
    time.sleep(REPAIR_TIME)
    scene.audit.check_mount(scene.victim, f"while machine {second} is off")
    scene.audit.check_disks(survivors, f"while machine {second} is off")
    scene.machines.boot(second)


def old_image(scene: Scene) -> None:
    image, disk = scene.machines.directory / "image", scene.machines.tree(scene.victim) / "disk"
    scene.copy_disk(image)
    scene.audit.write(scene.victim, "after-image")
    scene.halt(scene.victim)
    image.replace(disk)
    scene.machines.boot(scene.victim)


def clone(scene: Scene) -> None:
    """Starts a copy of the victim at another address. The copy may refuse to start, but must not replace the victim."""
    machines, twin = scene.machines, len(scene.machines.all) + 1
    disk = machines.tree(twin) / "disk"
    disk.parent.mkdir(parents=True, exist_ok=True)
    scene.copy_disk(disk)
    machines.boot(twin)
    print(f"  {machines.up(twin) or 'the clone started'}", flush=True)
    scene.audit.write(scene.victim, "cloned")
    time.sleep(3)
    if scene.victim not in (members := [machine for machine, _, _ in machines.nodes()]):
        scene.audit.violations.append(f"a clone replaced machine {scene.victim}: the members are {members}")
    machines.halt(twin)
    disk.unlink()


def recover(scene: Scene) -> None:
    """A majority of the metadata replicas loses power, the leader included, and returns after `kos recover`."""
    machines, leader = scene.machines, scene.machines.leading()
    followers = [machine for machine in machines.replicas() if machine != leader]
    random.shuffle(followers)
    survivor, lost = followers[0], [leader, *followers[len(followers) // 2 :]]
    scene.lost_quorum = True
    scene.halt(*lost)
    done = machines.on(survivor, "kos recover", 120)
    if done.returncode:
        scene.audit.violations.append(f"kos recover fails on machine {survivor}: {done.stderr.strip()}")
    for machine in lost:
        machines.boot(machine)


def flip_bit(path: Path) -> None:
    with path.open("r+b") as file:
        offset = file.seek(0, 2) // 2
        file.seek(offset)
        byte = file.read(1)[0]
        file.seek(offset)
        file.write(bytes([byte ^ 4]))


def flip_bits(scene: Scene) -> None:
    """Stops the cluster, the leader last so that it leads again, and flips a bit in the leader's largest table."""
    machines, leader = scene.machines, scene.machines.leading()
    order = [leader, *(machine for machine in machines.all if machine != leader)]
    scene.crashed.update(order)
    with ThreadPoolExecutor(len(order)) as pool:
        list(pool.map(lambda machine: scene.stop_programs(machine, 30), order))
    for machine in reversed(order):
        machines.on(machine, "kos down", 100)
    tables = Path(f"{machines.root(leader)}{STATE}/first/meta").glob("*.sst")
    flip_bit(max(tables, key=lambda table: table.stat().st_size))
    with ThreadPoolExecutor(len(order)) as pool:
        list(pool.map(scene.restart, order))
    done = machines.on(order[-1], f"find {HOME}/names {HOME}/journals -type f -exec cat {{}} + >/dev/null", 300)
    if done.returncode:
        scene.audit.violations.append(f"rule 4: a flipped bit on machine {leader} causes errors: {done.stderr[-300:]}")


def preload(machines: Machines, name: str) -> None:
    """Installs the library `name`.c for all programs. It must be in place before kosfs starts."""
    install = f"cc -shared -fPIC -o /{name}.so {HERE}/{name}.c && echo /{name}.so >>/etc/ld.so.preload"
    for machine in machines.all:
        done = machines.on(machine, install)
        if done.returncode:
            raise RuntimeError(f"cannot preload {name}.c on machine {machine}: {done.stderr}")


def slow_fsync(scene: Scene) -> None:
    machines = scene.machines
    markers = [machines.tree(machine) / "var/lib/slow" for machine in machines.all]
    for marker in markers:
        marker.touch()
    time.sleep(3)
    faults.FAULTS["kill-daemon"](machines, scene.victim)
    time.sleep(15)
    for marker in markers:
        marker.unlink()


# The runner writes witnesses before each of these faults and checks them afterwards.
SCENARIOS: dict[str, Entry] = {
    "long-cut": (Effect.SILENCE, long_cut),
    "long-halt": (Effect.CRASH, long_halt),
    "second-fault": (Effect.CRASH, second_fault),
    "old-image": (Effect.CRASH, old_image),
    "clone": (Effect.NONE, clone),
    "recover": (Effect.SILENCE, recover),
    "flip-bits": (Effect.CRASH, flip_bits),
    "slow-fsync": (Effect.SILENCE, slow_fsync),
    **gradual.SCENARIOS,
}


def simple(name: str) -> Entry:
    effect = Effect.SILENCE
    if name in ("kill-mount", "flicker", "halt", "all-halt", "down"):
        effect = Effect.CRASH
    elif name.startswith(("slow-disk", "hung-disk", "drain", "upgrade")):
        effect = Effect.NONE
    return effect, lambda scene: faults.FAULTS[name](scene.machines, scene.victim)


CATALOG = {name: simple(name) for name in faults.FAULTS} | SCENARIOS
