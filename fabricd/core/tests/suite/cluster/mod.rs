//! A deterministic simulation of metadata replication and failover. Its main modules are:
//! - `world`, which runs the production state machines on simulated machines.
//! - `faults`, which injects faults chosen from a seed.
//! - `oracle`, which checks that no acknowledged change is lost.
//! - `scenarios` and `waits`, which script specific scenarios.
//! - `injected_bugs`, which injects known bugs to show that the checks detect them.

mod clients;
mod faults;
mod injected_bugs;
mod leaders;
mod machine;
mod messages;
mod oracle;
mod raft;
mod replicas;
mod scenarios;
mod state;
mod waits;
mod world;

use world::{ClusterSim, Stats};

use crate::rng::sum_of_seeds;

/// The default number of seeds. Set `KOS_SEEDS` to run more.
const SEEDS: u64 = 300;

#[test]
fn random_faults_lose_no_acknowledged_change_and_never_hang() {
    let sum = sum_of_seeds(SEEDS, |seed| ClusterSim::run(seed, None), Stats::add);
    println!("{sum:?}");
    // Check that the seeds exercised enough failovers, power failures and resyncs.
    if std::env::var_os("KOS_SEED").is_none() {
        assert!(sum.responses > 30_000 && sum.takeovers > 500 && sum.faults > 2000, "{sum:?}");
        assert!(sum.power_cuts > 500 && sum.lossy > 100 && sum.resyncs > 100, "{sum:?}");
    }
}

#[test]
fn simulation_is_deterministic() {
    for seed in 0..10 {
        assert_eq!(ClusterSim::run(seed, None), ClusterSim::run(seed, None), "{seed}");
    }
}
