//! Builds the `/etc/hosts` entries and environment variables for a distributed job. The job's processes,
//! called *ranks*, use them to find each other.

use std::net::{IpAddr, Ipv4Addr};
use std::path::Path;

use kos_core::job::spec::{Slurm, Spec};
use kos_types::Job;

use super::workers::Worker;

/// The range for `MASTER_PORT`, below the kernel's ephemeral ports. Each attempt of a job uses a different
/// port.
const PORTS: std::ops::Range<u64> = 20_000..32_000;
const PORTS_OF_JOB: u64 = 8;

/// Describes where the processes (ranks) of a distributed job run. Holds each task's address and host name,
/// in task order. Also holds the port on which the ranks first contact each other.
pub(super) struct Ranks {
    members: Vec<(IpAddr, String)>,
    /// The number of ranks that each task runs.
    per_node: u32,
    /// The attempt number. Each attempt has its own port and its own directory for `srun` steps.
    attempt: u32,
    port: u64,
}

impl Ranks {
    /// Describes a job whose ranks run on `workers`, in that order.
    pub(super) fn new(job: &Job, spec: &Spec, attempt: u32, workers: &[Worker]) -> Self {
        // The address at which the other machines reach this machine.
        let local = workers.iter().find_map(|worker| worker.endpoints).map(|(local, _)| local);
        let local = local.unwrap_or(IpAddr::V4(Ipv4Addr::LOCALHOST));
        let part =
            |worker: &Worker| (worker.endpoints.map_or(local, |(_, peer)| peer), worker.host().to_owned());
        let port = (job.id.0 * PORTS_OF_JOB + u64::from(attempt)) % (PORTS.end - PORTS.start);
        Self {
            members: workers.iter().map(part).collect(),
            per_node: spec.per_node.unwrap_or(1),
            attempt,
            port: PORTS.start + port,
        }
    }

    /// Returns an `/etc/hosts` line for each rank.
    pub(super) fn hosts(&self, job: &Job, spec: &Spec) -> Vec<String> {
        let subdomain = spec.ranks.as_ref().and_then(|ranks| ranks.subdomain.as_deref());
        let name = String::from_utf8_lossy(&job.name);
        let namespace =
            spec.kubernetes.as_ref().and_then(|pod| pod.namespace.as_deref()).unwrap_or("default");
        let pod = |rank| {
            subdomain.map(|domain| {
                let pod = format!("{name}-{rank}");
                format!(" {pod}.{domain} {pod} {pod}.{domain}.{namespace}.svc.cluster.local")
            })
        };
        let line = |(rank, (address, host)): (usize, &(IpAddr, String))| {
            format!("{address} {host}{}", pod(rank).unwrap_or_default())
        };
        let ranks =
            self.members.iter().flat_map(|member| std::iter::repeat_n(member, self.per_node as usize));
        ranks.enumerate().map(line).collect()
    }

    /// Sets the variables for a multi-node Slurm script, which starts its own tasks with `srun`.
    pub(super) fn script_variables(&self, slurm: &Slurm, dir: &Path, mut set: impl FnMut(&str, String)) {
        set("KOS_STEPS", dir.join(format!("steps-{}", self.attempt)).to_string_lossy().into_owned());
        if slurm.asks_for_tasks() {
            set("SLURM_NTASKS_PER_NODE", slurm.tasks_per_node().to_string());
        }
        let (most, more) = (slurm.tasks_per_node(), slurm.ntasks() % slurm.nodes());
        let run = |tasks: u32, nodes: u32| {
            if nodes == 1 { tasks.to_string() } else { format!("{tasks}(x{nodes})") }
        };
        let each = match more {
            0 => run(most, slurm.nodes()),
            _ => format!("{},{}", run(most, more), run(most - 1, slurm.nodes() - more)),
        };
        set("SLURM_TASKS_PER_NODE", each);
        self.common(set);
    }

    /// Returns the variables that differ among the ranks of one task. `local` is the rank's index in the task.
    pub(super) fn rank_variables(&self, task: u32, local: u32) -> [(&'static str, u32); 4] {
        let rank = task * self.per_node + local;
        [("RANK", rank), ("SLURM_PROCID", rank), ("LOCAL_RANK", local), ("SLURM_LOCALID", local)]
    }

    /// Sets the PyTorch and Slurm environment variables for the first rank of a task. Each task sees only its own
    /// GPUs. The variables therefore present each task as a separate node, even if several tasks share a machine.
    pub(super) fn variables(&self, job: &Job, task: u32, mut set: impl FnMut(&str, String)) {
        let (count, per_node) = (self.members.len(), self.per_node as usize);
        for (name, value) in self.rank_variables(task, 0) {
            set(name, value.to_string());
        }
        let mut all = |names: &[&str], value: &dyn ToString| {
            names.iter().for_each(|name| set(name, value.to_string()));
        };
        all(&["NODE_RANK", "PET_NODE_RANK", "SLURM_NODEID"], &task);
        all(&["PET_NNODES"], &count);
        all(&["WORLD_SIZE", "SLURM_NTASKS", "SLURM_NPROCS"], &(count * per_node));
        all(&["LOCAL_WORLD_SIZE", "SLURM_NTASKS_PER_NODE"], &per_node);
        all(&["SLURM_TASKS_PER_NODE"], &format!("{per_node}(x{count})"));
        all(&["SLURM_JOB_ID", "SLURM_JOBID"], &job.id.0);
        if let Some((_, host)) = self.members.get(task as usize) {
            all(&["SLURMD_NODENAME"], host);
        }
        self.common(set);
    }

    fn common(&self, mut set: impl FnMut(&str, String)) {
        let mut all = |names: [&str; 2], value: &dyn ToString| {
            names.iter().for_each(|name| set(name, value.to_string()));
        };
        if let Some((address, _)) = self.members.first() {
            all(["MASTER_ADDR", "PET_MASTER_ADDR"], address);
        }
        all(["MASTER_PORT", "PET_MASTER_PORT"], &self.port);
        all(["SLURM_NNODES", "SLURM_JOB_NUM_NODES"], &self.members.len());
        let hosts: Vec<_> = self.members.iter().map(|(_, host)| host.as_str()).collect();
        all(["SLURM_NODELIST", "SLURM_JOB_NODELIST"], &hosts.join(","));
    }
}
