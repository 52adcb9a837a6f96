//! Tells the scheduler which GPUs are shared or out of service, and logs changes of their health.

use kos_core::job::sched::{NodeView, SharedGpu, WHOLE_GPU};
use kos_kernels::Attempt;

use super::{RunnerState, id};
use crate::jobs::agent_protocol::DeviceStatus;

impl RunnerState {
    /// Adds the state of the GPUs to the scheduler's view of the nodes. `workers` has each node's worker ID.
    pub(super) fn describe_gpus(&self, workers: &[u64], nodes: &mut [NodeView]) {
        for ((job, _), assigned) in &self.runs {
            if let Some(id) = assigned.shared_gpu
                && let Some(node) = workers.iter().position(|&worker| worker == assigned.worker)
            {
                // If the job was removed, keep other tasks off its GPU until the attempt has exited.
                let request = self.active.jobs.get(job).map(|entry| &entry.request);
                let (uid, used_milli) =
                    request.map_or((0, WHOLE_GPU), |request| (request.uid, request.need.gpu_milli));
                SharedGpu { id, uid, used_milli }.add_to(&mut nodes[node].shared_gpus);
            }
        }
        let running = |attempt: &Attempt| {
            self.runs.get(&id(*attempt)).filter(|assigned| assigned.run.attempt == attempt.number)
        };
        for node in nodes.iter_mut().filter(|node| node.capacity.gpu_milli > 0) {
            for out in &self.workers().devices(&node.name).gpus_out {
                let Some(occupant) = out.attempts.iter().find_map(running) else {
                    node.capacity.gpu_milli = node.capacity.gpu_milli.saturating_sub(WHOLE_GPU);
                    continue;
                };
                // A task still occupies this out-of-service GPU, so the scheduler already counts it as taken.
                // If the GPU is shared, mark it as full so that it gets no further tasks.
                if let Some(gpu) = node.shared_gpus.iter_mut().find(|gpu| Some(gpu.id) == occupant.shared_gpu)
                {
                    gpu.used_milli = WHOLE_GPU;
                }
            }
        }
    }

    /// Adds an event for each GPU that has gone out of service or returned.
    pub(super) fn log_gpu_changes(&self, worker: u64, old: &DeviceStatus, new: &DeviceStatus) {
        let Some(worker) = self.workers().get(worker) else { return };
        for out in &new.gpus_out {
            if !old.gpus_out.iter().any(|known| known.minor == out.minor && known.fault == out.fault) {
                self.node.events.add("gpu", &out.describe(&worker.info.name));
            }
        }
        for out in old.gpus_out.iter().filter(|out| new.gpus_out.iter().all(|still| still.minor != out.minor))
        {
            self.node
                .events
                .add("gpu", &format!("GPU {} of {} takes jobs again", out.minor, worker.info.name));
        }
    }
}
