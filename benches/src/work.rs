//! The filesystem workloads that run on kosfs and on its baselines.

use std::fs::{self, File};
use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::LazyLock;
use std::thread;
use std::time::{Duration, Instant};

use kos_tests::Rng;
use rustix::fs::XattrFlags;

const REQUEST: usize = 1 << 20;
const THREADS: u64 = 4;
/// The number of concurrent reads in the high-queue-depth workload. It equals four readers with a queue depth
/// of 32 each.
const DEPTH: u64 = 128;
const SMALL_BYTES: usize = 16 << 10;
/// The size of the file that receives small synced writes.
const SMALL_FILE: usize = 8 << 20;

/// `KOS_BENCH_SCALE=N` divides the amount of work by N, for testing the benchmark itself.
pub(crate) static SCALE: LazyLock<u64> = LazyLock::new(|| {
    std::env::var("KOS_BENCH_SCALE").map_or(1, |scale| scale.parse().expect("KOS_BENCH_SCALE: a number"))
});

/// The size in bytes of the file that the large-file workloads read and write.
fn large_file_bytes() -> u64 {
    (512 << 20) / *SCALE
}

/// The total number of random reads across all threads.
fn random_read_count() -> u64 {
    80_000 / *SCALE
}

/// The number of small files to write.
fn small_file_count() -> u64 {
    5_000 / *SCALE
}

/// The number of empty files that each thread creates.
fn empty_file_count() -> u64 {
    3_000 / *SCALE
}

/// The number of reads sampled for the median latency.
fn latency_sample_count() -> u64 {
    5_000 / *SCALE
}

/// The number of small writes that are synced individually.
fn sync_count() -> u64 {
    500 / *SCALE
}

/// The number of random 4 KiB writes. Every 16th is followed by a sync.
fn random_write_count() -> u64 {
    16_000 / *SCALE
}

/// The number of pages to touch in a mapping of the large file.
fn page_fault_count() -> u64 {
    20_000 / *SCALE
}

/// The directory in which a workload runs.
pub(crate) struct WorkloadTarget<'a> {
    pub(crate) dir: &'a Path,
    /// How much data to write, where 100 is the normal amount. kosfs writes parity in addition to the data.
    /// For a fair comparison, a baseline filesystem without parity gets a value above 100.
    pub(crate) percent: u64,
}

/// How a workload's result is reported.
pub(crate) enum ResultKind {
    Bytes,
    Operations,
    /// A duration, usually the median of many operations.
    Latency,
}

pub(crate) struct Workload {
    pub(crate) name: &'static str,
    pub(crate) kind: ResultKind,
    pub(crate) amount: fn() -> u64,
    /// Whether to drop the page cache before each run.
    pub(crate) cold: bool,
    pub(crate) prepare: fn(&WorkloadTarget<'_>),
    /// Runs the workload. Returns the duration to report, or `None` to report the total elapsed time.
    pub(crate) run: fn(&WorkloadTarget<'_>) -> Option<Duration>,
}

const WRITE: Workload = Workload {
    name: "sequential write, 1 MiB, fsync",
    kind: ResultKind::Bytes,
    amount: large_file_bytes,
    cold: false,
    prepare: remove_large,
    run: write_large,
};

const READ: Workload = Workload {
    name: "sequential read, cold",
    kind: ResultKind::Bytes,
    amount: large_file_bytes,
    cold: true,
    prepare: no_setup,
    run: read_large,
};

/// A baseline for raw network speed: one thread sends data to another thread over TCP. The amount equals the
/// size of the large test file.
pub(crate) const TCP_BASELINE: Workload = Workload {
    name: "the same bytes over TCP",
    kind: ResultKind::Bytes,
    amount: large_file_bytes,
    cold: false,
    prepare: no_setup,
    run: copy_over_tcp,
};

/// The workloads for a standalone node. The order matters, because later workloads use the files of earlier
/// ones.
pub(crate) const WORKLOADS: [Workload; 21] = [
    WRITE,
    READ,
    Workload {
        name: "sequential read, warm",
        kind: ResultKind::Bytes,
        amount: large_file_bytes,
        cold: false,
        prepare: |target| _ = read_large(target),
        run: read_large,
    },
    Workload {
        name: "4 KiB random read, cold, 4 threads",
        kind: ResultKind::Operations,
        amount: random_read_count,
        cold: true,
        prepare: no_setup,
        run: |target| read_random(target, THREADS),
    },
    Workload {
        name: "the same, 4 jobs at depth 32",
        kind: ResultKind::Operations,
        amount: random_read_count,
        cold: true,
        prepare: no_setup,
        run: |target| read_random(target, DEPTH),
    },
    Workload {
        name: "the same, one at a time, median",
        kind: ResultKind::Latency,
        amount: latency_sample_count,
        cold: true,
        prepare: no_setup,
        run: read_singly,
    },
    Workload {
        name: "4 KiB of a mapping, cold, after random writes",
        kind: ResultKind::Operations,
        amount: page_fault_count,
        cold: true,
        prepare: |target| {
            let file = File::options().write(true).open(target.dir.join("large")).expect("open");
            scatter(&file, large_file_bytes());
        },
        run: touch_pages,
    },
    Workload {
        name: "create, 4 threads",
        kind: ResultKind::Operations,
        amount: || empty_file_count() * THREADS,
        cold: false,
        prepare: remove_many,
        run: create_many,
    },
    Workload {
        name: "stat, 4 threads",
        kind: ResultKind::Operations,
        amount: || empty_file_count() * THREADS,
        cold: false,
        prepare: |target| _ = stat_many(target),
        run: stat_many,
    },
    Workload {
        name: "rename, 4 threads",
        kind: ResultKind::Operations,
        amount: || empty_file_count() * THREADS,
        cold: false,
        prepare: create_again,
        run: rename_many,
    },
    Workload {
        name: "unlink, 4 threads",
        kind: ResultKind::Operations,
        amount: || empty_file_count() * THREADS,
        cold: false,
        prepare: create_again,
        run: unlink_many,
    },
    Workload {
        name: "5,000 files of 16 KiB",
        kind: ResultKind::Operations,
        amount: small_file_count,
        cold: false,
        prepare: remove_small,
        run: write_small,
    },
    Workload {
        name: "git add and commit, 300 files",
        kind: ResultKind::Latency,
        amount: || 1,
        cold: false,
        prepare: make_repository,
        run: commit_all,
    },
    Workload {
        name: "fsx, 5,000 operations",
        kind: ResultKind::Latency,
        amount: || 1,
        cold: false,
        prepare: configure_fsx,
        run: run_fsx,
    },
    Workload {
        name: "4 KiB random write, fsync each 16",
        kind: ResultKind::Operations,
        amount: random_write_count,
        cold: false,
        prepare: no_setup,
        run: write_scattered,
    },
    Workload {
        name: "3 KB written, fsync, median",
        kind: ResultKind::Latency,
        amount: sync_count,
        cold: false,
        prepare: no_setup,
        run: write_and_sync,
    },
    Workload {
        name: "3 KB stored, msync, median",
        kind: ResultKind::Latency,
        amount: sync_count,
        cold: false,
        prepare: no_setup,
        run: store_and_sync,
    },
    Workload {
        name: "SQLite, commits, WAL",
        kind: ResultKind::Operations,
        amount: sync_count,
        cold: false,
        prepare: |target| remove_database(target, "wal"),
        run: insert_rows,
    },
    Workload {
        name: "SQLite, commits, rollback journal",
        kind: ResultKind::Operations,
        amount: sync_count,
        cold: false,
        prepare: |target| remove_database(target, "delete"),
        run: insert_rows,
    },
    Workload {
        name: "sealed, resident, read",
        kind: ResultKind::Bytes,
        amount: large_file_bytes,
        cold: false,
        prepare: seal_large,
        run: read_large,
    },
    Workload {
        name: "sealed, resident, mapped",
        kind: ResultKind::Bytes,
        amount: large_file_bytes,
        cold: false,
        prepare: seal_large,
        run: map_large,
    },
];

fn no_setup(_target: &WorkloadTarget<'_>) {}

fn remove_large(target: &WorkloadTarget<'_>) {
    // Ignore errors, because the files do not exist yet in the first round.
    let _ = fs::remove_file(target.dir.join("large"));
    let _ = fs::remove_file(target.dir.join("more"));
}

fn write_large(target: &WorkloadTarget<'_>) -> Option<Duration> {
    let data = Rng::new(1).bytes(REQUEST);
    let write = |name: &str, bytes: u64| {
        let mut file = File::create(target.dir.join(name)).expect("create");
        for _ in 0..bytes / REQUEST as u64 {
            file.write_all(&data).expect("write");
        }
        file.sync_all().expect("fsync");
    };
    write("large", large_file_bytes());
    if target.percent > 100 {
        // If `percent` is above 100, write the excess to a second file. The file `large` then has the same
        // size on every filesystem.
        write("more", large_file_bytes() * (target.percent - 100) / 100);
    }
    None
}

fn read_large(target: &WorkloadTarget<'_>) -> Option<Duration> {
    let mut file = File::open(target.dir.join("large")).expect("open");
    let mut data = vec![0; REQUEST];
    while file.read(&mut data).expect("read") > 0 {}
    None
}

/// Loads the large file into memory. On a baseline filesystem, reading the file is enough. On kosfs, this
/// also seals the file (makes it immutable) and waits until the node has cached a copy.
fn seal_large(target: &WorkloadTarget<'_>) {
    let (large, metrics) = (target.dir.join("large"), root(target.dir).join("sys/metrics"));
    read_large(target);
    if metrics.exists() {
        seal(&large, &metrics);
    }
}

/// Seals a file on kosfs (makes it immutable), and waits until the node has cached a copy in RAM.
pub(crate) fn seal(file: &Path, metrics: &Path) {
    let made = || {
        let text = fs::read_to_string(metrics).expect("metrics");
        text.lines().find(|line| line.starts_with("kos_copies_made_total")).map(str::to_owned)
    };
    let before = made();
    for value in ["0", "1"] {
        rustix::fs::setxattr(file, "user.kos.seal", value.as_bytes(), XattrFlags::empty()).expect("seal");
    }
    kos_tests::wait_for("the copy", || made() != before);
}

/// Maps the large file and copies every byte out, for a fair comparison with read(2).
fn map_large(target: &WorkloadTarget<'_>) -> Option<Duration> {
    let file = File::open(target.dir.join("large")).expect("open");
    #[expect(unsafe_code, reason = "mapping a file is unsafe in Rust; nobody changes this one")]
    // SAFETY: The benchmark owns the file and does not modify it while it is mapped.
    let map = unsafe { memmap2::Mmap::map(&file) }.expect("map");
    let mut data = vec![0; REQUEST];
    map.chunks(REQUEST).for_each(|chunk| data[..chunk.len()].copy_from_slice(chunk));
    std::hint::black_box(&data);
    None
}

fn in_threads(threads: u64, f: impl Fn(u64) + Sync) {
    thread::scope(|scope| {
        for number in 0..threads {
            let f = &f;
            scope.spawn(move || f(number));
        }
    });
}

fn read_some(target: &WorkloadTarget<'_>, seed: u64, reads: u64, mut each: impl FnMut(Duration)) {
    let file = File::open(target.dir.join("large")).expect("open");
    let mut rng = Rng::new(seed);
    let mut data = [0; 4096];
    for _ in 0..reads {
        let start = Instant::now();
        file.read_exact_at(&mut data, rng.below(large_file_bytes() / 4096) * 4096).expect("read");
        each(start.elapsed());
    }
}

fn read_random(target: &WorkloadTarget<'_>, threads: u64) -> Option<Duration> {
    in_threads(threads, |number| read_some(target, number + 1, random_read_count() / threads, drop));
    None
}

fn median(mut took: Vec<Duration>) -> Option<Duration> {
    took.sort_unstable();
    took.get(took.len() / 2).copied()
}

fn read_singly(target: &WorkloadTarget<'_>) -> Option<Duration> {
    let mut took = Vec::new();
    read_some(target, 99, latency_sample_count(), |time| took.push(time));
    median(took)
}

/// Returns the median latency of small synced writes. The callback `sync` performs one such write. It
/// receives a random file offset and 3 KB of data.
fn median_small_write(mut sync: impl FnMut(usize, &[u8])) -> Option<Duration> {
    let mut rng = Rng::new(3);
    let each = |_| {
        let (at, data) = (rng.below(SMALL_FILE as u64 / 4096) as usize * 4096, rng.bytes(3000));
        let start = Instant::now();
        sync(at, &data);
        start.elapsed()
    };
    median((0..sync_count()).map(each).collect())
}

fn small_file(target: &WorkloadTarget<'_>) -> File {
    let path = target.dir.join("synced");
    fs::write(&path, Rng::new(4).bytes(SMALL_FILE)).expect("write");
    let file = File::options().read(true).write(true).open(path).expect("open");
    file.sync_all().expect("fsync");
    file
}

fn write_and_sync(target: &WorkloadTarget<'_>) -> Option<Duration> {
    let file = small_file(target);
    median_small_write(|at, data| {
        file.write_all_at(data, at as u64).expect("write");
        file.sync_all().expect("fsync");
    })
}

fn store_and_sync(target: &WorkloadTarget<'_>) -> Option<Duration> {
    let file = small_file(target);
    #[expect(unsafe_code, reason = "mapping a file is unsafe in Rust; nobody else changes this one")]
    // SAFETY: The benchmark owns the file and modifies it only through this mapping.
    let mut map = unsafe { memmap2::MmapMut::map_mut(&file) }.expect("map");
    median_small_write(|at, data| {
        map[at..at + data.len()].copy_from_slice(data);
        map.flush_range(at, data.len()).expect("msync");
    })
}

fn scatter(file: &File, len: u64) {
    let mut rng = Rng::new(5);
    let data = rng.bytes(4096);
    for number in 1..=random_write_count() {
        file.write_all_at(&data, rng.below(len / 4096) * 4096).expect("write");
        if number % 16 == 0 {
            file.sync_data().expect("fdatasync");
        }
    }
}

fn write_scattered(target: &WorkloadTarget<'_>) -> Option<Duration> {
    let (file, start) = (small_file(target), Instant::now());
    scatter(&file, SMALL_FILE as u64);
    Some(start.elapsed())
}

fn touch_pages(target: &WorkloadTarget<'_>) -> Option<Duration> {
    let file = File::open(target.dir.join("large")).expect("open");
    #[expect(unsafe_code, reason = "mapping a file is unsafe in Rust; nobody changes this one")]
    // SAFETY: The benchmark owns the file and does not modify it while it is mapped.
    let map = unsafe { memmap2::Mmap::map(&file) }.expect("map");
    map.advise(memmap2::Advice::Random).expect("madvise");
    let mut rng = Rng::new(7);
    let sum = (0..page_fault_count())
        .map(|_| u64::from(map[rng.below(large_file_bytes() / 4096) as usize * 4096]))
        .sum::<u64>();
    std::hint::black_box(sum);
    None
}

fn git(target: &WorkloadTarget<'_>, words: &[&str]) {
    let mut git = Command::new("git");
    git.arg("-C").arg(target.dir.join("repository")).args([
        "-c",
        "user.name=bench",
        "-c",
        "user.email=bench",
    ]);
    assert!(git.args(words).stdout(Stdio::null()).status().expect("git").success(), "git {words:?}");
}

fn make_repository(target: &WorkloadTarget<'_>) {
    let dir = target.dir.join("repository");
    // Ignore errors, because the directory does not exist yet in the first round.
    let _ = fs::remove_dir_all(&dir);
    let mut rng = Rng::new(6);
    for number in 0..300 {
        let below = dir.join((number % 20).to_string());
        fs::create_dir_all(&below).expect("mkdir");
        let len = 500 + rng.below(15_000) as usize;
        fs::write(below.join(number.to_string()), rng.bytes(len)).expect("write");
    }
    git(target, &["init", "-q"]);
}

fn commit_all(target: &WorkloadTarget<'_>) -> Option<Duration> {
    git(target, &["add", "."]);
    git(target, &["commit", "-qm", "all"]);
    None
}

const FSX_CONFIGURATION: &str = "fsx.toml";

fn configure_fsx(target: &WorkloadTarget<'_>) {
    fs::write(target.dir.join(FSX_CONFIGURATION), include_str!("../../tests/suites/fsx.toml"))
        .expect("write");
}

fn run_fsx(target: &WorkloadTarget<'_>) -> Option<Duration> {
    let own = std::env::current_exe().expect("own path");
    let program = own.ancestors().nth(2).expect("a target directory").join("suites/bin/fsx");
    let mut fsx = Command::new(program);
    fsx.args(["-f", FSX_CONFIGURATION, "-N", "5000", "-S", "1", "fsx"]).current_dir(target.dir);
    let done = fsx.output().expect("fsx, of tests/suites/tools.sh");
    assert!(done.status.success(), "{done:?}");
    None
}

fn query(target: &WorkloadTarget<'_>, sql: &str) {
    let mut shell = Command::new("sqlite3");
    let shell = shell.arg(target.dir.join("db")).stdin(Stdio::piped()).stdout(Stdio::null());
    let mut shell = shell.spawn().expect("sqlite3, of the package sqlite3");
    shell.stdin.take().expect("a pipe").write_all(sql.as_bytes()).expect("it reads");
    assert!(shell.wait().expect("it ends").success(), "sqlite3");
}

fn remove_database(target: &WorkloadTarget<'_>, journal: &str) {
    for end in ["", "-wal", "-shm", "-journal"] {
        // Ignore errors, because the file does not exist yet in the first round.
        let _ = fs::remove_file(target.dir.join(format!("db{end}")));
    }
    query(target, &format!("pragma journal_mode = {journal}; create table numbers(number, text);"));
}

/// Inserts rows with one durable SQLite transaction per row.
fn insert_rows(target: &WorkloadTarget<'_>) -> Option<Duration> {
    let insert = |number| format!("insert into numbers values({number}, 'a hundred bytes or so');\n");
    let rows: String = (0..sync_count()).map(insert).collect();
    query(target, &format!("pragma synchronous = full;\n{rows}"));
    None
}

fn copy_over_tcp(_target: &WorkloadTarget<'_>) -> Option<Duration> {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let mut to = TcpStream::connect(listener.local_addr().expect("an address")).expect("connects");
    let (mut from, _) = listener.accept().expect("accepts");
    thread::scope(|scope| {
        scope.spawn(move || {
            let data = Rng::new(1).bytes(REQUEST);
            (0..large_file_bytes() / REQUEST as u64).for_each(|_| to.write_all(&data).expect("write"));
        });
        let mut data = vec![0; REQUEST];
        while from.read(&mut data).expect("read") > 0 {}
    });
    None
}

fn create(path: &Path) {
    drop(File::create_new(path).expect("create"));
}

fn each_empty(dir: &Path, f: impl Fn(&Path) + Sync) {
    in_threads(THREADS, |number| {
        for i in 0..empty_file_count() {
            f(&dir.join(format!("many-{number}")).join(i.to_string()));
        }
    });
}

fn remove_many(target: &WorkloadTarget<'_>) {
    for number in 0..THREADS {
        let many = target.dir.join(format!("many-{number}"));
        let _ = fs::remove_dir_all(&many);
        fs::create_dir(many).expect("mkdir");
    }
}

fn create_many(target: &WorkloadTarget<'_>) -> Option<Duration> {
    each_empty(target.dir, create);
    None
}

fn create_again(target: &WorkloadTarget<'_>) {
    remove_many(target);
    create_many(target);
}

fn stat_many(target: &WorkloadTarget<'_>) -> Option<Duration> {
    each_empty(target.dir, |path| assert!(path.exists(), "stat"));
    None
}

fn rename_many(target: &WorkloadTarget<'_>) -> Option<Duration> {
    each_empty(target.dir, |path| fs::rename(path, path.with_extension("new")).expect("rename"));
    None
}

fn unlink_many(target: &WorkloadTarget<'_>) -> Option<Duration> {
    each_empty(target.dir, |path| fs::remove_file(path).expect("unlink"));
    None
}

fn remove_small(target: &WorkloadTarget<'_>) {
    let small = target.dir.join("small");
    let _ = fs::remove_dir_all(&small);
    fs::create_dir(small).expect("mkdir");
}

fn write_small(target: &WorkloadTarget<'_>) -> Option<Duration> {
    let dir = target.dir;
    let data = Rng::new(2).bytes(SMALL_BYTES * target.percent as usize / 100);
    for i in 0..small_file_count() {
        fs::write(dir.join("small").join(i.to_string()), &data).expect("write");
    }
    // Make all files durable. On the baseline filesystems, syncfs does that. The kernel does not pass syncfs
    // on to kosfs, so also fsync the root directory, which makes kosfs sync all files.
    let file = File::open(dir).expect("open");
    rustix::fs::syncfs(file).expect("syncfs");
    File::open(root(dir)).and_then(|root| root.sync_all()).expect("fsync of the root");
    None
}

/// The root of the filesystem that `dir` is on.
fn root(dir: &Path) -> &Path {
    let dev = |path: &Path| fs::metadata(path).expect("stat").dev();
    dir.ancestors().take_while(|path| dev(path) == dev(dir)).last().unwrap_or(dir)
}
