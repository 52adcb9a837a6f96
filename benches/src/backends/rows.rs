//! The operations that clients run in the FUSE backend benchmark.

use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use kos_tests::Rng;
use memmap2::MmapMut;
use rustix::fs::{AtFlags, OFlags, StatxFlags, statx};
use rustix::io::Errno;

/// The size of the file that all clients read.
pub(super) const SHARED_BYTES: u64 = 64 << 20;
/// The offset at which large writes wrap around to the start of the file.
const WRITTEN_BYTES: u64 = 16 << 20;
const SMALL: u64 = 4 << 10;
const LARGE: u64 = 1 << 20;

/// The parameters of one client process.
pub(super) struct ClientConfig {
    /// The file that all clients read.
    pub(super) shared: PathBuf,
    /// The client's private directory, which it removes before exiting.
    pub(super) private_dir: PathBuf,
    pub(super) number: u64,
    /// The number of operations to run.
    pub(super) amount: u64,
}

/// Runs one operation, given its sequence number.
pub(super) type Operation = Box<dyn FnMut(u64)>;

/// One row of the results table: an operation to measure. `amount` is the total number of operations across
/// all clients.
pub(super) struct Row {
    pub(super) name: &'static str,
    pub(super) amount: u64,
    /// Bytes per operation, for rows that are reported in MB/s.
    pub(super) bytes: Option<u64>,
    /// Whether to also report the median latency with a single client.
    pub(super) is_latency: bool,
    pub(super) setup: fn(&ClientConfig) -> Operation,
}

pub(super) const ROWS: [Row; 8] = [
    Row { name: "getattr", amount: 4000, bytes: None, is_latency: false, setup: getattr },
    Row { name: "lookup, absent", amount: 4000, bytes: None, is_latency: false, setup: lookup },
    Row { name: "4 KiB random read", amount: 4000, bytes: None, is_latency: true, setup: read_small },
    Row { name: "4 KiB write", amount: 4000, bytes: None, is_latency: false, setup: write_small },
    Row { name: "create", amount: 800, bytes: None, is_latency: false, setup: create },
    Row { name: "unlink", amount: 800, bytes: None, is_latency: false, setup: unlink_one },
    Row { name: "1 MiB read", amount: 300, bytes: Some(LARGE), is_latency: false, setup: read_large },
    Row { name: "1 MiB write", amount: 300, bytes: Some(LARGE), is_latency: false, setup: write_large },
];

fn getattr(client: &ClientConfig) -> Operation {
    let file = File::open(&client.shared).expect("open");
    // Without `STATX_FORCE_SYNC`, the kernel would answer from its attribute cache.
    let flags = AtFlags::EMPTY_PATH | AtFlags::STATX_FORCE_SYNC;
    Box::new(move |_| _ = statx(&file, "", flags, StatxFlags::BASIC_STATS).expect("statx"))
}

fn lookup(client: &ClientConfig) -> Operation {
    let dir = File::open(&client.private_dir).expect("open");
    // Look up each name only once, because the kernel caches negative lookups.
    let process = std::process::id();
    Box::new(move |i| {
        let name = format!("absent-{process}-{i}");
        let found = statx(&dir, name, AtFlags::empty(), StatxFlags::BASIC_STATS);
        assert_eq!(found.err(), Some(Errno::NOENT), "lookup");
    })
}

fn direct(options: &mut fs::OpenOptions, path: &Path) -> File {
    options.custom_flags(OFlags::DIRECT.bits().cast_signed()).open(path).expect("open")
}

/// Returns a page-aligned buffer of random data, as `O_DIRECT` requires.
fn buffer(bytes: u64) -> MmapMut {
    let mut buffer = MmapMut::map_anon(bytes as usize).expect("memory");
    buffer.copy_from_slice(&Rng::new(3).bytes(bytes as usize));
    buffer
}

fn read_small(client: &ClientConfig) -> Operation {
    let (file, mut data) = (direct(File::options().read(true), &client.shared), buffer(SMALL));
    let mut rng = Rng::new(client.number + 1);
    Box::new(move |_| file.read_exact_at(&mut data, rng.below(SHARED_BYTES / SMALL) * SMALL).expect("read"))
}

fn read_large(client: &ClientConfig) -> Operation {
    let (file, mut data) = (direct(File::options().read(true), &client.shared), buffer(LARGE));
    let first = client.number * client.amount * LARGE;
    Box::new(move |i| file.read_exact_at(&mut data, (first + i * LARGE) % SHARED_BYTES).expect("read"))
}

fn write_small(client: &ClientConfig) -> Operation {
    let (mut file, data) = (File::create(client.private_dir.join("written")).expect("create"), buffer(SMALL));
    Box::new(move |_| file.write_all(&data).expect("write"))
}

fn write_large(client: &ClientConfig) -> Operation {
    let path = client.private_dir.join("written");
    let file = direct(File::options().write(true).create(true).truncate(true), &path);
    let data = buffer(LARGE);
    Box::new(move |i| file.write_all_at(&data, i * LARGE % WRITTEN_BYTES).expect("write"))
}

fn create(client: &ClientConfig) -> Operation {
    let own = client.private_dir.clone();
    Box::new(move |i| drop(File::create_new(own.join(i.to_string())).expect("create")))
}

fn unlink_one(client: &ClientConfig) -> Operation {
    (0..client.amount).for_each(create(client));
    let own = client.private_dir.clone();
    Box::new(move |i| fs::remove_file(own.join(i.to_string())).expect("unlink"))
}
