//! Crash-consistency tests that cut a node's power under load.
//!
//! The data directory is on `PowerFs`, a simulated filesystem that loses, tears and reorders unsynced writes.
//! After a power cut, the node must start without manual repair, and all synced data must be intact. Every
//! file must have contents that it really had at some point.
//!
//! Some tests prove that these checks can detect a loss. They make the disk or the daemon skip fsync, and
//! expect the checks to fail.
//!
//! The main modules are:
//! - `load` and `maintenance`: provide the workloads.
//! - `track`: models the contents that a file may have after a cut.
//! - `audit`: checks a stopped node for inconsistencies and leaks.
//! - `faults`: injects errors and aborts into the daemon.
//! - `nodes`: cuts the power of a storage node.
//! - `cluster`: cuts the power of all members of a Raft cluster.

mod audit;
mod closed_files;
mod cluster;
mod faults;
mod id_reuse;
#[path = "../../../fabricd/core/tests/suite/invariants.rs"]
mod invariants;
mod kills;
mod leaks;
mod load;
mod maintenance;
mod nodes;
mod tmpfile;
mod track;

use std::fs::{self, File};
use std::io::Write;
use std::path::Path;
use std::process::Command;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use audit::Audit;
use kos_tests::power::{PowerCut, PowerFs, SimulatedDisk};
use kos_tests::{Daemon, Rng, binary, faulty_daemon, is_mounted, mark_data_dir, seed};
use load::{AccessPattern, FileWorkload, KINDS};
use rustix::fs::XattrFlags;
use rustix::mount::{UnmountFlags, unmount};

const DISK_BYTES: u64 = 2 << 30;
/// Maximum number of extra power cuts. After its planned cuts, a test continues until every workload has
/// completed a sync, or until it reaches this limit.
const MORE_CUTS: u64 = 30;
/// A stop flag that is never set, for workloads that run until the power is cut.
static NEVER_STOP: AtomicBool = AtomicBool::new(false);

/// Returns the number of power cuts per test. The long-running soak tests raise it with `KOS_CUTS`.
fn cuts() -> u64 {
    std::env::var("KOS_CUTS").map_or(5, |n| n.parse().expect("KOS_CUTS: a number"))
}

/// A node on a simulated disk whose power can be cut.
struct PowerCutNode {
    // Declared first, so that the daemon is dropped before its disk.
    daemon: Daemon,
    power: PowerFs,
}

impl PowerCutNode {
    fn start(ram_bytes: u64) -> Self {
        let mut machine = Self::unstarted(ram_bytes);
        machine.daemon.spawn();
        machine
    }

    fn unstarted(ram_bytes: u64) -> Self {
        let daemon = Daemon::unstarted(ram_bytes);
        let power = PowerFs::mount(&daemon.state(), SimulatedDisk::new(DISK_BYTES));
        mark_data_dir(&daemon.state());
        Self { daemon, power }
    }

    /// Cuts the power, kills the daemon and discards the memory tier. Returns the disk's state at the cut.
    fn power_off(&mut self) -> SimulatedDisk {
        let off = self.power.cut_power();
        self.daemon.kill();
        if is_mounted(&self.daemon.ram()) {
            unmount(self.daemon.ram(), UnmountFlags::DETACH).expect("memory does not survive");
        }
        off
    }

    fn power_on(&mut self, off: &SimulatedDisk, cut: PowerCut, rng: &mut Rng) -> Result<(), String> {
        self.power.restart(off, cut, rng);
        self.daemon.try_spawn()
    }

    /// Runs garbage collection now.
    fn collect(&self) {
        let nodes = fs::read_dir(self.daemon.mount().join("nodes")).expect("nodes");
        let node = nodes.map(|node| node.expect("node").path()).next().expect("this node");
        fs::write(node.join("ctl"), "collect").expect("collect");
    }

    /// Collects garbage, stops the node, and checks its data directory for consistency.
    fn audit(&mut self) -> Audit {
        self.collect();
        self.daemon.stop();
        Audit::of(&self.daemon.state())
    }

    /// Checks the exit code of `kos status`. `health` is the expected code: 0 for healthy, 4 for degraded.
    fn check_health(&self, health: i32) -> Result<(), String> {
        let status =
            Command::new(binary("kos")).arg("status").arg("--state").arg(self.daemon.state()).output();
        let status = status.expect("kos status");
        if status.status.code() != Some(health) {
            return Err(format!("kos status: {status:?}"));
        }
        Ok(())
    }
}

/// Checks that every entry under `dir` resolves and that every file can be read in full.
fn walk(dir: &Path) -> Result<(), String> {
    let step = |e: std::io::Error| format!("{}: {e}", dir.display());
    for entry in fs::read_dir(dir).map_err(step)? {
        let entry = entry.map_err(step)?;
        let path = entry.path();
        if entry.file_type().map_err(step)?.is_dir() {
            walk(&path)?;
        } else {
            let bytes = fs::read(&path).map_err(|e| format!("{}: {e}", path.display()))?;
            let len = entry.metadata().map_err(step)?.len();
            if bytes.len() as u64 != len {
                return Err(format!("{}: {} bytes of {len}", path.display(), bytes.len()));
            }
        }
    }
    Ok(())
}

/// Runs the workloads, cuts the power, restarts the node and verifies the files. The error describes any
/// loss.
fn round(
    machine: &mut PowerCutNode,
    workers: &mut [FileWorkload],
    cut: PowerCut,
    rng: &mut Rng,
) -> Result<(), String> {
    let before: u64 = workers.iter().map(FileWorkload::acks).sum();
    let off = std::thread::scope(|scope| {
        for worker in &mut *workers {
            scope.spawn(|| worker.run(&NEVER_STOP));
        }
        std::thread::sleep(Duration::from_millis(100 + rng.below(900)));
        machine.power_off()
    });
    let acks = workers.iter().map(FileWorkload::acks).sum::<u64>() - before;
    println!("{cut:?}: {acks} acks, {} MiB on the disk", off.bytes_used() >> 20);
    machine.power_on(&off, cut, rng)?;
    workers.iter_mut().try_for_each(FileWorkload::check)?;
    walk(&machine.daemon.mem())
}

fn workers(machine: &PowerCutNode, kinds: &[AccessPattern], rng: &mut Rng) -> Vec<FileWorkload> {
    let mem = machine.daemon.mem();
    let workers =
        kinds.iter().map(|&kind| FileWorkload::new(kind, &mem, rng).expect("its directory")).collect();
    File::open(&mem).and_then(|dir| dir.sync_all()).expect("fsync");
    workers
}

#[test]
fn nothing_acked_is_lost_by_power_cuts() {
    let mut rng = Rng::new(seed());
    let mut machine = PowerCutNode::start(0);
    let mut workers = workers(&machine, &KINDS, &mut rng);
    let answered = |workers: &[FileWorkload]| workers.iter().all(|worker| worker.acks() > 0);
    // On a busy machine, the power may be cut before the large file's fsync ever completes, so allow extra
    // rounds.
    for number in 0..cuts() + MORE_CUTS {
        if number >= cuts() && answered(&workers) {
            break;
        }
        let cut = PowerCut::choose(&mut rng);
        if let Err(e) =
            round(&mut machine, &mut workers, cut, &mut rng).and_then(|()| machine.check_health(0))
        {
            panic!("cut {number}, {cut:?}: {e}");
        }
    }
    assert!(answered(&workers), "every program got an answer");
    println!("{:?}", machine.audit());
}

/// Writes and syncs files in `dir` until the power is cut. Each file consists of one repeated nonzero byte.
fn fill(dir: &Path) {
    for number in 1.. {
        let write = || {
            let mut file = File::create(dir.join((number % 8).to_string()))?;
            file.write_all(&vec![(number % 255 + 1) as u8; 300_000])?;
            file.sync_all()
        };
        if write().is_err() {
            return;
        }
        // Throttle the writes, so that garbage collection can free the overwritten data in time. Otherwise
        // the memory tier would fill up and move data to disk.
        std::thread::sleep(Duration::from_millis(5));
    }
}

#[test]
fn power_cut_loses_memory_class_data_without_returning_wrong_bytes() {
    let mut rng = Rng::new(seed());
    let mut machine = PowerCutNode::start(256 << 20);
    let mut workers =
        [FileWorkload::new(AccessPattern::Overwrite, &machine.daemon.mem(), &mut rng).expect("directory")];
    let dir = machine.daemon.mem().join("memory");
    fs::create_dir(&dir).expect("mkdir");
    let class = rustix::fs::setxattr(&dir, "user.kos.durability", b"memory", XattrFlags::empty());
    class.expect("setxattr");
    File::open(machine.daemon.mem()).and_then(|mem| mem.sync_all()).expect("fsync");
    let mut lost = 0;
    for _ in 0..3 {
        let cut = PowerCut::choose(&mut rng);
        let off = std::thread::scope(|scope| {
            scope.spawn(|| fill(&dir));
            scope.spawn(|| workers[0].run(&NEVER_STOP));
            std::thread::sleep(Duration::from_millis(300 + rng.below(500)));
            machine.power_off()
        });
        machine.power_on(&off, cut, &mut rng).expect("the node is back");
        workers[0].check().expect("class disk loses nothing");
        let before = lost;
        for entry in fs::read_dir(&dir).expect("directory") {
            match fs::read(entry.expect("entry").path()) {
                Ok(bytes) => {
                    let first = bytes.first().copied().unwrap_or(1);
                    assert!(first != 0 && bytes.iter().all(|&b| b == first), "{cut:?}: not what was written");
                }
                Err(e) => {
                    assert_eq!(e.raw_os_error(), Some(libc::EIO), "{cut:?}: {e}");
                    lost += 1;
                }
            }
        }
        if lost > before {
            // The power cut destroyed the stripes that were stored only in RAM. The node reports itself as
            // degraded while files still refer to them.
            machine.check_health(4).expect("degraded");
        }
    }
    assert!(lost > 0, "memory does not survive a power cut");
    fs::write(dir.join("new"), [7; 9000]).expect("write");
    assert!(fs::read(dir.join("new")).expect("read") == [7; 9000]);
    machine.daemon.stop();
}

#[test]
fn a_disk_that_ignores_fsync_fails_this_test() {
    let mut rng = Rng::new(seed());
    let mut machine = PowerCutNode::start(0);
    let mut workers = workers(&machine, &KINDS, &mut rng);
    machine.power.ignore_fsync();
    let lost = (0..5).find_map(|_| round(&mut machine, &mut workers, PowerCut::Pieces, &mut rng).err());
    println!("lost: {}", lost.expect("a loss is seen"));
}

#[test]
fn a_build_without_fsync_fails_this_test() {
    let mut rng = Rng::new(seed());
    let mut machine = PowerCutNode::unstarted(0);
    machine.daemon.program = faulty_daemon();
    machine.daemon.env = vec![("KOS_FAULTS".into(), "no-fsync".into())];
    machine.daemon.spawn();
    let mut workers = workers(&machine, &KINDS, &mut rng);
    let cuts = [PowerCut::Pieces, PowerCut::Prefix, PowerCut::Nothing];
    let lost = cuts.iter().find_map(|&cut| round(&mut machine, &mut workers, cut, &mut rng).err());
    println!("lost: {}", lost.expect("a loss is seen"));
}
