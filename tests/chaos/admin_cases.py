"""Fixed sequences of steps, in each of which release 0.2.0 lost data, stopped serving it, or misreported its health."""

import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

import admin_faults as faults
from admin_files import FileSteps
from admin_oracle import Oracle
from admin_site import REBUILD_DELAY_SECONDS, Failure, wait_until
from machines import STATE
from scenarios import prepare_slow_fsync

SIZE = 1_000_000
CASES: dict[str, Callable[[FileSteps], None]] = {}


def case(function: Callable[[FileSteps], None]) -> Callable[[FileSteps], None]:
    CASES[function.__name__] = function
    return function


def grow(files: FileSteps, count: int) -> None:
    site = files.site
    while len(site.all) < count:
        site.admit(site.new_machine())
    wait_until(lambda: len(site.replicas()) == count and site.are_well(), site.health)


def leave_scratch(files: FileSteps) -> None:
    for name, operation in {"copied": files.copy, "moved": files.move, "linked": files.link}.items():
        files.write(f"scratch/{name}", SIZE).run()
        operation(f"scratch/{name}", f"disk/{name}").run()
    files.delete(["scratch/copied"])


def write_snapshot(files: FileSteps) -> None:
    """Writes one file that only a snapshot has, and one that is also live."""
    for path in ("disk/kept", "disk/deleted"):
        files.write(path, SIZE).run()
    files.snapshot().run()
    files.delete(["disk/deleted"])


def read_without(files: FileSteps, machine: int) -> None:
    files.machine = next(other for other in files.site.all if other not in (machine, files.machine))
    with faults.power_cut(files.site, machine):
        Oracle(files).read_files()


@case
def files_leave_scratch(files: FileSteps) -> None:
    grow(files, 3)
    leave_scratch(files)
    read_without(files, 3)


@case
def link_into_scratch(files: FileSteps) -> None:
    grow(files, 3)
    files.write("disk/original", SIZE).run()
    files.link("disk/original", "scratch/link").run()

    def passes() -> str:
        return files.site.expect(1, "grep ^kos_compact_passes_total /kos/sys/metrics")

    before = passes()
    files.control("compact").run()
    wait_until(lambda: passes() != before, lambda: "no compaction ends")


@case
def second_machine_joins(files: FileSteps) -> None:
    write_snapshot(files)
    grow(files, 2)


@case
def drain_to_two_machines(files: FileSteps) -> None:
    grow(files, 3)
    write_snapshot(files)
    files.site.set_drained(3, True)


@case
def second_disk_is_added(files: FileSteps) -> None:
    write_snapshot(files)
    files.site.install_disk(1, "/disk2")
    files.site.add_disk(1, "/disk2")


@case
def disk_returns_to_a_standalone_node(files: FileSteps) -> None:
    second_disk_is_added(files)
    Oracle(files).verify()
    with faults.unmounted_disk(files.site, 1):
        files.write("disk/inline", 100).run()


@case
def boot_without_second_disk(files: FileSteps) -> None:
    site = files.site
    grow(files, 3)
    site.install_disk(3, "/disk2")
    site.add_disk(3, "/disk2")
    files.write("disk/old", 10 * SIZE).run()
    with faults.unmounted_disk(site, 3):
        time.sleep(REBUILD_DELAY_SECONDS)
        site.reboot(3, without="/disk2")
        files.write("disk/new", 10 * SIZE).run()
        if site.health() == "ok":
            raise Failure("the health is ok while a disk is missing")


@case
def machine_fails_during_write(files: FileSteps) -> None:
    site = files.site
    grow(files, 3)
    prepare_slow_fsync(site)
    site.expect(3, "kos upgrade")
    grow(files, 3)
    # The machine receives its shards of the file's only stripe, and loses power while it syncs them.
    site.expect(3, "touch /run/stuck")
    with ThreadPoolExecutor() as pool:
        written = pool.submit(files.write("disk/file", 3 * SIZE).run)
        site.expect(3, f"until [ $(du -sk {STATE}/shards | cut -f1) -gt 1400 ]; do sleep 0.01; done")
        site.power_off(3)
        written.result()
    time.sleep(REBUILD_DELAY_SECONDS + 8)
    # The two machines must hold the file so that either can fail as soon as the third is back.
    site.drained = {3}
    wait_until(lambda: "recod" not in site.health(), site.health)
    Oracle(files).rescue()
    site.drained = set()
    site.power_on(3)


@case
def leader_fails_while_a_follower_is_full(files: FileSteps) -> None:
    grow(files, 3)
    files.write("disk/file", SIZE).run()
    leader = files.site.leading()
    with faults.full_disk(files.site, leader % 3 + 1):
        read_without(files, leader)


def delete_open_files(files: FileSteps, directory: str, machine: int) -> None:
    """Leaves deleted files that a program on `machine` and a snapshot retain."""
    paths = [f"{directory}/file-{number}" for number in range(6)]
    for path in paths:
        files.write(path, SIZE).run()
    opens = " ".join(f"{10 + number}</kos/mem/{path}" for number, path in enumerate(paths))
    files.site.expect(machine, f"setsid -f sleep 1000 {opens} >/dev/null 2>&1")
    files.delete(paths)
    files.snapshot().run()


@case
def machine_dies_with_deleted_files_open(files: FileSteps) -> None:
    """The files have no parity, and nobody can delete them again, so their loss must not degrade the health."""
    grow(files, 3)
    delete_open_files(files, "bare", 3)
    with faults.dead_machine(files.site, 3):
        pass


@case
def drain_after_deleted_files_are_lost(files: FileSteps) -> None:
    """Machine 2 has lost its shards of the files, and machine 3 still has its own."""
    grow(files, 3)
    delete_open_files(files, "scratch", 1)
    with faults.power_cut(files.site, 2):
        pass
    for machine in (2, 3):
        wait_until(files.site.are_well, files.site.health)
        files.site.set_drained(machine, True)
        files.site.set_drained(machine, False)


@case
def power_fails_after_a_snapshot(files: FileSteps) -> None:
    files.write("disk/file", SIZE).run()
    files.snapshot().run()
    with faults.power_cut(files.site, 1):
        pass


@case
def upgrade_repairs_old_stripes(files: FileSteps) -> None:
    """With `--before`, the old release leaves mislabelled files and exposed stripes behind."""
    leave_scratch(files)
    write_snapshot(files)
    grow(files, 2)
    for machine in files.site.all:
        files.site.upgrade(machine)
