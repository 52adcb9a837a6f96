//! Gangs: jobs whose tasks start together or not at all.

use alloc::collections::BTreeMap;
use alloc::vec::Vec;

use kos_types::JobId;

use super::accounts::QuotaAccounts;
use super::policy::{QueueOrder, SchedulingPolicy};
use super::view::{NodeView, SchedRequest, SchedState, SchedTask};

/// The gangs, which are jobs whose tasks must start together. Each value has the indexes of the job's queued
/// tasks, and a flag. The flag is true if any task of the job is already on a node.
pub(super) type Gangs = BTreeMap<JobId, (Vec<usize>, bool)>;

pub(super) fn is_gang(policy: &SchedulingPolicy, item: &SchedTask<'_>) -> bool {
    item.request.gang || policy.order == QueueOrder::Gang
}

pub(super) fn gangs(
    policy: &SchedulingPolicy,
    items: &[SchedTask<'_>],
    nodes: &[NodeView],
    accounts: &QuotaAccounts<'_>,
) -> Gangs {
    let mut gangs = Gangs::new();
    for (at, item) in (0..).zip(items).filter(|(_, item)| is_gang(policy, item)) {
        let (waiting, begun) = gangs.entry(item.request.job).or_default();
        match item.state {
            SchedState::Queued => waiting.push(at),
            SchedState::Running { .. } | SchedState::Frozen { .. } => *begun = true,
        }
    }
    // Under the `gang` policy, all tasks of a job start together. A job that exceeds the cluster's capacity
    // or its owner's quota could then never start. Start the tasks of such a job individually, unless its job
    // file explicitly requires them to start together.
    let stays = |waiting: &[usize]| match waiting {
        [] | [_] => true,
        [first, ..] => {
            let request = items[*first].request;
            request.gang
                || fits(request, waiting.len(), nodes) && accounts.could_ever_allow(request, waiting.len())
        }
    };
    gangs.retain(|_, (waiting, _)| stays(waiting));
    gangs
}

/// Returns true if the nodes, when idle, could run the given number of the job's tasks at the same time.
pub(super) fn fits(request: &SchedRequest, tasks: usize, nodes: &[NodeView]) -> bool {
    let need = request.need.amount();
    nodes.iter().map(|node| need.times_in(&node.capacity.amount())).sum::<usize>() >= tasks
}

/// Returns the smallest number of nodes across which a job must be split in order to fit. Returns `None` if
/// one node is enough, or if no split fits. The callback `of` takes a number of nodes, and returns what the
/// job would need on each of them.
pub fn min_node_count(of: impl Fn(u32) -> Option<SchedRequest>, nodes: &[NodeView]) -> Option<u32> {
    (1..)
        .zip(nodes)
        .map(|(count, _)| count)
        .find(|&count| {
            let Some(request) = of(count) else { return false };
            let could = |node: &&NodeView| {
                let has_labels = request.constraints.labels.iter().all(|label| node.labels.contains(label));
                !node.draining && has_labels && request.need.amount().fits(&node.capacity.amount())
            };
            nodes.iter().filter(could).count() >= count as usize
        })
        .filter(|&count| count > 1)
}

/// Returns whether a waiting gang (tasks that must start together) may currently reserve nodes, and the time
/// at which the answer changes.
///
/// A gang reserves nodes for `gang_timeout_ms`, then leaves them to other tasks for the same time, and so on.
/// This keeps a gang from blocking the cluster forever.
pub(super) fn reservation_phase(policy: &SchedulingPolicy, item: &SchedTask<'_>, now_ms: u64) -> (bool, u64) {
    let timeout_ms = policy.gang_timeout_ms.max(1);
    let turns = now_ms.saturating_sub(item.request.submitted_ms) / timeout_ms;
    (
        turns.is_multiple_of(2),
        item.request.submitted_ms.saturating_add((turns + 1).saturating_mul(timeout_ms)),
    )
}
