//! Examples of each decision, and a seeded simulation of one stripe through outages, rebuilds and returns.

use std::collections::BTreeSet;

use kos_types::StripeId;

use super::*;

const CODE: Geometry = Geometry::DEFAULT;

fn on(node: u16, index: u8) -> ShardLocation {
    ShardLocation::on(NodeId(node), (StripeId(1), index))
}

fn cluster(members: usize, silent: &[u16]) -> WorkingPlaces {
    let silent: Vec<_> = silent.iter().copied().map(NodeId).collect();
    WorkingPlaces {
        others: members - silent.len(),
        only_others: true,
        members,
        silent,
        ..WorkingPlaces::default()
    }
}

/// The shards of a placement, without those on `lost` nodes.
fn shards(nodes: [u16; 6], lost: &[u16]) -> Vec<Option<ShardLocation>> {
    (0..).zip(nodes).map(|(index, node)| (!lost.contains(&node)).then(|| on(node, index))).collect()
}

fn is_useless(nodes: [u16; 6], lost: &[u16], live: &WorkingPlaces) -> bool {
    let mut placement = Placement::FIRST;
    (0..).zip(nodes).for_each(|(index, node)| placement.set(index, NodeId(node)));
    is_rebuild_useless(CODE, &placement, &shards(nodes, lost), live)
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
    assert_eq!(decide([1, 2, 3, 1, 2, 3], 4, cluster(4, &[])), Surplus::Free);
    assert_eq!(
        decide([1, 2, 3, 1, 2, 3], 4, cluster(4, &[3])),
        Surplus::Adopt,
        "the placed copy is unreachable"
    );
    assert_eq!(
        decide([1, 2, 3, 1, 2, 3], 4, cluster(4, &[1])),
        Surplus::Keep,
        "other shards are unreachable"
    );
    assert_eq!(decide([1, 2, 1, 1, 2, 2], 3, cluster(3, &[])), Surplus::Adopt, "3+3 survives no loss");
    assert_eq!(decide([1, 2, 1, 1, 2, 2], 2, cluster(3, &[3])), Surplus::Keep, "3+3 while a member is away");
    assert_eq!(decide([1, 2, 1, 1, 2, 2], 2, cluster(2, &[])), Surplus::Free, "two members cannot do better");
}

#[test]
fn rebuild_starts_only_if_it_adds_fault_tolerance() {
    assert!(is_useless([1, 2, 3, 1, 2, 3], &[3], &cluster(3, &[3])));
    assert!(!is_useless([1, 2, 3, 1, 2, 3], &[3], &cluster(4, &[3])));
    assert!(!is_useless([1, 2, 3, 4, 5, 6], &[6], &cluster(6, &[6])), "some pairs may fail afterwards");
    assert!(!is_useless([1, 2, 3, 1, 2, 3], &[3], &cluster(2, &[])), "the node was forgotten");
    let drained = WorkingPlaces { drained: vec![NodeId(3)], ..cluster(3, &[3]) };
    assert!(!is_useless([1, 2, 3, 1, 2, 3], &[3], &drained));
}

type Rule = fn(Geometry, &[Option<ShardLocation>], (u8, ShardLocation), &WorkingPlaces) -> Surplus;

struct Simulation {
    members: u16,
    placed: [u16; 6],
    /// Every shard on a disk: its node and its index.
    stored: BTreeSet<(u16, u8)>,
    away: Vec<u16>,
}

impl Simulation {
    fn live(&self) -> WorkingPlaces {
        cluster(self.members.into(), &self.away)
    }

    /// Whether `kos rescue` could read the stripe from all disks (first entry), and without each node's disk.
    fn recoverable(&self) -> Vec<bool> {
        let without =
            |dead| self.stored.iter().filter(move |(node, _)| *node != dead).map(|(_, index)| index);
        (0..=self.members).map(|dead| without(dead).collect::<BTreeSet<_>>().len() >= CODE.k()).collect()
    }

    /// Rebuilds one missing shard, or moves one from a crowded node. `always` rebuilds as release 0.1.0 does.
    fn repair(&mut self, always: bool) {
        let (live, mut good) = (self.live(), shards(self.placed, &self.away));
        if good.iter().flatten().count() < CODE.k() || !always && is_useless(self.placed, &self.away, &live) {
            return;
        }
        let missing = (0..).zip(&good).find(|(_, spot)| spot.is_none()).map(|(index, _)| index);
        let Some(index) = missing.or_else(|| excess(CODE, &good, &live)) else { return };
        good[usize::from(index)] = None;
        let fits =
            |node: &u16| !self.away.contains(node) && has_room(CODE, &good, &live, on(*node, index).at());
        if let Some(node) = (1..=self.members).find(fits) {
            self.stored.insert((node, index));
            self.placed[usize::from(index)] = node;
        }
    }

    fn compare(&mut self, node: u16, rule: Rule) {
        for index in 0..6 {
            let is_surplus = self.stored.contains(&(node, index)) && self.placed[usize::from(index)] != node;
            if is_surplus && !self.away.contains(&node) {
                match rule(CODE, &shards(self.placed, &[]), (index, on(node, index)), &self.live()) {
                    Surplus::Free => drop(self.stored.remove(&(node, index))),
                    Surplus::Adopt => self.placed[usize::from(index)] = node,
                    Surplus::Keep => {}
                }
            }
        }
    }
}

fn simulate(seed: u64, rule: Rule) -> Result<(), String> {
    let mut state = seed;
    let mut below = |max: u16| {
        state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (state >> 48) as u16 % max
    };
    let members = 3 + below(5);
    let placed = [0, 1, 2, 3, 4, 5].map(|index| index % members + 1);
    let mut sim =
        Simulation { members, placed, stored: placed.into_iter().zip(0..).collect(), away: Vec::new() };
    for step in 0..200 {
        let node = 1 + below(members);
        match below(8) {
            0 if sim.away.len() < 2 && !sim.away.contains(&node) => sim.away.push(node),
            1 => sim.away.retain(|away| *away != node),
            2..=4 => sim.repair(below(2) == 0),
            _ => sim.compare(node, rule),
        }
        if sim.recoverable().contains(&false) {
            return Err(format!("seed {seed}, step {step}: one failure would lose {:?}", sim.stored));
        }
    }
    sim.away.clear();
    for _ in 0..12 {
        sim.repair(false);
        (1..=members).for_each(|node| sim.compare(node, rule));
    }
    if sim.stored.len() == CODE.n() {
        Ok(())
    } else {
        Err(format!("seed {seed}: surplus stays: {:?}", sim.stored))
    }
}

#[test]
fn simulated_stripe_always_survives_the_loss_of_any_disk() {
    (0..300).for_each(|seed| assert_eq!(simulate(seed, decide_surplus), Ok(())));
}

#[test]
fn simulation_finds_planted_faults() {
    let always_frees: Rule = |_, _, _, _| Surplus::Free;
    let never_frees: Rule = |_, _, _, _| Surplus::Keep;
    let ignores_the_spread: Rule = |_, good, _, live| {
        if good.iter().flatten().any(|spot| live.is_silent(spot)) { Surplus::Keep } else { Surplus::Free }
    };
    for (nth, rule) in [always_frees, never_frees, ignores_the_spread].into_iter().enumerate() {
        assert!((0..300).any(|seed| simulate(seed, rule).is_err()), "fault {nth} was not found");
    }
}
