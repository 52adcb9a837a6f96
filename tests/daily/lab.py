"""Arranges the machines as in a lab that is moving from NFS: homes at /home, the old share, and a scratch disk."""

import shutil
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import directory
from cluster import MEMBERS, OTHER_USER, USER, Cluster
from directory import LAB_USER, NAMES
from registry import Registry

PACKAGES = ["docker-registry", "openssh-server", *directory.PACKAGES]
HOME = f"/home/{NAMES[LAB_USER]}"
HOME_ON_KOSFS = f"/kos/mem{HOME}"
OLD_SHARE, SCRATCH = "/nfs/share", "/scratch"
# Each machine reaches the home on kosfs in another way. The source of the first is not the machine's own.
HOME_MOUNTS = {
    1: f"mkdir {HOME}; mount -t kosfs 10.77.0.2:/mem{HOME} {HOME}",
    2: f"mkdir {HOME}; mount --bind {HOME_ON_KOSFS} {HOME}",
    3: f"ln -s {HOME_ON_KOSFS} {HOME}",
}


@contextmanager
def unpack_servers() -> Iterator[Path]:
    """Unpacks the packages that the host lacks. Installing them would start their services on the host."""
    plan = subprocess.check_output(["apt-get", "install", "-s", "--no-install-recommends", *PACKAGES], text=True)
    missing = [line.split()[1] for line in plan.splitlines() if line.startswith("Inst ")]
    with tempfile.TemporaryDirectory() as name:
        root = Path(name)
        for link in "bin", "sbin", "lib":
            (root / "usr" / link).mkdir(parents=True)
            (root / link).symlink_to(f"usr/{link}")
        if missing:
            download = ["apt-get", "download", "-qq", "-o", "APT::Sandbox::User=root", *missing]
            subprocess.run(download, cwd=root, check=True)
        unpack = 'dpkg-deb --fsys-tarfile "$0" | tar -x --keep-directory-symlink'
        for package in list(root.glob("*.deb")):
            subprocess.run(["bash", "-o", "pipefail", "-c", unpack, package], cwd=root, check=True)
        yield root


def prepare_machine(cluster: Cluster, machine: int, servers: Path, registry: Registry) -> None:
    """Gives a machine the unpacked servers, the registry's certificate, the users' accounts and the local homes."""
    shutil.copytree(servers / "usr", cluster.tree(machine) / "srv/usr", symlinks=True)
    shutil.copy(registry.certificate, cluster.tree(machine) / "srv/registry.pem")
    cluster.run(machine, "cp -rn /srv/usr /; cp /srv/registry.pem /etc/ssl/certs; mkdir /home/root")
    cluster.run(machine, f"echo 127.0.0.1 localhost > /etc/hosts; mkdir -m 1777 {SCRATCH}")
    directory.connect(cluster, machine)
    for uid in USER, OTHER_USER:
        cluster.run(machine, f"cp -r /etc/skel /home/{NAMES[uid]}; chown -R {uid}:{uid} /home/{NAMES[uid]}")


def mount_shared_directories(cluster: Cluster) -> None:
    """Mounts the home on kosfs, and the old share. That is one ext4 filesystem, which the machines' kernel shares."""
    image = cluster.directory / "share.img"
    subprocess.run(["mkfs.ext4", "-q", image, "256M"], check=True, stdout=subprocess.DEVNULL)
    device = subprocess.check_output(["losetup", "--find", "--show", image], text=True).strip()
    try:
        cluster.run(1, f"mkdir /kos/mem/home; install -d -o {LAB_USER} -g {LAB_USER} {HOME_ON_KOSFS}")
        for machine in MEMBERS:
            cluster.run(machine, f"mkdir -p {OLD_SHARE}; mount {device} {OLD_SHARE}; chmod 1777 {OLD_SHARE}")
            cluster.run(machine, HOME_MOUNTS[machine])
    finally:
        # The device goes when its last mount does.
        subprocess.run(["losetup", "--detach", device], check=True)
    cluster.run(1, "kos slurm /kos/mem/bin")
