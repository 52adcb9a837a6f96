"""Fixed sequences of steps, in each of which a release lost data, stopped serving it, or misreported its health."""

import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import NamedTuple

import admin_events as events
import admin_faults as faults
from admin_files import FileSteps
from admin_mirror import Mirror
from admin_model import Policy
from admin_oracle import Oracle
from admin_site import FIRST_DISK, REBUILD_DELAY_SECONDS, SECOND_SITE, STATE, Failure, wait_until
from lab import Shape, equal
from scenarios import preload

SIZE = 1_000_000
Sequence = Callable[[FileSteps], None]


class Case(NamedTuple):
    run: Sequence
    shape: Shape


CASES: dict[str, Case] = {}


def case(shape: Shape) -> Callable[[Sequence], Sequence]:
    def register(function: Sequence) -> Sequence:
        CASES[function.__name__] = Case(function, shape)
        return function

    return register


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


@case(equal(3))
def files_leave_scratch(files: FileSteps) -> None:
    leave_scratch(files)
    read_without(files, 3)


@case(equal(3))
def link_into_scratch(files: FileSteps) -> None:
    files.write("disk/original", SIZE).run()
    files.link("disk/original", "scratch/link").run()

    def passes() -> str:
        return files.site.expect(1, "grep ^kos_compact_passes_total /kos/sys/metrics")

    before = passes()
    files.control("compact").run()
    wait_until(lambda: passes() != before, lambda: "no compaction ends")


@case(equal(1))
def second_machine_joins(files: FileSteps) -> None:
    write_snapshot(files)
    grow(files, 2)


@case(equal(3))
def drain_to_two_machines(files: FileSteps) -> None:
    write_snapshot(files)
    files.site.set_drained(3, True)


@case(equal(1))
def second_disk_is_added(files: FileSteps) -> None:
    write_snapshot(files)
    files.site.install_disk(1, "/disk2")
    files.site.add_disk(1, "/disk2")


@case(equal(1))
def disk_returns_to_a_standalone_node(files: FileSteps) -> None:
    second_disk_is_added(files)
    Oracle(files).verify()
    with faults.unmounted_disk(files.site, 1):
        files.write("disk/inline", 100).run()


@case(equal(3))
def boot_without_second_disk(files: FileSteps) -> None:
    site = files.site
    site.install_disk(3, "/disk2")
    site.add_disk(3, "/disk2")
    files.write("disk/old", 10 * SIZE).run()
    with faults.unmounted_disk(site, 3):
        time.sleep(REBUILD_DELAY_SECONDS)
        site.reboot(3, without="/disk2")
        files.write("disk/new", 10 * SIZE).run()
        if site.health() == "ok":
            raise Failure("the health is ok while a disk is missing")


@case(equal(3))
def machine_fails_during_write(files: FileSteps) -> None:
    site = files.site
    preload(site, "slow_sync")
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


@case(equal(3))
def leader_fails_while_a_follower_is_full(files: FileSteps) -> None:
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


@case(equal(3))
def machine_dies_with_deleted_files_open(files: FileSteps) -> None:
    """The files have no parity, and nobody can delete them again, so their loss must not degrade the health."""
    delete_open_files(files, "bare", 3)
    with faults.dead_machine(files.site, 3):
        pass


@case(equal(3))
def drain_after_deleted_files_are_lost(files: FileSteps) -> None:
    """Machine 2 has lost its shards of the files, and machine 3 still has its own."""
    delete_open_files(files, "scratch", 1)
    with faults.power_cut(files.site, 2):
        pass
    for machine in (2, 3):
        wait_until(files.site.are_well, files.site.health)
        files.site.set_drained(machine, True)
        files.site.set_drained(machine, False)


@case(equal(1))
def power_fails_after_a_snapshot(files: FileSteps) -> None:
    files.write("disk/file", SIZE).run()
    files.snapshot().run()
    with faults.power_cut(files.site, 1):
        pass


@case(equal(1))
def upgrade_repairs_old_stripes(files: FileSteps) -> None:
    """With `--before`, the old release leaves mislabelled files and exposed stripes behind."""
    leave_scratch(files)
    write_snapshot(files)
    grow(files, 2)
    for machine in files.site.all:
        files.site.upgrade(machine)


def write_files(files: FileSteps) -> None:
    for number in range(6):
        files.write(f"disk/file-{number}", SIZE).run()
    files.write("disk/inline", 100).run()
    Oracle(files).verify()


@case(Shape(((3072,), (2048,), (1536, 1024))))
def second_disk_of_a_member_dies(files: FileSteps) -> None:
    write_files(files)
    events.disk_dies(files, 3, "/disk3-2", is_busy=False)


@case(equal(3))
def only_disk_of_an_idle_follower_dies(files: FileSteps) -> None:
    write_files(files)
    events.disk_dies(files, files.site.leading() % 3 + 1, FIRST_DISK, is_busy=False)


@case(equal(3))
def only_disk_of_the_leader_dies(files: FileSteps) -> None:
    write_files(files)
    events.disk_dies(files, files.site.leading(), FIRST_DISK, is_busy=True, outage_seconds=5)


@case(equal(3, disks=2))
def first_disk_of_the_leader_dies(files: FileSteps) -> None:
    write_files(files)
    events.disk_dies(files, files.site.leading(), FIRST_DISK, is_busy=True, outage_seconds=5)


@case(equal(1, disks=3))
def first_of_three_disks_dies(files: FileSteps) -> None:
    write_files(files)
    events.disk_dies(files, 1, FIRST_DISK, is_busy=True, outage_seconds=5)


def drain_first_disk(files: FileSteps, machine: int) -> None:
    write_files(files)
    events.disk_is_drained(files, machine, FIRST_DISK)
    files.site.reboot(machine)


@case(equal(1, disks=3))
def first_of_three_disks_is_drained(files: FileSteps) -> None:
    drain_first_disk(files, 1)


@case(equal(3, disks=2))
def first_disk_of_the_leader_is_drained(files: FileSteps) -> None:
    drain_first_disk(files, files.site.leading())


def fail_leader_after(files: FileSteps, event: Sequence) -> None:
    files.machine = files.site.leading()
    event(files)
    files.write("disk/after", SIZE).run()
    read_without(files, files.site.leading())


@case(equal(3))
def leader_fails_after_a_large_truncation(files: FileSteps) -> None:
    fail_leader_after(files, events.large_file_is_truncated)


@case(equal(3))
def leader_fails_after_a_large_removal(files: FileSteps) -> None:
    fail_leader_after(files, events.large_tree_is_removed)


@case(equal(3))
def small_files_are_deleted_from_a_full_pool(files: FileSteps) -> None:
    """The snapshot keeps the files, so their deletion needs more space than a fixed reserve for metadata has."""
    site = files.site
    site.expect(1, f"{events.PROGRAM} make_small_files 40; kos snap create before", events.BULK_SECONDS)
    # Files must fill the pool up to the reserve, which is about 500 MiB for this much metadata.
    with events.full_pool(files, free_mib=700):
        site.expect(1, "rm -r /kos/mem/small", events.BULK_SECONDS // 3)
        files.delete_snapshot("before")


def automatic_snapshot(files: FileSteps) -> Path:
    files.shell("echo daily 2 >/kos/sys/snapshots; until ls /kos/snap | grep -q auto; do sleep 0.2; done")
    files.shell(": >/kos/sys/snapshots")
    return Path("/kos/snap", files.site.expect(files.machine, "ls /kos/snap").strip())


@case(equal(4))
def machine_with_more_space_takes_no_unsafe_files(files: FileSteps) -> None:
    events.pool_fills_unevenly(files)


@case(equal(5, traits=("racks",)))
def racks_of_unequal_size_may_fail(files: FileSteps) -> None:
    for number in range(20):
        files.write(f"disk/{number}", SIZE // 4).run()


def shard_mib(files: FileSteps, machine: int, disk: str) -> int:
    return int(files.site.expect(machine, f"du -sm {disk}/kosfs/shards").split()[0])


@case(Shape(((16384, 16384),) * 6))
def both_disks_of_six_machines_are_used(files: FileSteps) -> None:
    """On smaller disks, the metadata makes the first disk so much fuller that balancing moves its shards away."""
    files.shell("head -c 192M /dev/urandom >large; sync large")
    for machine in files.site.all:
        held = [shard_mib(files, machine, disk) for disk in files.site.disks[machine]]
        if min(held) * 5 < sum(held):
            raise Failure(f"the disks of machine {machine} hold {held} MiB")
    files.shell("rm large")


@case(Shape(((400,),) * 3))
def added_machine_receives_old_data(files: FileSteps) -> None:
    site = files.site
    for number in range(48):
        files.write(f"disk/{number}", 4 << 20).run()
    site.admit(site.new_machine(400))

    def held() -> list[int]:
        return [shard_mib(files, machine, FIRST_DISK) for machine in site.all]

    wait_until(lambda: held()[-1] >= 50, lambda: f"the machines hold {held()} MiB")


@case(Shape(((400,),)))
def full_machine_is_recoded_onto_a_second_one(files: FileSteps) -> None:
    """The first machine has no room for new stripes until shards have moved to the second."""
    site = files.site
    site.expect(1, f"{events.PROGRAM} fill 1000", events.BULK_SECONDS)
    site.admit(site.new_machine(400))
    wait_until(site.are_well, site.health)
    site.expect(1, "rm -r /kos/mem/fill")


@case(Shape(((1024, 1024), (1024,))))
def lone_member_with_two_disks_is_degraded(files: FileSteps) -> None:
    """The oracle requires the warning from both the health and the checker."""
    write_files(files)
    files.site.set_drained(2, True)


@case(Shape(((4096, 1024, 1024),)))
def disk_with_more_space_takes_no_unsafe_files(files: FileSteps) -> None:
    site = files.site
    # Each disk keeps 64 MiB for the metadata.
    for disk, mib in zip(site.disks[1], (1000, 104, 104), strict=True):
        site.occupy(1, disk, mib, "filler")
    offered = int(site.expect(1, "df --output=avail -m /kos | tail -n 1"))
    written = 4 * len(site.expect(1, f"{events.PROGRAM} fill 1000", events.BULK_SECONDS).split())
    if abs(written - offered) > 8 or not 64 <= written <= 80:
        raise Failure(f"df offered {offered} MiB, and {written} MiB were written")
    if findings := Oracle(files).findings():
        raise Failure(f"the full node has unsafe files: {findings}")
    site.expect(1, "rm -r /kos/mem/fill /disk*/filler")


def moved_shards(files: FileSteps) -> int:
    names = "kos_shards_(repaired|moved)_total"
    return sum(map(int, files.site.expect(1, f"sed -En 's/^{names} //p' /kos/sys/metrics").split()))


def await_remark(files: FileSteps, words: str) -> None:
    """Waits for a remark in the status of a leader that has finished its checks, and has nothing left to repair."""

    def remarks() -> str:
        return "; ".join(files.site.status(1).get("remarks", []))

    wait_until(lambda: words in (text := remarks()) and "check" not in text and "repairing" not in text, remarks)


@case(equal(7))
def rebuild_waits_for_a_machine_that_is_expected_back(files: FileSteps) -> None:
    site = files.site
    write_files(files)
    files.shell("""printf 'delay_after_stop = "1h"\\ndelay_after_crash = "1h"\\n' >/kos/sys/repair""")
    before = moved_shards(files)
    site.expect(7, "kos down")
    await_remark(files, "was stopped")
    site.start_node(7)
    wait_until(site.are_well, site.health)
    site.power_off(7)
    await_remark(files, "may be rebooting")
    time.sleep(2)
    if moved_shards(files) != before:
        raise Failure("shards were rebuilt although every stripe could lose another machine")
    files.shell("echo 'delay_after_crash = 10' >/kos/sys/repair")
    wait_until(lambda: site.status(1).get("under_replicated_stripes") == 0, site.health)
    site.power_on(7)


@case(equal(4))
def only_a_crash_starts_an_early_rebuild_of_critical_stripes(files: FileSteps) -> None:
    """The leader stops, so its successor must know that it has not crashed."""
    site = files.site
    write_files(files)
    files.shell("""printf 'delay_after_stop = "1h"\\ndelay_after_crash = "1h"\\n' >/kos/sys/repair""")
    site.expect(1, "kos down")
    wait_until(lambda: "was stopped" in str(site.status(2).get("remarks")), lambda: site.health(2))
    time.sleep(2)
    if not site.status(2)["under_replicated_stripes"]:
        raise Failure("the shards of a stopped machine were rebuilt")
    site.start_node(1)
    wait_until(site.are_well, site.health)
    site.power_off(1)
    wait_until(lambda: "may be rebooting" in str(site.status(2).get("remarks")), lambda: site.health(2))
    wait_until(lambda: site.status(2).get("under_replicated_stripes") == 0, lambda: site.health(2))
    site.power_on(1)


@case(equal(1, traits=("aged",)))
def snapshot_number_is_used_again(files: FileSteps) -> None:
    """The kernel has cached a file of an automatic snapshot, which is removed to free space."""
    files.shell("mkdir cycle; head -c 8192 /dev/urandom >cycle/file; head -c 20M /dev/urandom >old; kos sync")
    snapshot = automatic_snapshot(files)
    files.shell(f"cat {snapshot}/cycle/file >/dev/null; sleep 5; rm old; kos sync")
    with events.full_pool(files):
        files.delete_snapshot(snapshot.name)
    # Release 0.3.0 ignores the aging, and has 1,023 numbers.
    events.many_snapshots(files, 1030)


@case(equal(1))
def lost_files_are_restored(files: FileSteps) -> None:
    """A power cut destroys the live files, but not their intact copies in a snapshot."""
    files.write("variable-1/file", SIZE).run()
    files.model.snapshots[automatic_snapshot(files).name] = files.live.snapshot()
    files.set_policy("variable-1", Policy("memory")).run()
    files.control("compact").run()
    files.shell("sleep 5; kos sync")
    with faults.power_cut(files.site, 1):
        files.model.allow_losses(1, disk_is_lost=False)
    files.shell("! cat variable-1/file >/dev/null")


@case(equal(3))
def rescue_is_repeated_with_newer_disks(files: FileSteps) -> None:
    site = files.site
    for name in ("changed", "deleted"):
        files.write(f"disk/{name}", 100).run()
    files.link("disk/changed", "disk/link").run()
    wait_until(site.are_well, site.health)
    site.expect(3, "kos down")
    files.write("disk/changed", 100).run()
    files.delete(["disk/deleted"])
    for machine in (2, 1):
        site.expect(machine, "kos down")
    found = Oracle(files).repeat_rescue(site.data_dirs(3))
    if found.keys() != files.files.keys():
        raise Failure(f"a repeated rescue returns {sorted(found)} instead of {sorted(files.files)}")
    with ThreadPoolExecutor() as pool:
        list(pool.map(site.start_node, site.all))


@case(equal(3, traits=("mirror",)))
def mirror_passes_lost_files_and_a_power_cut(files: FileSteps) -> None:
    """Two scratch files are lost, one of which has replaced a mirrored file. Then the second site loses its RAM."""
    for path in ("scratch/sent", "memory/model"):
        files.write(path, 2 * SIZE).run()
    Mirror(files).verify()
    good = files.files["scratch/sent"]
    files.delete(["scratch/sent"])
    for path in ("scratch/sent", "scratch/new", "disk/new"):
        files.write(path, 2 * SIZE).run()
    with faults.power_cut(files.site, 3):
        files.model.allow_losses(3, disk_is_lost=False)
    for _ in range(2):
        Mirror(files).verify(may_be_incomplete=True)
    (earlier,) = files.site.expect(SECOND_SITE, "ls /kos/snap/*/copy/scratch/sent").split()
    Oracle(files).compare(SECOND_SITE, {earlier: good})
    Oracle(files).verify()
    Mirror(files).lose_power(0)
