//! Runs the workloads of the power-cut tests, but kills the daemon instead of cutting the power.
//!
//! SIGKILL loses less data than a power cut. It still needs its own test, because the mount and the process
//! that launches jobs briefly outlive a killed daemon.

use std::thread;
use std::time::Duration;

use kos_tests::{Daemon, Rng, seed};

use crate::load::{AccessPattern, FileWorkload};
use crate::maintenance::{JobWorkload, SnapshotWorkload};
use crate::{NEVER_STOP, walk};

/// Returns how many times the test kills the daemon. The long-running soak tests raise the number with
/// `KOS_KILLS`.
fn kills() -> u64 {
    std::env::var("KOS_KILLS").map_or(5, |n| n.parse().expect("KOS_KILLS: a number"))
}

#[test]
fn nothing_acked_is_lost_by_kills() {
    let mut rng = Rng::new(seed());
    let mut daemon = Daemon::start();
    let kinds =
        [AccessPattern::Overwrite, AccessPattern::Replace, AccessPattern::Names, AccessPattern::Attributes];
    let workers = kinds.iter().map(|&kind| FileWorkload::new(kind, &daemon.mem(), &mut rng));
    let mut workers: Vec<_> = workers.collect::<Result<_, _>>().expect("directories");
    let mut snapshots = SnapshotWorkload::new(&daemon.mount(), &mut rng);
    let mut jobs = JobWorkload::new(&daemon.mount()).expect("mkdir");
    for number in 0..kills() {
        thread::scope(|scope| {
            for worker in &mut workers {
                scope.spawn(|| worker.run(&NEVER_STOP));
            }
            // Each workload ends when the daemon's death makes one of its calls fail.
            scope.spawn(|| snapshots.run());
            scope.spawn(|| jobs.run());
            thread::sleep(Duration::from_millis(200 + rng.below(1000)));
            daemon.kill();
        });
        daemon.spawn();
        let checked = workers
            .iter_mut()
            .try_for_each(FileWorkload::check)
            .and_then(|()| snapshots.check())
            .and_then(|()| jobs.check())
            .and_then(|()| walk(&daemon.mem()));
        checked.unwrap_or_else(|e| panic!("kill {number}: {e}"));
    }
    println!("{} snapshots acked, {} jobs acked, {} done", snapshots.acks, jobs.acks, jobs.done);
    assert!(snapshots.acks > 0 && jobs.acks > 0 && jobs.done > 0, "each program got an answer");
    assert!(workers.iter().all(|worker| worker.acks() > 0), "every program got an answer");
    daemon.stop();
}
