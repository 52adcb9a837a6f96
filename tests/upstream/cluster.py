"""Creates machines with tests/chaos/machines.sh, and runs commands on them."""

import ctypes
import json
import os
import shutil
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import Any

HERE = Path(__file__).resolve().parent
MACHINES_SCRIPT = HERE.parent / "chaos/machines.sh"
ENVIRONMENT = "PATH=/usr/local/bin:/usr/sbin:/usr/bin LANG=C.UTF-8 HOME=/tmp"
MEMBERS = (1, 2, 3)
STANDALONE = 4
ROOT, USER, OTHER_USER = 0, 4321, 4322
# The address of the machines' switch, on which all servers listen.
SWITCH = "10.77.0.254"
PROBE = "python3 -S /srv/probe.py"
CLONE_NEWNET = 0x40000000
# Longer than the 120 s after which a read gives up.
WAIT_SECONDS = 180


def wait_until(what: str, condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + WAIT_SECONDS
    while not condition():
        assert time.monotonic() < deadline, f"timed out waiting until {what}"
        time.sleep(0.2)


def enter_network(descriptor: int) -> None:
    """Moves the calling thread, and all that it starts from now on, into a network namespace."""
    if ctypes.CDLL(None, use_errno=True).setns(descriptor, CLONE_NEWNET):
        raise OSError(ctypes.get_errno(), "setns failed")


class Cluster:
    """Three machines that form a cluster, and a fourth for a standalone node."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.host_network = os.open("/proc/thread-self/ns/net", os.O_RDONLY)

    def control(self, *words: object) -> None:
        """Calls a function of machines.sh."""
        self.on_host("env", f"CLUSTER={self.directory}", MACHINES_SCRIPT, *words)

    def on_host(self, *words: object) -> None:
        """Runs a program in the host's network."""
        network = f"--net=/proc/{os.getpid()}/fd/{self.host_network}"
        subprocess.run(["nsenter", network, *map(str, words)], check=True)

    def pid(self, machine: int | str) -> str:
        return (self.directory / str(machine) / "pid").read_text().strip()

    def tree(self, machine: int) -> Path:
        """Returns where the host stores a machine's local files."""
        return self.directory / str(machine) / "tree"

    def attempt(self, machine: int, script: str, uid: int = ROOT, seconds: int = WAIT_SECONDS) -> tuple[int, str]:
        """Runs a shell script, and returns its exit status and its merged stdout and stderr."""
        words = f"""nsenter -t {self.pid(machine)} -m -u -i -n -p -r --wdns=/
            setpriv --reuid={uid} --regid={uid} --clear-groups
            env -i {ENVIRONMENT}
            timeout --verbose --kill-after=5 {seconds} bash -euo pipefail -c""".split()
        # A daemon that the script starts would keep a pipe open.
        with tempfile.TemporaryFile("w+", errors="replace") as output:
            process = subprocess.Popen([*words, script], stdin=subprocess.DEVNULL, stdout=output, stderr=output)
            status = process.wait(seconds + 30)
            output.seek(0)
            return status, output.read().strip()

    def run(self, machine: int, script: str, uid: int = ROOT, seconds: int = WAIT_SECONDS) -> str:
        """Runs a shell script that must succeed, and returns its output."""
        status, output = self.attempt(machine, script, uid, seconds)
        assert status == 0, f"`{script}` exited with {status} on machine {machine}: {output}"
        return output

    def start(self, memory_tier_mib: int = 512, cpus: int = 1) -> None:
        self.control("machines", len(MEMBERS))
        for machine in MEMBERS:
            shutil.copy(HERE / "probe.py", self.tree(machine) / "srv")
            # The data directory is open to all users at first, as a disk's mount point is.
            self.run(machine, "install -d -m 755 /var/lib/kosfs")
        options = f"--tier-ram {memory_tier_mib}M --cpus {cpus} --web off"
        # The daemons must not inherit the host's credentials or proxy settings.
        environment = f"env -i {ENVIRONMENT} CLUSTER={self.directory}".split()
        self.on_host(*environment, MACHINES_SCRIPT, "form", len(MEMBERS), *options.split())
        wait_until("the cluster has formed", self.is_complete)

    def start_standalone(self) -> None:
        """Starts a node whose disk and memory tier are small enough for a test to fill."""
        self.control("boot", STANDALONE)
        shutil.copy(HERE / "probe.py", self.tree(STANDALONE) / "srv")
        self.run(STANDALONE, "mount -t tmpfs -o size=1G,mode=755 disk /var/lib; kos up --tier-ram 32M --web off")

    def status(self) -> dict[str, Any]:
        # `kos status` also fails while the cluster is merely degraded, but still prints the status.
        status: dict[str, Any] = json.loads(self.attempt(1, "kos status --json 2>/dev/null")[1] or "{}")
        return status

    def is_complete(self) -> bool:
        """Returns whether every machine has an in-sync metadata replica and accepts jobs."""
        replicas = sum(node.get("copy") == "in sync" for node in self.status().get("nodes", []))
        workers = self.attempt(1, "kos status | grep -cE '^worker +[^ ]+ +up'")[1]
        return replicas == len(MEMBERS) and workers == str(len(MEMBERS))

    def leader(self) -> int:
        """Returns the leader's machine. Machine N is node N, because the machines join in order."""
        return int(self.status()["leader"])

    @contextmanager
    def powered_off(self, *machines: int) -> Iterator[None]:
        def restart(machine: int) -> None:
            self.control("boot", machine)
            self.run(machine, "kos up --web off")

        with ThreadPoolExecutor(len(machines)) as pool:
            list(pool.map(lambda machine: self.control("halt", machine), machines))
            try:
                yield
            finally:
                list(pool.map(restart, machines))
                wait_until("the machines have rejoined", self.is_complete)


@contextmanager
def private_network() -> Iterator[Cluster]:
    """Moves the caller onto the switch of a new set of machines. No server that it starts can reach the outside."""
    os.umask(0o022)
    cluster = Cluster(Path(tempfile.mkdtemp(prefix="kosfs-upstream.", dir="/var/tmp")))
    try:
        cluster.control("machines", 0)
        with open(f"/proc/{cluster.pid('switch')}/ns/net") as network:
            enter_network(network.fileno())
        # Without a fixed hardware address, a bridge changes its address when a machine is halted.
        setup = f"link set lo up\nlink set lan address 02:00:00:00:00:fe\naddress add {SWITCH}/24 dev lan\n"
        subprocess.run(["ip", "-batch", "-"], input=setup, text=True, check=True)
        yield cluster
    finally:
        enter_network(cluster.host_network)
        cluster.control("end")
        subprocess.run(["rm", "-rf", "--one-file-system", cluster.directory], check=True)
