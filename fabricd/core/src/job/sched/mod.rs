//! The job scheduler: decides which task runs on which node and which tasks are preempted, and explains why a
//! task is waiting.
//!
//! Each *round* computes its decisions from the current tasks and nodes. The scheduler performs no I/O and
//! reads no clock, and the state that it keeps between rounds (`Memory`) is safe to lose.
//!
//! `view` defines the input and output. `order` sorts the tasks according to the `policy`, and `walk` then
//! assigns cores, memory and GPUs in that order. It uses `place` to choose nodes, `accounts` to enforce
//! quotas, `data` for data locality, and `backfill` to keep large tasks from starving. `sim` runs the
//! scheduler on a simulated cluster.

mod accounts;
mod backfill;
mod data;
mod fair;
mod forecast;
mod gang;
mod hosts;
mod memory;
mod mlfq;
mod order;
mod place;
mod policy;
mod priority;
mod reserve;
mod resources;
pub mod sim;
mod swap;
mod view;
mod walk;
mod why;

use alloc::vec::Vec;

use data::Data;

pub use data::DataOf;
pub use fair::Fair;
pub use gang::least_nodes;
pub use hosts::name_by_host;
pub use memory::Memory;
pub use mlfq::Mlfq;
pub use place::Placement;
pub use policy::{Order, Policy};
pub use priority::Priority;
pub use reserve::Reservation;
pub(crate) use reserve::{NEEDS_END, NEEDS_RESOURCES};
pub use resources::Resources;
pub use view::{Act, Decision, Held, Item, NodeView, Preempt, Request, Round, State, Wishes};
pub use why::{is_nowhere, left_ms, reasons, span, why};

pub use crate::site::{Owner, PRESETS, Preset, Quotas, USER, with_numbers};

/// Runs one scheduling round, ignoring data locality. A round is due when a task is submitted or finishes,
/// when a node joins or leaves, and at the time that the previous round requested.
pub fn round(
    policy: &Policy,
    memory: &mut Memory,
    now_ms: u64,
    items: &[Item<'_>],
    nodes: &[NodeView],
) -> Round {
    round_near(policy, memory, now_ms, items, nodes, &|_| Vec::new())
}

/// Like `round`, but prefers the nodes that have cached a job's input, as reported by `data`.
pub fn round_near(
    policy: &Policy,
    memory: &mut Memory,
    now_ms: u64,
    items: &[Item<'_>],
    nodes: &[NodeView],
    data: &DataOf<'_>,
) -> Round {
    memory.account(policy, now_ms, items);
    let order = order::order(policy, memory, now_ms, items, nodes);
    let (decisions, waits) = walk::walk(policy, now_ms, items, nodes, &order, Data::new(data, memory));
    let mut runs: Vec<_> = items.iter().map(|item| matches!(item.state, State::Running { .. })).collect();
    for decision in &decisions {
        runs[decision.item] = matches!(decision.act, Act::Start { .. } | Act::Thaw);
    }
    memory.note(now_ms, items, nodes, &decisions, &runs);
    let waits_end_ms = waits.iter().map(|(_, wait)| wait.until_ms).min();
    memory.note_waits(now_ms, items, waits);
    let again_ms = order::again(policy, memory, now_ms, items, &runs).into_iter().chain(waits_end_ms).min();
    Round { decisions, again_ms }
}
