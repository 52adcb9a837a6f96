//! Tests of the store's public interface on real temporary directories. This file has the shared helpers. The
//! tests are in these modules:
//! - `contents` covers normal operation.
//! - `failures` covers faulty disks.
//! - `filesystems` covers the differences between ext4, XFS and Btrfs.
//! - `threads` covers concurrency.

mod contents;
mod failures;
mod filesystems;
mod threads;

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use tempfile::TempDir;

use crate::{Location, Medium, Store, segment};

const BLOCK: usize = 4096;
/// A segment size so small that a few shards fill a segment.
const SMALL: u64 = 8 * BLOCK as u64;
const READ_FDS_MAX: usize = 256;

/// Temporary shard directories, which are deleted on drop.
struct Dirs {
    _root: TempDir,
    dirs: Vec<PathBuf>,
}

impl Dirs {
    fn new(n: usize) -> Self {
        let root = TempDir::new().expect("temporary directory");
        let dirs = (0..n).map(|i| root.path().join(format!("disks/{i}"))).collect();
        Self { _root: root, dirs }
    }

    fn open(&self, live: &[(usize, Location)]) -> Store {
        Store::open_sized(&self.dirs, live.iter().copied(), Medium::Disk, (SMALL, READ_FDS_MAX))
            .expect("opens")
    }

    fn dir(&self, shard_dir: usize) -> &Path {
        &self.dirs[shard_dir]
    }

    /// Returns the numbers of the segment files in a shard directory.
    fn segments(&self, shard_dir: usize) -> Vec<u64> {
        segments(self.dir(shard_dir))
    }
}

fn segments(dir: &Path) -> Vec<u64> {
    let names = fs::read_dir(dir).expect("lists").map(|e| e.expect("entry").file_name());
    let mut numbers: Vec<u64> = names.filter_map(|n| segment::number(n.to_str()?)).collect();
    numbers.sort_unstable();
    numbers
}

/// Returns the given number of blocks of test data. Each seed produces different data.
fn bytes(seed: u64, blocks: usize) -> Vec<u8> {
    (0..blocks * BLOCK / 8).flat_map(|i| (seed << 32 | i as u64).to_le_bytes()).collect()
}

fn put(store: &Store, shard_dir: usize, seed: u64, blocks: usize) -> Location {
    let bytes = bytes(seed, blocks);
    let (head, tail) = bytes.split_at(BLOCK / 2);
    store.append(shard_dir, &[head, tail]).expect("appends")
}

#[track_caller]
fn assert_contents(store: &Store, shard_dir: usize, location: Location, seed: u64) {
    let mut out = vec![0; location.len as usize];
    store.read(shard_dir, location, 0, &mut out).expect("reads");
    assert!(out == bytes(seed, out.len() / BLOCK), "other bytes at {location:?}");
}

/// Returns the number of 512-byte blocks allocated to the files in `dir`.
fn blocks_used(dir: &Path) -> u64 {
    fs::read_dir(dir).expect("lists").map(|e| e.expect("entry").metadata().expect("stat").blocks()).sum()
}
