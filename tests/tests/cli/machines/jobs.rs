//! Jobs of machines that die, and of the others.

use std::fs;
use std::thread::{self, available_parallelism};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use kos_tests::wait_for;
use rustix::process::{Pid, Signal, kill_process};

use super::silence::silence;
use super::{Machine, cluster};

/// What the manual says, and a busy machine's share.
const ELSEWHERE: Duration = Duration::from_secs(10 + 3);
/// So long those of other machines go on without a leader, whom their agents have to find.
const GOES_ON: Duration = Duration::from_secs(5);

fn now() -> Duration {
    SystemTime::now().duration_since(UNIX_EPOCH).expect("time")
}

impl Machine {
    /// Have jobs write down when each attempt begins, and a line each tenth of a second until they are to end.
    fn drop_clock(&self, name: &str, options: &str) {
        let script = format!(
            "date +%s%N > /kos/mem/{name}-$KOS_ATTEMPT; n=0
             until [ -e /kos/mem/{name}-ends ]; do n=$((n + 1)); echo $n >> /kos/mem/{name}; sleep 0.1; done"
        );
        self.drop_job(name, options, &script);
    }

    /// When its first attempt began, or the next one that did.
    fn began(&self, name: &str, is_first: bool) -> Option<Duration> {
        let attempts = if is_first { "1" } else { "[2-9]" };
        let (_, said) = self.run(&["sh", "-c", &format!("cat /kos/mem/{name}-{attempts}")]);
        said.lines().next()?.parse().ok().map(Duration::from_nanos)
    }

    fn of_job(&self, name: &str, file: &str) -> String {
        self.run(&["cat", &format!("/kos/jobs/by-name/{name}/{file}")]).1
    }

    /// Have a job begin on one machine, which others then may have as well: meanwhile all these are busy.
    fn drop_clock_beside(&self, name: &str, busy: &[(&str, usize)]) {
        for (number, (node, cores)) in busy.iter().enumerate() {
            self.drop_job(
                &format!("fill-{number}"),
                &format!("--on=node={node} --cpus={cores}"),
                "sleep 600",
            );
            wait_for("a busy machine", || {
                self.of_job(&format!("fill-{number}"), "why").contains("it runs on")
            });
        }
        self.drop_clock(name, "--cpus=1");
        wait_for("its begin", || self.began(name, true).is_some());
        for number in 0..busy.len() {
            self.kos(&["cancel", &format!("fill-{number}")]);
            assert_eq!(self.of_job(&format!("fill-{number}"), "wait"), "143\n");
        }
    }
}

#[test]
fn jobs_of_a_dead_machine_begin_elsewhere_within_seconds_and_others_go_on() {
    let (mut machines, switch) = cluster(4);
    let host = machines[0].expect(&["uname", "-n"]);
    let (host, cores) = (host.trim(), available_parallelism().map_or(2, |cores| cores.get().max(2)));
    machines[0].drop_clock("stays", "--on=node=node-3 --cpus=1");
    wait_for("its begin", || machines[0].began("stays", true).is_some());
    machines[0].drop_clock_beside("one", &[(host, cores), ("node-2", cores), ("node-3", cores - 1)]);
    assert_eq!(machines[0].of_job("one", "why"), "it runs on node-4\n");
    let lose = |machines: &mut Vec<Machine>, number: usize| {
        let died = now();
        // The kernel goes on answering for a while where only processes are gone.
        switch.expect(&["ip", "link", "set", &format!("port{}", number + 1), "down"]);
        drop(machines.remove(number));
        died
    };
    let died = lose(&mut machines, 3);
    wait_for("it elsewhere", || machines[0].began("one", false).is_some());
    let took = machines[0].began("one", false).expect("a time") - died;
    println!("a machine dies: its job begins elsewhere after {took:?}");
    assert!(took < ELSEWHERE, "{took:?}");
    machines[0].kos(&["cancel", "one"]);

    machines[0].drop_clock_beside("two", &[("node-2", cores), ("node-3", cores - 1)]);
    assert_eq!(machines[0].of_job("two", "why"), "it runs on node-1\n");
    let died = lose(&mut machines, 0);
    let second = &machines[0];
    // Programs wait for the next leader.
    second.expect(&["touch", "/kos/mem/two-waits"]);
    let leads = now() - died;
    wait_for("it elsewhere", || second.began("two", false).is_some());
    let took = second.began("two", false).expect("a time") - died;
    println!(
        "the leader's machine dies: another one leads after {leads:?}, its job begins there after {took:?}"
    );
    assert!(took < leads.max(Duration::from_secs(4)) + Duration::from_secs(6), "{took:?}");
    second.expect(&["touch", "/kos/mem/stays-ends", "/kos/mem/two-ends"]);
    assert_eq!(second.of_job("stays", "wait"), "0\n");
    if leads < GOES_ON {
        assert_eq!(second.began("stays", false), None, "{}", second.of_job("stays", "status"));
        // It has lost none of its lines, and said none twice.
        let said = second.expect(&["cat", "/kos/mem/stays"]);
        assert!(said.lines().map(str::parse).eq((1..=said.lines().count()).map(Ok)), "{said}");
    }
    assert_eq!(second.of_job("two", "wait"), "0\n");
    machines.iter().rev().for_each(|machine| drop(machine.kos(&["down"])));
}

/// Longer than an agent's lease, and than it is waited for.
const LAPSES: u64 = 12;

#[test]
fn jobs_outlive_a_leader_that_is_away_for_longer_than_their_lease() {
    // Nobody can take the place of the first of two.
    let (machines, _switch) = cluster(2);
    let (first, second) = (&machines[0], &machines[1]);
    let names = ["node-1", "node-2"];
    let lines = |name: &str| second.run(&["cat", &format!("/kos/mem/{name}")]).1.lines().count();
    let go_on = |names: &[&str]| {
        for name in names {
            let before = lines(name);
            wait_for("more lines", || lines(name) > before + 2);
        }
    };
    names.iter().for_each(|name| first.drop_clock(name, &format!("--on=node={name} --cpus=1")));
    go_on(&names);
    silence(first, LAPSES);
    go_on(&names);
    first.expect(&["touch", "/kos/mem/node-1-ends"]);
    assert_eq!(first.of_job("node-1", "wait"), "0\n");
    first.kos(&["down"]);
    thread::sleep(Duration::from_secs(LAPSES));
    first.kos(&["up", "--tier-ram", "64M"]);
    go_on(&names[1..]);
    first.expect(&["touch", "/kos/mem/node-2-ends"]);
    assert_eq!(first.of_job("node-2", "wait"), "0\n");
    for name in names {
        assert_eq!(first.began(name, false), None, "{}", first.of_job(name, "status"));
        let said = first.expect(&["cat", &format!("/kos/mem/{name}")]);
        assert!(said.lines().map(str::parse).eq((1..=said.lines().count()).map(Ok)), "{said}");
    }
    machines.iter().rev().for_each(|machine| drop(machine.kos(&["down"])));
}

/// A job that only computes.
const SPIN: &str = "exec nice sha1sum /dev/zero";

impl Machine {
    /// The process of [`SPIN`], and the ticks that it has had of a processor.
    fn spinner(&self) -> Option<(Pid, u64)> {
        self.processes().into_iter().find_map(|pid| {
            let stat = fs::read_to_string(format!("/proc/{}/stat", pid.as_raw_nonzero())).ok()?;
            let ticks = stat.split_once("(sha1sum) ")?.1.split(' ').skip(11).take(2);
            Some((pid, ticks.map(|ticks| ticks.parse::<u64>().expect("ticks")).sum()))
        })
    }

    /// Whether that one gets no processor for a while.
    fn spinner_rests(&self) -> bool {
        let before = self.spinner().expect("its process");
        thread::sleep(Duration::from_secs(1));
        self.spinner() == Some(before)
    }
}

#[test]
fn a_job_that_is_cut_off_stands_still_before_it_begins_elsewhere_and_a_suspended_one_stays_so() {
    let (machines, switch) = cluster(2);
    let (first, second) = (&machines[0], &machines[1]);
    let cable = |how| switch.expect(&["ip", "link", "set", "port2", how]);
    let ctl = |word: &str| first.expect(&["sh", "-c", &format!("echo {word} > /kos/nodes/node-1/ctl")]);
    wait_for("its agent to be as the others", || first.status()["workers"][0]["name"] == "node-1");
    ctl("drain");
    first.drop_job("spins", "--cpus=1 --network=yes", SPIN);
    wait_for("its begin", || second.spinner().is_some());
    ctl("undrain");

    first.kos(&["suspend", "spins"]);
    wait_for("its pause", || second.spinner_rests());
    // Its agent hangs up, and comes anew.
    silence(first, 4);
    first.drop_job("after", "--on=node=node-2 --cpus=1", "true");
    assert_eq!(first.of_job("after", "wait"), "0\n", "its agent is back");
    assert!(second.spinner_rests());
    first.kos(&["resume", "spins"]);
    wait_for("that it goes on", || !second.spinner_rests());

    cable("down");
    wait_for("it elsewhere", || first.spinner().is_some());
    assert!(second.spinner_rests());
    let (_, stood) = second.spinner().expect("its process");
    cable("up");
    // To die takes a tick or two.
    wait_for("its end", || second.spinner().inspect(|(_, ticks)| assert!(*ticks <= stood + 2)).is_none());
    wait_for("that the other one goes on", || !first.spinner_rests());

    // Where no leader comes it ends.
    first.kos(&["cancel", "spins"]);
    first.drop_job("waits", "--on=node=node-2 --network=yes", SPIN);
    wait_for("its begin", || second.spinner().is_some());
    cable("down");
    wait_for("its end", || second.spinner().is_none());
    cable("up");

    // And where its agent hangs.
    wait_for("its next attempt", || second.spinner().is_some());
    let agent = second.with_option(&["--agent"])[0];
    kill_process(agent, Signal::STOP).expect("a signal");
    wait_for("its end", || second.spinner().is_none());
    kill_process(agent, Signal::CONT).expect("a signal");
    machines.iter().rev().for_each(|machine| drop(machine.kos(&["down"])));
}
