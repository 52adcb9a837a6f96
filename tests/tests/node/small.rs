//! Tests of small files and small writes. Their data is stored inline, which means in the metadata store
//! instead of in stripes.

use std::fs::{self, File, OpenOptions};
use std::os::unix::fs::{FileExt, MetadataExt};

use kos_tests::{Daemon, Rng, wait_for};
use rustix::fs::{SeekFrom, copy_file_range, seek};

const STRIPES: &str = "kos_stripes_written_total";

fn sync(daemon: &Daemon) {
    File::open(daemon.mount()).and_then(|root| root.sync_all()).expect("sync");
}

#[test]
fn small_files_write_no_stripe_and_survive_a_kill() {
    let mut daemon = Daemon::start();
    let mut rng = Rng::new(1);
    let dir = daemon.mem().join("dir");
    fs::create_dir(&dir).expect("mkdir");
    let files: Vec<_> = (0..1000).map(|i| (dir.join(i.to_string()), rng.bytes(1 + i * 41 % 2048))).collect();
    for (path, data) in &files {
        fs::write(path, data).expect("write");
    }
    // The files have the default durability class, `disk`, so the sync makes all of them durable.
    sync(&daemon);
    assert_eq!(daemon.metric(STRIPES), 0);
    daemon.kill();
    daemon.spawn();
    for (path, data) in &files {
        assert!(fs::read(path).expect("read") == *data, "{}", path.display());
        assert_eq!(fs::metadata(path).expect("stat").len(), data.len() as u64);
        assert!(fs::metadata(path).expect("stat").blocks() > 0);
    }
    assert_eq!(daemon.metric(STRIPES), 0);
    daemon.stop();
}

#[test]
fn a_small_file_grows_and_shrinks() {
    let mut daemon = Daemon::start();
    let path = daemon.mem().join("file");
    let file = OpenOptions::new().read(true).write(true).create_new(true).open(&path).expect("create");
    let mut expected = Vec::new();
    // Append and sync until the file has 6000 bytes, which is too large to count as a small file.
    for part in 0..60_u8 {
        let data = [part; 100];
        file.write_all_at(&data, expected.len() as u64).expect("write");
        file.sync_all().expect("fsync");
        expected.extend(data);
    }
    assert_eq!(daemon.metric(STRIPES), 0, "few bytes wait for no stripe");
    fs::create_dir(daemon.mount().join("snap/long")).expect("snapshot");
    file.set_len(50).expect("truncate");
    file.write_all_at(b"again", 1000).expect("write");
    let stripes = daemon.metric(STRIPES);
    file.sync_all().expect("fsync");
    assert_eq!(daemon.metric(STRIPES), stripes, "it is small again");
    fs::create_dir(daemon.mount().join("snap/short")).expect("snapshot");
    file.write_all_at(b"newer", 0).expect("write");
    file.sync_all().expect("fsync");
    drop(file);
    daemon.kill();
    daemon.spawn();
    let mut short = expected[..50].to_vec();
    short.resize(1000, 0);
    short.extend(b"again");
    let snap = daemon.mount().join("snap");
    assert!(fs::read(snap.join("long/file")).expect("read") == expected);
    assert!(fs::read(snap.join("short/file")).expect("read") == short);
    short[..5].copy_from_slice(b"newer");
    assert!(fs::read(&path).expect("read") == short);
    for name in ["long", "short"] {
        fs::remove_dir(snap.join(name)).expect("drop the snapshot");
    }
    fs::remove_file(&path).expect("remove");
    daemon.stop();
}

#[test]
fn small_changes_of_a_large_file_go_into_stripes_later() {
    let mut daemon = Daemon::start();
    let (mut rng, path) = (Rng::new(3), daemon.mem().join("file"));
    let mut expected = rng.bytes(4 << 20);
    fs::write(&path, &expected).expect("write");
    let file = OpenOptions::new().write(true).open(&path).expect("open");
    file.sync_all().expect("fsync");
    let change = |rng: &mut Rng, expected: &mut Vec<u8>| {
        for _ in 0..50 {
            let len = 1 + rng.below(9000) as usize;
            let data = rng.bytes(len);
            let at = rng.below((expected.len() - data.len()) as u64) as usize;
            expected[at..at + data.len()].copy_from_slice(&data);
            file.write_all_at(&data, at as u64).expect("write");
            file.sync_data().expect("fsync");
        }
    };
    let stripes = daemon.metric(STRIPES);
    change(&mut rng, &mut expected);
    assert_eq!(daemon.metric(STRIPES), stripes, "one sync each, of the metadata");
    let blocks = file.metadata().expect("stat").blocks();
    assert_eq!(blocks, expected.len() as u64 / 512, "they count as the others");
    // Taking a snapshot must first move the small writes from the metadata store into a stripe. Otherwise
    // they would stay in the metadata store for as long as the snapshot exists.
    fs::create_dir(daemon.mount().join("snap/then")).expect("snapshot");
    assert_eq!(daemon.metric(STRIPES), stripes + 1);
    let then = expected.clone();
    change(&mut rng, &mut expected);
    drop(file);
    daemon.kill();
    daemon.spawn();
    assert!(fs::read(&path).expect("read") == expected, "after a kill");
    // The restarted daemon must find the small writes that are still stored in the metadata, and move them
    // into stripes.
    for _ in 0..2 {
        let passes = daemon.metric("kos_compact_passes_total");
        daemon.ctl("compact");
        wait_for("the pass", || daemon.metric("kos_compact_passes_total") > passes);
    }
    assert!(daemon.metric(STRIPES) > 0);
    assert!(fs::read(&path).expect("read") == expected, "out of stripes");
    assert!(fs::read(daemon.mount().join("snap/then/file")).expect("read") == then, "the snapshot");
    fs::remove_dir(daemon.mount().join("snap/then")).expect("drop the snapshot");
    daemon.stop();
    daemon.spawn();
    assert!(fs::read(&path).expect("read") == expected, "after a restart");
    daemon.stop();
}

#[test]
fn small_and_large_files_copy_into_each_other() {
    let mut daemon = Daemon::start();
    let mut rng = Rng::new(2);
    let open = |name: &str, data: &[u8]| {
        let path = daemon.mem().join(name);
        fs::write(&path, data).expect("write");
        OpenOptions::new().read(true).write(true).open(path).expect("open")
    };
    let (mut small_bytes, mut large_bytes) = (rng.bytes(3000), rng.bytes(1 << 20));
    let (small, large) = (open("small", &small_bytes), open("large", &large_bytes));
    let copy = |from: &File, at: u64, to: &File, to_at: u64, len: usize| {
        let copied = copy_file_range(from, Some(&mut { at }), to, Some(&mut { to_at }), len);
        assert_eq!(copied, Ok(len));
    };
    copy(&small, 100, &large, 500_000, 2500);
    large_bytes[500_000..502_500].copy_from_slice(&small_bytes[100..2600]);
    copy(&large, 499_000, &small, 1000, 3000);
    small_bytes.resize(4000, 0);
    small_bytes[1000..].copy_from_slice(&large_bytes[499_000..502_000]);
    // Overwrite part of the copied range. Then check a small file with data after a hole.
    small.write_all_at(&[7; 10], 2500).expect("write");
    small_bytes[2500..2510].fill(7);
    daemon.ctl("compact");
    sync(&daemon);
    let holes = open("holes", &[1; 100]);
    holes.write_all_at(&[2; 100], 2000).expect("write");
    holes.set_len(4000).expect("truncate");
    let found = [(0, true), (0, false), (100, true), (2000, false)].map(|(at, data)| {
        seek(&holes, if data { SeekFrom::Data(at) } else { SeekFrom::Hole(at) }).expect("seek")
    });
    assert_eq!(found, [0, 100, 2000, 2100]);
    assert_eq!(holes.metadata().expect("stat").blocks(), 1, "200 bytes");
    drop((small, large, holes));
    daemon.stop();
    daemon.spawn();
    assert!(fs::read(daemon.mem().join("small")).expect("read") == small_bytes);
    assert!(fs::read(daemon.mem().join("large")).expect("read") == large_bytes);
    daemon.stop();
}
