"""Jobs that restart because they are moved or have stalled."""

import re

from case import contains, equal
from cluster import OTHER_USER, ROOT
from scenario import Scenario, guide, test

PAGE = "guides/long-jobs.md"
GLOO = """
import os, signal, torch, torch.distributed as distributed
print("imported", flush=True)
distributed.init_process_group("gloo")
if os.environ["KOS_ATTEMPT"] == "1" and distributed.get_rank() == 1:
    os.kill(os.getpid(), signal.SIGSTOP)
total = torch.ones(1)
distributed.all_reduce(total)
print(f"total {total.item():.0f} in attempt {os.environ['KOS_ATTEMPT']}")
"""


def start_counter(s: Scenario) -> tuple[str, str]:
    """Starts the guide's counter, and returns its job and its host."""
    job = s.track(s.run(guide(PAGE, "Move a job")[0]).split()[0])
    s.await_text(job, "starting at 0")
    return job, s.read(job, "stdout").split()[-1]


def check_counter_moved(s: Scenario, job: str, old_host: str, *, leader_changes: bool = False) -> None:
    s.await_text(job, r"(?s)starting.*starting")
    output = s.read(job, "stdout")
    if leader_changes:  # The new leader repeats the signal.
        output = re.sub(r"saved \d+\n(?=saved)", "", output, count=1)
    found = re.fullmatch(rf"starting at 0 on {old_host}\nsaved ([1-9]\d*)\nstarting at \1 on (\w+)", output)
    assert found and found[2] != old_host, output


@test()
def moved_counter_continues_on_another_machine(s: Scenario) -> None:
    job, host = start_counter(s)
    s.fails(f"kos move {job}", OTHER_USER)
    _, move, check = guide(PAGE, "Move a job")
    s.run(move)
    check_counter_moved(s, job, host)
    contains(s.run(check), "saved")


@test()
def move_stops_a_job_after_the_grace_period(s: Scenario) -> None:
    script = "trap 'echo signalled' USR1; echo attempt $KOS_ATTEMPT; while :; do sleep 0.1; done"
    job = s.submit(script, "--checkpoint=USR1:1h")
    s.await_text(job, "attempt 1")
    s.run(f"kos move {job} --grace 2s")
    s.await_text(job, "attempt 1\nsignalled\nattempt 2")


@test()
def slow_rank_finishes_its_checkpoint(s: Scenario) -> None:
    script = """[ $KOS_ATTEMPT = 1 ] || exec cat saved-$RANK
        trap 'sleep $((RANK * 3)); echo saved > saved-$RANK; exit' USR1; echo ready; while :; do sleep 0.1; done"""
    job = s.submit(script, "--ranks=2 --checkpoint=USR1:1h")
    s.await_text(job, "ready\nready")
    s.run(f"kos move {job}")
    equal(s.output(job).split(), ["ready", "ready", "saved", "saved"])


@test()
def job_without_restart_never_runs_twice(s: Scenario) -> None:
    job = s.submit("until [ -e quiet ]; do echo $KOS_ATTEMPT; sleep 0.2; done; sleep 600", "--restart=false --stall=3s")
    s.await_text(job, "1")
    contains(s.fails(f"kos move {job}"), "restart")
    s.run(f"touch /kos/jobs/{job}/work/quiet; ! kos wait {job}")
    equal((s.status(job)["state"], set(s.read(job, "stdout").split())), ("failed", {"1"}))
    contains(s.status(job)["reason"], "output")


@test()
def stopped_rank_restarts_all_ranks(s: Scenario) -> None:
    talking = s.submit("for _ in {1..40}; do echo working >&2; sleep 0.2; done; echo $KOS_ATTEMPT", "--stall=4s")
    script = """[ $KOS_ATTEMPT.$RANK != 1.1 ] || kill -STOP $$
        touch $RANK; until [ -e $((1 - RANK)) ]; do sleep 0.1; done; echo $KOS_ATTEMPT.$RANK"""
    equal(sorted(s.output(s.submit(script, "--ranks=2 --stall=4s")).split()), ["2.0", "2.1"])
    equal(s.output(talking), "1")


@test()
def guide_restarts_a_stalled_job(s: Scenario) -> None:
    contains(s.run(guide(PAGE, "Restart a stalled job")[0]), "attempt 1\nattempt 2")


@test(soak=True)
def stopped_rank_of_a_gloo_job(s: Scenario) -> None:
    s.write("train.py", GLOO)
    job = s.submit(f"python3 {s.directory}/train.py", "--ranks=2 --cpus=2 --stall=30s")
    equal(s.output(job).count("total 2 in attempt 2"), 2)


@test(soak=True)
def job_that_always_stalls_fails(s: Scenario) -> None:
    job = s.submit("exec sleep 600", "--stall=1s")
    s.read(job, "wait")
    equal([s.status(job)[key] for key in ("state", "attempt")], ["failed", 10])


@test(soak=True)
def drain_moves_the_jobs_of_a_storage_node(s: Scenario) -> None:
    job, host = start_counter(s)
    s.cleanup.callback(s.run, f"kos undrain {host}", ROOT)
    s.run(f"kos drain {host} --within 30s", ROOT)
    check_counter_moved(s, job, host, leader_changes=True)
