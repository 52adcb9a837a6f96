"""Jobs that read upstream directories. Each machine offers one core to jobs."""

from case import MIB, PIECE, Case, contains, equal, noise, test
from cluster import MEMBERS, wait_until
from probe import digest


@test()
def reads_are_fetched_while_the_job_waits(case: Case) -> None:
    data = noise(PIECE + MIB)
    case.link({"train/f": data, "other": b"not needed"})
    with case.proxy.silent() as first_request:
        job = case.run(f"kos submit --reads {case.home}/d/train -- sha256sum {case.home}/d/train/f")
        first_request()
        wait_until("the job says why it waits", lambda: "fetch" in case.run(f"cat /kos/jobs/{job}/why"))
        contains(case.run(f"cat /kos/jobs/{job}/status"), 'state = "ready"')
    contains(case.run(f"kos wait {job}; kos logs {job}"), digest(data))
    equal(case.here(), len(data))


@test("alone")
def fetcher_starts_in_a_full_cluster(case: Case) -> None:
    objects = {str(task): noise(MIB, task) for task in range(2 * len(MEMBERS))}
    case.link(objects)
    case.stop_fetcher()
    script = "until [ -e go ]; do sleep 0.1; done; cat d/$KOS_TASK > copy-$KOS_TASK"
    job = case.run(f"kos submit --here --cpus 1 --preempt never --array {len(objects)} -- sh -c '{script}'")
    wait_until("all cores are taken", lambda: "tasks_running = 3" in case.run(f"cat /kos/jobs/{job}/status"))
    case.run(f"touch go; kos wait {job}")
    equal(case.probe(*(f"read('copy-{task}')" for task in objects)).split(), list(map(digest, objects.values())))


@test("alone")
def job_runs_near_the_cached_copy(case: Case) -> None:
    data = noise(2 * PIECE)
    case.link({"f": data})
    case.run("kos fetch d; setfattr -n user.kos.near -v node-3 d")
    wait_until("node 3 has a copy", lambda: f"node-3={len(data)}/" in case.attribute("copies", "d/f"))
    job = case.run(f"kos submit --reads {case.home}/d/f -- sha256sum {case.home}/d/f")
    contains(case.run(f"kos wait {job}; kos logs {job}"), digest(data))
    equal(case.run(f"cat /kos/jobs/{job}/nodes"), "node-3")
