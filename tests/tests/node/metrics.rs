//! Checks the metrics under `sys` against known workloads.

use std::fs::{self, File};
use std::io::Write as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::thread;
use std::time::Duration;

use kos_tests::seal::{start_if_passthrough, write_sealed};
use kos_tests::second_mount::{SecondMount, SuspendedProcess};
use kos_tests::{Daemon, Rng, wait_for};
use kos_view::status::StatusFields;
use rustix::fs::{XattrFlags, setxattr};
use rustix::process::Pid;

const MIB: u64 = 1 << 20;

fn rows(mount: &Path, file: &str) -> Vec<StatusFields> {
    StatusFields::rows(&fs::read_to_string(mount.join(file)).expect(file)).collect()
}

fn write(path: &Path, bytes: u64) {
    let mut file = File::create(path).expect("create");
    file.write_all(&Rng::new(bytes).bytes(bytes as usize)).expect("write");
    file.sync_all().expect("fsync");
}

#[test]
fn calls_of_all_mounts_are_counted_and_the_slowest_are_named() {
    let mut daemon = Daemon::start();
    let second = SecondMount::mount(&daemon);
    write(&daemon.mem().join("here"), MIB);
    write(&second.mem().join("there"), 2 * MIB);
    assert_eq!(fs::read(second.mem().join("here")).expect("read").len() as u64, MIB);
    let bytes = || ["written", "read"].map(|what| daemon.metric(&format!("kos_call_{what}_bytes_total")));
    wait_for("the second mount's metrics", || bytes() == [3 * MIB, MIB]);
    for name in ["count{call=\"fsync\"}", "bucket{call=\"fsync\",le=\"+Inf\"}", "count{call=\"create\"}"] {
        assert_eq!(daemon.metric(&format!("kos_call_seconds_{name}")), 2, "{name}");
    }

    let file = File::create(second.mem().join("late")).expect("create");
    (&file).write_all(b"late").expect("write");
    let stopped = SuspendedProcess::new(Pid::from_raw(daemon.pid().cast_signed()).expect("a pid"));
    let state = || fs::read_to_string(format!("/proc/{}/status", daemon.pid())).expect("its status");
    wait_for("the daemon to pause", || state().contains("State:\tT"));
    thread::scope(|scope| {
        scope.spawn(|| file.sync_all().expect("fsync"));
        thread::sleep(Duration::from_secs(1));
        drop(stopped);
    });
    let ino = file.metadata().expect("stat").ino();
    let is_it = |row: &StatusFields| row.display("call") == "fsync" && row.count("inode") == ino;
    wait_for("the slow call", || rows(&daemon.mount(), "sys/slow").iter().any(is_it));
    drop(file);

    let has_rate = |row: &StatusFields| {
        row.count("written_bytes_per_second") > 0 && row.display("write_p99_seconds") != "-"
    };
    wait_for("a step of the history", || rows(second.dir(), "sys/history").iter().any(has_rate));
    let node =
        fs::read_dir(daemon.mount().join("nodes")).expect("nodes").next().expect("one").expect("entry");
    let disks = fs::read_to_string(node.path().join("disks")).expect("disks");
    for shard_dir in disks.split_terminator("\n\n") {
        assert!(
            shard_dir.contains("\nsync_p99_seconds ") && !shard_dir.contains("\nwrite_count 0\n"),
            "{shard_dir}"
        );
    }
    second.umount(false);
    daemon.stop();
}

#[test]
fn memory_usage_is_reported_by_type_and_state() {
    let Some(mut daemon) = start_if_passthrough(|| Daemon::with_ram(64 * MIB)) else { return };
    let table = "shares = { small = '10%', fixed = '25%' }\n[memory]\n\
                 SMALL = { share = 'small', durability = 'memory' }\n\
                 FIXED = { share = 'fixed', durability = 'memory', pin = 'ram' }\n";
    fs::write(daemon.mount().join("sched/quotas"), table).expect("the table");
    let [small, fixed] = ["SMALL", "FIXED"].map(|name| {
        let dir = daemon.mem().join(name);
        fs::create_dir(&dir).expect("mkdir");
        setxattr(&dir, "user.kos.type", name.as_bytes(), XattrFlags::empty()).expect("its type");
        dir
    });
    // Round down to whole MiB to ignore shard headers. With parity, shards take 1.5 times the file size.
    let of = |name: &str, keys: [&str; 4]| {
        let row = rows(&daemon.mount(), "sys/memory").into_iter().find(|row| row.display("type") == name);
        keys.map(|key| row.as_ref().expect(name).count(key) / MIB)
    };
    let model = write_sealed(&daemon, fixed.join("model"), &Rng::new(1).bytes(2 * MIB as usize));
    wait_for("what is pinned", || of("fixed", ["total", "used", "pinned", "shared"]) == [16, 3, 3, 2]);
    let copies = rows(&daemon.mount(), "sys/copies");
    let copies: Vec<_> =
        copies.iter().map(|row| (row.count("inode"), row.display("node"), row.count("bytes"))).collect();
    assert_eq!(copies, [(model.metadata().expect("stat").ino(), "node-1".to_owned(), 2 * MIB)]);

    write(&small.join("large"), 8 * MIB);
    wait_for("a part on disk", || {
        let [stored, used, spilled, pinned] = of("small", ["stored", "used", "spilled", "pinned"]);
        (stored, pinned) == (12, 0) && used <= 6 && spilled >= 6
    });
    let mut open = File::create(small.join("open")).expect("create");
    wait_for("the reservation", || {
        open.write_all(&Rng::new(2).bytes(MIB as usize)).expect("write");
        of("small", ["dirty"; 4])[0] > 0
    });
    assert_eq!(of("all", ["total", "pinned", "shared", "total"]), [64, 3, 2, 64]);
    drop(open);
    daemon.stop();
}

#[test]
fn snapshot_usage_counts_data_removed_from_live_files() {
    let mut daemon = Daemon::start();
    let (mem, snap) = (daemon.mem(), daemon.mount().join("snap"));
    for (name, mib) in [("first", 1), ("both", 2), ("stays", 3)] {
        write(&mem.join(name), mib * MIB);
    }
    fs::create_dir(snap.join("one")).expect("a snapshot");
    File::create(mem.join("first")).expect("emptied");
    fs::create_dir(snap.join("two")).expect("a snapshot");
    fs::remove_file(mem.join("both")).expect("removed");
    let held = || {
        let row = |row: &StatusFields| {
            format!("{} {} {}", row.display("name"), row.count("bytes") / MIB, row.count("bytes_alone") / MIB)
        };
        rows(&daemon.mount(), "sys/held").iter().map(row).collect::<Vec<_>>()
    };
    wait_for("what both hold", || held() == ["one 3 1", "two 2 0", "- 3 3"]);
    fs::remove_dir(snap.join("one")).expect("submitted");
    wait_for("what the other one holds", || held() == ["two 2 2", "- 2 2"]);
    daemon.stop();
}
