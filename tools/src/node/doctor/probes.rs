//! Runs `probe.sh` on this machine, and as a job on workers.

use super::checks::Probe;
use crate::cli::{Exit, Failure, Outcome};
use crate::jobs::submit::submit;
use crate::jobs::tree::{JobHandle, JobsDir};
use kos_view::status::{StatusFields, unix_seconds};
use serde_json::{Value, json};
use std::fs;
use std::net::SocketAddr;
use std::ops::RangeInclusive;
use std::path::Path;
use std::process::{self, Command};
use std::thread;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

const SHELL: &str = "/bin/sh";
const SCRIPT: &str = include_str!("probe.sh");
/// Prints the accounts that the machine's name service has for the user IDs in its arguments.
const ACCOUNTS_SCRIPT: &str = r#"echo "host $(uname -n)"; timeout 10 getent passwd "$@" | awk -F: '{ print "user", $1, $3; print "owner", $1 }'"#;
/// How long all probe jobs together may take.
pub(super) const TIMEOUT: Duration = Duration::from_secs(20);
const POLL: Duration = Duration::from_millis(50);

/// Returns the shell arguments that run `probe.sh`. The script tests a connection to each of `nodes`, which
/// are the node entries from `sys/status`.
pub(super) fn arguments(nodes: &[Value]) -> Vec<String> {
    let target = |node: &Value| {
        // Skip a standalone node, which has no address.
        let address: SocketAddr = node["addr"].as_str()?.parse().ok()?;
        let only_from = if address.ip().is_loopback() { node["host"].as_str()? } else { "" };
        Some(format!("{},{},{only_from}", address.ip(), address.port()))
    };
    ["-c", SCRIPT, "probe"].map(str::to_owned).into_iter().chain(nodes.iter().filter_map(target)).collect()
}

/// Returns the shell arguments that look up the accounts of `owners`.
pub(super) fn account_arguments(owners: &[u32]) -> Vec<String> {
    ["-c", ACCOUNTS_SCRIPT, "accounts"]
        .map(str::to_owned)
        .into_iter()
        .chain(owners.iter().map(ToString::to_string))
        .collect()
}

pub(super) fn run_locally(arguments: &[String]) -> Outcome<Probe> {
    let output = Command::new(SHELL).args(arguments).output();
    let output = output.map_err(|error| Failure::io("run", Path::new(SHELL), &error))?;
    Ok(Probe(String::from_utf8_lossy(&output.stdout).into_owned()))
}

/// A run of `probe.sh` that has been submitted as a job.
pub(super) struct Submitted {
    job: JobHandle,
    /// The times just before and just after the job was submitted, by this machine's clock.
    submission: RangeInclusive<u64>,
}

pub(super) struct Finished {
    pub(super) probe: Probe,
    /// The times just before and just after the job was submitted, by this machine's clock.
    pub(super) submission: RangeInclusive<u64>,
    /// When the job was submitted, by the leader's clock.
    pub(super) submitted: Option<u64>,
    /// When the job ran, by the leader's clock.
    pub(super) run: Option<RangeInclusive<u64>>,
}

impl Submitted {
    /// Submits `probe.sh` as a job. `label` is the scheduler label that restricts the job to the machine of
    /// `worker`.
    pub(super) fn new(
        tree: &JobsDir,
        worker: &str,
        label: &str,
        (arguments, sandbox): (&[String], &str),
    ) -> Outcome<Self> {
        // The lowest priority keeps the probe from preempting other jobs.
        let spec = json!({
            "command": [SHELL],
            "args": arguments,
            "on": [label],
            "network": true,
            "sandbox": sandbox,
            "env": { kos_kernels::MISSING_FEATURES: "" },
            "priority": 1,
            "time": TIMEOUT.as_secs(),
        });
        let (name, before) = (format!("kos-doctor-{}-{worker}-{sandbox}", process::id()), now());
        let job = submit(tree, Path::new(&name), spec.to_string().as_bytes(), 0o600)?;
        Ok(Self { job, submission: before..=now() })
    }

    /// Waits until the job ends or the deadline passes, and then removes the job. Removing a job cancels it
    /// if it has not finished.
    pub(super) fn finish(self, deadline: Instant, mut on_poll: impl FnMut()) -> Outcome<Finished> {
        let Self { job, submission } = self;
        let mut status = job.status();
        while status.as_ref().is_ok_and(|status| !status.has_ended()) && Instant::now() < deadline {
            on_poll();
            thread::sleep(POLL);
            status = job.status();
        }
        let (stdout, why) = (job.read("stdout"), job.read("why"));
        fs::remove_dir_all(&job.dir).map_err(|error| Failure::io("remove", &job.dir, &error))?;
        let (status, unreadable) = (status?, |error| Failure::io("read the files in", &job.dir, &error));
        if status.display("state") != "done" {
            let failure = Failure::new(explain(&status, &why.map_err(unreadable)?));
            if status.display("reason").contains("allows only signed code") {
                return Err(Failure::new(
                    "sched/policy allows only signed code, and the probe is a shell script",
                ));
            }
            // If this job cannot run, no job can.
            return Err(if status.display("state") == "failed" {
                Failure { exit: Exit::Degraded, ..failure }
            } else {
                failure
            });
        }
        let time = |key| unix_seconds(&status.display(key));
        Ok(Finished {
            probe: Probe(stdout.map_err(unreadable)?),
            submission,
            submitted: time("submitted"),
            run: time("started").zip(time("ended")).map(|(started, ended)| started..=ended),
        })
    }
}

fn explain(status: &StatusFields, why: &str) -> String {
    if status.has_ended() {
        let [state, exit, reason] = ["state", "exit", "reason"].map(|key| status.display(key));
        return format!("the probe job ended with state {state}, exit status {exit}, reason: {reason}");
    }
    let why = why.lines().next().map(|why| format!(" ({why})")).unwrap_or_default();
    format!("the probe job did not finish within {} s{why}; try again when a core is free", TIMEOUT.as_secs())
}

fn now() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_secs())
}
