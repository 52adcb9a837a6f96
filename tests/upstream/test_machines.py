"""Fetchers and machines that die."""

from contextlib import ExitStack

from case import MIB, PIECE, Case, contains, equal, noise, test
from cluster import MEMBERS, ROOT, wait_until
from probe import digest


def survivor(victim: int) -> int:
    return victim % len(MEMBERS) + 1


def power_off_during_a_read(case: Case, objects: dict[str, bytes], victim: int) -> None:
    """Cuts a machine's power when one piece has arrived and the fetcher is waiting for the others."""
    case.machine = survivor(victim)
    with ExitStack() as outage:
        with case.proxy.silent(after=1) as first_request:
            reader = case.background.submit(case.check, objects)
            first_request()
            wait_until("a piece has arrived", case.here)
            outage.enter_context(case.cluster.powered_off(victim))
        reader.result()
    case.check(objects, on=victim)


@test()
def killed_fetcher_is_replaced(case: Case) -> None:
    objects = {"f": noise(PIECE + MIB)}
    case.link(objects)
    with case.proxy.silent() as first_request:
        reader = case.background.submit(case.check, objects)
        machine = first_request().machine
        case.run(f"kill -KILL {' '.join(case.fetchers(machine))}", on=machine)
        equal(case.here(), 0)
    reader.result()


@test("alone")
def lost_pieces_are_fetched_again(case: Case) -> None:
    objects = {"f": noise(3 * PIECE)}
    # The cluster must also recover from the loss of pieces that nobody reads.
    case.link(objects | {"unread": noise(2 * PIECE)})
    case.run("kos fetch d")
    case.proxy.requests.clear()
    # Placement decides which machines hold the pieces, so try each until one of them has held some.
    leader = case.cluster.leader()
    for victim in sorted(MEMBERS, key=lambda machine: machine == leader):
        with case.cluster.powered_off(victim):
            case.check(objects, on=survivor(victim))
        if case.proxy.downloads():
            break
    assert case.proxy.downloads(), "nothing was fetched again"
    wait_until("the cluster is healthy", lambda: case.run("cat /kos/sys/health") == "ok")


@test("alone")
def read_survives_the_leader(case: Case) -> None:
    objects = {"f": noise(3 * PIECE)}
    case.link(objects)
    power_off_during_a_read(case, objects, case.cluster.leader())


@test("alone", "soak")
def read_survives_the_fetchers_machine(case: Case) -> None:
    objects = {"f": noise(3 * PIECE)}
    case.link(objects)
    power_off_during_a_read(case, objects, case.proxy.requests[-1].machine)


@test("alone", "soak")
def large_fetch_uses_every_machine(case: Case) -> None:
    objects = {str(n): noise(20_000, n) for n in range(200)}
    case.link(objects)
    with case.proxy.silent():
        fetch = case.background.submit(case.run, "kos fetch d")
        wait_until("every machine has a fetcher", lambda: all(map(case.fetchers, MEMBERS)))
    fetch.result()
    equal(case.here(), sum(map(len, objects.values())))
    case.check(objects)


@test("alone", "soak")
def waiting_page_fault_survives_a_crash_of_its_mount(case: Case) -> None:
    data = noise(2 * PIECE)
    case.link({"f": data})
    with case.proxy.silent() as first_request:
        reader = case.background.submit(case.probe, "read_mapped('d/f')")
        first_request()
        # The mount's supervisor has the same name, and is older.
        case.run("kill -KILL $(pgrep --newest --exact mount.kosfs)", uid=ROOT)
    equal(reader.result(), digest(data))


@test("alone", "soak")
def attribute_stays_while_fetched_data_is_unreachable(case: Case) -> None:
    objects = {"f": noise(PIECE)}
    case.link(objects | {"unread": noise(PIECE, 1)})
    # With this code, every machine holds a part of each file.
    case.run("setfattr -n user.kos.ec -v 4+0 d; kos fetch d")
    case.machine = case.cluster.leader()
    with case.cluster.powered_off(survivor(case.machine)):
        # This read ends only after the leader has noticed the outage.
        case.check(objects)
        contains(case.fails("setfattr -x user.kos.upstream d"), "Device or resource busy")
