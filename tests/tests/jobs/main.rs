//! End-to-end tests of the job scheduler through its filesystem interface.
//!
//! A typical test starts its own daemon, submits jobs by writing files to the mount's `jobs` directory, and
//! reads their `status`, `wait` and output files. `JobsDir` wraps that directory. The modules cover submission,
//! lifecycle, queueing, agent failures, services, compute kernels, GPUs and Slurm compatibility.

mod actors;
mod agents;
mod commands;
mod devices;
mod everyday;
mod examples;
mod gpu_programs;
mod gpu_usage;
mod gpus;
mod images;
mod kernels;
mod lifecycle;
mod locality;
mod metrics;
mod oversized;
mod placement;
mod queue;
mod quota_settings;
mod ranks;
mod refusals;
mod servers;
mod services;
mod signed;
mod slurm;
mod slurm_clients;
mod specs;
mod steps;
mod submission;

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::process::{Command, Output};

use kos_tests::{Daemon, JOBS_TREE};

/// How long to wait for a job, in seconds, allowing for a busy machine.
const SECONDS_MAX: &str = "60";

/// Access to the `jobs` directory of a daemon's mount.
struct JobsDir {
    dir: PathBuf,
}

impl JobsDir {
    fn of(daemon: &Daemon) -> Self {
        // Let other users traverse the temporary directory that contains the mount.
        let root = daemon.mount().parent().expect("root").to_path_buf();
        fs::set_permissions(root, fs::Permissions::from_mode(0o755)).expect("chmod");
        Self { dir: daemon.mount().join("jobs") }
    }

    fn by_name(&self, name: &str) -> PathBuf {
        self.dir.join("by-name").join(name)
    }

    /// Waits for the job to finish, and returns the exit status as read from its `wait` file.
    fn wait(&self, name: &str) -> String {
        self.wait_at_most(name, SECONDS_MAX)
    }

    fn wait_at_most(&self, name: &str, seconds: &str) -> String {
        let path = self.by_name(name).join("wait");
        let read = Command::new("timeout").arg(seconds).arg("cat").arg(&path).output().expect("cat");
        assert!(read.status.success(), "{}: {read:?}", path.display());
        String::from_utf8(read.stdout).expect("text")
    }

    fn read(&self, name: &str, file: &str) -> String {
        let path = self.by_name(name).join(file);
        fs::read_to_string(&path).unwrap_or_else(|e| panic!("{}: {e}", path.display()))
    }

    /// Returns the raw value of `key` in the job's `status` file, including any quotes.
    fn status(&self, name: &str, key: &str) -> String {
        status_value(&self.read(name, "status"), key)
    }

    fn why_rejected(&self, name: &str) -> String {
        let path = self.dir.join("rejected").join(format!("{name}.error"));
        fs::read_to_string(&path).unwrap_or_else(|e| panic!("{}: {e}", path.display()))
    }

    /// Returns the sorted entries of the `jobs` directory, except its permanent subdirectories.
    fn listed(&self) -> Vec<String> {
        let entries = fs::read_dir(&self.dir).expect("lists");
        let names = entries.map(|entry| entry.expect("entry").file_name().into_string().expect("text"));
        let mut names: Vec<_> = names.filter(|name| !JOBS_TREE.contains(&name.as_str())).collect();
        names.sort();
        names
    }
}

fn status_value(status: &str, key: &str) -> String {
    let found = status.lines().find_map(|line| line.strip_prefix(key)?.strip_prefix(" = "));
    found.unwrap_or_else(|| panic!("no {key} in {status}")).to_owned()
}

fn sh(script: &str, dir: &std::path::Path) -> Output {
    Command::new("bash").arg("-c").arg(script).current_dir(dir).output().expect("bash")
}

/// Runs a bash script in `dir` with `uid` as user and group ID, and with supplementary groups 5001 and 5002.
fn sh_as(uid: u32, script: &str, dir: &std::path::Path) -> Output {
    let id = uid.to_string();
    Command::new("setpriv")
        .args(["--reuid", &id, "--regid", &id, "--groups", "5001,5002", "bash", "-c", script])
        .current_dir(dir)
        .output()
        .expect("setpriv")
}

/// Returns true if the command line of any other process contains `word`.
fn is_process_running(word: &str) -> bool {
    let own = std::process::id().to_string();
    fs::read_dir("/proc").expect("/proc").flatten().any(|entry| {
        let line = fs::read(entry.path().join("cmdline")).unwrap_or_default();
        entry.file_name() != *own && String::from_utf8_lossy(&line).contains(word)
    })
}
