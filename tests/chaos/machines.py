"""The machines of a run, by machines.sh beside this, and how kosfs is on each."""

import fcntl
import json
import os
import random
import struct
import subprocess
import time
from collections.abc import Callable
from pathlib import Path
from typing import IO, Any

HERE = Path(__file__).resolve().parent
SCRIPT = HERE / "machines.sh"
STATE = "/var/lib/kosfs"
# Forget what is in no log yet: EXT4_IOC_SHUTDOWN without one.
SHUTDOWN, NO_LOG_FLUSH = 0x8004587D, struct.pack("I", 2)
MEMORY = "128M"

Status = dict[str, Any]


def shut_down(mount_point: str) -> None:
    """Makes an ext4 filesystem forget its unsynced writes, and fail every access with EIO."""
    descriptor = os.open(mount_point, os.O_RDONLY)
    try:
        fcntl.ioctl(descriptor, SHUTDOWN, NO_LOG_FLUSH)
    finally:
        os.close(descriptor)


class Machines:
    """Numbers 1 to `count`. Each has its state on a disk of its own, ext4 on a loop device, so that a power cut is one."""

    def __init__(self, directory: Path, count: int, before: Path | None = None) -> None:
        self.directory, self.all = directory, list(range(1, count + 1))
        self.environment = os.environ | {"CLUSTER": str(directory)}
        # Programs of an earlier build, and the machines that have them.
        self.before, self.old = before, set[int]()
        # Multiplies the time limit of every command.
        self.patience = 1

    def run(self, *words: object, limit: float = 60) -> subprocess.CompletedProcess[str]:
        """Call a function of the script."""
        command = ["bash", str(SCRIPT), *map(str, words)]
        try:
            return subprocess.run(
                command,
                check=False,
                env=self.environment,
                capture_output=True,
                text=True,
                timeout=limit * self.patience,
                stdin=subprocess.DEVNULL,
                # Like a login. Linux divides the CPUs among sessions, and in an overload one session's share
                # is too small for the commands and workloads of all machines together.
                start_new_session=True,
            )
        except subprocess.TimeoutExpired:
            return subprocess.CompletedProcess(command, 124, "", f"no end after {limit} s")

    def on(self, machine: int, command: str, limit: float = 60) -> subprocess.CompletedProcess[str]:
        return self.run("on", machine, "sh", "-c", command, limit=limit)

    def start(self, machine: int, *words: str, out: IO[bytes], err: IO[bytes]) -> subprocess.Popen[bytes]:
        command = ["bash", str(SCRIPT), "on", str(machine), *words]
        return subprocess.Popen(
            command, env=self.environment, stdin=subprocess.DEVNULL, stdout=out, stderr=err, start_new_session=True
        )

    def tree(self, machine: int) -> Path:
        """Its own files, as this machine has them."""
        return self.directory / str(machine) / "tree"

    def root(self, machine: int) -> Path:
        """All that it sees."""
        return Path("/proc", (self.directory / str(machine) / "pid").read_text().strip(), "root")

    def boot_without_disks(self, machine: int, images: list[Path]) -> None:
        """Boots a machine as soon as its previous boot has released these disk images."""
        for image in images:
            until = time.monotonic() + 60 * self.patience
            while image.exists() and subprocess.check_output(["losetup", "-j", image]):
                if time.monotonic() > until:
                    raise RuntimeError(f"{image} is still in use")
                time.sleep(0.02)
        booted = self.run("boot", machine)
        if booted.returncode:
            raise RuntimeError(f"machine {machine} does not boot: {booted.stderr}")
        # By the number of its boot kosfs knows a power cut.
        self.on(machine, "cd /proc/sys/kernel/random; cat uuid >/run/boot; mount --bind /run/boot boot_id")

    def boot(self, machine: int) -> None:
        disk = self.tree(machine) / "disk"
        self.boot_without_disks(machine, [disk])
        if not disk.exists():
            subprocess.run(
                ["mkfs.ext4", "-q", "-m", "0", "-E", "nodiscard", str(disk), "3G"], check=True, capture_output=True
            )
        self.on(machine, f"mkdir -p {STATE}; mount -o loop /disk {STATE}")

    def halt(self, *machines: int) -> None:
        """They lose power at once: their disks have what was synced."""
        for machine in machines:
            self.run("record_panics", machine)
        for machine in machines:
            self.run("unplug", machine)
        for machine in machines:
            shut_down(f"{self.root(machine)}{STATE}")
        for machine in machines:
            self.run("halt", machine)

    def exchange(self, machine: int) -> None:
        """Install the build that it does not have; without an earlier one, the same again."""
        self.old ^= {machine}
        done = self.run("programs", machine, self.before if self.before and machine in self.old else "")
        if done.returncode:
            raise RuntimeError(f"machine {machine} gets no programs: {done.stderr}")

    def up(self, machine: int) -> str:
        """Answers why it does not start."""
        done = self.on(machine, f"kos up --tier-ram {MEMORY}", 100)
        said = (done.stderr or done.stdout).strip()[-300:]
        return f"kos up on {machine}: exit {done.returncode}: {said}" if done.returncode else ""

    def join(self) -> None:
        """Have them be one cluster, which has copies of its metadata."""
        formed = self.run("form", len(self.all), "--tier-ram", MEMORY, limit=900)
        if formed.returncode:
            raise RuntimeError(f"the machines do not form a cluster: {formed.stderr}")

    def replicas(self) -> list[int]:
        """The machines whose metadata replica is in sync."""
        # A new leader knows a node's host name only after its first poll.
        nodes = [node for node in self.status(self.all[0]).get("nodes", []) if node["host"]]
        return [int(node["host"].removeprefix("machine")) for node in nodes if node.get("copy") == "in sync"]

    @staticmethod
    def wait(holds: Callable[[], bool], limit: float) -> bool:
        until = time.monotonic() + limit
        while not (done := holds()) and time.monotonic() < until:
            time.sleep(0.5)
        return done

    def status(self, machine: int) -> Status:
        """What it says of the cluster; nothing where it does not answer."""
        try:
            status: Status = json.loads(self.on(machine, "kos status --json", 10).stdout)
        except ValueError:
            return {}
        return status

    def active(self) -> list[int]:
        """The machines that are not drained."""
        return self.all

    def is_healthy(self, _machine: int, status: Status) -> bool:
        return status.get("health") == "ok"

    def is_well(self, machine: int) -> bool:
        status = self.status(machine)
        up = [node for node in status.get("nodes", []) if node["state"] == "up"]
        is_behind = any(node.get("copy") == "behind" for node in up)
        return self.is_healthy(machine, status) and len(up) >= len(self.active()) and not is_behind

    def are_well(self) -> bool:
        return all(map(self.is_well, self.all))

    def nodes(self) -> list[tuple[int, int, bool]]:
        """Of each node its machine, the process there, and whether it leads."""
        for machine in random.sample(self.all, len(self.all)):
            status = self.status(machine)
            if nodes := status.get("nodes"):
                return [
                    (int(node["host"].removeprefix("machine")), node["pid"], node["id"] == status["leader"])
                    for node in nodes
                    if node["host"]
                ]
        return []

    def leading(self) -> int:
        return next((machine for machine, _, leads in self.nodes() if leads), self.all[0])

    def end(self) -> None:
        # Deleting the disks and files of a long run takes minutes on a busy host.
        ended = self.run("end", limit=600)
        if ended.returncode:
            raise RuntimeError(f"the machines do not end cleanly: {ended.stderr}")
