//! A fault simulation of the shipped replication driver: real members, Raft and RocksDB, on a simulated network and with
//! emulated crashes. A seed chooses the faults. The clock and the threads are real, so a seed does not repeat their timing, and
//! every check must hold under any scheduling.

mod client;
mod cluster;
mod disk;
mod faults;
mod network;
mod oracle;
mod plants;
mod process;
#[path = "../../../core/tests/suite/rng.rs"]
mod rng;
mod schedule;

use cluster::Cluster;
use oracle::{Outcome, Stats};
use schedule::{Round, Schedule};

/// The seeds of `make test`, which run in parallel. `KOS_SEEDS` asks for more.
const SEEDS: u64 = 4;

fn simulate(seed: u64) -> Outcome<Stats> {
    let schedule = Schedule::new(seed);
    let mut cluster = Cluster::start(&format!("seed {seed}"), schedule.machines)?;
    for round in &schedule.rounds {
        cluster.run(round)?;
    }
    cluster.finish()
}

#[test]
fn seeded_faults_violate_no_invariant() {
    println!("{:?}", rng::sum_of_seeds(SEEDS, simulate, Stats::add));
}

/// The machine clears its Raft log and receives it again in parts. The first part names the machine as the only voter.
#[test]
fn restored_founder_does_not_lead_while_it_replays_the_raft_log() {
    let run = || {
        let mut cluster = Cluster::start("restored founder", 3)?;
        cluster.network().delay_ms_max = 60;
        cluster.run(&Round::RestoreFounder)?;
        cluster.finish()
    };
    run().unwrap_or_else(|violation| panic!("{violation}"));
}
