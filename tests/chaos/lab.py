"""Builds a cluster as users have it: unequal machines with several disks, in racks, nearly full, aged or mirrored."""

import random
import shutil
import tempfile
from collections.abc import Collection, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from admin_site import DISK_MIB, FIRST_DISK, Failure, Site, wait_until

MACHINES_MAX, DISKS_MAX = 9, 3
DISK_SIZES_MIB = (1024, 1536, 2048, 3072, 4096)
RACKS = ("a", "b", "c")
# The space that is left on each disk of a nearly full cluster. The files of a test need about half of it.
NEARLY_FULL_FREE_MIB = 400
# The variables that shrink the counters and limits of an aged cluster.
AGED = {"KOS_TEST_SNAPSHOT_NUMBERS": "8"}
AGING_SNAPSHOTS = 20
# The probability of each trait in a drawn shape.
TRAITS = {"nearly-full": 0.3, "aged": 0.5, "racks": 0.25, "mirror": 0.25}


@dataclass(frozen=True)
class Shape:
    # The size of each disk of each machine, in MiB. One machine is a standalone node.
    machines: tuple[tuple[int, ...], ...]
    # Keys of TRAITS.
    traits: tuple[str, ...] = ()

    def __str__(self) -> str:
        sizes = ", ".join("+".join(map(str, disks)) for disks in self.machines)
        return "; ".join([f"machines with disks of {sizes} MiB", *self.traits])


def equal(machines: int, disks: int = 1, traits: tuple[str, ...] = ()) -> Shape:
    return Shape(((DISK_MIB,) * disks,) * machines, traits)


def draw(rng: random.Random, machines: int | None, required: Collection[str]) -> Shape:
    """Returns a random shape with the `required` traits. It has more than five machines only on request."""
    count = rng.choice((3, 4, 5) if "racks" in required else (1, 1, 2, 3, 3, 3, 4, 5))
    traits = tuple(trait for trait, chance in TRAITS.items() if rng.random() < chance or trait in required)
    sizes = (tuple(rng.choices(DISK_SIZES_MIB, k=rng.randint(1, DISKS_MAX))) for _ in range(machines or count))
    return Shape(tuple(sizes), traits)


@contextmanager
def build(shape: Shape, before: Path | None = None, encrypts: bool = False) -> Iterator[Site]:
    """Provides a healthy cluster of this shape, and removes it afterwards. A failure keeps the logs."""
    site = Site(Path(tempfile.mkdtemp(prefix="kos-lab.")), before, encrypts)
    try:
        try:
            start(site, shape)
            yield site
        except Failure as failure:
            logs = Path(tempfile.mkdtemp(prefix="kos-lab-logs."))
            site.save_logs(logs)
            raise Failure(f"{failure}\nThe logs are in {logs}.") from failure
    finally:
        try:
            site.end()
        finally:
            shutil.rmtree(site.directory)


def start(site: Site, shape: Shape) -> None:
    site.environment |= AGED if "aged" in shape.traits else {}
    site.rack_names = RACKS if "racks" in shape.traits else ()
    site.run("machines", 0)
    for first, *others in shape.machines:
        machine = site.new_machine(first)
        for number, size in enumerate(others, 2):
            site.install_disk(machine, f"/disk{machine}-{number}", size)
        if site.all:
            site.admit(machine)
        else:
            site.start_standalone(machine)
    replicas = 5 if len(site.all) >= 5 else min(3, len(site.all))
    wait_until(lambda: not site.is_cluster or len(site.replicas()) >= replicas, site.health)
    # A machine joins with one disk.
    for machine in site.all[1:]:
        for disk in site.disks[machine]:
            if disk != FIRST_DISK:
                site.add_disk(machine, disk)
    if "nearly-full" in shape.traits:
        for machine in site.all:
            for disk in site.disks[machine]:
                site.occupy(machine, disk, NEARLY_FULL_FREE_MIB, "other-software")
    if "aged" in shape.traits:
        site.expect(site.all[0], f"for _ in $(seq {AGING_SNAPSHOTS}); do mkdir /kos/snap/s; rmdir /kos/snap/s; done")
    if "mirror" in shape.traits:
        site.start_second_site()
    wait_until(site.are_well, lambda: f"the health of the new cluster stays {site.health()}")
