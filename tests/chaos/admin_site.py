"""The machines and disks of the lab, and the commands that an administrator runs."""

import itertools
import json
import re
import shlex
import shutil
import subprocess
import time
from collections.abc import Callable
from pathlib import Path

from machines import HERE, MEMORY, Machines, Status, shut_down

OPTIONS = f"--tier-ram {MEMORY} --cpus 1 --web off"
DEADLINE_SECONDS = 150
REBUILD_DELAY_SECONDS = 4
# A disk is named by its mount point, and has its data directory in `kosfs`. All commands name the one on this disk.
FIRST_DISK = "/disk0"
STATE = f"{FIRST_DISK}/kosfs"
DISK_MIB = 3072
# This machine is the second site. It is a standalone node, and never a member of the cluster.
SECOND_SITE = 200
LONE_MEMBER = r"node \d+ is the only machine left in its cluster, [^;]*; join another machine"


class Failure(Exception):
    """kosfs has broken a promise, or a command has failed."""


def wait_until(condition: Callable[[], object], explain: Callable[[], str], seconds: float = DEADLINE_SECONDS) -> None:
    deadline = time.monotonic() + seconds
    while not condition():
        if time.monotonic() > deadline:
            raise Failure(explain())
        time.sleep(0.2)


def image_of(disk: str) -> str:
    return f"/{Path(disk).name}.img"


class Site(Machines):
    """A standalone node that can grow into a cluster. Every change can be repeated after an interruption."""

    def __init__(self, directory: Path, before: Path | None, encrypts: bool = False) -> None:
        super().__init__(directory, 0, before)
        self.environment |= {"KOS_STATE": STATE, "KOS_TEST_REBUILD_DELAY": str(REBUILD_DELAY_SECONDS)}
        self.drained: set[int] = set()
        # The size of each machine's disks in MiB, by mount point. The disk with the first data directory comes first.
        self.disks: dict[int, dict[str, int]] = {}
        # The disks that are mounted and have not died. A machine without power has none.
        self.working: dict[int, set[str]] = {}
        # The disks that have held a machine's first data directory, and so its logs.
        self.log_disks: dict[int, set[str]] = {}
        self.rack_names: tuple[str, ...] = ()
        self.racks: dict[int, str] = {}
        self.is_cluster = False
        self.machine_numbers = itertools.count(1)
        self.encrypts = encrypts
        # The number from which each machine's configured key is made.
        self.keys: dict[int, int] = {}
        # The ends of the logs that dead disks and machines have taken with them.
        self.lost_logs: dict[int, str] = {}

    def boot(self, machine: int) -> None:
        self.boot_without_disks(machine, list(self.tree(machine).glob("*.img")))
        if self.encrypts:
            self.configure_key(machine)

    def configure_key(self, machine: int) -> None:
        setting = f"key-command = 'printf %032d {self.keys.setdefault(machine, 1000 * machine)}'"
        self.expect(machine, f'new=$(mktemp -p /etc); echo "{setting}" >$new; chmod 644 $new; mv $new /etc/kosfs.toml')

    def rotate_key(self, machine: int) -> None:
        self.configure_key(machine)
        self.expect(machine, f"kos key rotate --to 'printf %032d {self.keys[machine] + 1}'")
        self.keys[machine] += 1
        self.configure_key(machine)
        self.expect(machine, "kos key rotate --finish")

    def expect(self, machine: int, script: str, seconds: int = DEADLINE_SECONDS) -> str:
        done = self.on(machine, f"timeout -s KILL {seconds} bash -euc {shlex.quote(script)}", 2 * seconds)
        if done.returncode:
            raise Failure(
                f"`{script[:200]}` exited with {done.returncode} on machine {machine}: {done.stdout}{done.stderr}"
            )
        return done.stdout

    def active(self) -> list[int]:
        return [machine for machine in self.all if machine not in self.drained]

    def data_dirs(self, machine: int, disks: list[str] | None = None) -> list[str]:
        """Returns the paths at which the host sees the data directories on a machine's working disks."""
        working = [disk for disk in disks or self.disks[machine] if disk in self.working[machine]]
        return [f"{self.root(machine)}{disk}/kosfs/" for disk in working]

    def domains(self) -> list[list[str]]:
        """Returns the working data directories of each unit that may fail: a machine, or a standalone node's disk."""
        if self.is_cluster:
            return [self.data_dirs(machine) for machine in self.active()]
        return [self.data_dirs(self.all[0], [disk]) for disk in self.disks[self.all[0]]]

    def rack_domains(self) -> list[list[str]]:
        """Returns the working data directories of each rack, if there are enough racks for one to fail."""
        racks: dict[str, list[str]] = {}
        for machine in self.active():
            racks.setdefault(self.racks.get(machine, ""), []).extend(self.data_dirs(machine))
        return list(racks.values()) if len(racks) >= 3 else []

    def other_than(self, victim: int) -> int:
        """Returns a machine that a fault of `victim` spares, or `victim` if it is the only machine."""
        return next((machine for machine in (*self.active(), *self.all) if machine != victim), victim)

    def has_lone_member(self) -> bool:
        """Whether a cluster has shrunk to one machine with several disks, for which its health stays degraded."""
        return self.is_cluster and len(self.active()) == 1 and len(self.disks[self.active()[0]]) > 1

    def health(self, machine: int | None = None) -> str:
        """Returns the health. The expected warning about a lone member counts as `ok`, and its absence does not."""
        done = self.on(machine or self.active()[0], "timeout -s KILL 20 cat /kos/sys/health")
        health = (done.stdout + done.stderr).strip()
        if self.has_lone_member() and health == "ok" and not self.old:
            return "ok, although one machine with several disks is left"
        return "ok" if self.has_lone_member() and re.fullmatch(f"degraded: {LONE_MEMBER}", health) else health

    def is_healthy(self, machine: int, status: Status) -> bool:
        return self.health(machine) == "ok" if self.has_lone_member() else super().is_healthy(machine, status)

    def new_machine(self, first_disk_mib: int = DISK_MIB, number: int | None = None) -> int:
        machine = number or next(self.machine_numbers)
        self.disks[machine], self.working[machine], self.log_disks[machine] = {}, set(), {FIRST_DISK}
        if self.rack_names and machine != SECOND_SITE:
            used = [self.racks[member] for member in self.active()]
            self.racks[machine] = min(self.rack_names, key=used.count)
        self.boot(machine)
        self.install_disk(machine, FIRST_DISK, first_disk_mib)
        if self.before:
            self.exchange(machine)
        return machine

    def options(self, machine: int) -> str:
        return f"{OPTIONS} --rack {self.racks[machine]}" if machine in self.racks else OPTIONS

    def start_standalone(self, machine: int) -> None:
        directories = " ".join(f"--state {disk}/kosfs" for disk in self.disks[machine])
        self.expect(machine, f"kos up {directories} {self.options(machine)}")
        self.all.append(machine)

    def start_node(self, machine: int) -> None:
        self.expect(machine, f"kos up {self.options(machine)}")
        self.note_first_disk(machine)
        if machine == SECOND_SITE:
            self.expect(machine, f"python3 -S {HERE}/remote_shell.py --serve >/tmp/remote-shell.log 2>&1")

    def start_second_site(self) -> None:
        self.start_node(self.new_machine(number=SECOND_SITE))

    def admit(self, machine: int) -> None:
        member = self.active()[0]
        invited = self.run("invite", member, *self.options(member).split(), limit=DEADLINE_SECONDS)
        if invited.returncode:
            raise Failure(f"`kos init` exited with {invited.returncode} on machine {member}: {invited.stderr}")
        self.expect(machine, f"kos join {invited.stdout.strip()} {self.options(machine)}")
        self.all.append(machine)
        self.is_cluster = True

    def have_joined(self) -> bool:
        """Whether Raft has reached every machine. A new member restarts its daemon once before that."""
        has_voted = """grep -qs '"vote":{' /disk*/kosfs/first/raft.json"""
        return not self.is_cluster or not any(self.on(machine, has_voted).returncode for machine in self.active())

    def set_drained(self, machine: int, is_drained: bool) -> None:
        self.expect(self.active()[0], f"kos {'drain' if is_drained else 'undrain'} machine{machine}")
        self.drained = self.drained | {machine} if is_drained else self.drained - {machine}

    def scrap(self, machine: int) -> None:
        """Destroys a machine and its disks."""
        self.power_off(machine)
        self.all.remove(machine)
        subprocess.run(["chattr", "-i", self.tree(machine) / "kos"], check=True)
        shutil.rmtree(self.directory / str(machine))

    def forget(self, machine: int) -> None:
        """Removes a machine that has left `all` from the cluster."""
        name, other = f"machine{machine}", self.active()[0]

        def states() -> dict[str, str]:
            return {node["host"]: node["state"] for node in self.status(other).get("nodes", [])}

        wait_until(lambda: (known := states()) and known.get(name) in (None, "down", "out"), lambda: str(states()))
        if name in states():
            self.expect(other, f"kos forget {name} {'' if machine in self.drained else '--accept-loss'}")

    def upgrade(self, machine: int) -> None:
        self.before = None
        self.exchange(machine)
        self.expect(machine, "kos upgrade")

    def power_off(self, machine: int) -> None:
        self.keep_logs(machine)
        self.run("unplug", machine)
        disks, self.working[machine] = self.working[machine], set()
        if len(disks) > 1:
            # The disks stop one after another, so a running daemon could record the failure of one on the next.
            daemons = "grep -lsx fabricd /proc/[0-9]*/comm | cut -d/ -f3"
            self.on(machine, f"for pid in $({daemons}); do kill -STOP $pid; done")
        for disk in disks:
            shut_down(f"{self.root(machine)}{disk}")
        self.run("halt", machine)

    def power_on(self, machine: int, without: str = "") -> None:
        self.boot(machine)
        for disk in self.disks[machine]:
            if disk != without:
                self.mount_disk(machine, disk)
        self.start_node(machine)

    def reboot(self, machine: int, without: str = "") -> None:
        self.expect(machine, "kos down")
        self.power_off(machine)
        self.power_on(machine, without)

    def mount_disk(self, machine: int, disk: str) -> None:
        self.expect(machine, f"mkdir -p {disk}; mount -o loop {image_of(disk)} {disk}")
        self.working[machine].add(disk)

    def unmount_disk(self, machine: int, disk: str) -> None:
        """Unmounts a disk as soon as kosfs has closed its files. The logs on a dead first disk may stay open."""
        is_lazy = disk in self.log_disks[machine] and disk not in self.working[machine]
        command = f"umount {'--lazy' * is_lazy} {disk}"
        wait_until(lambda: not self.on(machine, command).returncode, lambda: f"{disk} of machine {machine} stays busy")
        self.working[machine].discard(disk)

    def install_disk(self, machine: int, disk: str, size_mib: int = 1024) -> None:
        """Mounts an empty disk."""
        features = "-O encrypt" * self.encrypts
        image = image_of(disk)
        self.expect(machine, f"rm -f {image}; mkfs.ext4 -q -m 0 -E nodiscard {features} {image} {size_mib}M")
        self.disks[machine][disk] = size_mib
        self.mount_disk(machine, disk)

    def kill_disk(self, machine: int, disk: str) -> None:
        """Makes every access to a disk fail with EIO, while the node runs."""
        self.keep_logs(machine)
        self.working[machine].remove(disk)
        shut_down(f"{self.root(machine)}{disk}")

    def occupy(self, machine: int, disk: str, free_mib: int, name: str) -> None:
        """Allocates a file outside the data directory, so that at most `free_mib` are left on a disk."""
        excess = f"$(($(df --output=avail -m {disk} | tail -n 1) - {free_mib}))"
        self.expect(machine, f"mib={excess}; [ $mib -le 0 ] || fallocate -l ${{mib}}M {disk}/{name}; sync -f {disk}")

    def disk_states(self, machine: int) -> dict[str, str]:
        listed = json.loads(self.expect(machine, "kos disk --json"))["disks"]
        return {entry["dir"].removesuffix("/kosfs"): entry["state"] for entry in listed}

    def disk_state(self, machine: int, disk: str) -> str | None:
        return self.disk_states(machine).get(disk)

    def first_disk(self, machine: int) -> str:
        return next(iter(self.disks[machine]))

    def note_first_disk(self, machine: int) -> None:
        """Asks a node for its first data directory, which moves to another disk after a failure or a drain."""
        if len(self.disks[machine]) > 1:
            first = next(iter(self.disk_states(machine)))
            self.disks[machine] = {first: self.disks[machine][first]} | self.disks[machine]
            self.log_disks[machine].add(first)

    def add_disk(self, machine: int, disk: str) -> None:
        if not self.disk_state(machine, disk):
            self.expect(machine, f"kos disk add {disk}/kosfs")

    def replace_disk(self, machine: int, disk: str) -> None:
        """Puts an empty disk in the place of an unmounted one."""
        self.install_disk(machine, disk, self.disks[machine][disk])
        self.expect(machine, f"kos disk replace {disk}/kosfs")
        self.note_first_disk(machine)

    def remove_disk(self, machine: int, disk: str) -> None:
        if self.disk_state(machine, disk) == "up":
            self.expect(machine, f"kos disk drain {disk}/kosfs")
        if disk == self.first_disk(machine):
            self.expect(machine, "kos down")
            self.start_node(machine)
        wait_until(lambda: self.disk_state(machine, disk) == "gone", lambda: f"{disk} stays in use: {self.health()}")
        self.keep_logs(machine)
        self.unmount_disk(machine, disk)
        del self.disks[machine][disk]
        Path(f"{self.tree(machine)}{image_of(disk)}").unlink()

    def read_logs(self, machine: int) -> str:
        return self.on(machine, "tail -n 1000 /disk*/kosfs/log/*.log").stdout

    def keep_logs(self, machine: int) -> None:
        """Saves what a machine has logged, before the test destroys it."""
        self.run("record_panics", machine)
        self.lost_logs[machine] = self.read_logs(machine) or self.lost_logs.get(machine, "")

    def save_logs(self, target: Path) -> None:
        for machine in self.disks:
            state = self.on(machine, "timeout -s KILL 5 cat /kos/sys/events /kos/sys/status; timeout 5 kos disk").stdout
            (target / f"machine{machine}.log").write_text(self.read_logs(machine) + state)
            if earlier := self.lost_logs.get(machine):
                (target / f"machine{machine}.earlier.log").write_text(earlier)

    def end(self) -> None:
        try:
            super().end()
        except RuntimeError as error:
            raise Failure(str(error)) from error
