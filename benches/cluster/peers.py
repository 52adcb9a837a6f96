"""Runs other distributed filesystems on the testbed's machines, for comparison. peers.sh configures them."""

import shutil
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import NamedTuple

from testbed import HERE, MACHINES, BenchmarkError, Testbed

SCRIPT = "/tmp/peers.sh"
# Every peer stores its data and metadata below this directory.
STORAGE = "/srv/peers"


class Peer(NamedTuple):
    title: str
    programs: list[str]
    layout: str
    is_redundant: bool = True


PEERS = {
    "gluster": Peer("GlusterFS", ["glusterd", "mount.glusterfs"], "dispersed 2+1"),
    "moosefs": Peer("MooseFS", ["mfsmaster", "mfschunkserver", "mfsmount"], "two copies, one metadata server"),
    "ceph": Peer("CephFS", ["ceph-mon", "ceph-osd", "ceph-mds", "ceph-fuse"], "erasure code 2+1, ceph-fuse"),
    "juicefs": Peer("JuiceFS", ["juicefs", "redis-server"], "one copy in the memory of Redis", is_redundant=False),
}


def installed() -> list[str]:
    return [name for name, peer in PEERS.items() if all(map(shutil.which, peer.programs))]


def title(system: str) -> str:
    """Returns the name under which a peer or another filesystem appears in the results."""
    return PEERS[system].title if system in PEERS else system


def describe(names: list[str]) -> str:
    layouts = "; ".join(f"{PEERS[name].title}: {PEERS[name].layout}" for name in names)
    return f"{layouts}. Only kosfs encrypts its traffic."


def start(testbed: Testbed, names: list[str], capacity_mib: int, *, in_memory: bool, count: int = 3) -> None:
    """Starts the peers' servers. A peer that needs a fixed size gets `capacity_mib` on each machine."""
    for machine in range(1, count + 1):
        shutil.copy(HERE / "peers.sh", testbed.host_path(machine, SCRIPT))
        testbed.on(machine, "mkdir", STORAGE)
        if in_memory:
            testbed.on(machine, "mount", "-t", "tmpfs", "-o", "huge=within_size", "memory", STORAGE)
    for name in names:
        for machine in range(1, count + 1):
            testbed.on(machine, "bash", SCRIPT, name, "start", machine, capacity_mib)
        testbed.on(MACHINES[0], "bash", SCRIPT, name, "format")


@contextmanager
def mounted(testbed: Testbed, name: str, machine: int, path: str) -> Iterator[None]:
    """Mounts a peer. It is unmounted even after a failure, because a killed FUSE client can block its machine."""
    testbed.on(machine, "mkdir", "-p", path)
    testbed.on(machine, "bash", SCRIPT, name, "mount", path)
    try:
        yield
    finally:
        try:
            testbed.on(machine, "umount", path)
        except BenchmarkError as error:
            print(f"{error}; forcing it", file=sys.stderr)
            testbed.on(machine, "umount", "--force", "--lazy", path)
