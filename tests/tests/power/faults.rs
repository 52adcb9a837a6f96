//! Tests that inject a fault at each step of committing written data. A failpoint is a named place in the
//! daemon's code where a test can inject an error or abort the process.
//!
//! An injected error must lose no data, and must be reported to the affected program. After an abort, the
//! node must recover as it does from any other crash.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use kos_store::fault;
use kos_tests::power::PowerCut;
use kos_tests::{Rng, faulty_daemon, seed, wait_for};
use rustix::fs::XattrFlags;

use crate::load::{AccessPattern, FileWorkload};
use crate::{DISK_BYTES, PowerCutNode, walk, workers};

const KINDS: [AccessPattern; 4] =
    [AccessPattern::Overwrite, AccessPattern::Append, AccessPattern::Replace, AccessPattern::Names];
/// How long to wait for the kernel's cached directory entries to expire.
const DENTRY_EXPIRY: Duration = Duration::from_millis(1500);
/// Number of failpoints that are tested in parallel, each with its own daemon.
const AT_ONCE: usize = 3;
/// The failpoints that the workloads reach. A failpoint is a place in the daemon's code where a fault can be
/// injected.
///
/// The number says how early the fault may fire. For example, 30 means the 30th time that the daemon reaches
/// the failpoint, or later.
const UNDER_LOAD: [(&str, u64); 8] = [
    (fault::APPEND, 1),
    (fault::SHARD_DIR_SYNC, 1),
    (fault::SHARDS_DURABLE, 1),
    // Start these three faults late. The daemon first reaches these failpoints while the test is still
    // creating the workloads' directories.
    (fault::METADATA_WRITE, 30),
    (fault::METADATA_WRITTEN, 30),
    (fault::LOG_SYNC, 30),
    (fault::COLLECTED, 1),
    (fault::FREE, 1),
];

/// Returns an unstarted machine whose daemon will run with `KOS_FAULTS` set to `faults`.
pub(crate) fn faulty(faults: &str, ram_bytes: u64) -> PowerCutNode {
    println!("KOS_FAULTS={faults}");
    let mut machine = PowerCutNode::unstarted(ram_bytes);
    machine.daemon.program = faulty_daemon();
    machine.daemon.env = vec![("KOS_FAULTS".into(), faults.into())];
    machine
}

fn fault_fired(machine: &PowerCutNode) -> bool {
    machine.daemon.log().contains("fault: ")
}

/// Returns how many operations were part of the first metadata write that failed.
fn failed_operations(machine: &PowerCutNode) -> usize {
    let log = machine.daemon.log();
    // If the log mentions no failed batch, the write was not batched, so it belonged to a single operation.
    let Some((_, rest)) = log.split_once("cannot commit a batch of ") else { return 1 };
    rest.split(' ').next().and_then(|count| count.parse().ok()).expect("a count")
}

/// Runs the workloads until the fault has fired. Returns the error that each workload saw, if any.
fn run(machine: &mut PowerCutNode, workers: &mut [FileWorkload]) -> Vec<Option<io::Error>> {
    let stop = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let running: Vec<_> = workers.iter_mut().map(|worker| scope.spawn(|| worker.run(&stop))).collect();
        wait_for("the fault", || fault_fired(machine));
        std::thread::sleep(Duration::from_millis(50));
        stop.store(true, Ordering::SeqCst);
        if machine.daemon.has_exited() {
            // Detach the dead mount, so that blocked calls return an error.
            machine.daemon.kill();
        }
        running.into_iter().map(|worker| worker.join().expect("no panic")).collect()
    })
}

/// Calls `check` once for each fault-injection point in `UNDER_LOAD`. Several calls run in parallel.
///
/// `check` receives the name of the point, a randomly chosen number N, and a random number generator. It
/// should inject the fault the Nth time that the daemon reaches that point.
fn each_point(check: impl Fn(&'static str, u64, Rng) + Sync) {
    let mut rng = Rng::new(seed());
    let mut points = Vec::new();
    for (point, least) in UNDER_LOAD {
        points.push((point, least + rng.below(if point == fault::COLLECTED { 1 } else { 20 }), rng.next()));
    }
    for some in points.chunks(AT_ONCE) {
        std::thread::scope(|scope| {
            for &(point, pass, seed) in some {
                let check = &check;
                scope.spawn(move || check(point, pass, Rng::new(seed)));
            }
        });
    }
}

#[test]
fn an_abort_at_any_point_is_a_crash_like_any_other() {
    each_point(|point, pass, mut rng| {
        let mut machine = faulty(&format!("{point}=abort@{pass}"), 0);
        machine.daemon.spawn();
        let mut workers = workers(&machine, &KINDS, &mut rng);
        run(&mut machine, &mut workers);
        let off = machine.power_off();
        machine.daemon.env.clear();
        let cut = PowerCut::choose(&mut rng);
        machine.power_on(&off, cut, &mut rng).expect("the node is back");
        for worker in &mut workers {
            worker.check().unwrap_or_else(|e| panic!("{point}, {cut:?}: {e}"));
        }
        walk(&machine.daemon.mem()).expect("consistent");
        machine.audit();
    });
}

#[test]
fn error_at_any_failpoint_is_reported_and_loses_nothing() {
    each_point(|point, pass, mut rng| {
        let mut machine = faulty(&format!("{point}=io@{pass}"), 0);
        machine.daemon.spawn();
        let mut workers = workers(&machine, &KINDS, &mut rng);
        let errors = run(&mut machine, &mut workers);
        println!("{point}: {errors:?}");
        assert!(errors.iter().flatten().all(|e| e.raw_os_error() == Some(libc::EIO)), "{point}: {errors:?}");
        let errors = errors.iter().flatten().count();
        if point == fault::METADATA_WRITTEN {
            // Wait for the kernel's cached directory entries to expire. At this failpoint the daemon applies
            // the change but reports an error, so the kernel keeps the old entry.
            std::thread::sleep(DENTRY_EXPIRY);
        }
        match point {
            // No program sees these errors. After a failed append, the daemon writes the shard to another
            // directory. The other two failpoints affect only garbage collection.
            fault::APPEND | fault::COLLECTED | fault::FREE => assert_eq!(errors, 0, "{point}"),
            fault::SHARD_DIR_SYNC | fault::SHARDS_DURABLE | fault::LOG_SYNC => assert!(errors > 0, "{point}"),
            // Concurrent operations share one metadata write. Only those in the failed write may see the
            // error.
            _ => assert!(errors <= failed_operations(&machine), "{point}"),
        }
        for worker in &mut workers {
            worker.check_now().unwrap_or_else(|e| panic!("{point}: {e}"));
            let settled = worker.sync_all();
            if point == fault::LOG_SYNC {
                let error = settled.expect_err("what is on stable storage is unknown until a restart");
                assert_eq!(error.raw_os_error(), Some(libc::EIO));
                let health = fs::read_to_string(machine.daemon.mount().join("sys/health")).expect("health");
                assert!(health.contains("degraded") && health.contains("restart"), "{health}");
            } else {
                settled.unwrap_or_else(|e| panic!("{point}: the second try: {e}"));
            }
        }
        let off = machine.power_off();
        machine.daemon.env.clear();
        machine.power_on(&off, PowerCut::Nothing, &mut rng).expect("the node is back");
        for worker in &mut workers {
            worker.check().unwrap_or_else(|e| panic!("{point}, after a cut: {e}"));
        }
        walk(&machine.daemon.mem()).expect("consistent");
        machine.audit();
    });
}

#[test]
fn a_start_that_fails_is_repeated() {
    for fault in
        ["batch=io@1", "batch=abort@1", "segment=abort@3", "tables-write=abort@1", "log-sync=abort@1"]
    {
        let mut machine = faulty(fault, 0);
        let error = machine.daemon.try_spawn().expect_err("fails");
        assert!(error.contains("fault: "), "{error}");
        let off = machine.power_off();
        machine.daemon.env.clear();
        machine.power_on(&off, PowerCut::Pieces, &mut Rng::new(seed())).expect("starts");
        fs::write(machine.daemon.mem().join("file"), b"x").expect("works");
        machine.daemon.stop();
    }
}

#[test]
fn failed_segment_creation_is_retried() {
    let mut machine = faulty("segment=io@3", 0);
    machine.daemon.spawn();
    assert!(fault_fired(&machine));
    fs::write(machine.daemon.mem().join("file"), vec![1; 1 << 20]).expect("works");
    File::open(machine.daemon.mem()).and_then(|root| root.sync_all()).expect("fsync");
    machine.daemon.stop();
}

#[test]
fn memory_that_did_not_move_to_disk_is_still_there() {
    for fault in ["move=io@1", "move=abort@1"] {
        let mut machine = faulty(fault, 64 << 20);
        machine.daemon.spawn();
        let dir = machine.daemon.mem().join("memory");
        fs::create_dir(&dir).expect("mkdir");
        rustix::fs::setxattr(&dir, "user.kos.durability", b"memory", XattrFlags::empty()).expect("setxattr");
        let data = Rng::new(1).bytes(3 << 20);
        fs::write(dir.join("file"), &data).expect("write");
        assert!(!machine.daemon.try_stop().success(), "{fault}");
        machine.daemon.env.clear();
        machine.daemon.spawn();
        assert!(fs::read(dir.join("file")).expect("read") == data, "{fault}");
        machine.daemon.stop();
        machine.daemon.spawn();
        assert!(fs::read(dir.join("file")).expect("read") == data, "{fault}: moved at the second end");
        machine.daemon.stop();
    }
}

/// Corrupts all shards in shard directory 0 by overwriting the files that store them. The node must be
/// stopped.
fn corrupt(machine: &PowerCutNode) {
    for entry in fs::read_dir(machine.daemon.state().join("shards/0")).expect("shard directory") {
        let path = entry.expect("entry").path();
        if path.extension().is_some_and(|e| e == "kos") {
            let len = fs::metadata(&path).expect("segment").len() as usize;
            let file = File::options().write(true).open(&path).expect("segment");
            file.write_all_at(&vec![0xaa; len], 0).and_then(|()| file.sync_all()).expect("damage");
        }
    }
}

#[test]
fn repair_with_unknown_outcome_loses_no_shard() {
    let mut machine = PowerCutNode::start(0);
    let data = Rng::new(1).bytes(3 << 20);
    fs::write(machine.daemon.mem().join("file"), &data).expect("write");
    machine.daemon.stop();
    corrupt(&machine);
    machine.daemon.program = faulty_daemon();
    // Make every metadata write after startup report an error. The test does not know how many writes startup
    // needs. Each try therefore lets one more write succeed, until the daemon starts.
    let starts = (1..30).any(|pass| {
        let faults = format!("{}=io@{pass}x1000000", fault::METADATA_WRITTEN);
        machine.daemon.env = vec![("KOS_FAULTS".into(), faults)];
        let started = machine.daemon.try_spawn().is_ok();
        if !started {
            machine.daemon.kill();
        }
        started
    });
    assert!(starts);
    let log_offset = machine.daemon.log().len();
    assert!(fs::read(machine.daemon.mem().join("file")).expect("decoded") == data);
    wait_for("the repair", || machine.daemon.log()[log_offset..].contains("metadata: written"));
    machine.daemon.kill();
    machine.daemon.env.clear();
    machine.daemon.spawn();
    assert!(fs::read(machine.daemon.mem().join("file")).expect("read") == data);
    let metrics = fs::read_to_string(machine.daemon.mount().join("sys/metrics")).expect("metrics");
    assert!(metrics.contains("kos_shards_bad_total 0\n"), "the repair holds: {metrics}");
    machine.audit();
}

#[test]
fn full_disk_is_reported_and_flush_is_retried() {
    // Fail the first twelve shard writes with `ENOSPC`. This makes two fsync calls fail, because each call
    // tries all six shard directories.
    let mut machine = faulty("append=nospace@1x12", 0);
    machine.daemon.spawn();
    let path = machine.daemon.mem().join("file");
    let mut file = File::create(&path).expect("create");
    let data = Rng::new(1).bytes(100_000);
    file.write_all(&data).expect("write");
    for _ in 0..2 {
        assert_eq!(file.sync_all().expect_err("full").raw_os_error(), Some(libc::ENOSPC));
        assert!(fs::read(&path).expect("read") == data, "the bytes are kept");
    }
    file.sync_all().expect("there is space again");
    let off = machine.power_off();
    machine.power_on(&off, PowerCut::Nothing, &mut Rng::new(1)).expect("starts");
    assert!(fs::read(&path).expect("read") == data);
    machine.daemon.stop();
}

#[test]
fn externally_filled_disk_loses_nothing_and_recovers() {
    let mut machine = PowerCutNode::start(0);
    let kept = machine.daemon.mem().join("kept");
    let new = machine.daemon.mem().join("new");
    let fsync = |path: &Path| File::open(path).and_then(|file| file.sync_all());
    fs::write(&kept, [7; 100_000]).and_then(|()| fsync(&kept)).expect("there is room");
    machine.power.set_capacity(machine.power.bytes_used());
    let full = File::create(&new).expect_err("the metadata's log has no room");
    assert_eq!(full.raw_os_error(), Some(libc::ENOSPC));
    for _ in 0..3 {
        assert_eq!(fsync(&kept).expect_err("not stable").raw_os_error(), Some(libc::ENOSPC));
        assert_eq!(File::create(&new).expect_err("full").raw_os_error(), Some(libc::ENOSPC));
    }
    assert!(fs::read(&kept).expect("read") == [7; 100_000]);
    machine.power.set_capacity(DISK_BYTES);
    wait_for("the metadata", || File::create(&new).is_ok());
    fs::write(&new, b"x").and_then(|()| fsync(&new)).expect("works again, and is stable");
    machine.check_health(0).expect("ok");
    let off = machine.power_off();
    machine.power_on(&off, PowerCut::Nothing, &mut Rng::new(1)).expect("starts");
    assert!(fs::read(&kept).expect("read") == [7; 100_000]);
    assert_eq!(fs::read(&new).expect("read"), b"x");
    machine.audit();
}
