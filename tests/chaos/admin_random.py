"""Draws file operations, administrative changes and faults, and combines them."""

import contextlib
import os
import random
import subprocess
import time
from collections.abc import Callable, Collection, Iterator
from concurrent.futures import Future, ThreadPoolExecutor, wait
from functools import partial
from pathlib import Path

import admin_events as events
import admin_faults as faults
import lab
from admin_files import SIZES, FileSteps, Step
from admin_mirror import Mirror
from admin_model import UPSTREAM, File, Policy
from admin_oracle import Oracle
from admin_site import REBUILD_DELAY_SECONDS, SECOND_SITE, Failure, wait_until

# A cluster grows to this size, unless it starts larger.
MACHINES_MAX = 5
# The weight of each event in the draw. An event of weight 0 shows a known fault, and is used only on request.
EVENTS = {
    "disk_dies": 4,
    "first_disk_dies": 4,
    "only_disk_dies": 3,
    "disk_is_drained": 2,
    "first_disk_is_drained": 1,
    "machine_is_maintained": 2,
    "pool_fills": 2,
    "pool_fills_unevenly": 1,
    "large_file_is_truncated": 1,
    "large_tree_is_removed": 1,
    "many_snapshots": 2,
}
SWITCH = "10.77.0.254"


@contextlib.contextmanager
def bucket_directories(files: FileSteps) -> Iterator[None]:
    """Runs an S3 server on the machines' switch, and adds an upstream directory and an export directory."""
    site, root = files.site, files.site.directory / "s3"
    subprocess.run([Path(__file__).parents[2] / "tools/conda.sh", "rclone"], check=True)
    (root / "bucket/in").mkdir(parents=True)
    for size in SIZES[-3:]:
        file = files.files[f"{UPSTREAM}/{size}"] = File(files.rng.randbytes(size))
        (root / f"bucket/in/{size}").write_bytes(file.data)
    on_switch = ["nsenter", "-n", "-t", (site.directory / "switch/pid").read_text().strip()]
    setup = f"link set lan address 02:00:00:00:00:fe\naddress add {SWITCH}/24 dev lan\n"
    subprocess.run([*on_switch, "ip", "-batch", "-"], input=setup, text=True, check=True)
    rclone = Path(os.environ["CARGO_TARGET_DIR"], "conda/rclone/bin/rclone")
    options = f"serve s3 --quiet --config /dev/null --addr {SWITCH}:9100 --auth-key test,test {root}"
    with subprocess.Popen([*on_switch, rclone, *options.split()], env={"PATH": "/usr/bin"}) as server:
        try:
            probe = f"bash -c ': </dev/tcp/{SWITCH}/9100'"
            wait_until(lambda: not site.on(files.machine, probe).returncode, lambda: "the S3 server does not start")
            for command in (f"upstream {UPSTREAM} s3://bucket/in", "export export s3://bucket/out"):
                keys = "AWS_ACCESS_KEY_ID=test AWS_SECRET_ACCESS_KEY=test"
                files.shell(f"{keys} kos {command} --endpoint http://{SWITCH}:9100; kos sync")
            files.live.directories["export"] = Policy()
            yield
        finally:
            server.kill()


class RandomRun:
    def __init__(self, files: FileSteps, only_events: Collection[str]) -> None:
        self.files, self.site, self.only_events = files, files.site, only_events
        # With a generator of their own, the changes and faults do not depend on which files a fault has destroyed.
        self.rng = random.Random(files.rng.random())
        self.began = time.monotonic()
        # An earlier release need not survive the events, and some machines can run it until the end.
        self.events = dict.fromkeys(only_events, 1) or ({} if self.site.before else EVENTS)
        # Some runs stay on a standalone node, and some grow quickly.
        self.preferred_size = max(len(self.site.all), self.rng.choice((1, 1, 2, 3, 4, MACHINES_MAX)))

    def log(self, text: str) -> None:
        print(f"{time.monotonic() - self.began:6.1f}  {text}", flush=True)

    def round(self) -> None:
        """Runs some file operations and one change, fault or event, and verifies the result."""
        for _ in range(self.rng.randint(2, 8)):
            self.draw_file_step().run()
        kind = self.rng.choice(("change", "change", "interrupted change", "fault", "fault", "event", "event", "event"))
        if (kind == "event" or self.only_events) and (event := self.draw_event()):
            event.run()
        elif kind == "change":
            self.draw_change(may_reboot=True).run()
        else:
            self.run_with_fault(is_change=kind != "fault")
        if SECOND_SITE in self.site.disks and self.rng.random() < 0.3:
            delay = self.rng.choice((0, 0.5, 1, 3))
            self.log(f"the second site loses power {delay} s after a transfer has begun")
            Mirror(self.files).lose_power(delay)
        Oracle(self.files).verify()

    def possible_events(self) -> list[tuple[str, str, Callable[[], None]]]:
        """Returns the name, the subject and the function of each event that the cluster must survive now."""
        site, files = self.site, self.files
        is_busy, outage = self.rng.random() < 0.5, self.rng.choice((0, 2, REBUILD_DELAY_SECONDS + 5))
        possible: list[tuple[str, str, Callable[[], None]]] = [
            (event.__name__, f"machine {files.machine}", partial(event, files))
            for event in (
                events.pool_fills,
                events.pool_fills_unevenly,
                events.large_file_is_truncated,
                events.large_tree_is_removed,
                events.many_snapshots,
            )
        ]
        # Two machines have no failover.
        is_redundant = len(site.domains()) >= (3 if site.is_cluster else 2)
        for machine in site.all:
            if is_redundant and site.is_cluster:
                maintain = partial(events.machine_is_maintained, files, machine, outage)
                possible.append(("machine_is_maintained", f"machine {machine}, {outage} s", maintain))
            for disk in site.disks[machine]:
                has_several, subject = len(site.disks[machine]) > 1, f"machine {machine}, {disk}"
                kind = "only_disk" if not has_several else "first_disk" if disk == site.first_disk(machine) else "disk"
                if is_redundant:
                    dies = partial(events.disk_dies, files, machine, disk, is_busy, outage)
                    possible.append((f"{kind}_dies", f"{subject}, {'busy' if is_busy else 'idle'}, {outage} s", dies))
                if has_several:
                    drain = partial(events.disk_is_drained, files, machine, disk)
                    possible.append((f"{kind}_is_drained", subject, drain))
        return possible

    def draw_event(self) -> Step | None:
        possible = self.possible_events()
        possible_names = {name for name, _, _ in possible}
        names = [name for name, weight in self.events.items() if name in possible_names for _ in range(weight)]
        if not names:
            return None
        chosen = self.rng.choice(names)
        name, subject, run = self.rng.choice([each for each in possible if each[0] == chosen])
        self.log(f"{subject}: {name}")
        return Step(name, run)

    def draw_file_step(self) -> Step:
        self.files.machine = self.rng.choice(self.site.all)
        step = self.files.draw()
        self.log(f"machine {self.files.machine}: {step.name}")
        return step

    def draw_change(self, may_reboot: bool) -> Step:
        site, machine = self.site, self.rng.choice(self.site.all)
        disks, size = faults.further_disks(site, machine), len(site.active())
        kinds = ["upgrade", *["reboot"] * may_reboot, *["remove a disk"] * bool(disks)]
        kinds += ["add a disk"] * 2 * (len(site.disks[machine]) < lab.DISKS_MAX)
        kinds += ["rotate the key"] * 2 * site.encrypts
        if len(site.all) < MACHINES_MAX and self.preferred_size > 1:
            kinds += ["join"] * (12 if size < self.preferred_size else 1)
        kinds += ["drain"] * 2 * (size > 1) if machine in site.active() else ["undrain", "forget"] * 4
        kind = self.rng.choice(kinds)
        disk = disks[0] if kind == "remove a disk" else f"/disk{next(self.files.numbers)}"
        if kind == "join":
            machine = site.new_machine(self.rng.choice(lab.DISK_SIZES_MIB))
        elif kind == "add a disk":
            site.install_disk(machine, disk, self.rng.choice(lab.DISK_SIZES_MIB))
        elif kind == "forget":
            site.scrap(machine)
        self.log(f"machine {machine}: {kind}")
        commands = {
            "upgrade": lambda: site.upgrade(machine),
            "reboot": lambda: site.reboot(machine),
            "add a disk": lambda: site.add_disk(machine, disk),
            "remove a disk": lambda: site.remove_disk(machine, disk),
            "rotate the key": lambda: site.rotate_key(machine),
            "join": lambda: site.admit(machine),
            "drain": lambda: site.set_drained(machine, True),
            "undrain": lambda: site.set_drained(machine, False),
            "forget": lambda: site.forget(machine),
        }
        return Step(kind, commands[kind])

    def run_with_fault(self, is_change: bool) -> None:
        site, rng = self.site, self.rng
        machines, domains = len(site.active()), len(site.domains())
        step = self.draw_change(may_reboot=False) if is_change else self.draw_file_step()
        machine = rng.choice(site.all)
        choices = [faults.power_cut, faults.power_cut, *[faults.network_cut] * site.is_cluster]
        if not is_change:
            choices.append(faults.full_disk)
            choices += [faults.dead_machine] * (machines >= 3)
            choices += [faults.unmounted_disk, faults.dead_disk] * (len(site.disks[machine]) > 1 and domains >= 2)
        fault, duration = rng.choice(choices), rng.choice((0.2, 2, REBUILD_DELAY_SECONDS + 5))
        head_start = rng.uniform(0, 1 if is_change else 0.05)
        # `kos down` refuses to stop a mount that is in use.
        reboots = fault in (faults.unmounted_disk, faults.dead_disk)
        is_off = machine == self.files.machine and fault in (faults.power_cut, faults.dead_machine)
        starts_first = not reboots and (is_change or is_off or rng.random() < 0.5)
        timing = "interrupted by" if starts_first else "during"
        self.log(f"    {timing} {fault.__name__} of machine {machine} for {duration} s")
        with ThreadPoolExecutor() as pool:
            if starts_first:
                outcome = pool.submit(step.run)
                time.sleep(head_start)
            began = time.monotonic()
            with fault(site, machine):
                if not starts_first:
                    outcome = pool.submit(step.run)
                time.sleep(duration)
                if reboots:
                    outcome.exception()
                # The model is exact only after the step. The oracle would also lengthen a short fault.
                if duration > REBUILD_DELAY_SECONDS and outcome.done() and not outcome.exception():
                    Oracle(self.files).verify_during_fault(site.other_than(machine), began)
            completion = pool.submit(self.complete, step, outcome)
            if not is_change:
                completion.result()
            self.files.machine = site.active()[0]
            if fault is faults.power_cut:
                self.files.model.allow_losses(machines - (step.name == "drain"), disk_is_lost=False)
            elif fault in (faults.dead_disk, faults.dead_machine):
                self.files.model.allow_losses(domains, disk_is_lost=True)
            # A drain does not end while the missing shards of a lost file belong on the machine.
            while wait([completion], timeout=5).not_done:
                Oracle(self.files).delete_permitted_losses()
            completion.result()

    def complete(self, step: Step, outcome: Future[object]) -> None:
        """Waits for a step. If it has failed, repeats its recovery until the effects of the fault have passed."""
        try:
            outcome.result()
        except (Failure, FileNotFoundError, RuntimeError) as error:
            self.log(f"    the fault made the step fail: {str(error).strip()}")
        else:
            return
        self.files.machine = self.site.active()[0]
        errors = []

        def succeeds() -> bool:
            try:
                (step.recover or step.run)()
            except Failure as error:
                errors.append(error)
                return False
            return True

        wait_until(succeeds, lambda: f"the step still fails after the fault: {errors[-1]}")
        # A mount that has discarded the step's writes reports that once more, which must not fail a later step.
        for machine in self.site.active():
            self.site.on(machine, "timeout 20 kos sync")
