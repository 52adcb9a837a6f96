"""The faults of the random test of administration. Each lasts for the body of a `with` statement."""

from collections.abc import Iterator
from contextlib import contextmanager

from admin_site import Failure, Site


def further_disks(site: Site, machine: int) -> list[str]:
    """Returns the disks without which a machine can boot: all but the one that is first now."""
    return list(site.disks[machine])[1:]


@contextmanager
def power_cut(site: Site, machine: int) -> Iterator[None]:
    site.power_off(machine)
    yield
    site.power_on(machine)


@contextmanager
def network_cut(site: Site, machine: int) -> Iterator[None]:
    site.run("unplug", machine)
    yield
    site.run("plug", machine)


@contextmanager
def full_disk(site: Site, machine: int) -> Iterator[None]:
    filler = f"{list(site.disks[machine])[-1]}/filler"
    # A failed allocation keeps the blocks that it got.
    site.expect(machine, f"! fallocate -l 8G {filler}")
    yield
    site.expect(machine, f"rm {filler}")


@contextmanager
def unmounted_disk(site: Site, machine: int) -> Iterator[None]:
    disk = further_disks(site, machine)[-1]
    site.reboot(machine, without=disk)
    yield
    if site.expect(machine, f"ls -A {disk}"):
        raise Failure(f"machine {machine} has stored data under the empty mount point {disk}")
    site.reboot(machine)


@contextmanager
def dead_disk(site: Site, machine: int) -> Iterator[None]:
    disk = further_disks(site, machine)[-1]
    site.reboot(machine, without=disk)
    yield
    site.replace_disk(machine, disk)


@contextmanager
def dead_machine(site: Site, machine: int) -> Iterator[None]:
    site.scrap(machine)
    yield
    site.forget(machine)
