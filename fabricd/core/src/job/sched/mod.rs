//! The job scheduler. It decides which task runs on which node, and which tasks are preempted. It also
//! explains why a task is waiting.
//!
//! The scheduler works in *rounds*. Each round computes its decisions from the current tasks and nodes. The
//! scheduler performs no I/O and reads no clock. The state that it keeps between rounds (`SchedulerMemory`)
//! is safe to lose.
//!
//! The main submodules are:
//!
//! - `view` defines the input and output.
//! - `policy` defines the settings.
//! - `order` sorts the tasks.
//! - `pass` assigns cores, memory and GPUs to the sorted tasks.
//! - `allocator` chooses nodes.
//! - `accounts` enforces quotas.
//! - `locality` favors nodes that have cached a task's input.
//! - `backfill` keeps large tasks from starving.
//! - `sim` runs the scheduler on a simulated cluster.

mod accounts;
mod allocator;
mod backfill;
mod explain;
mod fair;
mod forecast;
mod gang;
mod hosts;
mod locality;
mod memory;
mod mlfq;
mod order;
mod pass;
mod policy;
mod priority;
mod racks;
mod reserve;
mod resources;
mod shared_gpus;
pub mod sim;
mod swap;
mod view;

use alloc::vec::Vec;

use locality::LocalityState;

pub use allocator::PlacementStrategy;
pub use explain::{estimated_remaining_ms, format_estimate, is_unschedulable, reasons, why};
pub use fair::FairShare;
pub use gang::min_node_count;
pub use hosts::{add_host_aliases, is_named};
pub use locality::LocalityLookup;
pub use memory::SchedulerMemory;
pub use mlfq::Mlfq;
pub use policy::{QueueOrder, SchedulingPolicy};
pub use priority::PriorityConfig;
pub use reserve::CpuReservation;
pub(crate) use reserve::{NEEDS_END, NEEDS_RESOURCES};
pub use resources::{Resources, WHOLE_GPU, format_gpus};
pub use shared_gpus::SharedGpu;
pub use view::{
    CachedInput, Decision, NodeView, PlacementConstraints, Preempt, Round, SchedAction, SchedRequest,
    SchedState, SchedTask,
};

pub use crate::quotas::{
    DEFAULT_JOB_TYPE, DEFAULT_QUOTAS, MemoryPreset, QuotaOwner, Quotas, with_numeric_ids,
};

/// Runs one scheduling round, ignoring data locality. A round is due when a task is submitted or finishes,
/// when a node joins or leaves, and at the time that the previous round requested.
pub fn round(
    policy: &SchedulingPolicy,
    memory: &mut SchedulerMemory,
    now_ms: u64,
    items: &[SchedTask<'_>],
    nodes: &[NodeView],
) -> Round {
    round_with_locality(policy, memory, now_ms, items, nodes, &|_| Vec::new())
}

/// Runs one scheduling round with data locality: tasks prefer the nodes that have cached their input. The
/// callback `data` reports what each node has cached. See also `round`.
pub fn round_with_locality(
    policy: &SchedulingPolicy,
    memory: &mut SchedulerMemory,
    now_ms: u64,
    items: &[SchedTask<'_>],
    nodes: &[NodeView],
    data: &LocalityLookup<'_>,
) -> Round {
    memory.account(policy, now_ms, items);
    let order = order::order(policy, memory, now_ms, items, nodes);
    let (decisions, waits) =
        pass::run_pass(policy, now_ms, items, nodes, &order, LocalityState::new(data, memory));
    let mut runs: Vec<_> =
        items.iter().map(|item| matches!(item.state, SchedState::Running { .. })).collect();
    for decision in &decisions {
        runs[decision.item] = matches!(decision.action, SchedAction::Start { .. } | SchedAction::Thaw);
    }
    memory.record_round(now_ms, items, nodes, &decisions, &runs);
    let waits_end_ms = waits.iter().map(|(_, wait)| wait.until_ms).min();
    memory.record_waits(now_ms, items, waits);
    let again_ms =
        order::next_round_ms(policy, memory, now_ms, items, &runs).into_iter().chain(waits_end_ms).min();
    Round { decisions, next_round_ms: again_ms }
}
