//! Tests the safety rules on hand-written examples. The rules decide whether a stripe is at avoidable risk,
//! what to do with extra copies of shards, and when to postpone a rebuild.

mod simulation;

use kos_types::StripeId;

use super::*;

const CODE: Geometry = Geometry::DEFAULT;

fn on(node: u16, index: u8) -> ShardLocation {
    ShardLocation::remote(NodeId(node), (StripeId(1), index))
}

fn cluster(members: usize, unreachable: &[u16]) -> PlacementView {
    let unreachable: Vec<_> = unreachable.iter().copied().map(NodeId).collect();
    let working = members - unreachable.len();
    PlacementView { members, unreachable, ..PlacementView::of_machines(working) }
}

/// Returns the location of each shard, where shard `i` is on `nodes[i]`. Shards on the `lost` nodes are
/// `None`.
fn shards(nodes: [u16; 6], lost: &[u16]) -> Vec<Option<ShardLocation>> {
    (0..).zip(nodes).map(|(index, node)| (!lost.contains(&node)).then(|| on(node, index))).collect()
}

fn placement(nodes: [u16; 6]) -> Placement {
    let mut placement = Placement::FIRST;
    (0..).zip(nodes).for_each(|(index, node)| placement.set(index, NodeId(node)));
    placement
}

fn is_useless(nodes: [u16; 6], lost: &[u16], live: &PlacementView) -> bool {
    is_rebuild_useless(CODE, &placement(nodes), &shards(nodes, lost), live)
}

#[test]
fn a_stripe_is_exposed_by_crowded_missing_or_unreachable_shards() {
    let even = [1, 2, 3, 1, 2, 3];
    let is_exposed = |nodes, lost, live| is_needlessly_exposed(CODE, &shards(nodes, lost), &live);
    assert!(!is_exposed(even, &[], cluster(3, &[])));
    assert!(is_exposed([1, 2, 1, 2, 1, 2], &[], cluster(3, &[])));
    assert!(is_exposed(even, &[3], cluster(3, &[])));
    assert!(is_exposed(even, &[], cluster(3, &[3])));
    assert!(!is_exposed([1, 2, 3, 4, 5, 6], &[6], cluster(6, &[])));
    assert!(!is_exposed([1, 2, 1, 2, 1, 2], &[], cluster(2, &[])), "two nodes cannot do better");
}

#[test]
fn surplus_is_freed_only_with_full_redundancy() {
    let decide = |nodes, node, live| decide_surplus(CODE, &shards(nodes, &[]), (2, on(node, 2)), &live);
    assert_eq!(decide([1, 2, 3, 1, 2, 3], 4, cluster(4, &[])), SurplusDecision::Free);
    assert_eq!(
        decide([1, 2, 3, 1, 2, 3], 4, cluster(4, &[3])),
        SurplusDecision::Adopt,
        "the placed copy is unreachable"
    );
    assert_eq!(
        decide([1, 2, 3, 1, 2, 3], 4, cluster(4, &[1])),
        SurplusDecision::Keep,
        "other shards are unreachable"
    );
    assert_eq!(
        decide([1, 2, 1, 1, 2, 2], 3, cluster(3, &[])),
        SurplusDecision::Adopt,
        "3+3 survives no loss"
    );
    assert_eq!(
        decide([1, 2, 1, 1, 2, 2], 2, cluster(3, &[3])),
        SurplusDecision::Keep,
        "3+3 while a member is away"
    );
    assert_eq!(
        decide([1, 2, 1, 1, 2, 2], 2, cluster(2, &[])),
        SurplusDecision::Free,
        "two members cannot do better"
    );
}

#[test]
fn surplus_stays_on_an_emptier_machine_and_leaves_a_drained_one() {
    use kos_core::placement::Machine;
    let decide = |free: [u64; 4]| {
        let (mut live, good) = (cluster(4, &[]), shards([1, 2, 3, 1, 2, 3], &[]));
        let machines = live.pool.machines().iter().zip(free);
        live.pool = machines.map(|(machine, free)| Machine { free, total: 100, ..*machine }).collect();
        decide_surplus(CODE, &good, (2, on(4, 2)), &live)
    };
    assert_eq!(
        [[50, 50, 30, 60], [50, 50, 60, 30]].map(decide),
        [SurplusDecision::Adopt, SurplusDecision::Free]
    );
    let live = PlacementView { drained: vec![NodeId(7)], ..cluster(6, &[]) };
    let decision = decide_surplus(CODE, &shards([1, 2, 3, 4, 5, 5], &[]), (5, on(7, 5)), &live);
    assert_eq!(decision, SurplusDecision::Free, "machine 6 is full, which must not block the drain");
}

#[test]
fn moved_shard_of_a_lost_stripe_is_freed_only_on_a_draining_node() {
    let live = PlacementView { drained: vec![NodeId(4)], members: 4, ..cluster(3, &[]) };
    let decide = |lost, index, node| {
        decide_surplus(CODE, &shards([1, 2, 3, 1, 2, 3], lost), (index, on(node, index)), &live)
    };
    assert_eq!(decide(&[1, 2], 2, 4), SurplusDecision::Free);
    assert_eq!(decide(&[1, 2], 2, 1), SurplusDecision::Keep);
    assert_eq!(decide(&[1, 2], 0, 4), SurplusDecision::Adopt, "it is the only copy");
    assert_eq!(decide(&[1], 2, 4), SurplusDecision::Keep, "the stripe can be rebuilt");
}

#[test]
fn rebuild_starts_only_if_it_adds_fault_tolerance() {
    assert!(is_useless([1, 2, 3, 1, 2, 3], &[3], &cluster(3, &[3])));
    assert!(!is_useless([1, 2, 3, 1, 2, 3], &[3], &cluster(4, &[3])));
    assert!(!is_useless([1, 2, 3, 4, 5, 6], &[6], &cluster(6, &[6])), "some pairs may fail afterwards");
    assert!(!is_useless([1, 2, 3, 1, 2, 3], &[3], &cluster(2, &[])), "the node was forgotten");
    let drained = PlacementView { drained: vec![NodeId(3)], ..cluster(3, &[3]) };
    assert!(!is_useless([1, 2, 3, 1, 2, 3], &[3], &drained));
}

#[test]
fn recoding_is_urgent_unless_it_only_saves_space() {
    let wide = Policy::default();
    let narrow = Policy { geometry: Geometry::FOR_TWO_DIRS, ..wide };
    assert!(!is_recoding_urgent(wide, wide, 2) && !is_recoding_urgent(narrow, wide, 3));
    assert!(is_recoding_urgent(wide, narrow, 2));
    assert!(is_recoding_urgent(Policy { class: Class::Scratch, ..wide }, wide, 3));
    assert!(is_recoding_urgent(Policy { geometry: Geometry::new(4, 0).expect("a code"), ..wide }, wide, 1));
}
