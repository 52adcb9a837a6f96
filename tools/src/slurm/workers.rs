//! The machines that run jobs, as Slurm's commands describe them.

use std::collections::HashMap;
use std::fs;

use serde_json::Value;

use super::error::SlurmResult;
use super::fields::hosts;
use crate::cli::Failure;
use crate::jobs::tree::JobsDir;

/// Slurm's reason for a machine that is down.
const SILENT: &str = "Not responding";

#[derive(Default)]
pub(super) struct Worker {
    pub(super) name: String,
    pub(super) host: String,
    /// The short form of the Slurm state.
    pub(super) state: &'static str,
    pub(super) cores: u64,
    pub(super) cores_used: u64,
    pub(super) mem_bytes: u64,
    pub(super) gpus: u64,
    pub(super) gpus_used: u64,
    /// Why the worker takes no jobs, and since which Unix time if that is known.
    pub(super) reason: Option<(String, Option<i64>)>,
}

impl Worker {
    pub(super) fn is_named(&self, name: &str) -> bool {
        self.name == name || self.host == name || self.host.split('.').next() == Some(name)
    }

    /// Whether `names` contains one of this worker's names. An empty list matches every worker.
    pub(super) fn is_among(&self, names: &[String]) -> bool {
        names.is_empty() || names.iter().any(|name| self.is_named(name))
    }

    pub(super) fn long_state(&self) -> &'static str {
        match self.state {
            "mix" => "mixed",
            "alloc" => "allocated",
            "drain" => "drained",
            "drng" => "draining",
            other => other,
        }
    }
}

/// Returns the connected workers, and the machines that are down.
pub(super) fn all(tree: &JobsDir) -> SlurmResult<Vec<Worker>> {
    let path = tree.dir.join("../sys/status");
    let text = fs::read_to_string(&path).map_err(|e| Failure::io("read", &path, &e))?;
    let status: Value = serde_json::from_str(&text).map_err(|e| format!("error: {}: {e}", path.display()))?;
    let list = |key: &str| status[key].as_array().into_iter().flatten();
    let hosts = hosts(tree);
    let in_maintenance = |machine: &Value| {
        let window = list("maintenance").find(|window| window["machine"] == *machine)?;
        let text = window["reason"].as_str().filter(|text| !text.is_empty()).unwrap_or("maintenance");
        Some((text.to_owned(), window["since"].as_i64()))
    };
    let with_reason = |entry: &Value| {
        let worker = connected(entry, &hosts);
        Worker { reason: in_maintenance(&entry["machine"]).or(worker.reason), ..worker }
    };
    let mut workers: Vec<_> = list("workers").map(with_reason).collect();
    for node in list("nodes").filter(|node| node["state"] == "down") {
        let name = format!("node-{}", node["id"]);
        let host = node["host"].as_str().filter(|host| !host.is_empty()).unwrap_or(&name).to_owned();
        if !workers.iter().any(|worker| worker.name == name || worker.host == host) {
            let reason = in_maintenance(&name.as_str().into())
                .or_else(|| Some((SILENT.to_owned(), node["away"]["since"].as_i64())));
            workers.push(Worker { name, host, state: "down", reason, ..Worker::default() });
        }
    }
    Ok(workers)
}

fn connected(worker: &Value, hosts: &HashMap<String, String>) -> Worker {
    let number = |key: &str| worker[key].as_u64().unwrap_or(0);
    let (cores, cores_used) = (number("slots"), number("slots_used"));
    let state = match worker["state"].as_str() {
        Some("up") if cores_used == 0 => "idle",
        Some("up") if cores_used < cores => "mix",
        Some("up") => "alloc",
        Some("draining") if cores_used > 0 => "drng",
        Some("draining") => "drain",
        _ => "down",
    };
    let name = worker["name"].as_str().unwrap_or_default().to_owned();
    let (host, [mem_bytes, gpus, gpus_used]) =
        (hosts.get(&name).unwrap_or(&name).clone(), ["memory_bytes", "gpus", "gpus_used"].map(number));
    let reason = match state {
        "drain" | "drng" => Some(("drained or stopping".to_owned(), None)),
        "down" => Some((SILENT.to_owned(), None)),
        _ => None,
    };
    Worker { name, host, state, cores, cores_used, mem_bytes, gpus, gpus_used, reason }
}
