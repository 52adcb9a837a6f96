//! Tests of running jobs while their agents or the daemon are killed, paused or upgraded.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::PathBuf;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use kos_tests::{Daemon, wait_for};
use rustix::process::Signal;

use super::{JobsDir, is_process_running, status_value};

/// A helper that submits jobs which log the start and end of each attempt.
struct LoggedJobs {
    jobs: JobsDir,
    logs: PathBuf,
}

impl LoggedJobs {
    fn of(daemon: &Daemon) -> Self {
        let jobs = JobsDir::of(daemon);
        let logs = daemon.mem().join("logs");
        fs::create_dir(&logs).expect("mkdir");
        Self { jobs, logs }
    }

    /// Submits a job that sleeps for the given number of seconds. Each attempt holds a lock on the job's log
    /// file. If an attempt finds the file already locked, it logs `twice` to show that two attempts
    /// overlapped.
    fn submit(&self, name: &str, options: &str, seconds: &str) {
        let log = self.logs.join(name);
        let script = format!(
            "#!/bin/sh\n{options}\nexec 9>>{}\nflock -n 9 || echo twice >&9\n\
             echo begin $(date +%s%N) >&9\nsleep {seconds}\necho end $(date +%s%N) >&9\n",
            log.display()
        );
        fs::write(self.jobs.dir.join(name), script).expect("drop");
    }

    /// Returns the job's `begin` and `end` entries with their times. Panics if two attempts overlapped.
    fn log(&self, name: &str) -> Vec<(String, Duration)> {
        let text = fs::read_to_string(self.logs.join(name)).unwrap_or_default();
        assert!(!text.contains("twice"), "two attempts of {name} ran at the same time: {text}");
        // Ignore a last line that is only partially written.
        let lines = text.split_inclusive('\n').filter(|line| line.ends_with('\n'));
        let words = lines.map(|line| line.trim().split_once(' ').expect("two words"));
        words.map(|(what, at)| (what.to_owned(), Duration::from_nanos(at.parse().expect("a time")))).collect()
    }

    fn attempts_started(&self, name: &str) -> usize {
        self.log(name).iter().filter(|(what, _)| what == "begin").count()
    }

    fn node(&self, name: &str) -> String {
        status_value(&self.jobs.read(name, "status"), "node").trim_matches('"').to_owned()
    }

    /// Waits for the jobs, and asserts that each succeeded and that its last attempt ran to completion.
    fn assert_all_done(&self, names: &[String]) {
        for name in names {
            assert_eq!(self.jobs.wait(name), "0\n", "{name}: {}", self.jobs.read(name, "status"));
            assert_eq!(self.jobs.status(name, "state"), "\"done\"");
            assert!(self.log(name).last().is_some_and(|(what, _)| what == "end"), "{name}");
        }
    }
}

fn names(count: usize) -> Vec<String> {
    (0..count).map(|n| format!("job-{n}")).collect()
}

#[test]
fn jobs_of_killed_agent_are_rescheduled_immediately() {
    const JOBS: usize = 100;
    let mut daemon = Daemon::with_agents(8);
    let watched = LoggedJobs::of(&daemon);
    let names = names(JOBS);
    names.iter().for_each(|name| watched.submit(name, "", "1"));
    let victim = &daemon.agents()[0];
    let is_its = |name: &&String| watched.log(name).len() == 1 && watched.node(name) == victim.name();
    let mut lost = None;
    wait_for("a job that it runs", || {
        lost = names.iter().find(is_its);
        lost.is_some()
    });
    let lost = lost.expect("a job");
    let killed = SystemTime::now().duration_since(UNIX_EPOCH).expect("time");
    victim.send_signal(Signal::KILL);
    watched.assert_all_done(&names);
    let again = watched.log(lost).into_iter().find(|(what, at)| what == "begin" && *at > killed);
    let (_, again) = again.unwrap_or_else(|| panic!("{lost} had ended: {:?}", watched.log(lost)));
    println!("{JOBS} one-second jobs, one agent of 8 killed: its job runs again after {:?}", again - killed);
    assert!(again - killed < Duration::from_secs(30));
    let nodes: BTreeSet<_> = names.iter().map(|name| watched.node(name)).collect();
    assert!(nodes.len() > 4, "they share the work: {nodes:?}");
    wait_for("the next agent of its name", || victim.pid().is_some());
    daemon.stop();
}

#[test]
fn paused_agent_loses_its_jobs_and_rejoins() {
    let mut daemon = Daemon::with_agents(4);
    let watched = LoggedJobs::of(&daemon);
    // Three jobs on four agents leave one agent free to take over.
    let names = names(3);
    names.iter().for_each(|name| watched.submit(name, "", "4"));
    wait_for("all to run", || names.iter().all(|name| watched.attempts_started(name) == 1));
    let stopped = &daemon.agents()[1];
    let lost = names.iter().find(|name| watched.node(name) == stopped.name()).expect("its job");
    let (pid, began) = (stopped.pid().expect("an agent"), Instant::now());
    stopped.send_signal(Signal::STOP);
    wait_for("its job elsewhere", || watched.attempts_started(lost) == 2);
    println!("the job of a silent agent runs again after {:?}", began.elapsed());
    assert_ne!(watched.node(lost), stopped.name());
    kos_tests::send_signal(pid, Signal::CONT);
    watched.assert_all_done(&names);
    wait_for("the agent", || stopped.pid().is_some());
    let more: Vec<_> = ["a", "b", "c"].map(str::to_owned).into();
    more.iter().for_each(|name| watched.submit(name, "", "0.5"));
    watched.assert_all_done(&more);
    daemon.stop();
}

#[test]
fn a_job_that_must_not_run_twice_is_lost_with_its_agent() {
    let mut daemon = Daemon::with_agents(2);
    let watched = LoggedJobs::of(&daemon);
    watched.submit("once", "#KOS --restart=no", "600");
    wait_for("the job to start", || watched.attempts_started("once") == 1);
    let agents = daemon.agents();
    agents
        .iter()
        .find(|agent| agent.name() == watched.node("once"))
        .expect("its agent")
        .send_signal(Signal::KILL);
    assert_eq!(watched.jobs.wait("once"), "137\n");
    assert_eq!(watched.jobs.status("once", "state"), "\"lost\"");
    assert_eq!(watched.attempts_started("once"), 1);
    daemon.stop();
}

#[test]
fn jobs_of_agents_do_not_notice_that_the_daemon_is_killed_or_replaced() {
    let mut daemon = Daemon::with_agents(4);
    let watched = LoggedJobs::of(&daemon);
    let names = names(12);
    for (n, name) in names.iter().enumerate() {
        // Vary the durations, so that some jobs finish while the daemon is down.
        watched.submit(name, "", ["0.2", "1", "2.5"][n % 3]);
    }
    for round in 0..6 {
        std::thread::sleep(Duration::from_millis(300));
        if round % 2 == 0 { daemon.crash() } else { daemon.upgrade() }
    }
    watched.assert_all_done(&names);
    for name in &names {
        assert_eq!(
            watched.attempts_started(name),
            1,
            "{name} ran once: {}",
            watched.jobs.read(name, "status")
        );
    }
    daemon.stop();
}

/// A job writes a line every 100 ms while the daemon is upgraded, killed and paused. Each line must appear
/// exactly once.
#[test]
fn job_survives_daemon_upgrades_crashes_and_pauses() {
    let daemon = Daemon::supervised(0);
    let jobs = JobsDir::of(&daemon);
    let script = "#!/bin/sh
n=0; until [ -e stop ]; do n=$((n + 1)); echo $n; echo $n >> $KOS_RESULT/lines; sleep 0.1; done\n";
    fs::write(jobs.dir.join("clock"), script).expect("drop");
    let lines = || jobs.read("clock", "stdout").lines().count();
    let await_progress = || {
        let before = lines();
        wait_for("more lines", || lines() > before + 5);
    };
    wait_for("the job to start", || jobs.by_name("clock").join("result/lines").exists());
    for _ in 0..2 {
        daemon.upgrade();
        await_progress();
        daemon.crash();
        await_progress();
    }
    let serving = daemon.serving_pid().expect("a daemon");
    for seconds in [2, 12] {
        kos_tests::send_signal(serving, Signal::STOP);
        std::thread::sleep(Duration::from_secs(seconds));
        kos_tests::send_signal(serving, Signal::CONT);
        await_progress();
    }
    assert_eq!(daemon.serving_pid(), Some(serving));
    // The job must also survive a daemon that is killed while paused, and so cannot notify the agent.
    kos_tests::send_signal(serving, Signal::STOP);
    kos_tests::send_signal(serving, Signal::KILL);
    wait_for("the next daemon", || daemon.serving_pid().is_some_and(|pid| pid != serving));
    fs::write(jobs.by_name("clock").join("work/stop"), "").expect("stop");
    assert_eq!((jobs.wait("clock"), jobs.status("clock", "attempt")), ("0\n".into(), "1".into()));
    for output in [jobs.read("clock", "stdout"), jobs.read("clock", "result/lines")] {
        assert!(output.lines().map(str::parse).eq((1..=output.lines().count()).map(Ok)), "{output}");
    }
}

#[test]
fn a_drained_agent_gets_no_new_jobs() {
    let mut daemon = Daemon::with_agents(2);
    let watched = LoggedJobs::of(&daemon);
    let agents = daemon.agents();
    agents[0].ctl("drain");
    assert_eq!(agents[0].status("state").as_deref(), Some("draining"));
    let some = names(4);
    some.iter().for_each(|name| watched.submit(name, "", "0.1"));
    watched.assert_all_done(&some);
    assert!(some.iter().all(|name| watched.node(name) == agents[1].name()));
    daemon.crash();
    wait_for("the agents", || agents.iter().all(|agent| agent.pid().is_some()));
    assert_eq!(agents[0].status("state").as_deref(), Some("draining"), "over a restart too");
    agents[0].ctl("undrain");
    agents[1].ctl("drain");
    watched.submit("after", "", "0");
    watched.assert_all_done(&["after".to_owned()]);
    assert_eq!(watched.node("after"), agents[0].name());
    daemon.stop();
}

#[test]
fn agents_end_with_the_node_and_their_jobs_with_them() {
    let mut daemon = Daemon::with_agents(2);
    let watched = LoggedJobs::of(&daemon);
    watched.submit("long", "", "654.25");
    wait_for("the job to start", || watched.attempts_started("long") == 1);
    let socket = daemon.state().join("kos.sock").to_string_lossy().into_owned();
    wait_for("its sleep", || is_process_running("654.25"));
    assert!(is_process_running(&socket));
    daemon.stop();
    assert!(!is_process_running("654.25"), "a job is left");
    wait_for("the agents' end", || !is_process_running(&socket));
}

/// A job must not change the attributes of files outside its `--writes` paths, even after a daemon restart.
/// The mount enforces this rule, because the kernel's sandbox only stops the job from opening such files.
#[test]
fn job_changes_attributes_only_of_declared_paths() {
    let daemon = Daemon::with_agents(1);
    let jobs = JobsDir::of(&daemon);
    let mem = daemon.mem();
    for dir in ["one", "two", "other"] {
        fs::create_dir(mem.join(dir)).expect("mkdir");
        fs::write(mem.join(dir).join("file"), "words").expect("write");
    }
    let mem = mem.display();
    let script = format!(
        "#!/bin/bash
#KOS --writes={mem}/one --writes={mem}/two
change() {{ chmod 600 $1; touch -d @0 $1; setfattr -n user.a -v b $1; truncate -s 0 $1; }} 2>/dev/null
change /kos/mem/other/file; change /kos/mem/other; change {mem}/other/file
mv {mem}/one/file {mem}/two/moved && chmod 640 {mem}/two/moved && echo moved
until [ -e {mem}/two/go ]; do sleep 0.1; done
change /kos/mem/other/file; chmod 600 {mem}/two/moved && echo changed
"
    );
    fs::write(jobs.dir.join("narrow"), script).expect("a job");
    let moved = daemon.mem().join("two/moved");
    wait_for("the first half", || fs::metadata(&moved).is_ok_and(|found| found.mode() & 0o777 == 0o640));
    daemon.crash();
    fs::write(daemon.mem().join("two/go"), "").expect("go");
    assert_eq!(jobs.wait("narrow"), "0\n", "{}", jobs.read("narrow", "stderr"));
    assert_eq!(jobs.read("narrow", "stdout"), "moved\nchanged\n", "{}", jobs.read("narrow", "stderr"));
    let other = daemon.mem().join("other");
    assert_eq!(fs::read_to_string(other.join("file")).expect("read"), "words");
    let found = fs::metadata(other.join("file")).expect("stat");
    assert!(found.mode() & 0o777 == 0o644 && found.mtime() > 0, "{found:?}");
    assert_eq!(fs::metadata(&other).expect("stat").mode() & 0o777, 0o755);
    let mut command = std::process::Command::new("getfattr");
    let attributes = command.args(["-d", "-m", "user.a"]).arg(other.join("file")).output().expect("getfattr");
    assert!(attributes.stdout.is_empty(), "{attributes:?}");
    // Processes outside the job are not restricted.
    fs::set_permissions(other.join("file"), fs::Permissions::from_mode(0o600)).expect("chmod");
}

/// An agent becomes idle at the moment at which the leader sends it the next waiting task.
#[test]
fn agent_that_switches_its_version_loses_no_waiting_job() {
    let mut daemon = Daemon::with_agents(1);
    let jobs = JobsDir::of(&daemon);
    let (stop, next) = (daemon.mem().join("stop"), daemon.state().join("next-agent"));
    let cores = std::thread::available_parallelism().expect("cores");
    let script = format!(
        "#!/bin/sh\n#KOS --restart=no --cpus={cores}\necho\nuntil [ -e {} ]; do sleep 0.05; done\n",
        stop.display()
    );
    for round in 0..5 {
        let [running, waiting] = ["running", "waiting"].map(|name| format!("{name}-{round}"));
        fs::write(jobs.dir.join(&running), &script).expect("drop");
        wait_for("the first job", || jobs.read(&running, "stdout") == "\n");
        fs::write(jobs.dir.join(&waiting), &script).expect("drop");
        let agent = daemon.agents()[0].pid().expect("an agent");
        let command = fs::read_to_string(format!("/proc/{agent}/cmdline")).expect("its command line");
        let (_, arguments) = command.trim_end_matches('\0').split_once('\0').expect("arguments");
        fs::write(&next, format!("{}\0{arguments}", kos_tests::binary("fabricd").display())).expect("write");
        fs::write(&stop, "").expect("write");
        assert_eq!(jobs.wait(&waiting), "0\n", "{}", jobs.read(&waiting, "status"));
        wait_for("the switch", || !next.exists());
        fs::remove_file(&stop).expect("remove");
    }
    daemon.stop();
}
