//! The messages between `kos bench` and its jobs. They are files in the run's private directory on kosfs, so
//! they need no open port.
//!
//! Each job first writes a [`Hello`] as its reply to step 0. The command then writes one [`Step`] at a time,
//! and waits for a [`Reply`] from each job that has a task in it.

use super::tcp::Server;
use super::workloads::{Sample, Task};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};

/// The command locks this file for as long as it runs.
pub(super) const LOCK: &str = "lock";
/// How often to look for a message. The machines start a step within about this time of each other.
pub(super) const POLL: Duration = Duration::from_millis(10);
/// How often each side checks that the other still runs. A check is a request to the leader.
pub(super) const LIVENESS_INTERVAL: Duration = Duration::from_secs(1);

/// The tasks of one measurement, by worker number.
pub(super) type Step = BTreeMap<usize, Task>;
pub(super) type Reply = Result<Sample, String>;

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Hello {
    pub(super) machine: Machine,
    pub(super) server: Result<Server, String>,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Machine {
    pub(super) host: String,
    pub(super) version: String,
    pub(super) kernel: String,
    pub(super) processor: String,
    pub(super) cores: usize,
}

pub(super) fn step_path(dir: &Path, step: u64) -> PathBuf {
    dir.join(format!("step-{step}"))
}

pub(super) fn reply_path(dir: &Path, step: u64, worker: usize) -> PathBuf {
    dir.join(format!("reply-{step}-{worker}"))
}

/// Writes a message so that it appears all at once.
pub(super) fn send(path: &Path, message: &impl Serialize) -> io::Result<()> {
    let partial = path.with_extension("part");
    fs::write(&partial, serde_json::to_vec(message)?)?;
    fs::rename(partial, path)
}

/// Returns `None` if the message has not been sent yet.
pub(super) fn receive<T: DeserializeOwned>(path: &Path) -> io::Result<Option<T>> {
    match fs::read(path) {
        Ok(bytes) => Ok(Some(serde_json::from_slice(&bytes)?)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}
