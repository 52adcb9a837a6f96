//! `make bench`: each path of the mount beside a reference in the same run, as ratios,
//! CPU-seconds per GiB and the daemon's peak of memory; a cluster beside another; what is done again; changes of many at once; the sessions
//! with the kernel beside each other; the ways back; and jobs. Nothing here passes or fails.

mod again;
mod back;
mod bindfs;
mod changes;
mod cluster;
mod jobs;
mod jobs_near;
mod near;
mod sessions;
mod work;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use bindfs::Bindfs;
use kos_tests::Daemon;
use work::{Kind, Place, WORKS, Work};

/// Memory tier of the benchmark's node.
const RAM_BYTES: u64 = 3 << 30;
/// Each number is the best of so many.
const ROUNDS: usize = 3;
/// The kernel counts process times in these.
const TICKS_PER_SECOND: f64 = 100.0;

/// What one run took.
#[derive(Clone, Copy)]
struct Sample {
    elapsed: Duration,
    /// Seconds of CPU: this process and the daemons.
    cpu: f64,
    /// The daemons' peak of memory in bytes, of all rounds.
    memory: u64,
}

/// The peak of memory of a process since the last call.
fn peak_of(pid: u32) -> u64 {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
    let peak = status.lines().find_map(|line| line.strip_prefix("VmHWM:"));
    let kib = peak.and_then(|peak| peak.trim().strip_suffix(" kB")).and_then(|kib| kib.parse::<u64>().ok());
    if let Err(e) = fs::write(format!("/proc/{pid}/clear_refs"), "5") {
        eprintln!("the peak of memory is that since the start: {e}");
    }
    kib.unwrap_or(0) * 1024
}

/// User and system seconds of a process.
fn cpu_of(pid: u32) -> f64 {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    let fields: Vec<&str> = stat.rsplit(')').next().unwrap_or_default().split_whitespace().collect();
    // Fields 14 and 15 of proc(5), the first two being before the bracket.
    let ticks = |at: usize| fields.get(at).and_then(|f| f.parse::<f64>().ok()).unwrap_or(0.0);
    (ticks(11) + ticks(12)) / TICKS_PER_SECOND
}

fn measure(work: &Work, place: &Place<'_>, daemons: &[u32]) -> Sample {
    let cpu = || daemons.iter().chain(&[std::process::id()]).map(|&pid| cpu_of(pid)).sum::<f64>();
    let peak = || daemons.iter().map(|&pid| peak_of(pid)).sum();
    let mut best: Option<Sample> = None;
    let mut memory = 0;
    let _: u64 = peak();
    for _ in 0..ROUNDS {
        (work.prepare)(place);
        if work.cold {
            drop_caches();
        }
        let (start, before) = (Instant::now(), cpu());
        let counts = (work.run)(place);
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

/// A number in the work's unit.
fn rate(work: &Work, sample: Sample) -> f64 {
    let seconds = sample.elapsed.as_secs_f64().max(1e-9);
    match work.kind {
        Kind::Bytes => (work.amount)() as f64 / seconds / 1e6,
        Kind::Operations => (work.amount)() as f64 / seconds,
        Kind::Latency => seconds * 1e6,
    }
}

/// CPU-seconds for a GiB, or microseconds for an operation.
fn cpu_each(work: &Work, sample: Sample) -> String {
    let each = sample.cpu / (work.amount)() as f64;
    match work.kind {
        Kind::Bytes => format!("{:.2}", each * (1_u64 << 30) as f64),
        Kind::Operations => format!("{:.0} us", each * 1e6),
        Kind::Latency => "-".to_owned(),
    }
}

/// The work's unit, and how many times as fast one number is as another: above 1 is better for all.
fn unit(work: &Work) -> (&'static str, fn(f64, f64) -> f64) {
    match work.kind {
        Kind::Bytes => ("MB/s", |a, b| a / b),
        Kind::Operations => ("/s", |a, b| a / b),
        Kind::Latency => ("us", |a, b| b / a),
    }
}

/// Ours beside each reference.
fn row(work: &Work, ours: Sample, references: &[Option<Sample>]) {
    let (own, (unit, speed)) = (rate(work, ours), unit(work));
    let none = || "-".to_owned();
    let beside = |sample: Sample| {
        let its = rate(work, sample);
        [format!("{its:.0} {unit}"), format!("{:.2}", speed(own, its))]
    };
    let mut cells = vec![format!("{own:.0} {unit}")];
    cells.extend(references.iter().flat_map(|sample| sample.map_or_else(|| [none(), none()], beside)));
    let all = [&[Some(ours)], references].concat();
    cells.extend(all.into_iter().map(|sample| sample.map_or_else(none, |sample| cpu_each(work, sample))));
    println!("| {} | {} | {} MiB |", work.name, cells.join(" | "), ours.memory >> 20);
}

/// KOS_BENCH_ONLY=TEXT: only the rows with this in their name; those that read need the one that writes.
fn is_wanted(name: &str) -> bool {
    std::env::var("KOS_BENCH_ONLY").map_or(true, |only| name.contains(&only))
}

/// Something beside which kosfs is measured, and the process that serves it, if one does.
struct Reference<'a> {
    name: &'a str,
    place: Place<'a>,
    pid: Option<u32>,
    /// It lacks something that workloads need whose names begin so.
    lacks: Option<&'a str>,
}

fn table(title: &str, ours: &Path, pid: u32, references: &[Reference<'_>]) {
    println!("\n### {title}\n");
    let names = || references.iter().map(|reference| reference.name);
    let beside: String = names().map(|name| format!(" {name} | ratio |")).collect();
    let cpu: String = ["kosfs"].into_iter().chain(names()).map(|name| format!(" CPU: {name} |")).collect();
    println!("| path | kosfs |{beside}{cpu} memory |\n|---|---|{}", "---|".repeat(3 * references.len() + 2));
    let ours = Place { dir: ours, percent: 100 };
    for work in WORKS.iter().filter(|work| is_wanted(work.name)) {
        let own = measure(work, &ours, &[pid]);
        let others = references.iter().map(|other| {
            let lacks = other.lacks.is_some_and(|begin| work.name.starts_with(begin));
            (!lacks).then(|| measure(work, &other.place, other.pid.as_slice()))
        });
        row(work, own, &others.collect::<Vec<_>>());
    }
}

/// Make a directory of class memory.
fn keep_in_memory(dir: &Path) {
    fs::create_dir(dir).expect("mkdir");
    let set = Command::new("setfattr").args(["-n", "user.kos.durability", "-v", "memory"]).arg(dir).status();
    assert!(set.expect("setfattr").success(), "setfattr");
}

/// Both classes beside what they lie on.
fn classes() {
    let daemon = Daemon::with_ram(RAM_BYTES);
    let pid = daemon.pid();
    let memory = daemon.mem().join("memory");
    keep_in_memory(&memory);
    let scratch = PathBuf::from("/dev/shm").join(format!("kos-bench-{}", std::process::id()));
    let [tmpfs, below] = ["tmpfs", "below"].map(|name| scratch.join(name));
    [&scratch, &tmpfs, &below].into_iter().for_each(|dir| fs::create_dir(dir).expect("tmpfs at /dev/shm"));
    let bindfs = Bindfs::start(&below, scratch.join("bindfs"));
    let mut references =
        vec![Reference { name: "tmpfs", place: Place { dir: &tmpfs, percent: 100 }, pid: None, lacks: None }];
    references.extend(bindfs.as_ref().map(|bindfs| Reference {
        name: "bindfs",
        place: Place { dir: &bindfs.mount, percent: 100 },
        pid: Some(bindfs.pid()),
        // Of fallocate(2) and copy_file_range(2) it knows nothing.
        lacks: Some("fsx"),
    }));
    table("Class memory beside tmpfs, and what the way through FUSE costs", &memory, pid, &references);
    drop(references);
    drop(bindfs);
    fs::remove_dir_all(&scratch).expect("clean");

    let disk = daemon.mem().join("disk");
    fs::create_dir(&disk).expect("mkdir");
    let plain = daemon.state().with_file_name("plain");
    fs::create_dir(&plain).expect("mkdir");
    let plain =
        Reference { name: "ext4", place: Place { dir: &plain, percent: 150 }, pid: None, lacks: None };
    table(
        "Class disk beside the filesystem of the state, which writes 1.5 times the bytes",
        &disk,
        pid,
        &[plain],
    );
}

fn main() {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    if let Some((sessions::CLIENT, rest)) =
        arguments.split_first().map(|(first, rest)| (first.as_str(), rest))
    {
        return sessions::client(rest);
    }
    if WORKS.iter().any(|work| is_wanted(work.name)) {
        classes();
    }
    cluster::table();
    again::table();
    again::many_mounts();
    near::table();
    jobs_near::table();
    near::at_once();
    changes::table();
    back::table();
    jobs::run();
    sessions::table();
}
