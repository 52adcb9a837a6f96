//! Tests that inode numbers and job IDs are never reused, even if a power cut loses the file or job that had
//! them. Programs on other machines may still refer to those numbers.

use std::fs::{self, File};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use kos_tests::power::PowerCut;
use kos_tests::{Rng, seed, wait_for};

use crate::PowerCutNode;

/// Creates 30 files without syncing them, and returns their inode numbers.
fn create_unsynced(mem: &Path, name: &str) -> Vec<u64> {
    let make = |number| File::create(mem.join(format!("{name}-{number}"))).and_then(|file| file.metadata());
    (0..30).map(|number| make(number).expect("a file").ino()).collect()
}

/// Submits a job that depends on the job named `first`, and returns its ID.
fn submit_job(jobs: &Path, name: &str) -> u64 {
    fs::write(jobs.join(name), "#!/bin/sh\n#KOS --after=first\n").expect("drop");
    let job = fs::read_link(jobs.join("by-name").join(name)).expect("its link");
    job.file_name().and_then(|id| id.to_str()?.parse().ok()).expect("its number")
}

#[test]
fn ids_lost_in_power_cut_are_not_reused() {
    let mut machine = PowerCutNode::start(0);
    let (mem, jobs) = (machine.daemon.mem(), machine.daemon.mount().join("jobs"));
    // Start a long-running job, on which all later jobs depend. This keeps the later jobs from starting.
    // Starting a job would sync the metadata, and the power cut could then no longer lose that job.
    fs::write(jobs.join("first"), "#!/bin/sh\necho > \"$KOS_MOUNT\"/mem/begun\nsleep 1000\n").expect("drop");
    wait_for("its start", || mem.join("begun").exists());
    // The node's periodic sync would do the same.
    machine.power.ignore_fsync();
    let (before, job) = (create_unsynced(&mem, "lost"), submit_job(&jobs, "lost"));
    let off = machine.power_off();
    machine.power_on(&off, PowerCut::Nothing, &mut Rng::new(seed())).expect("the node is back");
    assert!(!mem.join("lost-7").exists() && fs::read_link(jobs.join("by-name/lost")).is_err());
    let after = create_unsynced(&mem, "new");
    assert!(after.iter().all(|ino| !before.contains(ino)), "{after:?} after {before:?}");
    let next = submit_job(&jobs, "new");
    assert!(next > job, "job {next} after {job}");
    machine.daemon.stop();
}
