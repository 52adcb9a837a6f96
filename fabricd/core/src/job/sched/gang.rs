//! Gangs: jobs whose tasks start together or not at all.

use alloc::collections::BTreeMap;
use alloc::vec::Vec;

use kos_types::JobId;

use super::accounts::QuotaAccounts;
use super::policy::{QueueOrder, SchedulingPolicy};
use super::view::{NodeView, SchedRequest, SchedState, SchedTask};

/// The state of each gang, which is a job whose tasks must start together. The value is a pair:
///
/// - the indexes of the job's queued tasks;
/// - whether any task of the job is already on a node.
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
    // Decide which jobs to treat as gangs. A gang is a job whose tasks all start together.
    //
    // Under the `gang` policy, every job is a gang by default. But a gang that exceeds the cluster's capacity
    // or a quota could never start. Let such a job start its tasks one by one, unless the job file itself
    // asks for a gang.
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

/// Returns the smallest number of nodes across which a large job can be split. Returns `None` if the job fits
/// on one node, or if it does not fit however it is split.
///
/// The callback `of` takes a number of nodes, and returns what the job would need on each node.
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

/// Returns whether a waiting gang may reserve nodes now, and the time at which that answer changes. A gang is
/// a job whose tasks must start together.
///
/// A waiting gang alternates between two phases, each `gang_timeout_ms` long. In the first, it reserves
/// nodes. In the second, it leaves them to other tasks. A gang therefore cannot block the cluster forever.
pub(super) fn reservation_phase(policy: &SchedulingPolicy, item: &SchedTask<'_>, now_ms: u64) -> (bool, u64) {
    let timeout_ms = policy.gang_timeout_ms.max(1);
    let turns = now_ms.saturating_sub(item.request.submitted_ms) / timeout_ms;
    (
        turns.is_multiple_of(2),
        item.request.submitted_ms.saturating_add((turns + 1).saturating_mul(timeout_ms)),
    )
}
