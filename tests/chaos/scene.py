"""A fault in progress, and the effect that a fault may have on programs."""

import random
import re
import subprocess
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from enum import Enum, auto
from pathlib import Path

from audit import Audit
from machines import STATE, Machines

# Seconds that the cluster gets to rebuild or free shards.
REPAIR_TIME = 4
# Seconds until the leader must give up on an absent machine, with the longest rebuild delay.
AWAY_LIMIT = 120


class Effect(Enum):
    """What programs on the faulted machine may see."""

    NONE = auto()  # no errors
    SILENCE = auto()  # errors, but only on files and locks that other machines use
    CRASH = auto()  # errors, and the loss of data that was neither closed nor synced


@dataclass
class Scene:
    """A fault in progress. The runner restarts the machines in `crashed` and the victim afterwards."""

    machines: Machines
    victim: int
    audit: Audit
    stop_programs: Callable[[int, float], bool]
    restart: Callable[[int], None]
    crashed: set[int] = field(default_factory=set)
    lost_quorum: bool = False

    def others(self) -> list[int]:
        return [machine for machine in self.machines.all if machine != self.victim]

    def halt(self, *machines: int) -> None:
        self.crashed.update(machines)
        self.machines.halt(*machines)

    def outlast_rebuild_delay(self) -> None:
        """Writes witnesses and waits until the leader logs that the victim's rebuild delay has expired."""
        event = re.compile(rf"10\.77\.0\.{self.victim}:\d+ (?:is still unreachable|stays away)")

        def expiries() -> int:
            return len(event.findall((self.machines.directory / "timeline").read_text(errors="replace")))

        before = expiries()
        self.audit.write(random.choice(self.others()), "degraded")
        if not self.machines.wait(lambda: expiries() > before, AWAY_LIMIT * self.machines.patience):
            self.audit.violations.append(f"the rebuild delay of machine {self.victim} does not expire")
        time.sleep(REPAIR_TIME)

    def copy_disk(self, to: Path) -> None:
        """Takes a crash-consistent image of the victim's disk, as a hypervisor's snapshot does."""
        mounted, disk = f"{self.machines.root(self.victim)}{STATE}", self.machines.tree(self.victim) / "disk"
        subprocess.run(["fsfreeze", "--freeze", mounted], check=True)
        try:
            subprocess.run(["cp", "--sparse=always", disk, to], check=True)
        finally:
            subprocess.run(["fsfreeze", "--unfreeze", mounted], check=True)


Entry = tuple[Effect, Callable[[Scene], None]]
