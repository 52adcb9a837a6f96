//! Benchmarks of the mounts' caches.
//!
//! The first table repeats common workloads while no other mount writes, and compares one mount of a
//! three-node cluster with a standalone mount, a local disk and GlusterFS. The second measures many mounts
//! that read a directory while one mount modifies it.

use std::fs::{self, File};
use std::io::{Read, Write};
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use kos_tests::second_mount::{SecondMount, use_memory_class};
use kos_tests::{Daemon, Rng};

use crate::cluster::{BenchCluster, Gluster};
use crate::is_selected;
use crate::work::SCALE;

/// The number of back-to-back runs of a workload in one series. The early runs warm the caches. The benchmark
/// repeats the series `SERIES` times, and reports the fastest run.
const ROUNDS: usize = 5;
const SERIES: usize = 4;
const FILES: usize = 500;
const MIB: usize = 1 << 20;
const PACKAGES: &str = "asyncio email http unittest xml sqlite3 json collections concurrent";
/// The pause between setup and measurement. Setup modifies the test directories, and a mount treats a
/// recently modified directory as busy. After this pause, the mount treats them as idle again.
const IDLE_TIME: Duration = Duration::from_secs(6);

/// A workload, as `(name, goal, function)`. The goal is a run time, given as a multiple of the run time on a
/// standalone mount. The function runs the workload in the given directory.
type Row = (&'static str, f64, fn(&Path));

const ROWS: [Row; 7] = [
    ("read 128 MiB again", 2.5, |dir| {
        let (mut file, mut buffer) = (File::open(dir.join("big")).expect("open"), vec![0; MIB]);
        while file.read(&mut buffer).expect("read") > 0 {}
    }),
    ("stat, 1,000 times", 1.5, |dir| {
        (0..1000).for_each(|nth| _ = fs::metadata(dir.join(format!("repo/{}", nth % FILES))).expect("stat"));
    }),
    ("500 small files opened and read", 1.5, |dir| {
        (0..FILES).for_each(|nth| drop(fs::read(dir.join(format!("repo/{nth}"))).expect("read")));
    }),
    ("git status", 2.0, |dir| shell(dir, "git -C repo status --short")),
    ("python imports", 1.2, |dir| {
        shell(
            dir,
            "PYTHONPATH=lib python3 -Bc 'import asyncio, email, http.client, unittest, xml.dom, sqlite3'",
        );
    }),
    ("ls -lR", 2.0, |dir| shell(dir, "ls -lR")),
    ("64 MiB written in pieces of 4 KiB, one fsync", 1.2, |dir| {
        let mut file = File::create(dir.join("written")).expect("create");
        (0..64 * MIB / 4096 / *SCALE as usize).for_each(|_| file.write_all(&[7; 4096]).expect("write"));
        file.sync_all().expect("fsync");
    }),
];

fn shell(dir: &Path, line: &str) {
    // GlusterFS is mounted in its own mount namespace. Enter that namespace, because programs cannot resolve
    // their working directory from outside it.
    let inside = dir.to_str().and_then(|dir| dir.strip_prefix("/proc/")?.split_once("/root"));
    let mut command = Command::new(if inside.is_some() { "nsenter" } else { "sh" });
    match inside {
        Some((pid, dir)) => command.args(["--mount", "--target", pid, &format!("--wdns={dir}"), "sh"]),
        None => command.current_dir(dir),
    };
    assert!(command.args(["-ec", line]).stdout(Stdio::null()).status().expect("sh").success(), "{line}");
}

fn fill(dir: &Path) {
    let mut random = Rng::new(1);
    ["repo", "lib"].iter().for_each(|name| fs::create_dir(dir.join(name)).expect("mkdir"));
    let mut big = File::create(dir.join("big")).expect("create");
    (0..128 / *SCALE).for_each(|_| big.write_all(&random.bytes(MIB)).expect("write"));
    big.sync_all().expect("fsync");
    (0..FILES).for_each(|nth| fs::write(dir.join(format!("repo/{nth}")), random.bytes(3000)).expect("write"));
    shell(dir, "cd repo; git init -q; git add .; git -c user.name=a -c user.email=a@b commit -qm one");
    let own = "$(python3 -c 'import os; print(os.path.dirname(os.__file__))')";
    shell(dir, &format!("from={own}; for name in {PACKAGES}; do cp -rp \"$from/$name\" lib; done"));
}

/// Runs `work` repeatedly and returns the shortest time in milliseconds.
fn best_millis(work: fn(&Path), dir: &Path) -> f64 {
    let once = |_| {
        let started = Instant::now();
        work(dir);
        started.elapsed()
    };
    (0..ROUNDS).map(once).min().expect("a round").as_secs_f64() * 1e3
}

pub(crate) fn table() {
    if !is_selected("again") {
        return;
    }
    let local = tempfile::tempdir().expect("temporary directory");
    let (standalone, mut three, gluster) = (BenchCluster::start(1), BenchCluster::start(3), Gluster::start());
    let addr = three.listen();
    let [writer, reader] = [2, 3].map(|node| three.remote_mount(&addr, node).0.join("mem/bench"));
    let others = gluster.as_ref().map(Gluster::dir);
    [local.path(), &standalone.dir(), &writer].into_iter().chain(others.as_deref()).for_each(fill);
    thread::sleep(IDLE_TIME);
    println!("\n### What is done again, in ms\n");
    println!(
        "| | local disk | the only mount | one of three machines | times the only mount's | aim | GlusterFS |"
    );
    println!("|---|---|---|---|---|---|---|");
    for (name, aim, work) in ROWS {
        let turn = |_| [local.path(), &standalone.dir(), &reader].map(|dir| best_millis(work, dir));
        let least = |one: [f64; 3], other: [f64; 3]| std::array::from_fn(|nth| one[nth].min(other[nth]));
        let [disk, only, shared] = (0..SERIES).map(turn).fold([f64::INFINITY; 3], least);
        let other =
            others.as_ref().map_or_else(|| "-".to_owned(), |dir| format!("{:.1}", best_millis(work, dir)));
        println!("| {name} | {disk:.1} | {only:.1} | {shared:.1} | {:.1} | {aim} | {other} |", shared / only);
    }
}

/// The number of entries in the directory that all mounts read.
const NAMES: u64 = 20;
/// The interval between two renames, and between two passes of a reader over the directory.
const PAUSE: Duration = Duration::from_millis(100);
/// The largest number of mounts that poll the directory at the full rate, which is once per `PAUSE`. With
/// more mounts, each polls less often, because they all share the same few cores.
const FULL_RATE_MOUNTS_MAX: u32 = 8;

/// Replaces entries of `dir` while `readers` poll them with `stat`. Returns the sorted rename latencies and
/// the mean `stat` latency.
fn rename_while_reading(dir: &Path, readers: &[SecondMount]) -> (Vec<Duration>, Duration) {
    let (is_over, stat_count, nanos) = (AtomicBool::new(false), AtomicU64::new(0), AtomicU64::new(0));
    let pause = PAUSE * (readers.len() as u32).div_ceil(FULL_RATE_MOUNTS_MAX);
    let read = |nth: u32, reader: &SecondMount| {
        // Start each reader at a different time. If all readers polled at once, they would occupy every CPU
        // and delay the renames. Readers on separate machines would not cause that delay.
        thread::sleep(pause * nth / readers.len() as u32);
        while !is_over.load(Ordering::Relaxed) {
            let (dir, started) = (reader.mem(), Instant::now());
            (0..NAMES).for_each(|nth| _ = fs::metadata(dir.join(nth.to_string())).expect("stat"));
            nanos.fetch_add(started.elapsed().as_nanos() as u64, Ordering::Relaxed);
            stat_count.fetch_add(NAMES, Ordering::Relaxed);
            thread::sleep(pause);
        }
    };
    let change = |nth: u64| {
        thread::sleep(PAUSE);
        fs::write(dir.join("new"), b"").expect("create");
        let started = Instant::now();
        fs::rename(dir.join("new"), dir.join((nth % NAMES).to_string())).expect("rename");
        started.elapsed()
    };
    let mut took = thread::scope(|scope| {
        (0..).zip(readers).for_each(|(nth, reader)| drop(scope.spawn(move || read(nth, reader))));
        let took = scope.spawn(|| (0..200 / *SCALE).map(change).collect::<Vec<_>>()).join();
        is_over.store(true, Ordering::Relaxed);
        took.expect("the changes")
    });
    took.sort_unstable();
    (took, Duration::from_nanos(nanos.into_inner() / stat_count.into_inner()))
}

pub(crate) fn many_mounts() {
    if !is_selected("many-mounts") {
        return;
    }
    let mut daemon = Daemon::with_ram(256 << 20);
    use_memory_class(&daemon);
    (0..NAMES).for_each(|nth| fs::write(daemon.mem().join(nth.to_string()), b"").expect("create"));
    println!(
        "\n### Mounts that look at {NAMES} names of a directory, and one that replaces one ten times a second\n"
    );
    println!("| mounts that look | a rename, median ms | p99 | a stat, mean us |\n|---|---|---|---|");
    let mut readers = Vec::new();
    for count in [1, 8, 64] {
        readers.resize_with(count, || SecondMount::mount(&daemon));
        let (took, stat_latency) = rename_while_reading(&daemon.mem(), &readers);
        let [median, p99] = [50, 99].map(|percent| took[took.len() * percent / 100].as_secs_f64() * 1e3);
        println!("| {count} | {median:.1} | {p99:.1} | {} |", stat_latency.as_micros());
    }
    readers.iter().for_each(|reader| reader.umount(false));
    daemon.stop();
}
