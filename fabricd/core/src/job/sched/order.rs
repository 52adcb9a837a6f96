//! Sorts tasks into the order in which they get resources. The order includes both waiting tasks and
//! preemptible running tasks. A running task can be preempted by any task that sorts before it.

use alloc::vec::Vec;

use super::gang;
use super::memory::SchedulerMemory;
use super::policy::{QueueOrder, SchedulingPolicy};
use super::view::{NodeView, Preempt, SchedState, SchedTask};

/// The maximum number of times that preemption may terminate and requeue a task. After that, the task is no
/// longer preempted, so that it can finish.
const REQUEUES_MAX: u32 = 3;

/// Returns the indexes of all waiting and preemptible tasks, in the order in which they get resources.
pub(super) fn order(
    policy: &SchedulingPolicy,
    memory: &SchedulerMemory,
    now_ms: u64,
    items: &[SchedTask<'_>],
    nodes: &[NodeView],
) -> Vec<usize> {
    let rank = |item: &SchedTask<'_>| match &policy.order {
        QueueOrder::Fifo | QueueOrder::Gang | QueueOrder::Fair(_) => (0, 0),
        QueueOrder::Priority(config) => {
            (config.rank(now_ms, item), u64::from(!matches!(item.state, SchedState::Running { .. })))
        }
        QueueOrder::Mlfq(_) => memory.mlfq_rank(item),
    };
    let competes = |item: &SchedTask<'_>| {
        !matches!(item.state, SchedState::Running { .. }) || is_preemptible(policy, memory, item)
    };
    let mut order: Vec<_> = (0..)
        .zip(items)
        .filter(|(_, item)| competes(item))
        .map(|(at, item)| (rank(item), item.request.submitted_ms, item.id(), at))
        .collect();
    order.sort_unstable();
    let mut order: Vec<usize> = order.into_iter().map(|(.., at)| at).collect();
    if let QueueOrder::Fair(config) = &policy.order {
        memory.usage.sort(config, items, nodes, &mut order);
    }
    order
}

/// Returns true if a running task may be preempted.
fn is_preemptible(policy: &SchedulingPolicy, memory: &SchedulerMemory, item: &SchedTask<'_>) -> bool {
    let policy_allows = match (&policy.order, item.request.preempt) {
        (QueueOrder::Fifo | QueueOrder::Gang | QueueOrder::Fair(_), _) | (_, Preempt::Never) => false,
        (QueueOrder::Priority(config), Preempt::Freeze) => config.preemptive,
        (QueueOrder::Priority(config), Preempt::Requeue) => {
            config.preemptive && memory.requeued(item) < REQUEUES_MAX
        }
        (QueueOrder::Mlfq(_), Preempt::Freeze) => true,
        // Do not preempt this task. With `Requeue`, preemption terminates the task, which loses its progress.
        // Under the feedback-queue policy, that would happen after every time slice.
        (QueueOrder::Mlfq(_), Preempt::Requeue) => false,
    };
    // Never preempt a task of a gang, which is a job whose tasks must run together. The other tasks would be
    // useless without it.
    policy_allows && !item.request.gang
}

/// Returns the time at which the scheduler must run again even if no event occurs. For example, a task's time
/// slice may end then. `runs[i]` is true if task `i` runs after this round.
pub(super) fn next_round_ms(
    policy: &SchedulingPolicy,
    memory: &SchedulerMemory,
    now_ms: u64,
    items: &[SchedTask<'_>],
    runs: &[bool],
) -> Option<u64> {
    if runs.iter().all(|runs| *runs) {
        return None;
    }
    let order = match &policy.order {
        QueueOrder::Mlfq(config) => {
            let running =
                items.iter().zip(runs).filter(|(item, runs)| **runs && is_preemptible(policy, memory, item));
            running.map(|(item, _)| memory.quantum_ends(config, now_ms, item)).min()
        }
        QueueOrder::Priority(config) if config.aging_ms > 0 => Some(now_ms + config.aging_ms),
        QueueOrder::Priority(_) | QueueOrder::Fifo | QueueOrder::Gang | QueueOrder::Fair(_) => None,
    };
    let others =
        policy.reservations.iter().flat_map(|reservation| [reservation.from_ms, reservation.until_ms]);
    let gangs = items.iter().zip(runs).filter(|(item, runs)| !**runs && gang::is_gang(policy, item));
    let gangs = gangs.map(|(item, _)| gang::reservation_phase(policy, item, now_ms).1);
    order.into_iter().chain(others.filter(|at| *at > now_ms)).chain(gangs).min()
}
