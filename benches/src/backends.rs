//! Compares the FUSE backends with each other, with tmpfs and with bindfs, in interleaved runs. The `rows`
//! module defines the workloads.
//!
//! The load comes from client processes, which are started as `kos-bench client`. Each client does this:
//!
//! 1. It sets up its workload, prints `ready` and waits for a line on stdin.
//! 2. It runs the workload and prints `done`.
//! 3. It waits until stdin is closed, and prints its median latency.

mod rows;

use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, Read, Write};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdin, ChildStdout, Command, Stdio};
use std::time::{Duration, Instant};

use kos_tests::{Daemon, Rng};

use crate::bindfs::Bindfs;
use crate::work::SCALE;
use crate::{cpu_seconds, create_memory_dir, is_selected};
use rows::{ClientConfig, ROWS, SHARED_BYTES};

/// The subcommand with which the benchmark starts copies of itself. Each copy is a client that runs the
/// measured operations.
pub(crate) const CLIENT: &str = "client";
/// The FUSE backends, as values of `KOS_SESSION`. The first is the baseline for all ratios.
const BACKENDS: [&str; 3] = ["fuser", "dev", "uring"];
/// The size of each node's memory tier, the RAM in which it stores file data.
const RAM_BYTES: u64 = 512 << 20;
/// How many times each measurement is repeated. The reported rate is the median of these rounds.
const ROUNDS: usize = 9;

/// The main function of a client process. The benchmark controls this process through [`ClientProcess`]. The
/// arguments are the workload's index in `ROWS`, the test directory, the client's index and the number of
/// clients.
pub(crate) fn client(arguments: &[String]) {
    let [row, dir, number, clients] = arguments else { panic!("clients are started by the bench") };
    let (row, dir) = (&ROWS[row.parse::<usize>().expect("a row")], Path::new(dir));
    let client = ClientConfig {
        shared: dir.join("shared"),
        private_dir: dir.join(format!("client-{number}")),
        number: number.parse().expect("a number"),
        amount: row.amount / *SCALE / clients.parse::<u64>().expect("a number"),
    };
    fs::create_dir(&client.private_dir).expect("mkdir");
    let mut operation = (row.setup)(&client);
    let mut took = vec![Duration::ZERO; client.amount as usize];
    let mut input = io::stdin().lines();
    println!("ready");
    input.next().expect("a line").expect("a line");
    for (i, took) in took.iter_mut().enumerate() {
        let start = Instant::now();
        operation(i as u64);
        *took = start.elapsed();
    }
    println!("done");
    // Wait until all clients are done, so that cleaning up does not disturb the measurement.
    input.next();
    drop(operation);
    fs::remove_dir_all(&client.private_dir).expect("clean");
    took.sort_unstable();
    println!("{}", took[took.len() / 2].as_nanos());
}

/// A running client process and its pipes.
struct ClientProcess {
    child: Child,
    input: ChildStdin,
    output: BufReader<ChildStdout>,
}

impl ClientProcess {
    fn new(row: usize, dir: &Path, number: u64, clients: u64) -> Self {
        let mut child = Command::new(std::env::current_exe().expect("own path"))
            .args([CLIENT, &row.to_string()])
            .arg(dir)
            .args([number, clients].map(|n| n.to_string()))
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .expect("client");
        let input = child.stdin.take().expect("stdin");
        let output = BufReader::new(child.stdout.take().expect("stdout"));
        Self { child, input, output }
    }

    fn begin(&mut self) {
        self.input.write_all(b"\n").expect("client");
    }

    fn expect(&mut self, expected: &str) {
        let mut line = String::new();
        self.output.read_line(&mut line).expect("client");
        assert_eq!(line.trim_end(), expected, "a client failed");
    }

    /// Closes the client's stdin, which tells the client to exit. Returns the median latency that the client
    /// prints, in seconds.
    fn end(mut self) -> f64 {
        drop(self.input);
        let mut median = String::new();
        self.output.read_to_string(&mut median).expect("client");
        assert!(self.child.wait().expect("client").success(), "a client failed");
        median.trim_end().parse::<f64>().expect("a number") / 1e9
    }
}

/// A filesystem to measure.
struct MeasuredFs {
    name: &'static str,
    dir: PathBuf,
    /// The filesystem's server process, if it has one.
    pid: Option<u32>,
}

/// The measurements of one filesystem, with one element per round.
#[derive(Default)]
struct Samples {
    /// Wall-clock seconds.
    elapsed: Vec<f64>,
    /// CPU seconds used by the filesystem's server process.
    cpu: Vec<f64>,
    /// The first client's median latency, in seconds.
    latency: Vec<f64>,
}

impl Samples {
    fn add(&mut self, row: usize, target: &MeasuredFs, clients: u64) {
        let mut all: Vec<_> =
            (0..clients).map(|n| ClientProcess::new(row, &target.dir, n, clients)).collect();
        all.iter_mut().for_each(|client| client.expect("ready"));
        let cpu = || target.pid.map_or(0.0, cpu_seconds);
        let (start, before) = (Instant::now(), cpu());
        all.iter_mut().for_each(ClientProcess::begin);
        all.iter_mut().for_each(|client| client.expect("done"));
        self.elapsed.push(start.elapsed().as_secs_f64());
        self.cpu.push(cpu() - before);
        let singles: Vec<f64> = all.into_iter().map(ClientProcess::end).collect();
        self.latency.push(singles[0]);
    }
}

fn median(of: &[f64]) -> f64 {
    let mut sorted = of.to_vec();
    sorted.sort_unstable_by(f64::total_cmp);
    sorted[sorted.len() / 2]
}

fn line(name: &str, clients: u64, cells: impl Iterator<Item = String>) {
    let cells: Vec<String> = cells.collect();
    println!("| {name} | {clients} | {} |", cells.join(" | "));
}

/// Formats each result with its ratio to the result of the baseline backend.
fn with_ratios(numbers: &[f64], targets: &[MeasuredFs], decimals: usize) -> Vec<String> {
    let first = targets.iter().position(|target| target.name == BACKENDS[0]).expect("a session");
    let cell = |(at, &n): (usize, &f64)| match at == first {
        true => format!("{n:.decimals$}"),
        false => format!("{n:.decimals$} ({:.2})", n / numbers[first]),
    };
    numbers.iter().enumerate().map(cell).collect()
}

fn measure(number: usize, clients: u64, targets: &[MeasuredFs]) {
    let row = &ROWS[number];
    let mut samples: Vec<Samples> = targets.iter().map(|_| Samples::default()).collect();
    for round in 0..ROUNDS {
        // Measure every filesystem once per round. Rotate their order, so that none benefits from always
        // running first or last.
        for at in 0..targets.len() {
            let at = (at + round) % targets.len();
            samples[at].add(number, &targets[at], clients);
        }
    }
    let amount = (row.amount / *SCALE / clients * clients) as f64;
    let each = amount * row.bytes.map_or(1.0, |bytes| bytes as f64 / 1e6);
    let rates: Vec<f64> = samples.iter().map(|s| each / median(&s.elapsed)).collect();
    // Report the mean CPU time of all rounds instead of the median. The kernel counts CPU time in steps of 10
    // ms, which is too coarse for a single round.
    let mean = |cpu: &[f64]| cpu.iter().sum::<f64>() / cpu.len() as f64 / amount * 1e6;
    let cpu: Vec<f64> = samples.iter().map(|s| mean(&s.cpu)).collect();
    let cpu =
        with_ratios(&cpu, targets, 1).into_iter().zip(targets).filter(|(_, target)| target.pid.is_some());
    let unit = row.bytes.map_or("/s", |_| "MB/s");
    let name = format!("{}, {unit}", row.name);
    line(&name, clients, with_ratios(&rates, targets, 0).into_iter().chain(cpu.map(|(cell, _)| cell)));
    if row.is_latency && clients == 1 {
        let medians: Vec<f64> = samples.iter().map(|s| median(&s.latency) * 1e6).collect();
        let empty = targets.iter().filter(|target| target.pid.is_some()).map(|_| "-".to_owned());
        let name = format!("{}, median us", row.name);
        line(&name, clients, with_ratios(&medians, targets, 1).into_iter().chain(empty));
    }
}

/// Starts a node with the given FUSE backend. On its mount, creates a directory with the durability class
/// `memory`. Returns `None` if the backend is unavailable.
fn node(backend: &'static str) -> Option<(Daemon, MeasuredFs)> {
    let mut daemon = Daemon::unstarted(RAM_BYTES);
    daemon.env.push(("KOS_SESSION".to_owned(), backend.to_owned()));
    daemon.spawn();
    if daemon.log().contains("no io_uring") {
        return None;
    }
    let dir = daemon.mem().join("memory");
    create_memory_dir(&dir);
    let target = MeasuredFs { name: backend, dir, pid: Some(daemon.pid()) };
    Some((daemon, target))
}

/// Runs the workloads that the environment variable `KOS_BENCH_ONLY` selects, and prints the results as a
/// table. The value `session` selects all workloads of this table.
pub(crate) fn table() {
    let is_row_wanted = |row: &usize| is_selected(&format!("session {}", ROWS[*row].name));
    let wanted: Vec<usize> = (0..ROWS.len()).filter(is_row_wanted).collect();
    if wanted.is_empty() {
        return;
    }
    let scratch = PathBuf::from("/dev/shm").join(format!("kos-bench-{}", std::process::id()));
    let tmpfs = scratch.join("tmpfs");
    fs::create_dir_all(&tmpfs).expect("tmpfs at /dev/shm");
    let bindfs = Bindfs::start(&tmpfs, scratch.join("bindfs"));
    let mut targets = vec![MeasuredFs { name: "tmpfs", dir: tmpfs, pid: None }];
    targets.extend(bindfs.as_ref().map(|bindfs| MeasuredFs {
        name: "bindfs",
        dir: bindfs.mount.clone(),
        pid: Some(bindfs.pid()),
    }));
    let mut nodes = Vec::new();
    for (node, target) in BACKENDS.into_iter().filter_map(node) {
        nodes.push(node);
        targets.push(target);
    }
    let data = Rng::new(4).bytes(SHARED_BYTES as usize);
    // Write the shared file on every filesystem except bindfs. bindfs mirrors the tmpfs directory, so it
    // shows the file from tmpfs.
    for target in targets.iter().filter(|target| target.name != "bindfs") {
        let mut file = File::create(target.dir.join("shared")).expect("create");
        file.write_all(&data).and_then(|()| file.sync_all()).expect("write");
    }

    let lacks_ring = nodes.len() < BACKENDS.len();
    let without = if lacks_ring { "; io_uring is not offered here and left out" } else { "" };
    println!(
        "\n### Sessions with the kernel, class memory, by turns; in brackets: times {}'s; CPU of the process that serves, for one operation{without}\n",
        BACKENDS[0]
    );
    if bindfs.is_none() {
        println!("bindfs is not installed: it is left out.\n");
    }
    let names = || targets.iter().map(|target| target.name.to_owned());
    let served = targets.iter().filter(|target| target.pid.is_some());
    let cpu = served.map(|target| format!("CPU us: {}", target.name));
    let heads: Vec<String> = names().chain(cpu).collect();
    println!("| operation | clients | {} |\n|---|---|{}", heads.join(" | "), "---|".repeat(heads.len()));
    for row in wanted {
        measure(row, 1, &targets);
        measure(row, 4, &targets);
    }
    drop(bindfs);
    fs::remove_dir_all(scratch).expect("clean");
}
