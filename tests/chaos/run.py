#!/usr/bin/env python3
"""Machines that are joined to one kosfs work on their mounts while one fault after the other comes, on the leading one each second
time. Then it says how long the others stood still, and what was promised and not kept.

It takes root, iproute2, nftables and e2fsprogs. Machines, operations and a timeline of their logs are in a directory of their own,
which goes unless something was not kept. With `--loads names` nothing is ever synced.
"""

import argparse
import contextlib
import random
import shutil
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import cache_load
import lock_gate
import overload
import rules
import timeline
from audit import Audit
from history import Fault, Op, history
from loads import HOME, LOADS, STOP
from machines import HERE, Machines
from promises import Check, standstills
from scenarios import CATALOG, SCENARIOS, preload
from scene import Effect, Scene

SHOWN = 60
# For all to be well after a fault.
WELL = 100.0
COPY = "/tmp/copy"


def chosen(names: list[str], said: str) -> list[str]:
    """Those that begin with one of the words."""
    found = [name for name in names if name.startswith(tuple(said.split(",")))]
    if not all(any(name.startswith(word) for name in names) for word in said.split(",")):
        sys.exit(f"{said}: there are {', '.join(names)}")
    return found


class Run:
    def __init__(self, machines: Machines, seed: int, loads: list[str], rebuild_delay: int) -> None:
        self.machines, self.seed, self.loads = machines, seed, loads
        self.began = time.monotonic()
        self.logs = {machine: machines.directory / f"{machine}.ops" for machine in machines.all}
        self.working: dict[int, subprocess.Popen[bytes]] = {}
        self.faults = list[Fault]()
        self.stuck = list[str]()
        self.audit = Audit(machines)
        machines.environment["KOS_TEST_REBUILD_DELAY"] = str(rebuild_delay)

    def note(self, *words: object) -> None:
        print(f"{time.monotonic() - self.began:6.1f}", time.strftime("%T", time.gmtime()), *words, flush=True)

    def set_up(self, faults: list[str]) -> None:
        self.machines.run("machines", 0)
        for machine in self.machines.all:
            self.machines.boot(machine)
        if {"slow-fsync", "busy-syncs", "busy-decline"} & set(faults):
            preload(self.machines, "slow_sync")
        if "wrong-clock" in faults:
            preload(self.machines, "wrong_clock")
        if self.machines.before:
            # A cluster that this build creates has a cluster version that an earlier release cannot join.
            for machine in self.machines.all:
                self.machines.exchange(machine)
        timeline.start(self.machines, self.began)
        self.machines.join()
        first = self.machines.all[0]
        # What is there when programs begin: values that were written at time 0.
        tags = " ".join(f"r{key}:0:120" for key in range(4))
        made = self.machines.on(
            first,
            f"mkdir -p {HOME}/reg {HOME}/names {HOME}/large {HOME}/jobs && cd {HOME} && printf %9d 0 | tee flock guarded >lockf"
            " && mkdir journals trees witnesses && : >guard && : >log && truncate -s 4096 page"
            f" && for m in $(seq {len(self.machines.all)}); do mkdir seen$m && printf %20d 0 >seen$m/data"
            " && touch -d @0 seen$m/file seen$m/data; done"
            f" && for tag in {tags}; do yes $tag | head -c 120 >reg/${{tag%%:*}}; done && kos sync",
        )
        if "caches" in self.loads and not made.returncode:
            made = self.machines.on(first, f"{cache_load.SETUP} && kos sync")
        if made.returncode:
            raise RuntimeError(f"nothing can be written: {made.stderr}")
        self.machines.wait(self.machines.are_well, WELL)
        self.audit.write(first, "start")
        self.note("the machines are there, and have copies of the metadata")

    def work(self) -> None:
        """Have programs run on each machine."""
        for machine in self.machines.all:
            if machine in self.working and self.working[machine].poll() is None:
                continue
            words = ["python3", str(HERE / "loads.py"), str(machine), str(len(self.machines.all)), str(self.seed)]
            with self.logs[machine].open("ab") as out, self.logs[machine].with_suffix(".err").open("ab") as err:
                self.working[machine] = self.machines.start(machine, *words, *self.loads, out=out, err=err)

    def rest(self, machine: int, limit: float) -> bool:
        """Have them end. Answers whether they did."""
        stop = self.machines.tree(machine) / STOP.relative_to("/")
        stop.touch()
        try:
            self.working[machine].wait(limit)
        except subprocess.TimeoutExpired:
            return False
        finally:
            stop.unlink()
        return True

    def mend(self, machine: int) -> None:
        for attempt in range(3):
            why = self.machines.up(machine)
            if not why:
                return
            self.note(f"  {why}")
            if attempt:
                self.rest(machine, 20)
                self.machines.on(machine, "kos down", 100)
        self.stuck.append(f"machine {machine} does not start after {self.faults[-1:]}")

    def fault(self, name: str) -> None:
        first = self.machines.leading()
        others = [machine for machine in self.machines.all if machine != first]
        victim = random.choice(others) if len(self.faults) % 2 else first
        hits_all = name == "all-halt"
        self.note(name, "on", "all" if hits_all else victim, "(leads)" if victim == first else "")
        effect, inject = CATALOG[name]
        scene = Scene(self.machines, victim, self.audit, self.rest, self.mend)
        if effect is Effect.CRASH:
            scene.crashed.update(self.machines.all if hits_all else [victim])
        if name in SCENARIOS:
            self.audit.write(victim, name)
        # In every third fault the victim holds a lock that the other machines want. Otherwise it holds none.
        holds_lock = len(self.faults) % 3 == 2 and "guarded" in self.loads
        with (lock_gate.held if holds_lock else lock_gate.paused)(self.machines.tree(victim)) as is_ready:
            if not is_ready:
                self.stuck.append(f"the lock workloads on machine {victim} hang before {name}")
            start = time.monotonic() - self.began
            if name == "down":
                self.rest(victim, 20)
            inject(scene)
            for machine in sorted(scene.crashed | {victim}):
                self.mend(machine)
            limit = WELL * self.machines.patience
            if not self.machines.wait(self.machines.are_well, limit):
                self.stuck.append(f"{name} on {victim}: not well after {limit:.0f} s")
                self.note("  STUCK", self.machines.on(victim, "kos status").stdout)
        silent = self.machines.all if scene.lost_quorum else [victim] if effect is Effect.SILENCE else []
        self.faults.append(
            Fault(
                name, 0 if hits_all else victim, start, time.monotonic() - self.began,
                frozenset(scene.crashed), frozenset(silent), holds_lock or scene.lost_quorum,
            )
        )  # fmt: skip
        # A file that a mount can read is on the disks, so the expensive rescue runs only to classify a miss.
        if name in SCENARIOS and not self.audit.check_mount(victim, f"after {name}"):
            self.audit.check_disks(self.machines.all, f"after {name}")

    def end(self) -> tuple[list[Op], list[str]]:
        """Have all end. Answers what was done, and what was not kept."""
        for machine in self.machines.all:
            if not self.rest(machine, 60):
                self.stuck.append(f"programs on {machine} do not end")
        last = self.machines.all[-1]
        self.audit.check_mount(last, "at the end")
        self.audit.check_disks(random.sample(self.machines.all, len(self.machines.all) - 1), "at the end")
        self.stuck += self.audit.violations
        # The first sync reports the losses of the whole run. The second must succeed.
        synced = self.machines.on(
            last, "for i in $(seq 60); do kos ps | grep -q root || break; sleep 1; done; kos sync", 300
        )
        if synced.returncode:
            self.stuck += rules.failed_sync(synced.stderr, last, self.faults)
        copied = self.machines.on(
            last,
            "(kos sync && rm -rf"
            f" {COPY} && mkdir {COPY} && cd {HOME} && cp -r log flock lockf guarded names jobs journals trees {COPY}"
            f" && mkdir {COPY}/results && cd /kos/jobs && for job in [0-9]*; do [ -d $job ] || continue;"
            f" mkdir {COPY}/results/$job; for file in status stdout result; do [ ! -e $job/$file ]"
            f" || cp -r $job/$file {COPY}/results/$job || exit; done; done) & copier=$!;"
            # The files of a long run take long to copy, so only two minutes without progress count as a hang.
            " tick=0; while kill -0 $copier 2>/dev/null; do sleep 1; tick=$((tick + 1)); [ $((tick % 120)) = 0 ] || continue;"
            f" before=$size; size=$(du -sb {COPY}); [ \"$size\" != \"$before\" ] || {{ echo no progress at $size >&2; kill $copier; exit 1; }};"
            " done; wait $copier",
            1800,
        )
        if copied.returncode:
            self.stuck.append(f"the files cannot be read: {copied.stderr}")
            return history(self.logs, self.began), self.stuck
        ops = history(self.logs, self.began)
        files = self.machines.tree(last) / COPY[1:]
        return ops, self.stuck + Check(ops, self.faults, files, self.began).all()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--machines", type=int, default=3, choices=(3, 5, 7))
    parser.add_argument(
        "--rebuild-delay", type=int, default=60, choices=range(1, 61), metavar="1..60",
        help="seconds until the shards of an absent machine are rebuilt",
    )  # fmt: skip
    parser.add_argument("--overload", action="store_true", help="overload the host during all faults")
    parser.add_argument("--minutes", type=float, default=0.0, help="go on for so long; each fault comes once at least")
    parser.add_argument("--pause", type=float, default=4.0, help="seconds between two faults")
    parser.add_argument("--seed", type=int, default=int(time.time()))
    parser.add_argument(
        "--faults", default="", help="their names, or what those begin with, with commas: " + ", ".join(CATALOG)
    )
    parser.add_argument("--loads", default="", help="the same of what programs do: " + ", ".join(LOADS))
    parser.add_argument(
        "--before",
        type=Path,
        help="programs of an earlier build: all machines start with them, and the fault upgrade switches builds",
    )
    parser.add_argument("--keep", action="store_true", help="leave the machines as they are")
    parser.add_argument("--logs", action="store_true", help="leave operations and logs, too, where all was kept")
    args = parser.parse_args()
    names, loads = chosen(list(CATALOG), args.faults), chosen(list(LOADS), args.loads)
    if not args.loads:
        # This workload runs only on request, because it loses data by design and needs a finished upgrade.
        loads.remove("caches")
    if args.overload:
        names = [name for name in names if name != "overload"] or parser.error("--overload needs another fault")
    random.seed(args.seed)
    directory = Path(tempfile.mkdtemp(prefix="kos-chaos."))
    machines = Machines(directory, args.machines, args.before)
    bad = ["it did not come to an end"]
    try:
        run = Run(machines, args.seed, loads, args.rebuild_delay)
        run.set_up(names)
        run.work()
        time.sleep(args.pause)
        until, queue = time.monotonic() + args.minutes * 60, names[::-1]
        machines.patience = 5 if args.overload else 1
        with overload.running(directory) if args.overload else contextlib.nullcontext():
            while len(run.faults) < len(names) or time.monotonic() < until:
                queue = queue or random.sample(names, len(names))
                run.fault(queue.pop())
                run.work()
                time.sleep(args.pause)
        ops, bad = run.end()
        print(*standstills(ops, run.faults, machines.all), sep="\n")
        done = sum(op.is_done() for op in ops)
        print(
            f"seed {args.seed}: {len(run.faults)} faults, {len(ops)} operations, {done} done; {len(bad) or 'no'} violations"
        )
        print(*(f"  {line}" for line in bad[:SHOWN]), sep="\n")
    finally:
        if args.keep:
            print(f"the machines are in {directory}; to end them: CLUSTER={directory} {HERE}/machines.sh end")
        else:
            machines.end()
            if bad or args.logs:
                print(f"operations and logs are in {directory}")
            else:
                shutil.rmtree(directory)
    sys.exit(bool(bad))


if __name__ == "__main__":
    main()
