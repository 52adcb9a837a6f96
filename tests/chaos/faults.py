"""What happens to machines. Each fault is over when its function returns, but for what `kos up` is to mend."""

import random
import subprocess
import time
from collections.abc import Callable

from machines import MEMORY, STATE, Machines

Fault = Callable[[Machines, int], None]

# In a hundred frames, each way.
LOST = 5
NOBODY = "02:00:00:00:00:fe"


def daemons(machines: Machines, machine: int) -> str:
    """Its nodes' processes, by what the cluster says of them."""
    return " ".join(str(pid) for at, pid, _ in machines.nodes() if at == machine)


def supervisors(machines: Machines, machine: int) -> str:
    """Who looks after them, and after its jobs."""
    status = machines.status(machine)
    names = {
        f"machine{machine}",
        *(f"node-{node['id']}" for node in status["nodes"] if node["host"] == f"machine{machine}"),
    }
    agents = [worker["pid"] for worker in status["workers"] if worker["name"] in names]
    return " ".join(str(pid) for pid in {status["supervisor_pid"], *agents} if pid)


def mounts(machines: Machines, machine: int) -> str:
    """Who serves its mounts."""
    pids = machines.on(machine, "pgrep -f '^mount.kosfs --(serve|take-over) '").stdout.split()
    if not pids:
        raise RuntimeError(f"nobody serves a mount on machine {machine}")
    return " ".join(pids)


def signal(machines: Machines, machine: int, name: str, pids: str) -> None:
    machines.on(machine, f"for pid in {pids}; do kill -{name} $pid; done")


def kill(*which: Callable[[Machines, int], str]) -> Fault:
    def fault(machines: Machines, machine: int) -> None:
        signal(machines, machine, "KILL", " ".join(find(machines, machine) for find in which))

    return fault


def stop(which: Callable[[Machines, int], str], seconds: float) -> Fault:
    def fault(machines: Machines, machine: int) -> None:
        pids = which(machines, machine)
        signal(machines, machine, "STOP", pids)
        time.sleep(seconds)
        signal(machines, machine, "CONT", pids)

    return fault


def cut(seconds: float) -> Fault:
    def fault(machines: Machines, machine: int) -> None:
        machines.run("unplug", machine)
        time.sleep(seconds)
        machines.run("plug", machine)

    return fault


def one_way(out: bool) -> Fault:
    """Frames go to an address that nobody has."""

    def fault(machines: Machines, machine: int) -> None:
        others = [other for other in machines.all if other != machine]
        ways = [(machine, other) if out else (other, machine) for other in others]
        for one, other in ways:
            machines.on(one, f"ip neigh replace 10.77.0.{other} lladdr {NOBODY} dev eth0 nud permanent")
        time.sleep(8)
        for one, other in ways:
            machines.on(one, f"ip neigh del 10.77.0.{other} dev eth0")

    return fault


def lossy(machines: Machines, machine: int) -> None:
    """A bad cable loses some frames of all."""
    loses = f"eth0 numgen random mod 100 < {LOST} drop"
    rules = (
        "table inet lossy {\n"
        f"chain in {{ type filter hook input priority 0; iifname {loses}; }}\n"
        f"chain out {{ type filter hook output priority 0; oifname {loses}; }}\n}}"
    )
    done = machines.on(machine, f"printf '%s\\n' '{rules}' | nft -f -")
    if done.returncode:
        raise RuntimeError(f"nothing is lost on machine {machine}: {done.stderr}")
    time.sleep(15)
    machines.on(machine, "nft delete table inet lossy")


def disk(stands: float, goes: float, times: int) -> Fault:
    """All that is written or synced waits while the filesystem is frozen."""

    def fault(machines: Machines, machine: int) -> None:
        # Not from there: what the machine starts may wait as well.
        where = f"{machines.root(machine)}{STATE}"
        for _ in range(times):
            subprocess.run(["fsfreeze", "--freeze", where], check=True)
            try:
                time.sleep(stands)
            finally:
                subprocess.run(["fsfreeze", "--unfreeze", where], check=True)
            time.sleep(goes)

    return fault


def full(machines: Machines, machine: int) -> None:
    machines.on(machine, f"cd {STATE} && fallocate -l $(df --output=avail -B1 . | tail -1) filler")
    time.sleep(10)
    machines.on(machine, f"rm {STATE}/filler")


def power(seconds: float) -> Fault:
    def fault(machines: Machines, machine: int) -> None:
        machines.halt(machine)
        time.sleep(seconds)
        machines.boot(machine)

    return fault


def all_power(machines: Machines, _: int) -> None:
    machines.halt(*machines.all)
    for machine in random.sample(machines.all, len(machines.all)):
        machines.boot(machine)
        # The first of them waits for others.
        machines.on(machine, f"kos up --tier-ram {MEMORY} >/dev/null 2>&1 &")
    time.sleep(5)


def down(machines: Machines, machine: int) -> None:
    machines.on(machine, "kos down", 100)
    time.sleep(3)


def drain(machines: Machines, machine: int) -> None:
    """What it has goes to the others, and comes back."""
    for word in ("drain", "undrain"):
        done = machines.on(machine, f"echo {word} >/kos/nodes/machine{machine}/ctl")
        if done.returncode:
            raise RuntimeError(f"machine {machine} does not {word}: {done.stderr}")
        time.sleep(12)


def upgrade(machines: Machines, machine: int) -> None:
    """To the other build, or back."""
    machines.exchange(machine)
    done = machines.on(machine, "kos upgrade", 100)
    if done.returncode:
        raise RuntimeError(f"machine {machine} is not upgraded: {done.stderr}")
    print(*(f"  {line}\n" for line in done.stdout.splitlines() if "was not upgraded" in line), sep="", end="")


FAULTS: dict[str, Fault] = {
    "kill-daemon": kill(daemons),
    "kill-supervisor": kill(supervisors),
    "kill-both": kill(supervisors, daemons),
    "kill-mount": kill(mounts),
    "stop-2": stop(daemons, 2),
    "stop-6": stop(daemons, 6),
    "stop-20": stop(daemons, 20),
    "stop-mount-6": stop(mounts, 6),
    "cut-1": cut(1),
    "cut-5": cut(5),
    "cut-30": cut(30),
    "one-way-out-8": one_way(True),
    "one-way-in-8": one_way(False),
    "lossy-15": lossy,
    "slow-disk-15": disk(0.4, 0.1, 30),
    "hung-disk-8": disk(8, 0, 1),
    "hung-disk-25": disk(25, 0, 1),
    "full": full,
    "flicker": power(0),
    "halt": power(12),
    "all-halt": all_power,
    "down": down,
    "drain": drain,
    "upgrade": upgrade,
}
