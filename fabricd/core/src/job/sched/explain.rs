//! Produces a one-line explanation of why each waiting task is not running.

use alloc::collections::{BTreeMap, BinaryHeap};
use alloc::format;
use alloc::string::String;
use alloc::vec;
use alloc::vec::Vec;
use core::cmp::Reverse;

use kos_types::utc;

use super::accounts::QuotaAccounts;
use super::allocator::NodeAllocator;
use super::forecast::Forecast;
use super::hosts::nodes_on_host;
use super::memory::SchedulerMemory;
use super::policy::SchedulingPolicy;
use super::resources::{ResourceVector, format_gpus};
use super::view::{NodeView, SchedState, SchedTask};
use super::{gang, order};

/// The prefixes that identify messages about unschedulable tasks. A task is unschedulable if none of the
/// current nodes can run it.
const UNSCHEDULABLE_PREFIXES: [&str; 3] = ["there is no node", "it needs a GPU, and no node", "no node "];
/// The ending of the message for a job that is too large for the cluster. The message is used if all of the
/// job's tasks must start together.
const TOO_SMALL: &str = ", and the nodes are too small for that";

/// Returns true if an explanation from [`why`] means that no current node can run the task.
#[must_use]
pub fn is_unschedulable(line: &str) -> bool {
    UNSCHEDULABLE_PREFIXES.iter().any(|begins| line.starts_with(begins)) || line.ends_with(TOO_SMALL)
}

/// Explains why the task `items[at]` is not running. The function `reasons` documents the format.
#[must_use]
pub fn why(
    policy: &SchedulingPolicy,
    memory: &SchedulerMemory,
    now_ms: u64,
    items: &[SchedTask<'_>],
    nodes: &[NodeView],
    at: usize,
) -> Option<String> {
    reasons(policy, memory, now_ms, items, nodes).swap_remove(at)
}

/// Explains why each task is not running. The result has one entry per task, which is `None` for a running
/// task.
///
/// An example is `queued with 3 ahead of it; needs 4 cpus, 2 are free on n1; expected to start in about 40
/// s`. Estimates appear only if the relevant run times are known.
#[must_use]
pub fn reasons(
    policy: &SchedulingPolicy,
    memory: &SchedulerMemory,
    now_ms: u64,
    items: &[SchedTask<'_>],
    nodes: &[NodeView],
) -> Vec<Option<String>> {
    let accounts = QuotaAccounts::new(&policy.quotas, items, nodes);
    let allocator = NodeAllocator::new(policy, now_ms, items, nodes);
    let mut forecast =
        Forecast { now_ms, free: allocator.free.clone(), ends: expected_completions(memory, now_ms, items) };
    let mut tasks = BTreeMap::new();
    items.iter().for_each(|item| *tasks.entry(item.request.job).or_default() += 1);
    let mut reasons = vec![None; items.len()];
    let order = order::order(policy, memory, now_ms, items, nodes);
    let waiting = order.into_iter().filter(|&at| !matches!(items[at].state, SchedState::Running { .. }));
    for (ahead, at) in waiting.enumerate() {
        let item = &items[at];
        let is_suitable = |node: usize| allocator.admits(item.request, node, nodes[node].capacity.amount());
        let is_eligible = |node: usize| match item.state {
            SchedState::Frozen { node: own } => own == node,
            _ => !nodes[node].draining && is_suitable(node),
        };
        let best = (0..nodes.len())
            .filter(|&node| is_eligible(node))
            .max_by_key(|&node| (allocator.free[node], Reverse(node)));
        // Predict this task's start time, if some node can run it. This also adds the task to the forecast,
        // so that the predictions for later tasks account for it.
        let starts_ms = best.and_then(|_| {
            forecast.start(item.missing(), estimated_remaining_ms(memory, now_ms, item), is_eligible)
        });
        let together = if item.request.gang { tasks[&item.request.job] } else { 1 };
        reasons[at] = Some(if item.request.gang && !gang::fits(item.request, together, nodes) {
            format!("its {together} tasks start together{TOO_SMALL}")
        } else if let Some(limit) = accounts.explain(item, together) {
            limit
        } else if let Some((node, until_ms)) = memory.waits_for(item.request.job, now_ms) {
            let until = utc(i64::try_from(until_ms.div_ceil(1000)).unwrap_or(i64::MAX));
            format!("it waits for {node}, which has cached its input data, until {until}Z at the latest")
        } else if let Some(best) = best {
            let shortage = describe_shortage(item.missing(), allocator.free_for(item.request, best));
            let starts_ms = starts_ms.filter(|starts| *starts > now_ms);
            let runs_ms = memory.learned_ms(&item.request.workload);
            explain_queued(
                ahead,
                item,
                &nodes[best].name,
                shortage,
                starts_ms.map(|starts| starts - now_ms),
                runs_ms,
            )
        } else if let Some(node) = (0..nodes.len()).find(|&node| is_suitable(node)) {
            let node = &nodes[node].name;
            let position = queue_position(ahead, item, node);
            format!("{position}; needs {node}, which is in maintenance or draining")
        } else {
            explain_unschedulable(item, nodes)
        });
    }
    reasons
}

fn queue_position(ahead: usize, item: &SchedTask<'_>, node: &str) -> String {
    match (ahead, item.state) {
        (0, SchedState::Frozen { .. }) => format!("frozen on {node}, it is next"),
        (0, _) => "it is next".into(),
        (count, SchedState::Frozen { .. }) => format!("frozen on {node}, with {count} ahead of it"),
        (count, _) => format!("queued with {count} ahead of it"),
    }
}

/// Explains why a task is still queued, although some node is able to run it. The message gives the task's
/// queue position, the resources that it lacks, and time estimates.
fn explain_queued(
    ahead: usize,
    item: &SchedTask<'_>,
    node: &str,
    shortage: Option<String>,
    starts_ms: Option<u64>,
    runs_ms: Option<u64>,
) -> String {
    let mut line = queue_position(ahead, item, node);
    if let Some(shortage) = shortage {
        line += &format!("; {shortage} on {node}");
    }
    if let Some(starts_ms) = starts_ms {
        line += &format!("; expected to start in about {}", format_estimate(starts_ms));
    }
    if let Some(runs_ms) = runs_ms {
        line += &format!("; expected to run for {}", format_estimate(runs_ms));
    }
    line
}

/// Explains why none of the current nodes could run the task, even when idle.
fn explain_unschedulable(item: &SchedTask<'_>, nodes: &[NodeView]) -> String {
    let need = item.request.need.amount();
    let Some(largest) = nodes.iter().max_by_key(|node| node.capacity) else {
        return "there is no node".into();
    };
    // A node's capacity leaves out what paused and ending tasks still hold.
    let is_held_up = |node: &&NodeView| {
        let mut whole = node.capacity.amount();
        for (_, held) in &node.held {
            whole.0.iter_mut().zip(held.amount().0).for_each(|(sum, part)| *sum = sum.saturating_add(part));
        }
        need.fits(&whole) && item.request.constraints.labels.iter().all(|label| node.labels.contains(label))
    };
    let shortage =
        |node: &NodeView| Some((describe_shortage(need, node.capacity.amount())?, node.name.clone()));
    if let Some((shortage, node)) = nodes.iter().filter(is_held_up).find_map(shortage) {
        return format!("it is next; {shortage} on {node}, until a paused or ending job has left");
    }
    if item.request.need.gpu_milli > 0 && nodes.iter().all(|node| node.capacity.gpu_milli == 0) {
        return "it needs a GPU, and no node has one in service".into();
    }
    let is_nowhere = |label: &&String| !nodes.iter().any(|node| node.labels.contains(label));
    if let Some(label) = item.request.constraints.labels.iter().find(is_nowhere) {
        let candidates = nodes_on_host(label, nodes);
        if candidates.len() > 1 {
            let host = label.split_once('=').map_or("", |(_, host)| host);
            return format!(
                "no node is uniquely identified by the name {host}: use {}",
                candidates.join(" or ")
            );
        }
        let ask = if label.starts_with("node=") || label.starts_with("host=") {
            "; if that node should be available, run `kos status` on its machine"
        } else {
            ""
        };
        return format!("no node has the label {label}{ask}");
    }
    match describe_shortage(need, largest.capacity.amount()) {
        Some(shortage) if !nodes.iter().any(|node| need.fits(&node.capacity.amount())) => {
            format!("no node is large enough; {shortage} on {}", largest.name)
        }
        _ => {
            "no node that is large enough can accept it: each is excluded by labels, reservations or `apart`"
                .into()
        }
    }
}

/// Describes a resource shortage: which resource is short, how much is needed, and how much is free. If
/// several resources are short, describes only the first.
fn describe_shortage(need: ResourceVector, free: ResourceVector) -> Option<String> {
    let at = (0..need.0.len()).find(|&at| need.0[at] > free.0[at].max(0))?;
    let (need, free) = (need.0[at], free.0[at].max(0));
    Some(match at {
        1 => format!("needs {} MiB, {} are free", (need + (1 << 20) - 1) >> 20, free >> 20),
        2 => format!("needs {} gpus, {} are free", format_gpus(need), format_gpus(free)),
        3 => format!("needs {need} Mbit/s of bandwidth, {free} are free"),
        _ => format!("needs {need} cpus, {free} are free"),
    })
}

/// Predicts when the running tasks will finish. Each entry is `(end time, node, resources released)`. Tasks
/// without a run-time estimate are left out.
fn expected_completions(
    memory: &SchedulerMemory,
    now_ms: u64,
    items: &[SchedTask<'_>],
) -> BinaryHeap<Reverse<(u64, usize, ResourceVector)>> {
    let end = |item: &SchedTask<'_>| match item.state {
        SchedState::Running { node, .. } => Some(Reverse((
            now_ms + estimated_remaining_ms(memory, now_ms, item)?,
            node,
            item.request.need.amount(),
        ))),
        SchedState::Queued | SchedState::Frozen { .. } => None,
    };
    items.iter().filter_map(end).collect()
}

/// Estimates a task's remaining run time from the average run time of similar tasks. If no average is known,
/// uses the task's time limit instead.
#[must_use]
pub fn estimated_remaining_ms(memory: &SchedulerMemory, now_ms: u64, item: &SchedTask<'_>) -> Option<u64> {
    let total = memory.learned_ms(&item.request.workload).or(item.request.limit_ms)?;
    Some(total.saturating_sub(item.ran_ms + item.ran_since(0, now_ms)))
}

/// Formats a duration for users, rounded up to seconds, minutes or hours.
#[must_use]
pub fn format_estimate(ms: u64) -> String {
    match ms.div_ceil(1000) {
        secs @ 0..100 => format!("{secs} s"),
        secs @ 100..6000 => format!("{} min", secs.div_ceil(60)),
        secs => format!("{} h", secs.div_ceil(3600)),
    }
}
