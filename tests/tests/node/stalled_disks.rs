//! Tests with disks that stop responding, as with a stuck controller. No request may block forever, and the
//! node must recover when the disks respond again.

use std::ffi::OsStr;
use std::fs::{self, File, Permissions};
use std::io::{self, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::{Command, Output};
use std::sync::mpsc;
use std::thread;
use std::time::{Duration, Instant};

use kos_tests::power::{PowerCut, PowerFs, SimulatedDisk, StallGuard};
use kos_tests::{Daemon, Rng, binary, count_events, faulty_daemon, mark_data_dir, seed, wait_for};
use rustix::fs::Advice;

const DISK_BYTES: u64 = 2 << 30;
/// Size of a test file: two full stripes and a partial one.
const LEN: usize = (9 << 20) + 12_345;
/// Time after which an operation counts as hung. Far longer than any request may take.
const DEADLINE: Duration = Duration::from_secs(240);

/// A node whose disks can hang.
struct StallableNode {
    // Declared first, so that the daemon is dropped before its disk.
    daemon: Daemon,
    power: PowerFs,
}

impl StallableNode {
    /// Starts a node whose timeouts are a quarter of their normal length.
    fn start() -> Self {
        Self::start_with(|daemon| {
            daemon.program = faulty_daemon();
            daemon.env.push(("KOS_HASTE".into(), "4".into()));
        })
    }

    fn start_with(set: impl FnOnce(&mut Daemon)) -> Self {
        let mut daemon = Daemon::unstarted(0);
        set(&mut daemon);
        let power = PowerFs::mount(&daemon.state(), SimulatedDisk::new(DISK_BYTES));
        mark_data_dir(&daemon.state());
        daemon.spawn();
        Self { daemon, power }
    }

    /// Writes a test file with contents derived from `seed`, and fsyncs it.
    fn put(&self, name: &str, seed: u64) -> io::Result<()> {
        let path = self.daemon.mem().join(name);
        with_timeout("write and fsync", move || {
            let mut file = File::create(path)?;
            file.write_all(&Rng::new(seed).bytes(LEN))?;
            file.sync_all()
        })
    }

    /// Reads a file after dropping it from the page cache.
    fn get(&self, name: &str) -> io::Result<Vec<u8>> {
        let path = self.daemon.mem().join(name);
        with_timeout("read", move || {
            drop_page_cache(&path)?;
            fs::read(path)
        })
    }

    /// Makes I/O hang in `dir`, a subdirectory of the data directory, until the returned guard is dropped.
    /// First drops the shard files in `dir` from the page cache, so that reads reach the disk.
    fn stall(&self, dir: &str) -> StallGuard {
        let below = self.daemon.state().join(dir);
        // Open only the segment files under `dir`. Another directory may already be stalled, and opening its
        // files would hang.
        let segments = self.daemon.segments().into_iter().filter(|segment| segment.starts_with(&below));
        segments.for_each(|segment| drop_page_cache(&segment).expect("forget"));
        self.power.stall_dir(dir)
    }

    fn assert_contents(&self, name: &str, seed: u64) {
        let data = self.get(name).unwrap_or_else(|e| panic!("{name}: {e}"));
        assert!(data == Rng::new(seed).bytes(LEN), "{name}");
    }

    fn metric(&self, name: &str) -> u64 {
        let text = self.control("metrics");
        let line = text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
        line.unwrap_or_else(|| panic!("{name} is not in {text}")).parse().expect("a number")
    }

    fn control(&self, name: &str) -> String {
        let path = self.daemon.mount().join("sys").join(name);
        with_timeout("a control file", move || fs::read_to_string(path)).expect("control file")
    }

    /// Runs a `kos` subcommand on this node, and returns its exit code and output.
    fn kos(&self, name: &str, more: &[&OsStr]) -> (Option<i32>, String) {
        let mut command = Command::new(binary("kos"));
        command.arg(name).arg("--state").arg(self.daemon.state()).args(more);
        let Output { status, stdout, stderr } =
            with_timeout(&format!("kos {name}"), move || command.output()).expect("kos");
        (status.code(), String::from_utf8([stdout, stderr].concat()).expect("text"))
    }

    /// Returns the exit code of `kos status`: 0 if healthy, 4 if degraded.
    fn status(&self) -> Option<i32> {
        self.kos("status", &[]).0
    }

    fn wait_until_healthy(&self) {
        wait_for("health", || self.control("health") == "ok\n");
        wait_for("kos status", || self.status() == Some(0));
    }
}

/// Drops a file's pages from the page cache.
fn drop_page_cache(path: &Path) -> io::Result<()> {
    Ok(rustix::fs::fadvise(File::open(path)?, 0, None, Advice::DontNeed)?)
}

/// Runs `act` in a thread, and panics if it does not finish within `DEADLINE`.
fn with_timeout<T: Send + 'static>(what: &str, act: impl FnOnce() -> T + Send + 'static) -> T {
    let (done, ended) = mpsc::channel();
    let begun = Instant::now();
    thread::spawn(move || done.send(act()));
    let result = ended.recv_timeout(DEADLINE).unwrap_or_else(|_| panic!("{what}: hangs"));
    println!("{what}: {:?}", begun.elapsed());
    result
}

#[test]
fn reads_and_writes_bypass_stalled_shard_dir() {
    // Use the production timeouts.
    let machine = StallableNode::start_with(|_| ());
    machine.put("before", 1).expect("write");
    let stall = machine.stall("shards/2");
    machine.assert_contents("before", 1);
    machine.put("meanwhile", 2).expect("write");
    machine.assert_contents("meanwhile", 2);
    assert!(stall.requests() > 0, "it hangs");
    wait_for("the count", || machine.metric("kos_place_silences_total") == 1);
    assert_eq!(machine.metric("kos_places_silent"), 1);
    for counter in ["kos_shards_bad_total", "kos_stripes_lost_total"] {
        assert_eq!(machine.metric(counter), 0, "{counter}: nothing is damaged");
    }
    wait_for("health", || {
        machine.control("health").starts_with("degraded: 1 data directories do not answer")
    });
    wait_for("kos status", || machine.status() == Some(4));
    assert_eq!(count_events(&machine.control("events"), "silent"), 1);
    drop(stall);
    machine.wait_until_healthy();
    assert_eq!(count_events(&machine.control("events"), "answers"), 1);
    machine.put("after", 3).expect("write");
    let mut machine = machine;
    for _ in 0..2 {
        (1..)
            .zip(["before", "meanwhile", "after"])
            .for_each(|(seed, name)| machine.assert_contents(name, seed));
        machine.daemon.stop();
        machine.daemon.spawn();
    }
}

#[test]
fn write_bypasses_newly_stalled_shard_dir() {
    let machine = StallableNode::start();
    let stall = machine.stall("shards/4");
    machine.put("file", 1).expect("write");
    assert!(stall.requests() > 0, "it hangs");
    machine.assert_contents("file", 1);
    drop(stall);
    machine.wait_until_healthy();
    machine.assert_contents("file", 1);
}

#[test]
fn fsync_with_stalled_shard_dir_survives_power_cut() {
    let mut machine = StallableNode::start();
    // Write a file first, so that the daemon creates the files in which it stores shards. The stall applies
    // only to files that already exist.
    machine.put("before", 1).expect("write");
    let stall = machine.power.stall_syncs("shards/1");
    machine.put("first", 2).expect("the others are enough");
    assert!(stall.requests() > 0, "it hangs");
    machine.put("second", 3).expect("write");
    let off = machine.power.cut_power();
    drop(stall);
    machine.daemon.kill();
    machine.power.restart(&off, PowerCut::Nothing, &mut Rng::new(seed()));
    machine.daemon.spawn();
    (1..).zip(["before", "first", "second"]).for_each(|(seed, name)| machine.assert_contents(name, seed));
    machine.wait_until_healthy();
}

#[test]
fn shards_that_failed_to_sync_are_rebuilt() {
    let machine = StallableNode::start();
    machine.put("before", 1).expect("write");
    let stall = machine.power.stall_syncs("shards/1");
    machine.put("file", 2).expect("the others are enough");
    wait_for("the rebuild", || {
        machine.metric("kos_shards_repaired_total") > 0 && machine.metric("kos_stripes_under_replicated") == 0
    });
    // After the rebuild, the file must stay readable when a different directory stalls.
    drop(stall);
    let first = machine.stall("shards/0");
    machine.assert_contents("file", 2);
    drop(first);
    machine.wait_until_healthy();
    machine.assert_contents("file", 2);
}

#[test]
fn stalled_metadata_sync_fails_changes_then_recovers() {
    let mut machine = StallableNode::start();
    machine.put("before", 1).expect("write");
    let mem = machine.daemon.mem();
    let mut open = File::options().write(true).open(mem.join("before")).expect("open");
    let stall = machine.power.stall_syncs("meta");
    // Overwrite the start of the file with the same bytes. This gives fsync data to commit without changing
    // the file's contents.
    open.write_all(&Rng::new(1).bytes(5000)).expect("into memory");
    let open = with_timeout("fsync", move || (open.sync_all(), open));
    assert!(matches!(open.0.map_err(|e| e.raw_os_error()), Err(Some(libc::EIO | libc::ETIMEDOUT))));
    for number in 0..3 {
        let dir = mem.join(format!("dir{number}"));
        let refused = with_timeout("mkdir", move || fs::create_dir(dir))
            .expect_err("the metadata is stalled")
            .raw_os_error();
        assert!(matches!(refused, Some(libc::EIO | libc::ETIMEDOUT)), "{refused:?}");
    }
    assert!(stall.requests() > 0, "it hangs");
    let health = machine.control("health");
    assert!(health.contains("the metadata disk does not answer"), "{health}");
    wait_for("the event", || machine.control("events").contains("meta: its disk"));
    let path = mem.join("before");
    assert_eq!(with_timeout("stat", move || fs::metadata(path)).expect("known").len(), LEN as u64);
    drop(stall);
    machine.wait_until_healthy();
    // Repeat each mkdir that timed out. Accept `AlreadyExists`, because the first attempt may have taken
    // effect.
    for number in 0..3 {
        let dir = mem.join(format!("dir{number}"));
        let made = with_timeout("mkdir", move || fs::create_dir(dir)).map_err(|e| e.kind());
        assert!(matches!(made, Ok(()) | Err(io::ErrorKind::AlreadyExists)), "{made:?}");
    }
    let (first_fsync, open) = with_timeout("fsync", move || (open.1.sync_all(), open.1));
    println!("{first_fsync:?}");
    with_timeout("fsync", move || open.sync_all()).expect("reported at most once");
    machine.put("after", 2).expect("write");
    let off = machine.power.cut_power();
    machine.daemon.kill();
    machine.power.restart(&off, PowerCut::Nothing, &mut Rng::new(seed()));
    machine.daemon.spawn();
    (1..).zip(["before", "after"]).for_each(|(seed, name)| machine.assert_contents(name, seed));
    machine.wait_until_healthy();
    machine.daemon.stop();
}

/// Stalls all writes to the metadata log, not just syncs. The FUSE thread that makes the first metadata
/// change then blocks in its own write to the log.
#[test]
fn stalled_metadata_write_fails_changes_then_recovers() {
    let mut machine = StallableNode::start();
    machine.put("before", 1).expect("write");
    let mem = machine.daemon.mem();
    fs::create_dir(mem.join("here")).expect("mkdir");
    let stall = machine.power.stall_dir("meta");
    let refused = |result: io::Result<()>| {
        let errno = result.expect_err("the metadata is stalled").raw_os_error();
        assert!(matches!(errno, Some(libc::EIO | libc::ETIMEDOUT)), "{errno:?}");
    };
    // Issue more mkdir calls than there are FUSE threads. Whichever call comes first blocks on the stalled
    // disk. Alternate between two parent directories, so that the test covers calls both in the blocked
    // call's directory and outside it.
    let others: Vec<_> = (0..12)
        .map(|number| {
            let parent = if number % 2 == 0 { mem.clone() } else { mem.join("here") };
            thread::spawn(move || {
                with_timeout("mkdir", move || fs::create_dir(parent.join(format!("dir{number}"))))
            })
        })
        .collect();
    wait_for("a request that hangs", || stall.requests() > 0);
    wait_for("health", || machine.control("health").contains("the metadata disk does not answer"));
    wait_for("kos status", || machine.status() == Some(4));
    machine.assert_contents("before", 1);
    let path = mem.join("before");
    refused(with_timeout("chmod", move || fs::set_permissions(path, Permissions::from_mode(0o600))));
    others.into_iter().for_each(|other| refused(other.join().expect("no panic")));
    drop(stall);
    machine.wait_until_healthy();
    for number in 0..12 {
        let parent = if number % 2 == 0 { mem.clone() } else { mem.join("here") };
        let made = with_timeout("mkdir", move || fs::create_dir(parent.join(format!("dir{number}"))));
        let made = made.map_err(|e| e.kind());
        assert!(matches!(made, Ok(()) | Err(io::ErrorKind::AlreadyExists)), "{made:?}");
    }
    machine.put("after", 2).expect("write");
    for _ in 0..2 {
        (1..).zip(["before", "after"]).for_each(|(seed, name)| machine.assert_contents(name, seed));
        machine.daemon.stop();
        machine.daemon.spawn();
    }
}

#[test]
fn shard_dir_stalled_at_startup_is_unused_until_restart() {
    let mut machine = StallableNode::start();
    machine.put("file", 1).expect("write");
    machine.daemon.stop();
    let stall = machine.stall("shards/2");
    machine.daemon.spawn();
    machine.assert_contents("file", 1);
    machine.put("meanwhile", 2).expect("write");
    let health = machine.control("health");
    assert!(health.starts_with("degraded: 1 data directories accept no writes"), "{health}");
    assert!(machine.control("events").contains("its disk did not answer during startup"));
    drop(stall);
    machine.daemon.stop();
    machine.daemon.spawn();
    machine.wait_until_healthy();
    (1..).zip(["file", "meanwhile"]).for_each(|(seed, name)| machine.assert_contents(name, seed));
}

#[test]
fn up_reports_stalled_metadata_and_down_tolerates_stalled_shard_dir() {
    let mut machine = StallableNode::start();
    machine.put("file", 1).expect("write");
    machine.daemon.stop();
    let stall = machine.stall("meta");
    let mount = machine.daemon.mount();
    let up = [OsStr::new("--tier-ram"), OsStr::new("0"), OsStr::new("--mount"), mount.as_os_str()];
    let (code, output) = machine.kos("up", &up);
    assert_eq!(code, Some(1), "{output}");
    assert!(output.contains("the start waits for the metadata in"), "{output}");
    drop(stall);
    let (code, output) = machine.kos("up", &up);
    assert_eq!(code, Some(0), "{output}");
    machine.assert_contents("file", 1);
    let stall = machine.stall("shards/1");
    machine.assert_contents("file", 1);
    let (code, output) = machine.kos("down", &[]);
    // `kos down` may time out, because the process cannot exit while one of its threads waits for the disk.
    assert!(
        code == Some(0) && output.contains("stopped")
            || code == Some(1) && output.contains("is still flushing data"),
        "{output}"
    );
    drop(stall);
    wait_for("the end", || machine.kos("down", &[]).0 == Some(3));
    machine.daemon.spawn();
    machine.assert_contents("file", 1);
    machine.wait_until_healthy();
}

#[test]
fn stalled_shard_dir_is_rebuilt_after_a_minute() {
    let machine = StallableNode::start();
    machine.put("file", 1).expect("write");
    let stall = machine.stall("shards/3");
    machine.assert_contents("file", 1);
    let begun = Instant::now();
    while machine.metric("kos_shards_repaired_total") == 0
        || machine.metric("kos_stripes_under_replicated") > 0
    {
        assert!(begun.elapsed() < DEADLINE, "{}", machine.control("events"));
        thread::sleep(Duration::from_millis(500));
    }
    // Stall a second shard directory. The rebuild has put two shards of some stripes into this directory, but
    // the file must still be readable.
    let more = machine.stall("shards/0");
    machine.assert_contents("file", 1);
    drop((more, stall));
    machine.wait_until_healthy();
    machine.assert_contents("file", 1);
    // Each shard of a stripe is in a separate directory again, so the file must stay readable when any two
    // directories stall.
    let stall = [machine.stall("shards/1"), machine.stall("shards/2")];
    machine.assert_contents("file", 1);
    drop(stall);
}

#[test]
fn stalling_all_shard_dirs_fails_io_then_recovers() {
    let machine = StallableNode::start();
    machine.put("before", 1).expect("write");
    let stall = machine.stall("shards");
    for name in ["before", "meanwhile"] {
        let error = if name == "before" { machine.get(name).err() } else { machine.put(name, 2).err() };
        assert!(matches!(error.and_then(|e| e.raw_os_error()), Some(libc::EIO | libc::ETIMEDOUT)), "{name}");
    }
    wait_for("health", || machine.control("health").contains("6 data directories do not answer"));
    // A rename still works, because it needs only the metadata.
    let (old, new) = (machine.daemon.mem().join("before"), machine.daemon.mem().join("renamed"));
    with_timeout("rename", move || fs::rename(old, new)).expect("rename");
    drop(stall);
    machine.wait_until_healthy();
    machine.assert_contents("renamed", 1);
    // The data whose fsync failed is still buffered, and is flushed in the background.
    machine.assert_contents("meanwhile", 2);
    machine.put("meanwhile", 3).expect("write");
    machine.assert_contents("meanwhile", 3);
    assert_eq!(machine.metric("kos_stripes_lost_total"), 0);
}
