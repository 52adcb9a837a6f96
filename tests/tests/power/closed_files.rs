//! Tests that files survive a standalone node's power cut although their programs never called `fsync`.

use std::fs::{self, File};

use kos_tests::power::PowerCut;
use kos_tests::{Rng, seed};

use crate::PowerCutNode;

/// Loses everything that is not synced.
fn cut_power(machine: &mut PowerCutNode) {
    let off = machine.power_off();
    machine.power_on(&off, PowerCut::Nothing, &mut Rng::new(seed())).expect("the node is back");
}

#[test]
fn closed_files_reach_the_disk_without_a_sync() {
    let mut machine = PowerCutNode::start(0);
    let files = [100, 20_000, 300_000].map(|len| (machine.daemon.mem().join(len.to_string()), vec![7; len]));
    files.iter().for_each(|(path, bytes)| fs::write(path, bytes).expect("write"));
    // A file that is still open would be flushed only after five seconds.
    std::thread::sleep(std::time::Duration::from_secs(4));
    cut_power(&mut machine);
    for (path, bytes) in files {
        assert!(fs::read(&path).expect("read") == bytes, "{}", path.display());
    }
    machine.daemon.stop();
}

#[test]
fn unrelated_sync_does_not_leave_a_saved_file_empty() {
    let mut machine = PowerCutNode::start(0);
    let (mem, path) = (machine.daemon.mem(), machine.daemon.mem().join("thesis"));
    fs::write(&path, [1; 20_000]).and_then(|()| File::open(&path)?.sync_all()).expect("the old version");
    fs::write(&path, [2; 20_000]).expect("save");
    File::open(mem).and_then(|dir| dir.sync_all()).expect("fsync");
    cut_power(&mut machine);
    assert!(fs::read(&path).expect("read") == [2; 20_000]);
    machine.daemon.stop();
}
