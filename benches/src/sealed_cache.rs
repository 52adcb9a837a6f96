//! Benchmarks of the sealed cache, in which each machine keeps copies of sealed (immutable) files in RAM.
//!
//! In the first benchmark, three machines, each with a node and a mount, read one sealed file. The data comes
//! from the nodes that store it, from another machine's cache or from the local cache. The baselines are
//! GlusterFS and a plain TCP transfer. In the second benchmark, five machines with slow links start reading
//! the file at the same time.

use std::fs::{self, File};
use std::io::{Read, Write};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::thread;
use std::time::Instant;

use kos_tests::Rng;
use kos_tests::seal::{seal, unseal};
use rustix::io::Errno;

use crate::cluster::{BenchCluster, Gluster};
use crate::work::{SCALE, TCP_BASELINE, WorkloadTarget};
use crate::{ROUNDS, cpu_seconds, drop_caches, is_selected, measure, rate};

const REQUEST: usize = 1 << 20;
/// The size of the sealed (immutable) file that the machines read.
const BYTES: u64 = 512 << 20;
/// The file size in the slow-link benchmark. In that benchmark, the network limits the speed and CPU time
/// does not matter.
const BYTES_SLOW: u64 = 192 << 20;
const RATE: &str = "200mbit";
/// How many times the slow-link benchmark is repeated.
const SLOW_LINK_ROUNDS: usize = 2;

/// The cost of one read of the file.
struct ReadSample {
    seconds: f64,
    cpu: f64,
    /// Network traffic as a multiple of the file size.
    sent: f64,
}

fn bytes() -> u64 {
    BYTES / *SCALE
}

fn read(path: &Path) {
    let (mut file, mut buffer) = (File::open(path).expect("open"), vec![0; REQUEST]);
    while file.read(&mut buffer).expect("read") > 0 {}
}

/// Returns the bytes sent on the loopback interface, which carries all traffic between the simulated
/// machines.
fn sent() -> u64 {
    let count = fs::read_to_string("/sys/class/net/lo/statistics/tx_bytes").unwrap_or_default();
    count.trim().parse().unwrap_or(0)
}

/// Runs `prepare`, then reads all `paths` concurrently. Returns the fastest of several rounds.
fn time(paths: &[PathBuf], pids: &[u32], prepare: impl Fn()) -> ReadSample {
    let cpu = || pids.iter().chain(&[std::process::id()]).map(|&pid| cpu_seconds(pid)).sum::<f64>();
    let one = |_| {
        prepare();
        let (started, before, crossed) = (Instant::now(), cpu(), sent());
        thread::scope(|scope| paths.iter().for_each(|path| drop(scope.spawn(|| read(path)))));
        let seconds = started.elapsed().as_secs_f64();
        let sent = (sent() - crossed) as f64 / bytes() as f64;
        ReadSample { seconds, cpu: cpu() - before, sent }
    };
    let rounds = (0..ROUNDS).map(one);
    rounds.min_by(|one, other| one.seconds.total_cmp(&other.seconds)).expect("a round")
}

/// Prints a table row. Traffic is omitted for GlusterFS, which uses its own network namespace.
fn row(name: &str, read: &ReadSample, files: usize) {
    let all = bytes() as f64 * files as f64;
    let (rate, each) = (bytes() as f64 / read.seconds / 1e6, read.cpu / all * (1_u64 << 30) as f64);
    let sent = if name.starts_with("GlusterFS") { String::new() } else { format!("{:.1}", read.sent) };
    println!("| {name} | {rate:.0} | {each:.2} | {sent} |");
}

fn write(path: &Path, bytes: u64) {
    let (mut file, mut random) = (File::create(path).expect("create"), Rng::new(7));
    for _ in 0..bytes / REQUEST as u64 {
        file.write_all(&random.bytes(REQUEST)).expect("write");
    }
    file.sync_all().expect("sync");
}

/// Makes the file mutable and then immutable (sealed) again, which invalidates every machine's cached copy.
fn reseal(path: &Path) {
    // Accept `ENODATA`: on the first call, the file has no seal to remove.
    assert!(matches!(unseal(path), Ok(()) | Err(Errno::NODATA)), "the file is still open");
    seal(path);
    drop_caches();
}

pub(crate) fn table() {
    if !is_selected("near") {
        return;
    }
    let mut cluster = BenchCluster::start(3);
    let addr = cluster.listen();
    let (mut paths, mut pids) = (vec![cluster.dir().join("model")], cluster.pids.clone());
    for node in [2, 3] {
        let (dir, pid) = cluster.remote_mount(&addr, node);
        paths.push(dir.join("mem/bench/model"));
        pids.push(pid);
    }
    let [leader_path, others @ ..] = &paths[..] else { unreachable!("three of them") };
    write(leader_path, bytes());
    let invalidate = || reseal(leader_path);
    let cache_everywhere = || {
        let files = paths.iter().map(|path| path.to_str().expect("a path"));
        let output = Command::new(kos_tests::binary("kos")).arg("near").args(files).output().expect("kos");
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        drop_caches();
    };
    println!("\n### A sealed file, read on three machines\n");
    println!("| read | MB/s | CPU, s/GiB | times over the network |\n|---|---|---|---|");
    row("on another machine, the first time", &time(&others[..1], &pids, invalidate), 1);
    row("on two others at once, the first time", &time(others, &pids, invalidate), 2);
    row("on another machine, once it has a copy", &time(&others[..1], &pids, cache_everywhere), 1);
    row("on the leader's machine", &time(&paths[..1], &pids, cache_everywhere), 1);
    if let Some(gluster) = Gluster::start() {
        let paths = [gluster.dir().join("model")];
        write(&paths[0], bytes());
        row("GlusterFS, the first time", &time(&paths, &gluster.pids, drop_caches), 1);
        row("GlusterFS, again", &time(&paths, &gluster.pids, || read(&paths[0])), 1);
    }
    let copy = measure(&TCP_BASELINE, &WorkloadTarget { dir: Path::new(""), percent: 100 }, &[]);
    println!("| a copy over TCP, without TLS | {:.0} | | 1.0 |", rate(&TCP_BASELINE, copy));
}

/// Compares five machines that start reading at the same time with a single reader. The leader runs on a
/// sixth machine.
pub(crate) fn concurrent_readers() {
    if !is_selected("near-links") {
        return;
    }
    let (mut cluster, bytes) = (BenchCluster::in_network_namespaces(6), BYTES_SLOW / *SCALE);
    let (addr, leader_path) = (cluster.listen(), cluster.dir().join("model"));
    let paths: Vec<PathBuf> =
        (2..=6).map(|node| cluster.remote_mount(&addr, node).0.join("mem/bench/model")).collect();
    write(&leader_path, bytes);
    (2..=6).for_each(|node| cluster.limit_bandwidth(node, RATE));
    // Returns the total bytes sent to nodes 2 to 6, which are the machines that read the file.
    let received = || {
        let count = |node| {
            let link = cluster.link_name(node).expect("a veth link");
            let count = fs::read_to_string(format!("/sys/class/net/{link}/statistics/tx_bytes"));
            count.expect("a count").trim().parse::<u64>().expect("a count")
        };
        (2..=6).map(count).sum::<u64>()
    };
    let take = |paths: &[PathBuf]| {
        reseal(&leader_path);
        let (started, before) = (Instant::now(), received());
        thread::scope(|scope| paths.iter().for_each(|path| drop(scope.spawn(|| read(path)))));
        (started.elapsed().as_secs_f64(), (received() - before) as f64 / bytes as f64)
    };
    let turns: Vec<_> = (0..SLOW_LINK_ROUNDS).map(|_| [take(&paths[..1]), take(&paths)]).collect();
    let best = |which: usize| {
        let taken = turns.iter().map(|turn| turn[which]);
        taken.min_by(|one, other| one.0.total_cmp(&other.0)).expect("a turn")
    };
    let (alone, all) = (best(0), best(1));
    println!("\n### {} MiB that are sealed, read by machines with links of {RATE}\n", bytes >> 20);
    println!("| machines | s | beside one | times over the network |\n|---|---|---|---|");
    for (count, (seconds, sent)) in [(1, alone), (paths.len(), all)] {
        println!("| {count} | {seconds:.1} | {:.2} | {sent:.1} |", seconds / alone.0);
    }
}
