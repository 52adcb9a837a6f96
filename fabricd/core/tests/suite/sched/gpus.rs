//! Tests of how the scheduler places tasks that need a fraction of a GPU or a particular model.

use kos_core::job::sched::{
    NodeView, SchedAction, SchedRequest, SchedState, SchedTask, SchedulerMemory, SchedulingPolicy, SharedGpu,
    round,
};

use super::world::{node, request};

/// Returns a node with two GPUs. `used[i]` is how much of GPU `i` user 1000 already occupies, in thousandths.
fn gpu_node(used: &[u32]) -> NodeView {
    let shared_gpus =
        (0..).zip(used).map(|(id, &used_milli)| SharedGpu { id, uid: 1000, used_milli }).collect();
    let mut node = NodeView { shared_gpus, ..node("n", 16) };
    node.capacity.gpu_milli = 2000;
    node
}

fn needing(uid: u32, gpu_milli: u32) -> SchedRequest {
    let mut request = SchedRequest { uid, ..request(1, 1, 0) };
    request.need.gpu_milli = gpu_milli;
    request
}

/// Returns the node and the shared GPU of each task that starts.
fn starts(request: &SchedRequest, tasks: u32, nodes: &[NodeView]) -> Vec<(usize, Option<u32>)> {
    let items: Vec<_> =
        (0..tasks).map(|index| SchedTask { request, index, state: SchedState::Queued, ran_ms: 0 }).collect();
    let round = round(&SchedulingPolicy::default(), &mut SchedulerMemory::default(), 0, &items, nodes);
    let starts = round.decisions.iter().map(|decision| match decision.action {
        SchedAction::Start { node } => (node, decision.shared_gpu),
        other => panic!("{other:?}"),
    });
    starts.collect()
}

#[test]
fn fractions_fill_shared_gpus_first() {
    let nodes = [gpu_node(&[]), gpu_node(&[500, 750])];
    assert_eq!(
        starts(&needing(1000, 250), 4, &nodes),
        [(1, Some(1)), (1, Some(0)), (1, Some(0)), (0, Some(0))]
    );
}

#[test]
fn two_free_halves_serve_neither_a_larger_task_nor_another_user() {
    for (uid, milli, count) in [(1000, 500, 2), (1000, 501, 0), (1000, 1000, 0), (1001, 100, 0)] {
        assert_eq!(starts(&needing(uid, milli), 3, &[gpu_node(&[500, 500])]).len(), count, "{uid} {milli}");
    }
}
