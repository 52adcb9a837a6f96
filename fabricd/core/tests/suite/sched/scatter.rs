//! Tests that `scatter` distributes a job's tasks evenly across all nodes.

use kos_core::job::sched::{Act, Item, Memory, Placement, Policy, State, round};

use super::world::{node, request};

#[test]
fn they_go_where_the_fewest_of_them_are_whatever_they_need() {
    for (cpus, placement) in [(0, Placement::Spread), (1, Placement::Pack)] {
        let mut wanted = request(1, cpus, 0);
        wanted.wishes.scatter = true;
        let state = |index| if index == 0 { State::Running { node: 1, since_ms: 0 } } else { State::Queued };
        let items: Vec<_> =
            (0..6).map(|index| Item { request: &wanted, index, state: state(index), ran_ms: 0 }).collect();
        let (policy, nodes) =
            (Policy { placement, ..Policy::default() }, ["a", "b", "c"].map(|name| node(name, 8)));
        let mut counts = [0, 1, 0];
        for decision in round(&policy, &mut Memory::default(), 0, &items, &nodes).decisions {
            let Act::Start { node } = decision.act else { panic!("{decision:?}") };
            counts[node] += 1;
        }
        assert_eq!(counts, [2; 3], "{placement:?}");
    }
}
