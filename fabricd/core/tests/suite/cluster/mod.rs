//! A deterministic simulation of metadata replication and failover.
//!
//! `world` runs the production state machines on simulated machines, with `faults` chosen from a seed.
//! `truth` checks that no acknowledged change is lost. `runs` and `waits` script specific scenarios, and
//! `plants` injects known bugs to show that the checks detect them.

mod copies;
mod faults;
mod leaders;
mod machine;
mod messages;
mod plants;
mod programs;
mod raft;
mod record;
mod runs;
mod truth;
mod waits;
mod world;

use world::{Stats, World};

use crate::rng::sum_of_seeds;

/// The default number of seeds. Set `KOS_SEEDS` to run more.
const SEEDS: u64 = 300;

#[test]
fn no_seed_loses_an_answer_or_hangs() {
    let sum = sum_of_seeds(SEEDS, |seed| World::run(seed, None), Stats::add);
    println!("{sum:?}");
    // Check that the seeds exercised enough failovers, power failures and resyncs.
    if std::env::var_os("KOS_SEED").is_none() {
        assert!(sum.answers > 30_000 && sum.begun > 500 && sum.faults > 2000, "{sum:?}");
        assert!(sum.cuts > 500 && sum.lossy > 100 && sum.anew > 100, "{sum:?}");
    }
}

#[test]
fn the_same_seed_is_the_same_run() {
    for seed in 0..10 {
        assert_eq!(World::run(seed, None), World::run(seed, None), "{seed}");
    }
}
