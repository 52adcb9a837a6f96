"""Events in the life of a cluster, during which programs on the other machines must see no error."""

import random
import subprocess
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, nullcontext

from admin_files import FileSteps
from admin_model import File, Policy
from admin_oracle import DETECTION_DEADLINE_SECONDS, Oracle
from admin_site import DEADLINE_SECONDS, Failure, Site, wait_until
from machines import HERE, SCRIPT

PROGRAM = f"python3 -S {HERE}/admin_programs.py"
# Creating the metadata of terabytes takes minutes on a busy host.
BULK_SECONDS = 900
# The space that is left on each disk before the pool is filled, which includes the reserve for metadata.
FILL_FREE_MIB = 128


@contextmanager
def busy(site: Site, victim: int) -> Iterator[None]:
    """Runs a program on up to two other machines, or on a standalone node itself, and fails if it sees an error."""
    machines = [machine for machine in site.all if machine != victim][:2] or [victim]
    with ExitStack() as stack:
        programs = {}
        for machine in machines:
            command = ["bash", str(SCRIPT), "on", str(machine), *PROGRAM.split(), "keep_busy"]
            pipe = subprocess.PIPE
            program = subprocess.Popen(command, env=site.environment, stdin=pipe, stdout=pipe, stderr=pipe, text=True)
            stack.callback(program.kill)
            if not program.stdout or program.stdout.readline() != "ready\n":
                raise Failure(f"a program does not start on machine {machine}: {program.communicate()[1]}")
            programs[machine] = program
        yield
        for machine, program in programs.items():
            try:
                errors = program.communicate(timeout=DEADLINE_SECONDS)[1]
            except subprocess.TimeoutExpired:
                raise Failure(f"a program on machine {machine} hangs: {site.health(machine)}") from None
            if program.returncode:
                raise Failure(f"a program on machine {machine} has seen an error: {errors}")


def await_detection(files: FileSteps, machine: int, disk: str) -> None:
    """Waits until the health reports a disk that has just died."""
    site, began = files.site, time.monotonic()
    observer = site.other_than(machine)
    while not (health := site.health(observer)).startswith("degraded"):
        if time.monotonic() > began + DETECTION_DEADLINE_SECONDS:
            Oracle(files).verify_during_fault(observer, began)
            raise Failure(f"{DETECTION_DEADLINE_SECONDS} s after {disk} died, the health is: {health}")
        time.sleep(0.2)
    print(f"        the health reports the dead disk after {time.monotonic() - began:.1f} s: {health}", flush=True)


def await_listing(site: Site, machine: int, disk: str) -> None:
    answer: object = None

    def is_failed() -> bool:
        nonlocal answer
        try:
            answer = site.disk_state(machine, disk)
        except Failure as failure:
            # The node may be restarting its daemon.
            answer = failure
        return answer == "failed"

    wait_until(is_failed, lambda: f"`kos disk` does not list {disk} as failed: {answer}", DETECTION_DEADLINE_SECONDS)


def join_again(site: Site, machine: int) -> None:
    """Gives a machine a new disk in place of its only one, and makes it a new member."""
    site.expect(machine, "kos down")
    site.all.remove(machine)
    site.forget(machine)
    site.drained.discard(machine)
    ((disk, size),) = site.disks[machine].items()
    site.unmount_disk(machine, disk)
    site.install_disk(machine, disk, size)
    site.admit(machine)


def disk_dies(files: FileSteps, machine: int, disk: str, is_busy: bool, outage_seconds: float = 0) -> None:
    """A disk dies under a running node, and is replaced as docs/admin/disks.md says."""
    site = files.site
    with ExitStack() as programs:
        if is_busy:
            programs.enter_context(busy(site, machine))
        files.model.allow_losses(len(site.domains()), disk_is_lost=True)
        began = time.monotonic()
        site.kill_disk(machine, disk)
        # The health does not depend on a drained machine, which may be switched off.
        if machine not in site.drained:
            await_detection(files, machine, disk)
        if not is_busy:
            programs.enter_context(busy(site, machine))
        is_only_disk = len(site.disks[machine]) == 1
        if not is_only_disk:
            await_listing(site, machine, disk)
        time.sleep(outage_seconds)
        Oracle(files).verify_during_fault(site.other_than(machine), began)
        if is_only_disk:
            join_again(site, machine)
        else:
            site.unmount_disk(machine, disk)
            site.replace_disk(machine, disk)


def machine_is_maintained(files: FileSteps, machine: int, outage_seconds: float) -> None:
    """A machine reboots as docs/admin/maintenance.md says. If the check lets it stop, files must stay readable."""
    site = files.site
    with busy(site, machine):
        site.expect(machine, "kos maintenance begin --reason test")
        # Files with a weak erasure code rightly keep a machine from stopping.
        if site.on(machine, "kos maintenance check --wait --timeout 40").returncode == 0:
            site.expect(machine, "kos down")
            site.power_off(machine)
            Oracle(files).read_protected_files(site.other_than(machine))
            time.sleep(outage_seconds)
            # Files that only the machine's RAM holds have no promise.
            files.model.allow_losses(len(site.domains()), disk_is_lost=False)
            site.power_on(machine)
        site.expect(site.other_than(machine), f"kos maintenance end machine{machine}")


def disk_is_drained(files: FileSteps, machine: int, disk: str) -> None:
    site = files.site
    # The drain of a first disk includes `kos down`, which refuses to stop a mount that is in use.
    stops_all_mounts = disk == site.first_disk(machine) and len(site.all) == 1
    with nullcontext() if stops_all_mounts else busy(site, machine):
        site.remove_disk(machine, disk)


@contextmanager
def full_pool(files: FileSteps, is_even: bool = True, free_mib: int = FILL_FREE_MIB) -> Iterator[list[int]]:
    """Fills the pool with files, provides the numbers of the synced ones, and deletes the files afterwards.

    Other software first takes most of each disk, so that little data fills the pool. Unless `is_even` is set, the first
    machine keeps much more space than the others.
    """
    site = files.site
    # After a power cut, deleted files are kept for a minute. Freeing the large ones writes so much metadata that its
    # reserve would take all the space that is left here.
    used = "sed -n 's/^bytes_used //p' /kos/sys/usage"
    wait_until(lambda: int(site.expect(files.machine, used)) < 16 << 30, lambda: "large files are not freed")
    disks = [(machine, disk) for machine in site.all for disk in site.disks[machine]]
    for machine, disk in disks:
        site.occupy(machine, disk, free_mib * (1 if is_even or machine != site.active()[0] else 3), "filler")
    # Deleted data and snapshots can still free space.
    mib_max = 4 * free_mib * len(disks) + 1024
    synced = list(map(int, site.expect(files.machine, f"{PROGRAM} fill {mib_max}", BULK_SECONDS).split()))
    yield synced
    files.shell("rm -r fill; sync log")

    def can_write() -> bool:
        script = "cd /kos/mem && head -c 1M /dev/urandom >again && sync again && rm again && sync log"
        return not site.on(files.machine, script).returncode

    def await_write() -> None:
        wait_until(can_write, lambda: f"nothing can be written after the pool was emptied: {site.health()}")

    # The reserves can take all that is left of a single disk. No file fits then, so the deletion frees nothing.
    if synced:
        await_write()
    elif "full" not in (health := site.health()) and not can_write():
        raise Failure(f"nothing can be written, but the health is: {health}")
    for machine, disk in disks:
        site.expect(machine, f"rm -f {disk}/filler")
    await_write()


def pool_fills(files: FileSteps) -> None:
    with full_pool(files):
        Oracle(files).read_files()


def pool_fills_unevenly(files: FileSteps) -> None:
    """Every file that a full pool has accepted must be as safe as any other."""
    with full_pool(files, is_even=False) as synced:
        written = {f"fill/{number}": File(random.Random(number).randbytes(4 << 20)) for number in synced}
        files.live.directories["fill"] = Policy()
        files.files.update(written)
        Oracle(files).rescue()
        del files.live.directories["fill"]
        for path in written:
            del files.files[path]


def change_large_files(files: FileSteps, count: int, gib: int, command: str) -> None:
    site = files.site
    site.expect(files.machine, f"{PROGRAM} make_large_files {count} {gib}", BULK_SECONDS)
    wait_until(site.are_well, lambda: f"after large files were made, the health stays {site.health()}")
    with busy(site, files.machine):
        site.expect(files.machine, f"cd /kos/mem; {command}; sync log", BULK_SECONDS)
    wait_until(
        site.are_well,
        lambda: f"after `{command}`, only machines {site.replicas()} have a current replica: {site.health()}",
        2 * DEADLINE_SECONDS,
    )


def large_file_is_truncated(files: FileSteps) -> None:
    change_large_files(files, 1, 1280, "truncate -s 0 large/0; rm -r large")


def large_tree_is_removed(files: FileSteps) -> None:
    change_large_files(files, 64, 16, "rm -r large")


def many_snapshots(files: FileSteps, count: int = 40) -> None:
    files.site.expect(files.machine, f"{PROGRAM} cycle_snapshots {count}", BULK_SECONDS)
