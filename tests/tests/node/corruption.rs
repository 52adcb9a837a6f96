//! Tests that a read never returns wrong data when shards are corrupted, truncated, swapped or deleted.

use std::fs::{self, File, OpenOptions};
use std::os::unix::fs::FileExt;

use kos_tests::{Daemon, wait_for};

/// Corrupts the shard directory with the given number. Flips one bit per 64 KiB in each of its segments (the
/// files that store shards).
fn corrupt(daemon: &Daemon, number: usize) {
    for path in daemon.segments_of(number) {
        let file = OpenOptions::new().read(true).write(true).open(&path).expect("segment");
        let len = file.metadata().expect("segment").len();
        for at in (0..len).step_by(64 << 10) {
            let mut byte = [0];
            file.read_exact_at(&mut byte, at).expect("segment");
            file.write_all_at(&[byte[0] ^ 0x10], at).expect("segment");
        }
    }
}

fn truncate(daemon: &Daemon, number: usize) {
    for path in daemon.segments_of(number) {
        let file = OpenOptions::new().write(true).open(&path).expect("segment");
        let len = file.metadata().expect("segment").len();
        file.set_len(len / 3).expect("truncate");
    }
}

fn delete(daemon: &Daemon, number: usize) {
    for path in daemon.segments_of(number) {
        fs::remove_file(path).expect("delete");
    }
}

/// Swaps the first segment files of two shard directories.
fn swap(daemon: &Daemon, a: usize, b: usize) {
    let (a, b) = (daemon.segments_of(a), daemon.segments_of(b));
    let (a, b) = (a.first().expect("segment"), b.first().expect("segment"));
    let aside = a.with_extension("aside");
    fs::rename(a, &aside).expect("rename");
    fs::rename(b, a).expect("rename");
    fs::rename(aside, b).expect("rename");
}

/// Checks that the daemon recovers from shards that the caller has damaged. `data` is the expected contents
/// of the test file.
///
/// Starts the daemon, and asserts that the file reads correctly and that the shards get repaired. Then
/// restarts the daemon and asserts that no damage remains.
fn assert_reads_and_repairs(daemon: &mut Daemon, data: &[u8]) {
    daemon.spawn();
    let path = daemon.mem().join("file");
    assert!(fs::read(&path).expect("read") == data, "wrong bytes");
    // Wait until the damaged shards are repaired, either by the read above or by the background rebuild.
    wait_for("repair", || daemon.metric("kos_stripes_under_replicated") == 0);
    for counter in ["kos_shards_bad_total", "kos_shards_repaired_total"] {
        assert!(daemon.metric(counter) > 0, "{counter}");
    }
    // Poll the log, because the daemon logs a repair only when it is complete, which may be after the
    // counters change.
    wait_for("the report", || daemon.log().contains("repaired") || daemon.log().contains("rebuilt"));
    daemon.stop();
    daemon.spawn();
    assert!(fs::read(&path).expect("read") == data, "wrong bytes after the repair");
    for counter in ["kos_shards_bad_total", "kos_shards_repaired_total"] {
        assert_eq!(daemon.metric(counter), 0, "{counter}: {}", daemon.log());
    }
    daemon.stop();
}

#[test]
fn two_corrupted_shard_dirs_are_repaired() {
    let (mut daemon, data) = Daemon::with_file(1);
    corrupt(&daemon, 0);
    corrupt(&daemon, 1);
    assert_reads_and_repairs(&mut daemon, &data);
}

#[test]
fn two_truncated_shard_dirs_are_repaired() {
    let (mut daemon, data) = Daemon::with_file(2);
    truncate(&daemon, 2);
    truncate(&daemon, 3);
    assert_reads_and_repairs(&mut daemon, &data);
}

#[test]
fn two_emptied_shard_dirs_are_repaired() {
    let (mut daemon, data) = Daemon::with_file(3);
    delete(&daemon, 0);
    delete(&daemon, 4);
    assert_reads_and_repairs(&mut daemon, &data);
}

#[test]
fn swapped_segments_are_repaired() {
    let (mut daemon, data) = Daemon::with_file(4);
    swap(&daemon, 1, 3);
    assert_reads_and_repairs(&mut daemon, &data);
}

#[test]
fn more_than_parity_covers_is_an_error_and_never_zeros() {
    let (mut daemon, data) = Daemon::with_file(5);
    for number in [0, 1, 2] {
        corrupt(&daemon, number);
    }
    daemon.spawn();
    let file = File::open(daemon.mem().join("file")).expect("open");
    let mut failed = 0;
    for (at, part) in (0..).step_by(64 << 10).zip(data.chunks(64 << 10)) {
        let mut out = vec![0; part.len()];
        match file.read_exact_at(&mut out, at) {
            Ok(()) => assert!(out == part, "wrong bytes at {at}"),
            Err(e) => {
                assert_eq!(e.raw_os_error(), Some(libc::EIO), "{e}");
                failed += 1;
            }
        }
    }
    assert!(failed > 0, "nothing was damaged");
    daemon.stop();
}
