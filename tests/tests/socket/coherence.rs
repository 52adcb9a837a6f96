//! Basic coherence tests: each of two mounts immediately sees the other's changes.

use std::fs::{self, File, OpenOptions};
use std::io::Write;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};

use kos_tests::{Daemon, Rng, caches, wait_for};
use memmap2::MmapOptions;

use crate::second_mount::*;

#[test]
fn changes_are_immediately_visible_on_both_mounts() {
    const LEN: u64 = 300_000;
    let mut daemon = Daemon::with_ram(256 << 20);
    use_memory_class(&daemon);
    let path = |dir: PathBuf| dir.join("file");
    // Open and read the file before the second mount exists, so that it is in the page cache.
    let open =
        |dir: PathBuf| OpenOptions::new().read(true).write(true).create(true).truncate(false).open(path(dir));
    let first = open(daemon.mem()).expect("open");
    let mut model = Rng::new(3).bytes(100_000);
    first.write_all_at(&model, 0).expect("write");
    let mut buffer = vec![0; model.len()];
    first.read_exact_at(&mut buffer, 0).expect("read");
    let second = SecondMount::mount(&daemon);
    let files = [first, open(second.mem()).expect("open")];
    let dirs = [daemon.mem(), second.mem()];
    let seed = std::env::var("KOS_SEED").map_or(11, |seed| seed.parse().expect("KOS_SEED"));
    println!("KOS_SEED={seed}");
    let mut rng = Rng::new(seed);
    for step in 0..600 {
        let by = rng.below(2) as usize;
        let file = &files[by];
        match rng.below(10) {
            0..=4 => {
                let (off, len) = (rng.below(LEN) as usize, 1 + rng.below(20_000) as usize);
                let data = rng.bytes(len);
                file.write_all_at(&data, off as u64).expect("write");
                model.resize(model.len().max(off + len), 0);
                model[off..off + len].copy_from_slice(&data);
            }
            5 | 6 => {
                let len = 1 + rng.below(5_000) as usize;
                let data = rng.bytes(len);
                OpenOptions::new()
                    .append(true)
                    .open(path(dirs[by].clone()))
                    .expect("open")
                    .write_all(&data)
                    .expect("append");
                model.extend(data);
            }
            7 => {
                let len = rng.below(LEN);
                file.set_len(len).expect("truncate");
                model.resize(len as usize, 0);
            }
            8 => {
                let (a, b) = (dirs[by].join(format!("name{step}")), dirs[by].join("file"));
                fs::rename(&b, &a).expect("rename");
                assert!(
                    dirs.iter()
                        .all(|dir| !dir.join("file").exists() && dir.join(format!("name{step}")).exists())
                );
                fs::rename(&a, &b).expect("rename");
            }
            _ => file.sync_all().expect("fsync"),
        }
        for (nth, file) in files.iter().enumerate() {
            let size = fs::metadata(path(dirs[nth].clone())).expect("stat").len();
            assert_eq!(size, model.len() as u64, "seed {seed} step {step} by {by}: size at {nth}");
            let off = rng.below(model.len() as u64 + 1) as usize;
            let mut found = vec![0; 40_000.min(model.len() - off)];
            file.read_exact_at(&mut found, off as u64).expect("read");
            assert!(
                found == model[off..off + found.len()],
                "seed {seed} step {step} by {by}: bytes at {nth}"
            );
        }
    }
    drop(files);
    second.umount(false);
    daemon.stop();
}

#[test]
fn appends_from_both_lose_nothing() {
    const RECORD: usize = 100;
    const EACH: usize = 150;
    let mut daemon = Daemon::with_ram(256 << 20);
    use_memory_class(&daemon);
    let second = SecondMount::mount(&daemon);
    std::thread::scope(|scope| {
        for (writer, dir) in (0_u8..).zip([daemon.mem(), second.mem(), daemon.mem(), second.mem()]) {
            scope.spawn(move || {
                let mut file =
                    OpenOptions::new().append(true).create(true).open(dir.join("log")).expect("open");
                for nth in 0..EACH {
                    let mut record = vec![writer; RECORD];
                    record[0] = nth as u8;
                    file.write_all(&record).expect("append");
                }
            });
        }
    });
    for dir in [daemon.mem(), second.mem()] {
        let log = fs::read(dir.join("log")).expect("read");
        assert_eq!(log.len(), 4 * EACH * RECORD);
        let mut next = [0_u8; 4];
        for record in log.chunks(RECORD) {
            let writer = record[1];
            assert!(record[1..].iter().all(|byte| *byte == writer), "whole");
            assert_eq!(record[0], next[usize::from(writer)], "in order");
            next[usize::from(writer)] = next[usize::from(writer)].wrapping_add(1);
        }
    }
    daemon.stop();
}

#[test]
fn a_file_lives_while_either_has_it_open() {
    let mut daemon = Daemon::start();
    let second = SecondMount::mount(&daemon);
    let inodes = || {
        let usage = fs::read_to_string(daemon.mount().join("sys/usage")).expect("usage");
        let line =
            usage.lines().find_map(|line| line.strip_prefix("inodes_used ")).expect("inodes").to_owned();
        line.parse::<u64>().expect("a number")
    };
    let before = inodes();
    for (user, remover) in [(daemon.mem(), second.mem()), (second.mem(), daemon.mem())] {
        let file = OpenOptions::new()
            .read(true)
            .write(true)
            .create(true)
            .truncate(true)
            .open(user.join("gone"))
            .expect("open");
        file.write_all_at(b"still here", 0).expect("write");
        fs::metadata(remover.join("gone")).expect("known there too");
        fs::remove_file(remover.join("gone")).expect("remove");
        // Drop unused inodes from the kernel's cache. The mount that deleted the file then has no reference
        // to the inode, and only the open descriptor keeps the file alive.
        caches::drop_unused_inodes();
        assert!(!user.join("gone").exists());
        let mut found = [0; 10];
        file.read_exact_at(&mut found, 0).expect("read");
        assert_eq!((&found, file.metadata().expect("stat").nlink()), (b"still here", 0));
        file.write_all_at(b"and more", 10).expect("write");
        drop(file);
        wait_for("the inode to be freed", || {
            caches::drop_unused_inodes();
            inodes() == before
        });
    }
    second.umount(false);
    daemon.stop();
}

#[test]
#[expect(unsafe_code, reason = "mmap")]
fn mapping_sees_writes_from_other_mount() {
    let mut daemon = Daemon::start();
    let path = daemon.mem().join("mapped");
    fs::write(&path, vec![1; 8192]).expect("write");
    let file = File::open(&path).expect("open");
    // SAFETY: another mount modifies the file between reads, but never truncates it.
    let map = unsafe { MmapOptions::new().map(&file).expect("mmap") };
    assert_eq!((map[0], map[8191]), (1, 1));
    let second = SecondMount::mount(&daemon);
    OpenOptions::new()
        .write(true)
        .open(second.mem().join("mapped"))
        .and_then(|f| f.write_all_at(&[2; 100], 8092))
        .expect("write");
    assert_eq!((map[0], map[8091], map[8092], map[8191]), (1, 1, 2, 2));
    daemon.stop();
}

/// A mount must not deadlock when a file is read through one descriptor and then written through another.
///
/// The reads cache pages under a shared lease, which is the daemon's permission to cache data. The write must
/// wait for an exclusive lease. The risk is that the kernel keeps the cached pages locked during that wait.
#[test]
fn lease_upgrade_does_not_self_deadlock() {
    const LEN: usize = 64 << 10;
    let mut daemon = Daemon::with_ram(256 << 20);
    use_memory_class(&daemon);
    let path = daemon.mem().join("file");
    fs::write(&path, vec![0; 2 * LEN]).expect("write");
    let open = |path: &Path| {
        let reader = File::open(path).expect("open");
        reader.read_exact_at(&mut vec![0; 2 * LEN], 0).expect("read");
        (reader, OpenOptions::new().write(true).open(path).expect("open"))
    };
    // Open the file before the second mount exists, and open it for reading first. Under these conditions,
    // both descriptors use the page cache.
    let here = open(&path);
    let second = SecondMount::mount(&daemon);
    let there = open(&second.mem().join("file"));
    let both = [here, there];
    std::thread::scope(|scope| {
        for (nth, (reader, writer)) in both.iter().enumerate() {
            scope.spawn(move || {
                let mut rng = Rng::new(nth as u64);
                let mut own = vec![0; LEN];
                for step in 0..500 {
                    let (off, data) = (rng.below(50_000) as usize, rng.bytes(10_000));
                    writer.write_all_at(&data, (nth * LEN + off) as u64).expect("write");
                    own[off..off + data.len()].copy_from_slice(&data);
                    let mut found = vec![0; 2 * LEN];
                    reader.read_exact_at(&mut found, 0).expect("read");
                    assert!(found[nth * LEN..][..LEN] == own, "step {step} of {nth}");
                }
            });
        }
    });
    drop(both);
    assert!(fs::read(&path).expect("read") == fs::read(second.mem().join("file")).expect("read"));
    second.umount(false);
    daemon.stop();
}
