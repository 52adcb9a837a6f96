//! Tests on filesystems of their own. They need root.

use std::fs::File;
use std::path::Path;
use std::process::Command;

use rustix::fs::{statvfs, syncfs};

use super::{BLOCK, READ_FDS_MAX, assert_contents, put};
use crate::limits::SEGMENT_BYTES;
use crate::{Medium, Store};

/// A new filesystem, which is unmounted on drop.
struct Filesystem(tempfile::TempDir);

impl Filesystem {
    fn new(kind: &str) -> Self {
        let own = Self(tempfile::tempdir().expect("a directory"));
        own.run(&format!(
            "truncate -s 512M image && mkfs.{kind} -q image && mkdir disk && mount -o loop image disk"
        ));
        own
    }

    fn run(&self, script: &str) {
        let output = Command::new("sh").args(["-c", script]).current_dir(self.0.path()).output().expect("sh");
        assert!(output.status.success(), "{script}: {output:?}");
    }

    fn open(&self, names: &[&str]) -> Store {
        let dirs: Vec<_> = names.iter().map(|name| self.0.path().join("disk").join(name)).collect();
        Store::open_sized(&dirs, [], Medium::Disk, (SEGMENT_BYTES, READ_FDS_MAX)).expect("opens")
    }
}

impl Drop for Filesystem {
    fn drop(&mut self) {
        self.run("! mountpoint -q disk || umount -l disk");
    }
}

fn free_bytes(dir: &Path) -> u64 {
    // Btrfs releases an extent only when the transaction after its removal commits.
    (0..2).for_each(|_| syncfs(File::open(dir).expect("opens")).expect("syncs"));
    statvfs(dir).map(|space| space.f_bfree * space.f_frsize).expect("the free space")
}

#[test]
fn freeing_every_second_shard_returns_its_space() {
    const BLOCKS: usize = 257;
    for kind in ["ext4", "xfs", "btrfs"] {
        let filesystem = Filesystem::new(kind);
        let (store, disk) = (filesystem.open(&["shards"]), filesystem.0.path().join("disk"));
        let shards: Vec<_> = (0..32).map(|seed| put(&store, 0, seed, BLOCKS)).collect();
        let before = free_bytes(&disk);
        shards.iter().step_by(2).for_each(|&shard| store.free(0, shard).expect("frees"));
        let freed = free_bytes(&disk).saturating_sub(before);
        assert!(freed >= (15 * BLOCKS * BLOCK) as u64, "{kind} has freed {freed} bytes");
        (0..)
            .zip(&shards)
            .skip(1)
            .step_by(2)
            .for_each(|(seed, &shard)| assert_contents(&store, 0, shard, seed));
    }
}

#[test]
fn btrfs_subvolumes_are_one_disk() {
    let filesystem = Filesystem::new("btrfs");
    filesystem.run("btrfs subvolume create disk/a && btrfs subvolume create disk/b");
    let disks = filesystem.open(&["a/shards", "b/shards"]).disks().expect("the disks");
    assert_eq!(disks.into_iter().map(|disk| disk.shard_dirs).collect::<Vec<_>>(), [[0, 1]]);
}
