//! Tests of distributed jobs. Such a job runs several copies of its program at once, called ranks. The ranks
//! run on several machines and connect to each other.

use std::collections::BTreeSet;
use std::fs;

use kos_tests::{Daemon, wait_for};
use rustix::process::Signal;

use super::{JobsDir, status_value};

const RANKS: usize = 4;

/// A job in which ranks 1 to 3 each connect to rank 0 by host name and exchange a message with it. All ranks
/// then run until `mem/end` exists.
const PROGRAM: &str = r#"#!/usr/bin/python3
#KOS --ranks=4 --cpus=1
import os, socket, time
rank, world = int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])
master = os.environ["MASTER_ADDR"], int(os.environ["MASTER_PORT"])
print("begins", os.environ["KOS_ATTEMPT"], rank, os.environ["LOCAL_RANK"], flush=True)
if rank == 0:
    server = socket.create_server(master)
    others = [server.accept()[0] for _ in range(1, world)]
    print("heard", sum(int(other.recv(9)) for other in others), flush=True)
    for other in others:
        other.sendall(b"go")
else:
    hosts = [line.split() for line in open("../hosts")]
    assert len(hosts) == world and hosts[0][0] == master[0], hosts
    assert socket.gethostbyname(hosts[0][1]) == master[0], hosts
    for _ in range(300):
        try:
            mine = socket.create_connection((hosts[0][1], master[1]))
            break
        except ConnectionRefusedError:
            time.sleep(0.1)
    mine.sendall(str(rank).encode())
    assert mine.recv(9) == b"go"
while not os.path.exists("../../../mem/end"):
    time.sleep(0.05)
if os.path.exists("../../../mem/fail") and rank == 2:
    raise SystemExit(7)
if os.path.exists("../../../mem/fail"):
    time.sleep(600)
"#;

#[test]
fn ranks_communicate_and_start_and_fail_together() {
    // Start several agents (the processes that run jobs). One agent does not have enough cores for all the
    // ranks.
    let mut daemon = Daemon::with_agents(5);
    let jobs = JobsDir::of(&daemon);
    fs::write(jobs.dir.join("program"), PROGRAM).expect("drop");
    let await_rendezvous = |times: usize| {
        wait_for("all ranks", || jobs.read("program", "stdout").matches("heard 6").count() == times);
    };
    await_rendezvous(1);
    let begun = jobs.read("program", "stdout");
    for rank in 0..RANKS {
        assert!(begun.contains(&format!("begins 1 {rank} 0\n")), "{begun}");
    }
    let tasks = jobs.read("program", "tasks");
    let agents = daemon.agents();
    let victim = agents.iter().find(|agent| tasks.contains(&agent.name())).expect("one of its agents");
    victim.send_signal(Signal::KILL);
    await_rendezvous(2);
    assert_eq!(jobs.read("program", "stdout").matches("begins 2 ").count(), RANKS, "all ranks restart");
    for file in ["fail", "end"] {
        fs::write(daemon.mem().join(file), "").expect("write");
    }
    assert_eq!(jobs.wait("program"), "7\n", "{}", jobs.read("program", "status"));
    let status = jobs.read("program", "status");
    assert_eq!(status_value(&status, "state"), "\"failed\"");
    assert!(status_value(&status, "reason").contains("one of its ranks"), "{status}");
    fs::remove_file(daemon.mem().join("fail")).expect("removed");
    fs::write(jobs.dir.join("program"), PROGRAM).expect("drop");
    assert_eq!(jobs.wait("program"), "0\n", "{}", jobs.read("program", "stderr"));
    let hosts = jobs.read("program", "hosts");
    assert_eq!(hosts.lines().count(), RANKS);
    assert_eq!(hosts.lines().collect::<BTreeSet<_>>().len(), 1, "all of one machine: {hosts}");
    daemon.stop();
}

/// Rank 0 fails as soon as rank 1 is told to stop, and rank 1 exits only afterwards.
const DEPENDENT: &str = r#"#!/bin/sh
#KOS --ranks=2 --cpus=1
[ $KOS_ATTEMPT = 1 ] || exit 0
trap 'touch stopping; until [ -e failed ]; do sleep 0.05; done; sleep 1; exit 143' TERM
echo ready
until [ $RANK = 0 ] && [ -e stopping ]; do sleep 0.05; done
touch failed
exit 1
"#;

#[test]
fn ranks_restart_although_a_peer_of_the_requeued_rank_fails_first() {
    let mut daemon = Daemon::with_agents(2);
    let jobs = JobsDir::of(&daemon);
    fs::write(jobs.dir.join("pair"), DEPENDENT).expect("drop");
    wait_for("both ranks", || jobs.read("pair", "stdout") == "ready\nready\n");
    fs::write(jobs.by_name("pair").join("ctl"), "requeue 1").expect("requeues");
    assert_eq!(jobs.wait("pair"), "0\n", "{}", jobs.read("pair", "status"));
    assert_eq!(jobs.status("pair", "attempt"), "2");
    daemon.stop();
}

#[test]
fn multi_node_script_starts_tasks_on_every_node() {
    let mut daemon = Daemon::with_agents(4);
    let jobs = JobsDir::of(&daemon);
    // No agent has three cores, so both requests must be spread over several agents.
    for (name, options, counts) in [("nodes", "-N 3", "3"), ("tasks", "-n 3", "3 3")] {
        let script = format!(
            "#!/bin/bash\n#SBATCH {options}\necho $SLURM_NNODES $SLURM_NTASKS\n\
             srun sh -c 'echo $SLURM_PROCID $SLURM_NODEID $RANK/$WORLD_SIZE' | sort\nsrun -r2 -n1 sh -c 'exit 5'\n"
        );
        fs::write(jobs.dir.join(name), script).expect("drop");
        assert_eq!(
            jobs.wait(name),
            "5\n",
            "{name}: {}{}",
            jobs.read(name, "stderr"),
            jobs.read(name, "status")
        );
        assert_eq!(jobs.read(name, "stdout"), format!("{counts}\n0 0 0/3\n1 1 1/3\n2 2 2/3\n"), "{name}");
    }
    daemon.stop();
}
