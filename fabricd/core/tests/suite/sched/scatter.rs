//! Tests that the instances of a service and the tasks of a distributed job are spread evenly across nodes.

use kos_core::job::sched::{
    PlacementStrategy, SchedAction, SchedState, SchedTask, SchedulerMemory, SchedulingPolicy, round,
};

use super::world::{node, request};

#[test]
fn scattered_tasks_are_balanced_under_any_placement() {
    for (cpus, placement) in [(0, PlacementStrategy::Spread), (1, PlacementStrategy::Pack)] {
        let mut wanted = request(1, cpus, 0);
        wanted.constraints.scatter = true;
        let state = |index| {
            if index == 0 { SchedState::Running { node: 1, since_ms: 0 } } else { SchedState::Queued }
        };
        let items: Vec<_> = (0..6)
            .map(|index| SchedTask { request: &wanted, index, state: state(index), ran_ms: 0 })
            .collect();
        let (policy, nodes) = (
            SchedulingPolicy { placement, ..SchedulingPolicy::default() },
            ["a", "b", "c"].map(|name| node(name, 8)),
        );
        let mut counts = [0, 1, 0];
        for decision in round(&policy, &mut SchedulerMemory::default(), 0, &items, &nodes).decisions {
            let SchedAction::Start { node } = decision.action else { panic!("{decision:?}") };
            counts[node] += 1;
        }
        assert_eq!(counts, [2; 3], "{placement:?}");
    }
}

#[test]
fn ranks_are_balanced_on_the_nodes_that_they_need() {
    let mut wanted = request(1, 1, 0);
    (wanted.gang, wanted.constraints.together) = (true, vec![wanted.name.clone()]);
    for (cores, expected) in
        [([5, 5, 5], [0, 0, 0, 1, 1, 1]), ([5, 2, 2], [0, 0, 0, 0, 1, 1]), ([8, 8, 8], [0; 6])]
    {
        let items: Vec<_> = (0..6)
            .map(|index| SchedTask { request: &wanted, index, state: SchedState::Queued, ran_ms: 0 })
            .collect();
        let nodes = [node("a", cores[0]), node("b", cores[1]), node("c", cores[2])];
        let decisions =
            round(&SchedulingPolicy::default(), &mut SchedulerMemory::default(), 0, &items, &nodes).decisions;
        let expected = expected.map(|node| SchedAction::Start { node }).into_iter().enumerate();
        assert!(
            decisions.iter().map(|decision| (decision.item, decision.action)).eq(expected),
            "{decisions:?}"
        );
    }
}
