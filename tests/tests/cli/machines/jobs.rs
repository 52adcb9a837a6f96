//! Tests of how machine failures affect jobs, both on the failed machine and on the others.

use std::fs;
use std::thread::{self, available_parallelism};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use kos_tests::wait_for;
use rustix::process::{Pid, Signal, kill_process};

use super::partitions::pause_node;
use super::{Machine, cluster};

/// Time within which a failed machine's job must restart elsewhere: the documented 10 seconds, plus slack for
/// a busy host.
const RESCHEDULE_MAX: Duration = Duration::from_secs(10 + 3);
/// The longest failover that jobs on the surviving machines must get through without a restart. The test
/// allows restarts after a longer failover, because the agents may then find the new leader too late to keep
/// their jobs.
const SEAMLESS_FAILOVER_MAX: Duration = Duration::from_secs(5);

fn now() -> Duration {
    SystemTime::now().duration_since(UNIX_EPOCH).expect("time")
}

impl Machine {
    /// Submits a job that records each attempt's start time, then appends a counter every 100 ms until the
    /// file `<name>-ends` exists.
    fn submit_ticker(&self, name: &str, options: &str) {
        let script = format!(
            "date +%s%N > /kos/mem/{name}-$KOS_ATTEMPT; n=0
             until [ -e /kos/mem/{name}-ends ]; do n=$((n + 1)); echo $n >> /kos/mem/{name}; sleep 0.1; done"
        );
        self.submit_job(name, options, &script);
    }

    /// Returns the start time that an attempt of the job has recorded. Looks at the first attempt if
    /// `is_first` is true, and otherwise at the earliest retry.
    fn attempt_start(&self, name: &str, is_first: bool) -> Option<Duration> {
        let attempts = if is_first { "1" } else { "[2-9]" };
        let (_, output) = self.run(&["sh", "-c", &format!("cat /kos/mem/{name}-{attempts}")]);
        output.lines().next()?.parse().ok().map(Duration::from_nanos)
    }

    fn job_file(&self, name: &str, file: &str) -> String {
        self.run(&["cat", &format!("/kos/jobs/by-name/{name}/{file}")]).1
    }

    /// Submits a job with `submit_ticker`, and keeps it from starting on certain nodes. The job may still
    /// move to those nodes later.
    ///
    /// `busy` lists the nodes to avoid, each with a number of cores. Temporary jobs occupy those cores until
    /// the submitted job has started.
    fn submit_ticker_avoiding(&self, name: &str, busy: &[(&str, usize)]) {
        for (number, (node, cores)) in busy.iter().enumerate() {
            self.submit_job(
                &format!("fill-{number}"),
                &format!("--on=node={node} --cpus={cores}"),
                "sleep 600",
            );
            wait_for("a busy machine", || {
                self.job_file(&format!("fill-{number}"), "why").contains("it runs on")
            });
        }
        self.submit_ticker(name, "--cpus=1");
        wait_for("the job to start", || self.attempt_start(name, true).is_some());
        for number in 0..busy.len() {
            self.kos(&["cancel", &format!("fill-{number}")]);
            assert_eq!(self.job_file(&format!("fill-{number}"), "wait"), "143\n");
        }
    }
}

#[test]
fn machine_failure_reschedules_only_its_jobs_within_seconds() {
    let (mut machines, switch) = cluster(4);
    let host = machines[0].expect(&["uname", "-n"]);
    let (host, cores) = (host.trim(), available_parallelism().map_or(2, |cores| cores.get().max(2)));
    machines[0].submit_ticker("stays", "--on=node=node-3 --cpus=1");
    wait_for("the job to start", || machines[0].attempt_start("stays", true).is_some());
    machines[0].submit_ticker_avoiding("one", &[(host, cores), ("node-2", cores), ("node-3", cores - 1)]);
    assert_eq!(machines[0].job_file("one", "why"), "it runs on node-4\n");
    let lose = |machines: &mut Vec<Machine>, number: usize| {
        let died = now();
        // Take the link down first, because the kernel would keep answering packets if only the processes
        // were killed.
        switch.expect(&["ip", "link", "set", &format!("port{}", number + 1), "down"]);
        drop(machines.remove(number));
        died
    };
    let died = lose(&mut machines, 3);
    wait_for("the job to move", || machines[0].attempt_start("one", false).is_some());
    let took = machines[0].attempt_start("one", false).expect("a time") - died;
    println!("a machine dies: its job begins elsewhere after {took:?}");
    assert!(took < RESCHEDULE_MAX, "{took:?}");
    machines[0].kos(&["cancel", "one"]);

    machines[0].submit_ticker_avoiding("two", &[("node-2", cores), ("node-3", cores - 1)]);
    assert_eq!(machines[0].job_file("two", "why"), "it runs on node-1\n");
    let died = lose(&mut machines, 0);
    let second = &machines[0];
    // This call blocks until there is a new leader.
    second.expect(&["touch", "/kos/mem/two-waits"]);
    let leads = now() - died;
    wait_for("the job to move", || second.attempt_start("two", false).is_some());
    let took = second.attempt_start("two", false).expect("a time") - died;
    println!(
        "the leader's machine dies: another one leads after {leads:?}, its job begins there after {took:?}"
    );
    assert!(took < leads.max(Duration::from_secs(4)) + Duration::from_secs(6), "{took:?}");
    second.expect(&["touch", "/kos/mem/stays-ends", "/kos/mem/two-ends"]);
    assert_eq!(second.job_file("stays", "wait"), "0\n");
    if leads < SEAMLESS_FAILOVER_MAX {
        assert_eq!(second.attempt_start("stays", false), None, "{}", second.job_file("stays", "status"));
        // The job's output must have no missing or duplicate lines.
        let output = second.expect(&["cat", "/kos/mem/stays"]);
        assert!(output.lines().map(str::parse).eq((1..=output.lines().count()).map(Ok)), "{output}");
    }
    assert_eq!(second.job_file("two", "wait"), "0\n");
    machines.iter().rev().for_each(Machine::shut_down);
}

/// Length of the leader's outage in seconds. It is longer than both of these timeouts:
/// - how long an agent may run jobs without hearing from the leader (the agent's lease)
/// - how long the leader waits for an unresponsive agent
const OUTAGE_SECS: u64 = 12;

#[test]
fn jobs_survive_leader_outage_longer_than_their_lease() {
    // Use two machines, because such a cluster has no automatic failover. It therefore has no leader for as
    // long as the machine `first` is unavailable.
    let (machines, _switch) = cluster(2);
    let (first, second) = (&machines[0], &machines[1]);
    let names = ["node-1", "node-2"];
    let lines = |name: &str| second.run(&["cat", &format!("/kos/mem/{name}")]).1.lines().count();
    let await_progress = |names: &[&str]| {
        for name in names {
            let before = lines(name);
            wait_for("more lines", || lines(name) > before + 2);
        }
    };
    names.iter().for_each(|name| first.submit_ticker(name, &format!("--on=node={name} --cpus=1")));
    await_progress(&names);
    pause_node(first, OUTAGE_SECS);
    await_progress(&names);
    first.expect(&["touch", "/kos/mem/node-1-ends"]);
    assert_eq!(first.job_file("node-1", "wait"), "0\n");
    first.kos(&["down"]);
    thread::sleep(Duration::from_secs(OUTAGE_SECS));
    first.kos(&["up", "--tier-ram", "64M"]);
    await_progress(&names[1..]);
    first.expect(&["touch", "/kos/mem/node-2-ends"]);
    assert_eq!(first.job_file("node-2", "wait"), "0\n");
    for name in names {
        assert_eq!(first.attempt_start(name, false), None, "{}", first.job_file(name, "status"));
        let output = first.expect(&["cat", &format!("/kos/mem/{name}")]);
        assert!(output.lines().map(str::parse).eq((1..=output.lines().count()).map(Ok)), "{output}");
    }
    machines.iter().rev().for_each(Machine::shut_down);
}

/// An outage that is several times as long as any lease or timeout of an agent.
const LONG_OUTAGE: Duration = Duration::from_secs(35);

#[test]
fn jobs_resume_after_long_leader_outage() {
    let (machines, _switch) = cluster(2);
    let first = &machines[0];
    let names = ["node-1", "node-2"];
    for name in names {
        first.submit_ticker(name, &format!("--on=node={name} --cpus=1 --restart=no"));
        wait_for("the job to start", || first.attempt_start(name, true).is_some());
    }
    pause_node(first, LONG_OUTAGE.as_secs());
    for name in names {
        first.expect(&["touch", &format!("/kos/mem/{name}-ends")]);
        assert_eq!(first.job_file(name, "wait"), "0\n", "{}", first.job_file(name, "status"));
    }
    machines.iter().rev().for_each(Machine::shut_down);
}

/// A script that syncs 80 MB from 400 threads at once. At 20 Mbit/s, any later request waits in the kernel's queue for
/// longer than the agent waits for a hung mount.
const SYNC_MANY: &str = "
import concurrent.futures, os, threading
barrier = threading.Barrier(400)
def save(number):
    file = os.open(f'/kos/mem/{number}', os.O_WRONLY | os.O_CREAT)
    os.write(file, os.urandom(200_000))
    barrier.wait()
    os.fsync(file)
list(concurrent.futures.ThreadPoolExecutor(400).map(save, range(400)))
";

#[test]
fn jobs_survive_busy_mount_but_not_hung_mount() {
    let (machines, _switch) = cluster(2);
    let first = &machines[0];
    let second = &machines[1];
    first.submit_job("sleeps", "--on=node=node-2 --restart=no", "touch /kos/mem/begun; sleep 1000");
    wait_for("the job to start", || first.run(&["test", "-e", "/kos/mem/begun"]).0 == Some(0));
    let is_running = || first.job_file("sleeps", "status").contains("state = \"running\"");
    second.expect(&["sh", "-c", "tc qdisc add dev eth0 root tbf rate 20mbit burst 64k latency 50ms"]);
    second.expect(&["python3", "-c", SYNC_MANY]);
    assert!(is_running(), "{}", first.job_file("sleeps", "status"));

    let mounts = second.processes_with_option(&["--serve"]);
    assert!(!mounts.is_empty());
    let signal_mounts = |signal| mounts.iter().for_each(|pid| kill_process(*pid, signal).expect("a signal"));
    signal_mounts(Signal::STOP);
    wait_for("the job's end", || !is_running());
    signal_mounts(Signal::CONT);
    machines.iter().rev().for_each(Machine::shut_down);
}

/// A job command that only consumes CPU time.
const SPIN: &str = "exec nice sha1sum /dev/zero";

impl Machine {
    /// Returns the PID of the [`SPIN`] process and its CPU time in clock ticks, if it runs on this machine.
    fn spinner(&self) -> Option<(Pid, u64)> {
        self.processes().into_iter().find_map(|pid| {
            let stat = fs::read_to_string(format!("/proc/{}/stat", pid.as_raw_nonzero())).ok()?;
            let ticks = stat.split_once("(sha1sum) ")?.1.split(' ').skip(11).take(2);
            Some((pid, ticks.map(|ticks| ticks.parse::<u64>().expect("ticks")).sum()))
        })
    }

    /// Returns true if the `SPIN` process uses no CPU time for one second.
    fn spinner_is_paused(&self) -> bool {
        let before = self.spinner().expect("its process");
        thread::sleep(Duration::from_secs(1));
        self.spinner() == Some(before)
    }
}

#[test]
fn partitioned_job_pauses_before_rescheduling_and_suspension_persists() {
    let (machines, switch) = cluster(2);
    let (first, second) = (&machines[0], &machines[1]);
    let cable = |how| switch.expect(&["ip", "link", "set", "port2", how]);
    let ctl = |word: &str| first.expect(&["sh", "-c", &format!("echo {word} > /kos/nodes/node-1/ctl")]);
    wait_for("the agent to register as node-1", || first.status()["workers"][0]["name"] == "node-1");
    ctl("drain");
    first.submit_job("spins", "--cpus=1 --network=yes", SPIN);
    wait_for("the job to start", || second.spinner().is_some());
    ctl("undrain");

    first.kos(&["suspend", "spins"]);
    wait_for("its pause", || second.spinner_is_paused());
    // Pause the leader long enough that the agent disconnects and reconnects.
    pause_node(first, 4);
    first.submit_job("after", "--on=node=node-2 --cpus=1", "true");
    assert_eq!(first.job_file("after", "wait"), "0\n", "its agent is back");
    assert!(second.spinner_is_paused());
    first.kos(&["resume", "spins"]);
    wait_for("the job to resume", || !second.spinner_is_paused());

    cable("down");
    wait_for("the job to move", || first.spinner().is_some());
    assert!(second.spinner_is_paused());
    let (_, paused_ticks) = second.spinner().expect("its process");
    cable("up");
    // The job now runs on the other machine, so its paused process on this machine must be killed without
    // being resumed. Allow two clock ticks of CPU time for the exit itself.
    wait_for("its end", || {
        second.spinner().inspect(|(_, ticks)| assert!(*ticks <= paused_ticks + 2)).is_none()
    });
    wait_for("the new attempt to run", || !first.spinner_is_paused());

    // A task stays frozen while its agent finds no leader, and is killed once the leader says that it was replaced.
    first.kos(&["cancel", "spins"]);
    first.submit_job("waits", "--on=node=node-2 --network=yes", SPIN);
    wait_for("the job to start", || second.spinner().is_some());
    cable("down");
    wait_for("its pause", || second.spinner_is_paused());
    let (frozen, paused_ticks) = second.spinner().expect("its process");
    thread::sleep(LONG_OUTAGE);
    assert_eq!(second.spinner(), Some((frozen, paused_ticks)));
    cable("up");
    wait_for("its end", || {
        let old = second.spinner().filter(|(pid, _)| *pid == frozen);
        old.inspect(|(_, ticks)| assert!(*ticks <= paused_ticks + 2)).is_none()
    });

    // A task is killed if its agent hangs.
    wait_for("its next attempt", || second.spinner().is_some());
    let agent = second.processes_with_option(&["--agent"])[0];
    kill_process(agent, Signal::STOP).expect("a signal");
    wait_for("its end", || second.spinner().is_none());
    kill_process(agent, Signal::CONT).expect("a signal");
    machines.iter().rev().for_each(Machine::shut_down);
}
