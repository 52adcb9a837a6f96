//! A seeded simulation of one stripe, in which nodes fail and come back and shards are rebuilt. It checks the
//! real safety rules. It also runs deliberately broken rules, to confirm that the checks catch them.

use std::collections::BTreeSet;

use super::*;

const SEEDS: u64 = 300;

type SurplusRule =
    fn(Geometry, &[Option<ShardLocation>], (u8, ShardLocation), &PlacementView) -> SurplusDecision;
type RebuildRule = fn(Geometry, &Placement, &[Option<ShardLocation>], &PlacementView) -> bool;

/// The functions under test. They decide what to do with an extra copy of a shard, and whether to postpone a
/// rebuild.
#[derive(Clone, Copy)]
struct Rules {
    surplus: SurplusRule,
    is_rebuild_useless: RebuildRule,
}

const SHIPPED: Rules = Rules { surplus: decide_surplus, is_rebuild_useless };

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Violation {
    /// `kos rescue` could not read the stripe after the loss of one disk.
    OneFailureLosesStripe,
    /// A shard was freed while the stripe still needed it for redundancy. The stripe's shards on reachable
    /// nodes were not enough to survive one more node failure.
    FreedWithoutRedundancy,
    /// A rebuild started although it adds no fault tolerance.
    UselessRebuild,
    /// A rebuild was postponed although it would add fault tolerance.
    UsefulRebuildPostponed,
    /// An unreferenced extra copy of a shard remains after all nodes have returned.
    SurplusStays,
}

#[derive(Clone)]
struct Simulation {
    rules: Rules,
    members: u16,
    placed: [u16; 6],
    /// All shards that exist on any disk, each as (node, shard index).
    stored: BTreeSet<(u16, u8)>,
    down: Vec<u16>,
}

impl Simulation {
    fn live(&self) -> PlacementView {
        cluster(self.members.into(), &self.down)
    }

    /// Whether `kos rescue` could still read the stripe if any one more node lost its disk. `lost` lists the
    /// nodes whose disks are already gone.
    fn survives_one_more(&self, lost: &[u16]) -> bool {
        (1..=self.members).all(|dead| {
            let left = self.stored.iter().filter(|(node, _)| *node != dead && !lost.contains(node));
            left.map(|(_, index)| index).collect::<BTreeSet<_>>().len() >= CODE.k()
        })
    }

    /// Whether the stripe would be readable after further node failures. `failed` is a bit mask of the nodes
    /// that fail, in addition to those already down. Unreferenced copies of shards do not count.
    fn is_readable(&self, failed: u32) -> bool {
        let is_left = |node: &&u16| !self.down.contains(node) && failed & (1 << **node) == 0;
        self.placed.iter().filter(is_left).count() >= CODE.k()
    }

    /// Whether a complete rebuild would add fault tolerance. This rebuilds a clone of the stripe, and
    /// compares the clone with the original under every combination of further node failures.
    fn rebuild_adds_tolerance(&self) -> bool {
        let mut rebuilt = self.clone();
        (0..CODE.m()).for_each(|_| rebuilt.move_shard());
        (0..2 << self.members).any(|failed| rebuilt.is_readable(failed) && !self.is_readable(failed))
    }

    /// Places one shard on the node that has the fewest shards. If a shard is missing, that shard is rebuilt
    /// there. Otherwise a shard is moved there from a node that has too many.
    fn move_shard(&mut self) {
        let (live, mut good) = (self.live(), shards(self.placed, &self.down));
        let missing = (0..).zip(&good).find(|(_, location)| location.is_none()).map(|(index, _)| index);
        let Some(index) = missing.or_else(|| excess(CODE, &good, &live)) else { return };
        good[usize::from(index)] = None;
        let fits = |node: &u16| {
            !self.down.contains(node) && can_place(CODE, &good, &live, on(*node, index).destination())
        };
        let held = |node: &u16| live.shards_in_domain(&good, on(*node, index).destination());
        if let Some(node) = (1..=self.members).filter(fits).min_by_key(held) {
            self.stored.insert((node, index));
            self.placed[usize::from(index)] = node;
        }
    }

    /// Performs one repair step, unless the rules under test postpone it. Setting the argument `always`
    /// forces the step to run. That simulates release 0.1.0, which never postpones a repair.
    fn repair(&mut self, always: bool) -> Result<(), Violation> {
        if !self.is_readable(0) {
            return Ok(());
        }
        if !always && self.placed.iter().any(|node| self.down.contains(node)) {
            let good = shards(self.placed, &self.down);
            let is_postponed =
                (self.rules.is_rebuild_useless)(CODE, &placement(self.placed), &good, &self.live());
            match (is_postponed, self.rebuild_adds_tolerance()) {
                (true, true) => return Err(Violation::UsefulRebuildPostponed),
                (false, false) => return Err(Violation::UselessRebuild),
                (true, false) => return Ok(()),
                (false, true) => {}
            }
        }
        self.move_shard();
        Ok(())
    }

    /// Frees, uses or keeps each unreferenced shard on `node`, as the rule under test decides.
    fn reconcile(&mut self, node: u16) -> Result<(), Violation> {
        for index in 0..6 {
            let is_surplus = self.stored.contains(&(node, index)) && self.placed[usize::from(index)] != node;
            if !is_surplus || self.down.contains(&node) {
                continue;
            }
            match (self.rules.surplus)(
                CODE,
                &shards(self.placed, &[]),
                (index, on(node, index)),
                &self.live(),
            ) {
                SurplusDecision::Free => {
                    self.stored.remove(&(node, index));
                    if !self.survives_one_more(&[]) {
                        return Err(Violation::OneFailureLosesStripe);
                    }
                    if !self.survives_one_more(&self.down) {
                        return Err(Violation::FreedWithoutRedundancy);
                    }
                }
                SurplusDecision::Adopt => self.placed[usize::from(index)] = node,
                SurplusDecision::Keep => {}
            }
        }
        Ok(())
    }
}

fn simulate(seed: u64, rules: Rules) -> Result<(), Violation> {
    let mut state = seed;
    let mut below = |max: u16| {
        state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (state >> 48) as u16 % max
    };
    let members = 3 + below(5);
    let placed = [0, 1, 2, 3, 4, 5].map(|index| index % members + 1);
    let stored = placed.into_iter().zip(0..).collect();
    let mut sim = Simulation { rules, members, placed, stored, down: Vec::new() };
    for _ in 0..200 {
        let node = 1 + below(members);
        match below(8) {
            0 if sim.down.len() < 2 && !sim.down.contains(&node) => sim.down.push(node),
            1 => sim.down.retain(|down| *down != node),
            2..=4 => sim.repair(below(2) == 0)?,
            _ => sim.reconcile(node)?,
        }
    }
    sim.down.clear();
    for _ in 0..12 {
        sim.repair(false)?;
        (1..=members).try_for_each(|node| sim.reconcile(node))?;
    }
    if sim.stored.len() == CODE.n() { Ok(()) } else { Err(Violation::SurplusStays) }
}

#[track_caller]
fn assert_found(violation: Violation, rules: Rules) {
    assert!((0..SEEDS).any(|seed| simulate(seed, rules) == Err(violation)), "no seed shows {violation:?}");
}

#[test]
fn simulated_stripe_always_survives_the_loss_of_any_disk() {
    (0..SEEDS).for_each(|seed| assert_eq!(simulate(seed, SHIPPED), Ok(()), "seed {seed}"));
}

#[test]
fn simulation_finds_planted_faults_in_freeing() {
    let always_frees: SurplusRule = |_, _, _, _| SurplusDecision::Free;
    let never_frees: SurplusRule = |_, _, _, _| SurplusDecision::Keep;
    let ignores_the_spread: SurplusRule = |_, good, _, live| {
        if good.iter().flatten().any(|location| live.is_unreachable(location)) {
            SurplusDecision::Keep
        } else {
            SurplusDecision::Free
        }
    };
    let ignores_outages: SurplusRule =
        |code, good, surplus, live| decide_surplus(code, good, surplus, &cluster(live.members, &[]));
    assert_found(Violation::OneFailureLosesStripe, Rules { surplus: always_frees, ..SHIPPED });
    assert_found(Violation::OneFailureLosesStripe, Rules { surplus: ignores_the_spread, ..SHIPPED });
    assert_found(Violation::FreedWithoutRedundancy, Rules { surplus: ignores_outages, ..SHIPPED });
    assert_found(Violation::SurplusStays, Rules { surplus: never_frees, ..SHIPPED });
}

#[test]
fn simulation_finds_planted_faults_in_rebuilding() {
    assert_found(Violation::UselessRebuild, Rules { is_rebuild_useless: |_, _, _, _| false, ..SHIPPED });
    assert_found(
        Violation::UsefulRebuildPostponed,
        Rules { is_rebuild_useless: |_, _, _, _| true, ..SHIPPED },
    );
}
