"""A standalone node, whose readers and fetcher must share one mount."""

from case import MIB, PIECE, Case, contains, equal, noise, test
from cluster import ROOT, wait_until
from probe import digest


@test("standalone")
def hundred_readers_wait_for_a_fetcher_to_start(case: Case) -> None:
    """The readers' read-ahead fills all 64 of the kernel's background slots, so the fetcher must need none."""
    objects = {str(n): noise(200_000, n) for n in range(100)}
    case.link(objects)
    case.stop_fetcher()
    equal(case.probe(f"read_together({[f'd/{path}' for path in objects]})"), digest(b"".join(objects.values())))


@test("standalone", "alone")
def directory_survives_a_restart(case: Case) -> None:
    objects = {"fetched": noise(MIB, 1), "missing": noise(MIB, 2)}
    case.link(objects)
    case.run("kos fetch d/fetched")
    case.cluster.run(case.machine, "kos down; kos up --web off")
    equal(case.probe("read_mapped('d/missing')"), digest(objects["missing"]))
    case.check(objects)


@test("standalone", "alone")
def fetched_bytes_leave_a_full_pool(case: Case) -> None:
    objects = {f"f{n}": noise(PIECE, n) for n in range(8)}
    case.link(objects)
    case.run("kos fetch d")
    # Leave little free space, so that the write below is short.
    case.run("fallocate -l $(($(df --output=avail /var/lib | tail -n 1) - 131072))K /var/lib/ballast", uid=ROOT)
    contains(case.fails("dd if=/dev/urandom of=filler bs=1M conv=fsync"), "No space left on device")
    assert case.here() <= 32 * MIB, "a write failed although fetched bytes were still on the disk"
    case.run("rm filler /var/lib/ballast", uid=ROOT)
    wait_until("there is room again", lambda: case.probe("read('d/f0')") == digest(objects["f0"]))
