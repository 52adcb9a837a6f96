//! A seeded simulation of a pool of up to 64 machines that fills, loses and gains machines, and is balanced. It also runs
//! with planted mistakes, to show that its checks find them.

use std::collections::BTreeMap;

use kos_core::placement::{BALANCE_START, Domain, Machine, Pool, weighted_order};
use kos_types::{Geometry, NodeId};

use crate::rng::{Rng, for_seeds};

const CODE: Geometry = Geometry::DEFAULT;
const SEEDS: u64 = 12;

/// Returns machines with these sizes, which are counted in shards. Each inner list is a rack.
fn machines(racks: &[&[u64]]) -> Vec<Machine> {
    let (mut all, mut numbers) = (Vec::new(), (1..).map(NodeId));
    for sizes in racks {
        let mut rack = None;
        for (&size, machine) in sizes.iter().zip(&mut numbers) {
            all.push(Machine {
                domain: Domain { rack: *rack.get_or_insert(machine), machine },
                free: size,
                total: size,
            });
        }
    }
    all
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Mistake {
    IgnoresCapacity,
    IgnoresRacks,
    WritesUnsafely,
    NeverBalances,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Violation {
    Overfull,
    DependsOnOneMachine,
    DependsOnOneRack,
    WrongFreeSpace,
    Unbalanced,
}

struct Simulation {
    machines: Vec<Machine>,
    stripes: Vec<Vec<Domain>>,
    mistake: Option<Mistake>,
    next_seed: u64,
}

/// Returns the most shards that share one `key`.
fn most(stripe: &[Domain], key: fn(&Domain) -> NodeId) -> usize {
    stripe.iter().map(|one| stripe.iter().filter(|other| key(other) == key(one)).count()).max().unwrap_or(0)
}

impl Simulation {
    const fn new(machines: Vec<Machine>, mistake: Option<Mistake>) -> Self {
        Self { machines, stripes: Vec::new(), mistake, next_seed: 0 }
    }

    fn pool(&self) -> Pool {
        self.machines.iter().copied().collect()
    }

    fn machine(&mut self, domain: Domain) -> &mut Machine {
        self.machines.iter_mut().find(|one| one.domain.machine == domain.machine).expect("a member")
    }

    /// Stores one shard, and returns where the machine really is.
    fn store(&mut self, at: Domain) -> Result<Domain, Violation> {
        let machine = self.machine(at);
        machine.free = machine.free.checked_sub(1).ok_or(Violation::Overfull)?;
        Ok(machine.domain)
    }

    /// Writes one stripe. Returns false if it was refused.
    fn write(&mut self) -> Result<bool, Violation> {
        let seen = |machine: &Machine| match self.mistake {
            Some(Mistake::IgnoresCapacity) => Machine { free: machine.free.min(1), ..*machine },
            Some(Mistake::IgnoresRacks) => {
                Machine { domain: Domain { rack: machine.domain.machine, ..machine.domain }, ..*machine }
            }
            _ => *machine,
        };
        let pool: Pool = self.machines.iter().map(seen).collect();
        self.next_seed += 1;
        let anywhere =
            self.machines.iter().find(|machine| machine.free >= 6).map(|machine| vec![machine.domain; 6]);
        let unsafe_choice = anywhere.filter(|_| self.mistake == Some(Mistake::WritesUnsafely));
        let Some(chosen) = pool.place(CODE, 1, self.next_seed).or(unsafe_choice) else { return Ok(false) };
        let could_spare_rack = self.could_spare_rack();
        let stripe: Vec<_> = chosen.into_iter().map(|at| self.store(at)).collect::<Result<_, _>>()?;
        assert_eq!(stripe.len(), CODE.n());
        if most(&stripe, |at| at.machine) > CODE.m() {
            return Err(Violation::DependsOnOneMachine);
        } else if could_spare_rack && most(&stripe, |at| at.rack) > CODE.m() {
            return Err(Violation::DependsOnOneRack);
        }
        self.stripes.push(stripe);
        Ok(true)
    }

    /// Whether there is space for a stripe that survives the loss of any rack.
    fn could_spare_rack(&self) -> bool {
        let mut racks = BTreeMap::<_, u64>::new();
        self.machines
            .iter()
            .for_each(|machine| *racks.entry(machine.domain.rack).or_default() += machine.free);
        racks.values().map(|free| *free.min(&2)).sum::<u64>() >= 6
    }

    /// Writes until the pool refuses, and compares the amount with what was predicted. Returns the number of stripes.
    fn fill(&mut self) -> Result<u64, Violation> {
        let (predicted, mut written) = (self.pool().room(&[CODE]) / 4, 0_u64);
        while self.write()? {
            written += 1;
        }
        if written.abs_diff(predicted) > predicted * 3 / 100 + 6 {
            Err(Violation::WrongFreeSpace)
        } else {
            Ok(written)
        }
    }

    fn delete_most(&mut self, rng: &mut Rng) {
        let deleted: Vec<_> = self.stripes.extract_if(.., |_| !rng.one_in(3)).collect();
        deleted.into_iter().flatten().for_each(|at| self.machine(at).free += 1);
    }

    /// Removes a machine, as after a failure or a drain, and rebuilds its shards. A stripe is deleted if there is no
    /// space to make it safe again.
    fn lose(&mut self, number: usize) -> Result<(), Violation> {
        let lost = self.machines.remove(number).domain;
        for mut stripe in std::mem::take(&mut self.stripes) {
            stripe.retain(|at| *at != lost);
            while stripe.len() < CODE.n() {
                self.next_seed += 1;
                let is_safe = |machine: &Machine| {
                    machine.free > 0 && stripe.iter().filter(|at| **at == machine.domain).count() < CODE.m()
                };
                if !self.machines.iter().any(is_safe) {
                    break;
                }
                stripe.push(self.store(self.pool().rank(CODE, &stripe, 1, self.next_seed)[0])?);
            }
            if most(&stripe, |at| at.machine) > CODE.m() {
                return Err(Violation::DependsOnOneMachine);
            } else if stripe.len() == CODE.n() {
                self.stripes.push(stripe);
            } else {
                stripe.into_iter().for_each(|at| self.machine(at).free += 1);
            }
        }
        Ok(())
    }

    fn balance(&mut self) -> Result<(), Violation> {
        let (mut pool, mut has_moved) = (self.pool(), self.mistake != Some(Mistake::NeverBalances));
        while std::mem::take(&mut has_moved) {
            for stripe in &mut self.stripes {
                let Some((index, to)) = pool.plan_move(CODE, stripe, 1) else { continue };
                let by_rack = most(stripe, |at| at.rack);
                (stripe[index], has_moved) = (to, true);
                if most(stripe, |at| at.machine) > CODE.m() {
                    return Err(Violation::DependsOnOneMachine);
                } else if pool.limits(CODE).rack == CODE.m()
                    && most(stripe, |at| at.rack) > by_rack.max(CODE.m())
                {
                    return Err(Violation::DependsOnOneRack);
                }
            }
        }
        self.machines = pool.machines().to_vec();
        // Two machines may differ only if no stripe allows a move between them.
        let limits = pool.limits(CODE);
        for stripe in &self.stripes {
            for (index, from) in stripe.iter().enumerate() {
                let others =
                    || stripe.iter().enumerate().filter(move |(at, _)| *at != index).map(|(_, at)| *at);
                let full = self.machines.iter().find(|one| one.domain == *from).expect("a member").fullness();
                if self
                    .machines
                    .iter()
                    .any(|to| to.fullness() + BALANCE_START < full && limits.admits(others(), to.domain))
                {
                    return Err(Violation::Unbalanced);
                }
            }
        }
        Ok(())
    }
}

fn simulate(seed: u64, mistake: Option<Mistake>) -> Result<(), Violation> {
    let mut rng = Rng::new(seed);
    let (count, racks) = ([4, 5, 6, 8, 12, 64][seed as usize % 6], [0, 3, 5][rng.within(0..3) as usize]);
    let new_machine = |rng: &mut Rng, number: u16| {
        let size = rng.within(1..5) * if count > 12 { 80 } else { 200 };
        let rack = NodeId(if racks == 0 { number } else { 1000 + rng.within(0..racks) as u16 });
        Machine { domain: Domain { rack, machine: NodeId(number) }, free: size, total: size }
    };
    let mut simulation =
        Simulation::new((1..=count).map(|number| new_machine(&mut rng, number)).collect(), mistake);
    for number in (100..).take(if count > 12 { 1 } else { 3 }) {
        simulation.fill()?;
        simulation.delete_most(&mut rng);
        simulation.lose(rng.within(0..count.into()) as usize)?;
        simulation.machines.push(new_machine(&mut rng, number));
        simulation.balance()?;
    }
    Ok(())
}

#[test]
fn random_histories_keep_every_rule() {
    for_seeds(SEEDS, |seed| assert_eq!(simulate(seed, None), Ok(())));
}

#[test]
fn simulation_finds_planted_mistakes() {
    for (mistake, violation) in [
        (Mistake::IgnoresCapacity, Violation::WrongFreeSpace),
        (Mistake::IgnoresRacks, Violation::DependsOnOneRack),
        (Mistake::WritesUnsafely, Violation::DependsOnOneMachine),
        (Mistake::NeverBalances, Violation::Unbalanced),
    ] {
        assert!((0..SEEDS).any(|seed| simulate(seed, Some(mistake)) == Err(violation)), "{mistake:?}");
    }
}

#[test]
fn pools_store_at_least_what_fits_in_well_spread_stripes() {
    let cases: [(&[&[u64]], u64); 7] = [
        (&[&[1000; 3]], 500),
        (&[&[500, 500, 500, 2000]], 375),
        (&[&[400, 400, 400, 700, 700, 1200, 1200]], 650),
        (&[&[160, 160, 160, 160, 160, 160, 160, 1000]], 224),
        (&[&[1000, 1000], &[1000, 1000], &[1000]], 833),
        (&[&[500; 4], &[1000; 3], &[300, 600, 900], &[2000, 500]], 1433),
        (&[&[1000, 1000, 1000, 1000, 1000, 10]], 835),
    ];
    for (racks, bound) in cases {
        let stored = Simulation::new(machines(racks), None).fill();
        assert!(stored.is_ok_and(|stored| stored * 100 >= bound * 97), "{stored:?} of {bound} in {racks:?}");
    }
}

#[test]
fn two_machines_with_space_are_used_with_the_smaller_code() {
    let pool: Pool = machines(&[&[100, 400, 400]]).into_iter().collect();
    assert_eq!([pool.room(&[CODE]), pool.room(&[CODE, Geometry::FOR_TWO_DIRS])], [200, 500]);
}

#[test]
fn data_shards_are_on_different_machines() {
    let pool: Pool = machines(&[&[100; 3]]).into_iter().collect();
    for seed in 0..20 {
        assert_eq!(most(&pool.place(CODE, 1, seed).expect("fits")[..3], |at| at.machine), 1);
    }
}

#[test]
fn weighted_order_follows_the_weights_for_any_stride_of_seeds() {
    for stride in [1, 2, 6, 8] {
        let is_first = |seed: &u64| {
            let mut weights = [1, 0, 3];
            weighted_order(&mut weights, seed * stride, |weight| *weight);
            assert_eq!(weights[2], 0);
            weights[0] == 3
        };
        assert!((700..800).contains(&(0..1000).filter(is_first).count()), "{stride}");
    }
}
