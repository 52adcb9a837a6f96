//! The benchmarks that `make bench` runs. They print Markdown tables and have no pass or fail thresholds.
//!
//! Workloads run on kosfs and on a baseline in the same invocation, so results can be given as ratios. The
//! tables also show CPU seconds per GiB and the daemon's peak memory.
//!
//! This file measures a standalone node, with the workloads in the `work` module. The other modules cover
//! mount caches, the cache of sealed (immutable) files, metadata throughput, FUSE backends, recovery and
//! jobs. The scripts in `benches/cluster` measure file I/O between machines.

mod backends;
mod bindfs;
mod caching;
mod cluster;
mod job_locality;
mod jobs;
mod metadata;
mod recovery;
mod sealed_cache;
mod work;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use bindfs::Bindfs;
use kos_tests::Daemon;
use work::{ResultKind, WORKLOADS, Workload, WorkloadTarget};

/// The size of the benchmark node's memory tier, the RAM in which it stores file data.
const RAM_BYTES: u64 = 3 << 30;
/// Each reported result is the best of this many runs.
const ROUNDS: usize = 3;
/// The exit status of a script in `benches/peers` if the system that it measures is not installed.
const PEER_NOT_INSTALLED: i32 = 77;
/// The clock tick rate in which `/proc` reports CPU times.
const TICKS_PER_SECOND: f64 = 100.0;

/// The time and resources used by one run of a workload.
#[derive(Clone, Copy)]
struct Sample {
    elapsed: Duration,
    /// CPU seconds used by this process and the daemons.
    cpu: f64,
    /// The daemons' peak memory over all rounds, in bytes.
    memory: u64,
}

/// Returns a process's peak resident memory in bytes since the previous call, and resets the peak.
fn take_peak_memory(pid: u32) -> u64 {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
    let peak = status.lines().find_map(|line| line.strip_prefix("VmHWM:"));
    let kib = peak.and_then(|peak| peak.trim().strip_suffix(" kB")).and_then(|kib| kib.parse::<u64>().ok());
    if let Err(e) = fs::write(format!("/proc/{pid}/clear_refs"), "5") {
        eprintln!("the peak of memory is that since the start: {e}");
    }
    kib.unwrap_or(0) * 1024
}

/// Returns the user and system CPU time of a process, in seconds.
fn cpu_seconds(pid: u32) -> f64 {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    let fields: Vec<&str> = stat.rsplit(')').next().unwrap_or_default().split_whitespace().collect();
    // `utime` and `stime` are fields 14 and 15 in proc(5). `fields` starts at field 3, after the command
    // name.
    let ticks = |at: usize| fields.get(at).and_then(|f| f.parse::<f64>().ok()).unwrap_or(0.0);
    (ticks(11) + ticks(12)) / TICKS_PER_SECOND
}

fn measure(work: &Workload, target: &WorkloadTarget<'_>, daemons: &[u32]) -> Sample {
    let cpu = || daemons.iter().chain(&[std::process::id()]).map(|&pid| cpu_seconds(pid)).sum::<f64>();
    let peak = || daemons.iter().map(|&pid| take_peak_memory(pid)).sum();
    let mut best: Option<Sample> = None;
    let mut memory = 0;
    let _: u64 = peak();
    for _ in 0..ROUNDS {
        (work.prepare)(target);
        if work.cold {
            drop_caches();
        }
        let (start, before) = (Instant::now(), cpu());
        let counts = (work.run)(target);
        let sample =
            Sample { elapsed: counts.unwrap_or_else(|| start.elapsed()), cpu: cpu() - before, memory: 0 };
        memory = memory.max(peak());
        if best.is_none_or(|b| sample.elapsed < b.elapsed) {
            best = Some(sample);
        }
    }
    let best = best.unwrap_or(Sample { elapsed: Duration::ZERO, cpu: 0.0, memory: 0 });
    Sample { memory, ..best }
}

fn drop_caches() {
    if let Err(e) = fs::write("/proc/sys/vm/drop_caches", "3") {
        eprintln!("caches stay warm: {e}");
    }
}

/// Converts a sample to the workload's unit: MB/s, operations per second or microseconds.
fn rate(work: &Workload, sample: Sample) -> f64 {
    let seconds = sample.elapsed.as_secs_f64().max(1e-9);
    match work.kind {
        ResultKind::Bytes => (work.amount)() as f64 / seconds / 1e6,
        ResultKind::Operations => (work.amount)() as f64 / seconds,
        ResultKind::Latency => seconds * 1e6,
    }
}

/// Formats the CPU cost as seconds per GiB or as microseconds per operation.
fn cpu_per_unit(work: &Workload, sample: Sample) -> String {
    let each = sample.cpu / (work.amount)() as f64;
    match work.kind {
        ResultKind::Bytes => format!("{:.2}", each * (1_u64 << 30) as f64),
        ResultKind::Operations => format!("{:.0} us", each * 1e6),
        ResultKind::Latency => "-".to_owned(),
    }
}

/// Returns the workload's unit and a function that computes the speedup of one result over another. A speedup
/// above 1 always means that the first result is better.
fn unit(work: &Workload) -> (&'static str, fn(f64, f64) -> f64) {
    match work.kind {
        ResultKind::Bytes => ("MB/s", |a, b| a / b),
        ResultKind::Operations => ("/s", |a, b| a / b),
        ResultKind::Latency => ("us", |a, b| b / a),
    }
}

/// Prints a table row that compares kosfs with each baseline.
fn row(work: &Workload, ours: Sample, baselines: &[Option<Sample>]) {
    let (own, (unit, speed)) = (rate(work, ours), unit(work));
    let none = || "-".to_owned();
    let comparison = |sample: Sample| {
        let its = rate(work, sample);
        [format!("{its:.0} {unit}"), format!("{:.2}", speed(own, its))]
    };
    let mut cells = vec![format!("{own:.0} {unit}")];
    cells.extend(baselines.iter().flat_map(|sample| sample.map_or_else(|| [none(), none()], comparison)));
    let all = [&[Some(ours)], baselines].concat();
    cells.extend(all.into_iter().map(|sample| sample.map_or_else(none, |sample| cpu_per_unit(work, sample))));
    println!("| {} | {} | {} MiB |", work.name, cells.join(" | "), ours.memory >> 20);
}

/// Returns whether a benchmark should run. `KOS_BENCH_ONLY=TEXT` selects the benchmarks whose name contains
/// `TEXT`.
///
/// The read workloads use a file that the write workload creates. To run a read workload, select the write
/// workload too.
fn is_selected(name: &str) -> bool {
    std::env::var("KOS_BENCH_ONLY").map_or(true, |only| name.contains(&only))
}

/// A filesystem that kosfs is compared with, and its server process if it has one.
struct Baseline<'a> {
    name: &'a str,
    target: WorkloadTarget<'a>,
    pid: Option<u32>,
    /// Workloads whose names start with this prefix are skipped, because this filesystem cannot run them.
    unsupported_prefix: Option<&'a str>,
}

fn table(title: &str, ours: &Path, pid: u32, baselines: &[Baseline<'_>]) {
    println!("\n### {title}\n");
    let names = || baselines.iter().map(|reference| reference.name);
    let comparison: String = names().map(|name| format!(" {name} | ratio |")).collect();
    let cpu: String = ["kosfs"].into_iter().chain(names()).map(|name| format!(" CPU: {name} |")).collect();
    println!(
        "| path | kosfs |{comparison}{cpu} memory |\n|---|---|{}",
        "---|".repeat(3 * baselines.len() + 2)
    );
    let ours = WorkloadTarget { dir: ours, percent: 100 };
    for work in WORKLOADS.iter().filter(|work| is_selected(work.name)) {
        let own = measure(work, &ours, &[pid]);
        let others = baselines.iter().map(|other| {
            let lacks = other.unsupported_prefix.is_some_and(|begin| work.name.starts_with(begin));
            (!lacks).then(|| measure(work, &other.target, other.pid.as_slice()))
        });
        row(work, own, &others.collect::<Vec<_>>());
    }
}

/// Creates a directory with the durability class `memory`.
fn create_memory_dir(dir: &Path) {
    fs::create_dir(dir).expect("mkdir");
    let set = Command::new("setfattr").args(["-n", "user.kos.durability", "-v", "memory"]).arg(dir).status();
    assert!(set.expect("setfattr").success(), "setfattr");
}

/// Compares the durability classes `memory` and `disk` with tmpfs and the underlying disk filesystem.
fn classes() {
    let daemon = Daemon::with_ram(RAM_BYTES);
    let pid = daemon.pid();
    let memory = daemon.mem().join("memory");
    create_memory_dir(&memory);
    let scratch = PathBuf::from("/dev/shm").join(format!("kos-bench-{}", std::process::id()));
    let [tmpfs, below] = ["tmpfs", "below"].map(|name| scratch.join(name));
    [&scratch, &tmpfs, &below].into_iter().for_each(|dir| fs::create_dir(dir).expect("tmpfs at /dev/shm"));
    let bindfs = Bindfs::start(&below, scratch.join("bindfs"));
    let mut baselines = vec![Baseline {
        name: "tmpfs",
        target: WorkloadTarget { dir: &tmpfs, percent: 100 },
        pid: None,
        unsupported_prefix: None,
    }];
    baselines.extend(bindfs.as_ref().map(|bindfs| Baseline {
        name: "bindfs",
        target: WorkloadTarget { dir: &bindfs.mount, percent: 100 },
        pid: Some(bindfs.pid()),
        // bindfs does not support fallocate(2) or copy_file_range(2), which fsx uses.
        unsupported_prefix: Some("fsx"),
    }));
    table("Class memory beside tmpfs, and what the way through FUSE costs", &memory, pid, &baselines);
    drop(baselines);
    drop(bindfs);
    fs::remove_dir_all(&scratch).expect("clean");
    // The cached copy of a sealed file needs memory that no shards occupy.
    fs::remove_dir_all(&memory).expect("clean");

    let disk = daemon.mem().join("disk");
    fs::create_dir(&disk).expect("mkdir");
    let plain = daemon.state().with_file_name("plain");
    fs::create_dir(&plain).expect("mkdir");
    let plain = Baseline {
        name: "ext4",
        target: WorkloadTarget { dir: &plain, percent: 150 },
        pid: None,
        unsupported_prefix: None,
    };
    table(
        "Class disk beside the filesystem of the state, which writes 1.5 times the bytes",
        &disk,
        pid,
        &[plain],
    );
}

fn main() {
    if cfg!(debug_assertions) {
        eprintln!("kos-bench: these programs were built for tests, with debug assertions; run `make bench`");
        std::process::exit(2);
    }
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    if let Some((backends::CLIENT, rest)) =
        arguments.split_first().map(|(first, rest)| (first.as_str(), rest))
    {
        return backends::client(rest);
    }
    if WORKLOADS.iter().any(|work| is_selected(work.name)) {
        classes();
    }
    caching::table();
    caching::many_mounts();
    sealed_cache::table();
    job_locality::table();
    sealed_cache::concurrent_readers();
    metadata::table();
    recovery::table();
    jobs::run();
    backends::table();
}
