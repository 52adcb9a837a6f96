//! A fault simulation of the production replication code. It runs real replicas, Raft and RocksDB. The
//! network and the crashes are simulated. The main modules are:
//! - `schedule`, which derives the faults from a seed.
//! - `faults`, which injects them.
//! - `client`, which runs the workload.
//! - `oracle`, which checks the invariants.
//!
//! The clock and the threads are real, so a seed does not reproduce the timing. Every check must therefore
//! hold however the threads are scheduled.

mod client;
mod cluster;
mod disk;
mod faults;
mod network;
mod oracle;
mod planted_faults;
mod process;
#[path = "../../../core/tests/suite/rng.rs"]
mod rng;
mod schedule;

use cluster::Cluster;
use oracle::{Outcome, Stats};
use schedule::{Round, Schedule};

/// The number of seeds that run by default, in parallel. Set `KOS_SEEDS` to run more.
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

/// The founder is the machine that created the cluster. After being restored from an old disk image, it
/// clears its Raft log and receives the log again in batches. The first batch names the founder as the only
/// voter, but the founder must not elect itself because of that.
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
