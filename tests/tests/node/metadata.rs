//! Tests with metadata that is corrupted, unwritable, or from another version. Synced data must never be lost
//! silently.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{ErrorKind, Write as _};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use kos_tests::power::{PowerFs, SimulatedDisk};
use kos_tests::{Daemon, Rng, mark_data_dir, repository, wait_for};
use rustix::fs::{XattrFlags, getxattr, setxattr};
use rustix::io::Errno;

const FILES: u64 = 200;
/// Size of a test file. It is large enough for the contents to be stored in stripes. The contents of a small
/// file would be kept in the metadata store.
const LEN: usize = 64 << 10;

fn put(path: &Path, bytes: &[u8]) -> std::io::Result<()> {
    let mut file = File::create(path)?;
    file.write_all(bytes)?;
    file.sync_all()
}

fn put_all(daemon: &Daemon) {
    for number in 0..FILES {
        put(&daemon.mem().join(number.to_string()), &Rng::new(number).bytes(LEN)).expect("write and fsync");
    }
}

/// Counts the intact test files. A file may be missing, unreadable or empty, but wrong contents cause a
/// panic.
fn count_intact(daemon: &Daemon) -> u64 {
    let is_whole = |number: &u64| match fs::read(daemon.mem().join(number.to_string())) {
        Ok(bytes) if bytes.is_empty() => false,
        Ok(bytes) => {
            assert!(bytes == Rng::new(*number).bytes(LEN), "{number} has other bytes");
            true
        }
        Err(e) => {
            assert!(
                matches!(e.raw_os_error(), Some(libc::ENOENT | libc::EIO | libc::ESTALE)),
                "{number}: {e}"
            );
            false
        }
    };
    (0..FILES).filter(is_whole).count() as u64
}

/// Returns the RocksDB files with the extension `ending`, largest first.
fn rocksdb_files(daemon: &Daemon, ending: &str) -> Vec<PathBuf> {
    let files = fs::read_dir(daemon.state().join("meta")).expect("tables");
    let mut files: Vec<_> = files.map(|file| file.expect("file").path()).collect();
    files.retain(|path| path.extension().is_some_and(|found| found == ending));
    files.sort_by_key(|path| std::cmp::Reverse(fs::metadata(path).expect("file").len()));
    files
}

/// Flips one bit at each of the given byte offsets in a file.
fn flip(path: &Path, at: impl IntoIterator<Item = u64>) {
    let file = File::options().read(true).write(true).open(path).expect("file");
    for at in at {
        let mut byte = [0];
        file.read_exact_at(&mut byte, at).expect("read");
        file.write_all_at(&[byte[0] ^ 4], at).expect("write");
    }
}

/// Returns the contents of all segment files by path.
fn shards(daemon: &Daemon) -> BTreeMap<PathBuf, Vec<u8>> {
    daemon.segments().into_iter().map(|path| (path.clone(), fs::read(path).expect("segment"))).collect()
}

/// Checks that a daemon with damaged metadata starts only after the operator accepts the loss.
///
/// The first start must fail, suggest `--accept-loss`, and leave the shards untouched. This function then
/// accepts the loss by creating a marker file, and starts the daemon.
fn refused_until_the_loss_is_accepted(daemon: &mut Daemon) {
    let before = shards(daemon);
    let output = daemon.try_spawn().expect_err("damaged");
    assert!(output.contains("kos up --accept-loss"), "{output}");
    assert!(shards(daemon) == before, "shards were deleted");
    fs::write(daemon.state().join("accept-loss"), "").expect("accept");
    daemon.spawn();
    assert!(!daemon.state().join("accept-loss").exists(), "it is said once");
}

#[test]
fn log_corruption_after_clean_shutdown_loses_nothing() {
    let mut daemon = Daemon::start();
    put_all(&daemon);
    daemon.stop();
    for log in rocksdb_files(&daemon, "log") {
        let len = fs::metadata(&log).expect("log").len();
        flip(&log, (0..len).step_by(1000));
    }
    daemon.spawn();
    assert_eq!(count_intact(&daemon), FILES);
    daemon.stop();
}

#[test]
fn corrupted_log_with_synced_changes_blocks_startup() {
    let mut daemon = Daemon::start();
    put_all(&daemon);
    daemon.kill();
    let log = rocksdb_files(&daemon, "log").swap_remove(0);
    let middle = fs::metadata(&log).expect("log").len() / 2;
    assert!(middle > 10_000, "the log has what was written");
    flip(&log, [middle]);
    daemon.try_spawn().expect_err("damaged");
    flip(&log, [middle]);
    daemon.spawn();
    assert_eq!(count_intact(&daemon), FILES, "as it was");
    // Write the files again to refill RocksDB's write-ahead log. The restart moved the log's earlier entries
    // to SST files.
    put_all(&daemon);
    daemon.kill();
    let log = rocksdb_files(&daemon, "log").swap_remove(0);
    flip(&log, [fs::metadata(&log).expect("log").len() / 2]);
    refused_until_the_loss_is_accepted(&mut daemon);
    assert!(count_intact(&daemon) > 0, "what is left can be read");
    put(&daemon.mem().join("new"), b"new").expect("a write after recovery");
    daemon.stop();
    daemon.spawn();
    assert_eq!(fs::read(daemon.mem().join("new")).expect("read"), b"new");
}

#[test]
fn corrupted_sst_blocks_startup_until_loss_is_accepted() {
    let mut daemon = Daemon::start();
    put_all(&daemon);
    daemon.stop();
    let table = rocksdb_files(&daemon, "sst").swap_remove(0);
    // Corrupt the records that list the stored shards. They are in the third quarter of the SST file, because
    // their keys sort last and only the file's index and footer come after them.
    let len = fs::metadata(&table).expect("table").len();
    flip(&table, (len / 2..len * 3 / 4).step_by(512));
    refused_until_the_loss_is_accepted(&mut daemon);
    let kept = daemon.state().join("meta.damaged");
    assert!(kept.join("CURRENT").exists(), "the damaged tables are kept");
    put(&daemon.mem().join("new"), b"new").expect("a write after recovery");
    assert!(count_intact(&daemon) < FILES);
    daemon.stop();
}

/// An extended attribute for tests to damage on disk. Startup does not read its value, so the daemon finds
/// the damage only while it is running.
const ATTRIBUTE: &str = "user.large";

/// Starts a node on which one of two metadata mirrors is damaged.
///
/// First creates a node with two data directories and writes the test files. Then stops the node, calls
/// `damage` on the largest SST file in the first directory, and starts the node again.
fn start_with_damaged_mirror(damage: impl FnOnce(&Path)) -> (Daemon, tempfile::TempDir) {
    let mut daemon = Daemon::unstarted(0);
    let second = tempfile::tempdir().expect("directory");
    daemon.extra_data_dirs.push(second.path().to_owned());
    daemon.program = kos_tests::faulty_daemon();
    daemon.env.push(("KOS_HASTE".into(), "10".into()));
    daemon.enable_supervisor();
    daemon.spawn();
    put_all(&daemon);
    let value = Rng::new(FILES).bytes(50_000);
    // The first attribute fills an SST block, so that the second attribute gets a block of its own.
    for (name, value) in [("user.before", &value[..8192]), (ATTRIBUTE, &value)] {
        setxattr(daemon.mem().join("0"), name, value, XattrFlags::empty()).expect("setxattr");
    }
    daemon.stop();
    damage(&rocksdb_files(&daemon, "sst")[0]);
    daemon.spawn();
    (daemon, second)
}

#[test]
fn corruption_at_startup_switches_to_mirror() {
    let all = |table: &Path| flip(table, (0..fs::metadata(table).expect("table").len()).step_by(512));
    let (mut daemon, _second) = start_with_damaged_mirror(all);
    assert_eq!(count_intact(&daemon), FILES);
    let events = || fs::read_to_string(daemon.mount().join("sys/events")).expect("events");
    wait_for("the report", || events().contains("; continuing with "));
    wait_for("a new copy", || daemon.log().matches("now has an up-to-date metadata").count() == 2);
    daemon.stop();
}

#[test]
fn corruption_at_runtime_switches_to_mirror() {
    let value = Rng::new(FILES).bytes(50_000);
    let (mut daemon, _second) = start_with_damaged_mirror(|table| {
        let bytes = fs::read(table).expect("table");
        let at = bytes.windows(64).position(|found| *found == value[..64]).expect("the attribute");
        flip(table, [at as u64 + 10_000]);
    });
    let read = || {
        let mut read = vec![0; value.len()];
        getxattr(daemon.mem().join("0"), ATTRIBUTE, &mut read).map(|_| read == value)
    };
    assert_eq!(read(), Ok(true));
    wait_for("the report", || daemon.log().contains("; continuing with "));
    wait_for("a new copy", || daemon.log().matches("now has an up-to-date metadata").count() == 2);
    wait_for("health", || {
        fs::read_to_string(daemon.mount().join("sys/health")).is_ok_and(|text| text == "ok\n")
    });
    assert_eq!((read(), count_intact(&daemon)), (Ok(true), FILES));
    daemon.stop();
}

/// After a disk quota or I/O error, RocksDB rejects all further writes. The node must report this, and
/// recover once the fault clears.
#[test]
fn metadata_write_failure_is_reported_and_recovers() {
    for (errno, expected_kind) in [(Errno::DQUOT, Some(ErrorKind::StorageFull)), (Errno::IO, None)] {
        let mut daemon = Daemon::unstarted(0);
        daemon.program = kos_tests::faulty_daemon();
        daemon.env.push(("KOS_HASTE".into(), "10".into()));
        daemon.enable_supervisor();
        let power = PowerFs::mount(&daemon.state(), SimulatedDisk::new(1 << 30));
        mark_data_dir(&daemon.state());
        daemon.spawn();
        let (kept, new) = (daemon.mem().join("kept"), daemon.mem().join("new"));
        put(&kept, &[7; LEN]).expect("write");
        let health = || fs::read_to_string(daemon.mount().join("sys/health")).expect("health");
        wait_for("health", || health() == "ok\n");
        power.inject_error(Some(("meta", errno)));
        let refused = put(&new, &[8; LEN]).expect_err("refused");
        assert!(expected_kind.is_none_or(|expected_kind| refused.kind() == expected_kind), "{refused}");
        wait_for("the warning", || health().contains("the metadata accepts no changes"));
        assert!(fs::read(&kept).expect("reads still work") == [7; LEN]);
        power.inject_error(None);
        wait_for("changes", || put(&new, &[9; LEN]).is_ok());
        wait_for("health", || health() == "ok\n");
        assert!(fs::read(&kept).expect("read") == [7; LEN] && fs::read(&new).expect("read") == [9; LEN]);
        let events = fs::read_to_string(daemon.mount().join("sys/events")).expect("events");
        assert!(events.contains("the metadata accepts no changes"), "{events}");
        daemon.stop();
        drop(power);
    }
}

/// Checks that data directories in every on-disk format can still be opened. For each format, the repository
/// has an archived data directory and a listing of the expected files. The test starts a daemon on each
/// archive and compares its files with the listing.
#[test]
fn data_dirs_from_older_versions_open_intact() {
    let states = repository().join("tests/states");
    let mut tried = 0;
    for entry in fs::read_dir(&states).expect("states") {
        let path = entry.expect("entry").path();
        if path.extension().is_none_or(|found| found != "gz") {
            continue;
        }
        let mut daemon = Daemon::unstarted(256 << 20);
        let unpacked =
            Command::new("tar").args(["--xattrs", "-xzf"]).arg(&path).arg("-C").arg(daemon.state()).status();
        assert!(unpacked.expect("tar").success());
        daemon.spawn();
        let shown = Command::new("python3")
            .arg(states.join("look.py"))
            .arg(daemon.mount())
            .output()
            .expect("python3");
        let expected = path.with_extension("").with_extension("expected");
        let shown =
            String::from_utf8_lossy(&shown.stdout).into_owned() + &String::from_utf8_lossy(&shown.stderr);
        assert_eq!(shown, fs::read_to_string(&expected).expect("what was seen"), "{}", path.display());
        daemon.stop();
        tried += 1;
    }
    assert!(tried > 0, "no states in {}", states.display());
}

#[test]
fn metadata_of_another_format_is_refused_before_anything_is_deleted() {
    let mut daemon = Daemon::start();
    put_all(&daemon);
    daemon.stop();
    {
        let db = rocksdb::DB::open_default(daemon.state().join("meta")).expect("tables");
        let mut state = db.get(b"M").expect("read").expect("a state");
        state[0] = 99;
        db.put(b"M", state).expect("write");
        // Delete the records that list the stored shards. This simulates an unknown on-disk format that keeps
        // these records under different keys. If the daemon ignored the format number, it would now consider
        // every shard unused.
        let shards: Vec<_> = db.prefix_iterator(b"s").map(|pair| pair.expect("pair").0).collect();
        shards.iter().filter(|key| key[0] == b's').for_each(|key| db.delete(key).expect("delete"));
    }
    let before = shards(&daemon);
    daemon.try_spawn().expect_err("another format");
    assert!(shards(&daemon) == before, "shards were deleted");
}
