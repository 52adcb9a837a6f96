//! Cuts the power of all three members of a Raft cluster while the workloads run on a follower. Each disk loses
//! a different part of its unsynced writes.

use std::fs::File;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use kos_tests::cluster::{Cluster, MEMBERS};
use kos_tests::power::{PowerCut, PowerFs, SimulatedDisk};
use kos_tests::{Rng, seed, wait_for};

use crate::load::{FileWorkload, KINDS};
use crate::{DISK_BYTES, MORE_CUTS, cuts, walk};

#[test]
fn nothing_acked_is_lost_when_all_members_lose_power() {
    let mut rng = Rng::new(seed());
    let root = tempfile::Builder::new().prefix("kos-power").tempdir().expect("temporary directory");
    // Declared before the cluster, so that the members are killed before their disks are unmounted.
    let mut disks = Vec::new();
    let cluster = Cluster::unformed(root.path(), 0);
    disks
        .extend(MEMBERS.map(|member| PowerFs::mount(&cluster.state(member), SimulatedDisk::new(DISK_BYTES))));
    cluster.form();
    cluster.start(0);
    let mem = cluster.mount().join("mem");
    let mut workers = KINDS.map(|kind| FileWorkload::new(kind, &mem, &mut rng).expect("its directory"));
    File::open(&mem).and_then(|dir| dir.sync_all()).expect("fsync");

    let mut number = 0;
    while number < cuts() || workers.iter().any(|worker| worker.acks() == 0) {
        assert!(number < cuts() + MORE_CUTS, "a workload has never completed a sync");
        // Extra rounds get longer, so that even a busy machine syncs the large file.
        let millis = 500 + rng.below(1500) + 2000 * number.saturating_sub(cuts() - 1);
        let stop = AtomicBool::new(false);
        let states = thread::scope(|scope| {
            for worker in &mut workers {
                scope.spawn(|| worker.run(&stop));
            }
            thread::sleep(Duration::from_millis(millis));
            let states: Vec<_> = disks.iter().map(PowerFs::cut_power).collect();
            stop.store(true, Ordering::SeqCst);
            cluster.kill();
            states
        });
        for (disk, state) in disks.iter_mut().zip(&states) {
            let cut = PowerCut::choose(&mut rng);
            println!("cut {number}: {cut:?}");
            disk.restart(state, cut, &mut rng);
        }
        cluster.change_boot_id();
        cluster.start(0);
        workers.iter_mut().try_for_each(FileWorkload::check).and_then(|()| walk(&mem)).expect("no loss");
        wait_for("full redundancy", || cluster.status()["health"] == "ok");
        number += 1;
    }
    cluster.stop();
}
