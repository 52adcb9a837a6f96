//! Tests of descriptors that use the page cache while the kernel's cached file size is out of date.
//!
//! A descriptor uses the page cache if it was opened before the second mount existed. When that mount changes the
//! file's size, the kernel keeps the old size, even after the mount has left.

use std::fs::{self, File, OpenOptions};
use std::io::Write;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::thread;

use kos_tests::{Daemon, Rng, seal, wait_for};

use crate::second_mount::*;

/// The length of one append.
const PART: usize = 8192;
/// The length of a file before it is truncated.
const LONG: u64 = 8 << 20;

fn open_to_append(path: &Path) -> File {
    OpenOptions::new().create(true).append(true).open(path).expect("open")
}

/// Starts a standalone node. In a cluster, a mount always works as if other mounts existed.
fn standalone_node() -> Daemon {
    let mut daemon = Daemon::unstarted(256 << 20);
    daemon.spawn();
    use_memory_class(&daemon);
    daemon
}

/// Unmounts `second`, and waits until the daemon's mount has noticed, which makes new descriptors use the page cache.
fn leave(second: &SecondMount, daemon: &Daemon) {
    second.umount(false);
    let path = daemon.mem().join("probe");
    fs::write(&path, b"x").expect("write");
    wait_for("a read through the page cache", || {
        let probe = File::open(&path).expect("open");
        probe.read_exact_at(&mut [0], 0).expect("read");
        seal::bytes_cached(&seal::map(&probe)) > 0
    });
}

/// Waits until `reader` finds the next-to-last part of `model`, where the kernel has cached the last append.
fn wait_for_part_before_append(reader: &File, model: &[u8]) {
    // Reading any further would make the kernel refresh the file size.
    let (off, mut found) = (model.len() - 2 * PART, vec![0; PART]);
    wait_for("the bytes in their place", || {
        reader.read_exact_at(&mut found, off as u64).expect("read");
        found == model[off..off + PART]
    });
}

/// Makes the file end with `data` at `off`, while the kernel of `reader` takes its size to be [`LONG`].
fn truncate_unnoticed(reader: &File, path: &Path, off: u64, data: &[u8]) {
    let writer = OpenOptions::new().write(true).open(path).expect("open");
    writer.set_len(LONG).expect("extend");
    writer.write_all_at(data, off).expect("write");
    assert_eq!(reader.metadata().expect("stat").len(), LONG);
    writer.set_len(off + data.len() as u64).expect("truncate");
}

fn assert_ends_with(reader: &File, off: u64, data: &[u8]) {
    // The kernel splits this read into several concurrent requests.
    let mut found = vec![0; LONG as usize / 2];
    assert_eq!(reader.read_at(&mut found, off).expect("read"), data.len(), "at {off}");
    assert!(found[..data.len()] == *data, "at {off}");
}

/// The kernel caches appended data at the end of the file as it last saw it. That offset is wrong if another mount
/// has appended in the meantime.
#[test]
fn append_is_not_cached_at_stale_offset() {
    let mut daemon = Daemon::with_ram(256 << 20);
    use_memory_class(&daemon);
    let path = daemon.mem().join("log");
    let mut here = open_to_append(&path);
    let reader = File::open(&path).expect("open");
    let second = SecondMount::mount(&daemon);
    let mut there = open_to_append(&second.mem().join("log"));
    let mut rng = Rng::new(8);
    let mut model = Vec::new();
    for step in 0..20 {
        for file in [&mut there, &mut here] {
            let part = rng.bytes(PART);
            file.write_all(&part).expect("append");
            model.extend(part);
        }
        wait_for_part_before_append(&reader, &model);
        assert!(fs::read(&path).expect("read") == model, "step {step}, here");
        assert!(fs::read(second.mem().join("log")).expect("read") == model, "step {step}, there");
    }
    drop((here, there, reader));
    second.umount(false);
    daemon.stop();
}

#[test]
fn append_is_not_cached_at_stale_offset_after_the_other_mount_has_left() {
    let mut daemon = standalone_node();
    let path = daemon.mem().join("log");
    let mut here = open_to_append(&path);
    let reader = File::open(&path).expect("open");
    let model = Rng::new(9).bytes(2 * PART);
    let second = SecondMount::mount(&daemon);
    open_to_append(&second.mem().join("log")).write_all(&model[..PART]).expect("append");
    leave(&second, &daemon);
    here.write_all(&model[PART..]).expect("append");
    wait_for_part_before_append(&reader, &model);
    assert!(fs::read(&path).expect("read") == model);
    drop((here, reader));
    daemon.stop();
}

#[test]
fn cached_read_ends_where_another_mount_has_truncated_the_file() {
    let mut daemon = Daemon::with_ram(256 << 20);
    use_memory_class(&daemon);
    fs::write(daemon.mem().join("file"), b"").expect("create");
    let reader = File::open(daemon.mem().join("file")).expect("open");
    let second = SecondMount::mount(&daemon);
    let data = Rng::new(1).bytes(10_000);
    for off in (0..100).map(|round| round * 30_011) {
        truncate_unnoticed(&reader, &second.mem().join("file"), off, &data);
        assert_ends_with(&reader, off, &data);
    }
    drop(reader);
    second.umount(false);
    daemon.stop();
}

#[test]
fn cached_read_ends_at_a_truncation_after_the_other_mount_has_left() {
    let mut daemon = standalone_node();
    let open = |off: u64| {
        let path = daemon.mem().join(off.to_string());
        fs::write(&path, b"").expect("create");
        (off, File::open(path).expect("open"))
    };
    let readers: Vec<_> = (0..100).map(|round| open(round * 30_011)).collect();
    let second = SecondMount::mount(&daemon);
    let data = Rng::new(1).bytes(10_000);
    for (off, reader) in &readers {
        truncate_unnoticed(reader, &second.mem().join(off.to_string()), *off, &data);
    }
    leave(&second, &daemon);
    for (off, reader) in readers {
        assert_ends_with(&reader, off, &data);
    }
    daemon.stop();
}

/// The kernel's size is also out of date while the mount handles a truncation. The mount then fails read-ahead, and
/// programs must not see that error.
#[test]
fn cached_read_succeeds_during_a_truncation_on_the_same_mount() {
    let mut daemon = standalone_node();
    let path = daemon.mem().join("file");
    let data = Rng::new(2).bytes(10_000);
    fs::write(&path, &data).expect("create");
    let file = OpenOptions::new().read(true).write(true).open(&path).expect("open");
    thread::scope(|scope| {
        let truncating = scope.spawn(|| {
            for len in [LONG, data.len() as u64].repeat(500) {
                file.set_len(len).expect("truncate");
            }
        });
        let mut found = vec![0; LONG as usize / 2];
        while !truncating.is_finished() {
            let len = file.read_at(&mut found, 0).expect("read");
            assert!(found[..len].starts_with(&data), "{len} bytes");
        }
    });
    assert_ends_with(&file, 0, &data);
    drop(file);
    daemon.stop();
}
