//! Sorts tasks into scheduling order. The order includes preemptible running tasks, which any task ahead of
//! them may displace.

use alloc::vec::Vec;

use super::gang;
use super::memory::Memory;
use super::policy::{Order, Policy};
use super::view::{Item, NodeView, Preempt, State};

/// A task that has been requeued this often is no longer preempted, so that it can eventually finish.
const REQUEUES_MAX: u32 = 3;

/// Returns the indexes of all waiting and preemptible tasks, in the order in which they get resources.
pub(super) fn order(
    policy: &Policy,
    memory: &Memory,
    now_ms: u64,
    items: &[Item<'_>],
    nodes: &[NodeView],
) -> Vec<usize> {
    let turn = |item: &Item<'_>| match &policy.order {
        Order::Fifo | Order::Gang | Order::Fair(_) => (0, 0),
        Order::Priority(terms) => {
            (terms.turn(now_ms, item), u64::from(!matches!(item.state, State::Running { .. })))
        }
        Order::Mlfq(_) => memory.turn(item),
    };
    let stands =
        |item: &Item<'_>| !matches!(item.state, State::Running { .. }) || yields(policy, memory, item);
    let mut order: Vec<_> = (0..)
        .zip(items)
        .filter(|(_, item)| stands(item))
        .map(|(at, item)| (turn(item), item.request.submitted_ms, item.id(), at))
        .collect();
    order.sort_unstable();
    let mut order: Vec<usize> = order.into_iter().map(|(.., at)| at).collect();
    if let Order::Fair(terms) = &policy.order {
        memory.usage.sort(terms, items, nodes, &mut order);
    }
    order
}

/// Returns true if a running task may be preempted.
fn yields(policy: &Policy, memory: &Memory, item: &Item<'_>) -> bool {
    let lets = match (&policy.order, item.request.preempt) {
        (Order::Fifo | Order::Gang | Order::Fair(_), _) | (_, Preempt::Never) => false,
        (Order::Priority(terms), Preempt::Freeze) => terms.preemptive,
        (Order::Priority(terms), Preempt::Requeue) => {
            terms.preemptive && memory.requeued(item) < REQUEUES_MAX
        }
        (Order::Mlfq(_), Preempt::Freeze) => true,
        // The task would restart from the beginning after every quantum.
        (Order::Mlfq(_), Preempt::Requeue) => false,
    };
    // Never preempt a gang's task, because the rest of the gang is useless without it.
    lets && !item.request.gang
}

/// Returns the next time at which a timer, such as an expiring quantum, could change the decisions. `runs[i]`
/// is true if item `i` runs after this round.
pub(super) fn again(
    policy: &Policy,
    memory: &Memory,
    now_ms: u64,
    items: &[Item<'_>],
    runs: &[bool],
) -> Option<u64> {
    if runs.iter().all(|runs| *runs) {
        return None;
    }
    let order = match &policy.order {
        Order::Mlfq(terms) => {
            let running =
                items.iter().zip(runs).filter(|(item, runs)| **runs && yields(policy, memory, item));
            running.map(|(item, _)| memory.quantum_ends(terms, now_ms, item)).min()
        }
        Order::Priority(terms) if terms.aging_ms > 0 => Some(now_ms + terms.aging_ms),
        Order::Priority(_) | Order::Fifo | Order::Gang | Order::Fair(_) => None,
    };
    let others =
        policy.reservations.iter().flat_map(|reservation| [reservation.from_ms, reservation.until_ms]);
    let gangs = items.iter().zip(runs).filter(|(item, runs)| !**runs && gang::is_gang(policy, item));
    let gangs = gangs.map(|(item, _)| gang::holds(policy, item, now_ms).1);
    order.into_iter().chain(others.filter(|at| *at > now_ms)).chain(gangs).min()
}
