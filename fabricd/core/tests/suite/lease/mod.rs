//! Tests of the lease protocol. The main modules are:
//! - `world`, a deterministic simulation with paused mounts, broken connections and failovers. It checks that
//!   no read is stale and that no request hangs.
//! - `many_mounts`, which simulates a thousand mounts.
//! - `leader_rules`, `mount_rules`, `read_leases`, `readers` and `locks`, which test individual rules.

mod leader_rules;
mod locks;
mod log;
mod many_mounts;
mod mount;
mod mount_rules;
mod programs;
mod read_leases;
mod readers;
mod world;

use world::{Bug, LeaseSim, Stats};

use crate::rng::sum_of_seeds;

/// The default number of seeds. Set `KOS_SEEDS` to run more.
const SEEDS: u64 = 2000;

#[test]
fn no_seed_breaks_coherence_or_hangs() {
    let sum = sum_of_seeds(SEEDS, |seed| LeaseSim::run(seed, None), Stats::add);
    println!("{sum:?}");
    // Check that the seeds exercised enough rare paths, such as recalling leases and fencing (cutting off)
    // unresponsive mounts.
    if std::env::var_os("KOS_SEED").is_none() {
        assert!(sum.recalls > 1000 && sum.fences > 100 && sum.lost > 10 && sum.trees > 100, "{sum:?}");
        assert!(sum.upgrades > 1000 && sum.refused > 10 && sum.offered > 1000, "{sum:?}");
        assert!(sum.yielded > 100 && sum.admitted > 100, "{sum:?}");
        assert!(sum.frozen > sum.thawed && sum.thawed > 100, "{sum:?}");
    }
}

#[test]
fn simulation_is_deterministic() {
    for seed in 0..5 {
        assert_eq!(LeaseSim::run(seed, None), LeaseSim::run(seed, None), "{seed}");
    }
}

#[test]
fn injected_bugs_are_detected() {
    let bugs = [
        Bug::FenceNotLogged,
        Bug::LateCommits,
        Bug::NextSession,
        Bug::NoMargin,
        Bug::CountedFromArrival,
        Bug::NotFlushed,
        Bug::NotInvalidated,
        Bug::NoGrace,
        Bug::NoReadIndex,
        Bug::UpgradeHolds,
        Bug::NeverAcknowledged,
        Bug::NeverYields,
        Bug::LateOffers,
        Bug::DefersUnderOneLease,
        Bug::ListsWithoutLease,
    ];
    for bug in bugs {
        let found = (0..300).find_map(|seed| LeaseSim::run(seed, Some(bug)).err().map(|wrong| (seed, wrong)));
        assert!(found.is_some(), "{bug:?} was not found");
        println!("{bug:?}: {found:?}");
    }
}
