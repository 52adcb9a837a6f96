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
/// Concurrent reads in the high-queue-depth workload, equivalent to four jobs at depth 32.
const DEPTH: u64 = 128;
const SMALL_BYTES: usize = 16 << 10;
/// The size of the file that receives small synced writes.
const SMALL_FILE: usize = 8 << 20;

/// `KOS_BENCH_SCALE=N` divides the amount of work by N, for testing the benchmark itself.
pub(crate) static SCALE: LazyLock<u64> = LazyLock::new(|| {
    std::env::var("KOS_BENCH_SCALE").map_or(1, |scale| scale.parse().expect("KOS_BENCH_SCALE: a number"))
});

/// The size of the large file in bytes.
fn large() -> u64 {
    (512 << 20) / *SCALE
}

/// The total number of random reads across all threads.
fn reads() -> u64 {
    80_000 / *SCALE
}

/// The number of small files to write.
fn small() -> u64 {
    5_000 / *SCALE
}

/// The number of empty files per thread.
fn empty() -> u64 {
    3_000 / *SCALE
}

/// The number of reads sampled for the median latency.
fn singles() -> u64 {
    5_000 / *SCALE
}

/// The number of small writes that are synced individually.
fn syncs() -> u64 {
    500 / *SCALE
}

/// The number of random 4 KiB writes. Every 16th is followed by a sync.
fn scattered() -> u64 {
    16_000 / *SCALE
}

/// The number of pages to touch in a mapping of the large file.
fn faults() -> u64 {
    20_000 / *SCALE
}

/// The directory in which a workload runs.
pub(crate) struct Place<'a> {
    pub(crate) dir: &'a Path,
    /// The amount to write, as a percentage of the normal amount. A baseline without redundancy writes more,
    /// to match kosfs's parity overhead.
    pub(crate) percent: u64,
}

/// How a workload's result is reported.
pub(crate) enum Kind {
    Bytes,
    Operations,
    /// A duration, usually the median of many operations.
    Latency,
}

pub(crate) struct Work {
    pub(crate) name: &'static str,
    pub(crate) kind: Kind,
    pub(crate) amount: fn() -> u64,
    /// Whether to drop the page cache before each run.
    pub(crate) cold: bool,
    pub(crate) prepare: fn(&Place<'_>),
    /// Runs the workload. Returns the duration to report, or `None` to report the total elapsed time.
    pub(crate) run: fn(&Place<'_>) -> Option<Duration>,
}

const WRITE: Work = Work {
    name: "sequential write, 1 MiB, fsync",
    kind: Kind::Bytes,
    amount: large,
    cold: false,
    prepare: remove_large,
    run: write_large,
};

const READ: Work = Work {
    name: "sequential read, cold",
    kind: Kind::Bytes,
    amount: large,
    cold: true,
    prepare: nothing,
    run: read_large,
};

/// The workloads for clusters. The order matters, because the reads use the file that the first workload
/// writes.
pub(crate) const OF_CLUSTERS: [Work; 4] = [
    WRITE,
    READ,
    Work {
        name: "4 KiB random read, cold, median",
        kind: Kind::Latency,
        amount: singles,
        cold: true,
        prepare: nothing,
        run: read_singly,
    },
    Work {
        name: "create, 1 thread",
        kind: Kind::Operations,
        amount: empty,
        cold: false,
        prepare: remove_many,
        run: |place| {
            each_empty(place.dir, 1, create);
            None
        },
    },
];

/// A network baseline that sends the size of the large file over TCP between two threads.
pub(crate) const COPY: Work = Work {
    name: "the same bytes over TCP",
    kind: Kind::Bytes,
    amount: large,
    cold: false,
    prepare: nothing,
    run: copy_over_tcp,
};

/// The workloads for a standalone node. The order matters, because later workloads use the files of earlier
/// ones.
pub(crate) const WORKS: [Work; 21] = [
    WRITE,
    READ,
    Work {
        name: "sequential read, warm",
        kind: Kind::Bytes,
        amount: large,
        cold: false,
        prepare: |place| _ = read_large(place),
        run: read_large,
    },
    Work {
        name: "4 KiB random read, cold, 4 threads",
        kind: Kind::Operations,
        amount: reads,
        cold: true,
        prepare: nothing,
        run: |place| read_random(place, THREADS),
    },
    Work {
        name: "the same, 4 jobs at depth 32",
        kind: Kind::Operations,
        amount: reads,
        cold: true,
        prepare: nothing,
        run: |place| read_random(place, DEPTH),
    },
    Work {
        name: "the same, one at a time, median",
        kind: Kind::Latency,
        amount: singles,
        cold: true,
        prepare: nothing,
        run: read_singly,
    },
    Work {
        name: "4 KiB of a mapping, cold, after random writes",
        kind: Kind::Operations,
        amount: faults,
        cold: true,
        prepare: |place| {
            let file = File::options().write(true).open(place.dir.join("large")).expect("open");
            scatter(&file, large());
        },
        run: touch_pages,
    },
    Work {
        name: "create, 4 threads",
        kind: Kind::Operations,
        amount: || empty() * THREADS,
        cold: false,
        prepare: remove_many,
        run: create_many,
    },
    Work {
        name: "stat, 4 threads",
        kind: Kind::Operations,
        amount: || empty() * THREADS,
        cold: false,
        prepare: |place| _ = stat_many(place),
        run: stat_many,
    },
    Work {
        name: "rename, 4 threads",
        kind: Kind::Operations,
        amount: || empty() * THREADS,
        cold: false,
        prepare: create_again,
        run: rename_many,
    },
    Work {
        name: "unlink, 4 threads",
        kind: Kind::Operations,
        amount: || empty() * THREADS,
        cold: false,
        prepare: create_again,
        run: unlink_many,
    },
    Work {
        name: "5,000 files of 16 KiB",
        kind: Kind::Operations,
        amount: small,
        cold: false,
        prepare: remove_small,
        run: write_small,
    },
    Work {
        name: "git add and commit, 300 files",
        kind: Kind::Latency,
        amount: || 1,
        cold: false,
        prepare: make_repository,
        run: commit_all,
    },
    Work {
        name: "fsx, 5,000 operations",
        kind: Kind::Latency,
        amount: || 1,
        cold: false,
        prepare: configure_fsx,
        run: run_fsx,
    },
    Work {
        name: "4 KiB random write, fsync each 16",
        kind: Kind::Operations,
        amount: scattered,
        cold: false,
        prepare: nothing,
        run: write_scattered,
    },
    Work {
        name: "3 KB written, fsync, median",
        kind: Kind::Latency,
        amount: syncs,
        cold: false,
        prepare: nothing,
        run: write_and_sync,
    },
    Work {
        name: "3 KB stored, msync, median",
        kind: Kind::Latency,
        amount: syncs,
        cold: false,
        prepare: nothing,
        run: store_and_sync,
    },
    Work {
        name: "SQLite, commits, WAL",
        kind: Kind::Operations,
        amount: syncs,
        cold: false,
        prepare: |place| remove_database(place, "wal"),
        run: insert_rows,
    },
    Work {
        name: "SQLite, commits, rollback journal",
        kind: Kind::Operations,
        amount: syncs,
        cold: false,
        prepare: |place| remove_database(place, "delete"),
        run: insert_rows,
    },
    Work {
        name: "sealed, resident, read",
        kind: Kind::Bytes,
        amount: large,
        cold: false,
        prepare: seal_large,
        run: read_large,
    },
    Work {
        name: "sealed, resident, mapped",
        kind: Kind::Bytes,
        amount: large,
        cold: false,
        prepare: seal_large,
        run: map_large,
    },
];

fn nothing(_place: &Place<'_>) {}

fn remove_large(place: &Place<'_>) {
    // The files do not exist in the first round.
    let _ = fs::remove_file(place.dir.join("large"));
    let _ = fs::remove_file(place.dir.join("more"));
}

fn write_large(place: &Place<'_>) -> Option<Duration> {
    let data = Rng::new(1).bytes(REQUEST);
    let write = |name: &str, bytes: u64| {
        let mut file = File::create(place.dir.join(name)).expect("create");
        for _ in 0..bytes / REQUEST as u64 {
            file.write_all(&data).expect("write");
        }
        file.sync_all().expect("fsync");
    };
    write("large", large());
    if place.percent > 100 {
        // Write the extra bytes to a second file, so that `large` has the same size on every filesystem.
        write("more", large() * (place.percent - 100) / 100);
    }
    None
}

fn read_large(place: &Place<'_>) -> Option<Duration> {
    let mut file = File::open(place.dir.join("large")).expect("open");
    let mut data = vec![0; REQUEST];
    while file.read(&mut data).expect("read") > 0 {}
    None
}

/// On kosfs, seals the large file and waits until it is cached. On a baseline, reading the file is enough to
/// cache it.
fn seal_large(place: &Place<'_>) {
    let (large, metrics) = (place.dir.join("large"), root(place.dir).join("sys/metrics"));
    read_large(place);
    if metrics.exists() {
        seal(&large, &metrics);
    }
}

/// Seals a file on kosfs and waits until it is in the sealed cache.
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
fn map_large(place: &Place<'_>) -> Option<Duration> {
    let file = File::open(place.dir.join("large")).expect("open");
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

fn read_some(place: &Place<'_>, seed: u64, reads: u64, mut each: impl FnMut(Duration)) {
    let file = File::open(place.dir.join("large")).expect("open");
    let mut rng = Rng::new(seed);
    let mut data = [0; 4096];
    for _ in 0..reads {
        let start = Instant::now();
        file.read_exact_at(&mut data, rng.below(large() / 4096) * 4096).expect("read");
        each(start.elapsed());
    }
}

fn read_random(place: &Place<'_>, threads: u64) -> Option<Duration> {
    in_threads(threads, |number| read_some(place, number + 1, reads() / threads, drop));
    None
}

fn median(mut took: Vec<Duration>) -> Option<Duration> {
    took.sort_unstable();
    took.get(took.len() / 2).copied()
}

fn read_singly(place: &Place<'_>) -> Option<Duration> {
    let mut took = Vec::new();
    read_some(place, 99, singles(), |time| took.push(time));
    median(took)
}

/// Calls `sync` with random offsets in the small file and 3 KB of data each time. Returns the median latency.
fn each_small(mut sync: impl FnMut(usize, &[u8])) -> Option<Duration> {
    let mut rng = Rng::new(3);
    let each = |_| {
        let (at, data) = (rng.below(SMALL_FILE as u64 / 4096) as usize * 4096, rng.bytes(3000));
        let start = Instant::now();
        sync(at, &data);
        start.elapsed()
    };
    median((0..syncs()).map(each).collect())
}

fn small_file(place: &Place<'_>) -> File {
    let path = place.dir.join("synced");
    fs::write(&path, Rng::new(4).bytes(SMALL_FILE)).expect("write");
    let file = File::options().read(true).write(true).open(path).expect("open");
    file.sync_all().expect("fsync");
    file
}

fn write_and_sync(place: &Place<'_>) -> Option<Duration> {
    let file = small_file(place);
    each_small(|at, data| {
        file.write_all_at(data, at as u64).expect("write");
        file.sync_all().expect("fsync");
    })
}

fn store_and_sync(place: &Place<'_>) -> Option<Duration> {
    let file = small_file(place);
    #[expect(unsafe_code, reason = "mapping a file is unsafe in Rust; nobody else changes this one")]
    // SAFETY: The benchmark owns the file and modifies it only through this mapping.
    let mut map = unsafe { memmap2::MmapMut::map_mut(&file) }.expect("map");
    each_small(|at, data| {
        map[at..at + data.len()].copy_from_slice(data);
        map.flush_range(at, data.len()).expect("msync");
    })
}

fn scatter(file: &File, len: u64) {
    let mut rng = Rng::new(5);
    let data = rng.bytes(4096);
    for number in 1..=scattered() {
        file.write_all_at(&data, rng.below(len / 4096) * 4096).expect("write");
        if number % 16 == 0 {
            file.sync_data().expect("fdatasync");
        }
    }
}

fn write_scattered(place: &Place<'_>) -> Option<Duration> {
    let (file, start) = (small_file(place), Instant::now());
    scatter(&file, SMALL_FILE as u64);
    Some(start.elapsed())
}

fn touch_pages(place: &Place<'_>) -> Option<Duration> {
    let file = File::open(place.dir.join("large")).expect("open");
    #[expect(unsafe_code, reason = "mapping a file is unsafe in Rust; nobody changes this one")]
    // SAFETY: The benchmark owns the file and does not modify it while it is mapped.
    let map = unsafe { memmap2::Mmap::map(&file) }.expect("map");
    map.advise(memmap2::Advice::Random).expect("madvise");
    let mut rng = Rng::new(7);
    let sum = (0..faults()).map(|_| u64::from(map[rng.below(large() / 4096) as usize * 4096])).sum::<u64>();
    std::hint::black_box(sum);
    None
}

fn git(place: &Place<'_>, words: &[&str]) {
    let mut git = Command::new("git");
    git.arg("-C").arg(place.dir.join("repository")).args(["-c", "user.name=bench", "-c", "user.email=bench"]);
    assert!(git.args(words).stdout(Stdio::null()).status().expect("git").success(), "git {words:?}");
}

fn make_repository(place: &Place<'_>) {
    let dir = place.dir.join("repository");
    // The directory does not exist in the first round.
    let _ = fs::remove_dir_all(&dir);
    let mut rng = Rng::new(6);
    for number in 0..300 {
        let below = dir.join((number % 20).to_string());
        fs::create_dir_all(&below).expect("mkdir");
        let len = 500 + rng.below(15_000) as usize;
        fs::write(below.join(number.to_string()), rng.bytes(len)).expect("write");
    }
    git(place, &["init", "-q"]);
}

fn commit_all(place: &Place<'_>) -> Option<Duration> {
    git(place, &["add", "."]);
    git(place, &["commit", "-qm", "all"]);
    None
}

const FSX_CONFIGURATION: &str = "fsx.toml";

fn configure_fsx(place: &Place<'_>) {
    fs::write(place.dir.join(FSX_CONFIGURATION), include_str!("../../tests/suites/fsx.toml")).expect("write");
}

fn run_fsx(place: &Place<'_>) -> Option<Duration> {
    let own = std::env::current_exe().expect("own path");
    let program = own.ancestors().nth(2).expect("a target directory").join("suites/bin/fsx");
    let mut fsx = Command::new(program);
    fsx.args(["-f", FSX_CONFIGURATION, "-N", "5000", "-S", "1", "fsx"]).current_dir(place.dir);
    let done = fsx.output().expect("fsx, of tests/suites/tools.sh");
    assert!(done.status.success(), "{done:?}");
    None
}

fn query(place: &Place<'_>, sql: &str) {
    let mut shell = Command::new("sqlite3");
    let shell = shell.arg(place.dir.join("db")).stdin(Stdio::piped()).stdout(Stdio::null());
    let mut shell = shell.spawn().expect("sqlite3, of the package sqlite3");
    shell.stdin.take().expect("a pipe").write_all(sql.as_bytes()).expect("it reads");
    assert!(shell.wait().expect("it ends").success(), "sqlite3");
}

fn remove_database(place: &Place<'_>, journal: &str) {
    for end in ["", "-wal", "-shm", "-journal"] {
        // The file does not exist in the first round.
        let _ = fs::remove_file(place.dir.join(format!("db{end}")));
    }
    query(place, &format!("pragma journal_mode = {journal}; create table numbers(number, text);"));
}

/// Inserts rows with one durable SQLite transaction per row.
fn insert_rows(place: &Place<'_>) -> Option<Duration> {
    let insert = |number| format!("insert into numbers values({number}, 'a hundred bytes or so');\n");
    let rows: String = (0..syncs()).map(insert).collect();
    query(place, &format!("pragma synchronous = full;\n{rows}"));
    None
}

fn copy_over_tcp(_place: &Place<'_>) -> Option<Duration> {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let mut to = TcpStream::connect(listener.local_addr().expect("an address")).expect("connects");
    let (mut from, _) = listener.accept().expect("accepts");
    thread::scope(|scope| {
        scope.spawn(move || {
            let data = Rng::new(1).bytes(REQUEST);
            (0..large() / REQUEST as u64).for_each(|_| to.write_all(&data).expect("write"));
        });
        let mut data = vec![0; REQUEST];
        while from.read(&mut data).expect("read") > 0 {}
    });
    None
}

fn create(path: &Path) {
    drop(File::create_new(path).expect("create"));
}

fn each_empty(dir: &Path, threads: u64, f: impl Fn(&Path) + Sync) {
    in_threads(threads, |number| {
        for i in 0..empty() {
            f(&dir.join(format!("many-{number}")).join(i.to_string()));
        }
    });
}

fn remove_many(place: &Place<'_>) {
    for number in 0..THREADS {
        let many = place.dir.join(format!("many-{number}"));
        let _ = fs::remove_dir_all(&many);
        fs::create_dir(many).expect("mkdir");
    }
}

fn create_many(place: &Place<'_>) -> Option<Duration> {
    each_empty(place.dir, THREADS, create);
    None
}

fn create_again(place: &Place<'_>) {
    remove_many(place);
    create_many(place);
}

fn stat_many(place: &Place<'_>) -> Option<Duration> {
    each_empty(place.dir, THREADS, |path| assert!(path.exists(), "stat"));
    None
}

fn rename_many(place: &Place<'_>) -> Option<Duration> {
    each_empty(place.dir, THREADS, |path| fs::rename(path, path.with_extension("new")).expect("rename"));
    None
}

fn unlink_many(place: &Place<'_>) -> Option<Duration> {
    each_empty(place.dir, THREADS, |path| fs::remove_file(path).expect("unlink"));
    None
}

fn remove_small(place: &Place<'_>) {
    let small = place.dir.join("small");
    let _ = fs::remove_dir_all(&small);
    fs::create_dir(small).expect("mkdir");
}

fn write_small(place: &Place<'_>) -> Option<Duration> {
    let dir = place.dir;
    let data = Rng::new(2).bytes(SMALL_BYTES * place.percent as usize / 100);
    for i in 0..small() {
        fs::write(dir.join("small").join(i.to_string()), &data).expect("write");
    }
    // Make all files durable. syncfs does that on the baselines, but does not reach kosfs, which uses an
    // fsync of its root instead.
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
