//! Tests what a standalone node does with the old shards of a disk that was missing for a while.

use std::fs;

use fabricd::{MetadataServer, NodeOptions, RescueOptions, RestoreTarget};
use kos_rpc::{Disks, MemberList};
use kos_types::fabric::Stripes as _;
use kos_types::{Geometry, Ino, Policy};
use tempfile::TempDir;

use crate::redundancy::{data, options, stripe_id, write};
use crate::wait_for;

/// A stopped node with the data directories `a` and `b`.
struct TwoDisks(TempDir, NodeOptions);

impl TwoDisks {
    fn new() -> Self {
        let root = tempfile::tempdir().expect("a directory");
        let data_dirs = ["a", "b"].map(|name| root.path().join(name)).to_vec();
        data_dirs.iter().for_each(|dir| fs::create_dir(dir).expect("creates"));
        Disks::initial(&data_dirs).write().expect("writes");
        let options = NodeOptions { data_dirs, ..options(root.path(), MemberList::default()) };
        Self(root, options)
    }

    fn run<T>(&self, act: impl FnOnce(&MetadataServer) -> T) -> T {
        let server = MetadataServer::open(&self.1).expect("opens");
        let result = act(&server);
        server.close().expect("closes");
        result
    }

    fn rename(&self, from: &str, to: &str) {
        fs::rename(self.0.path().join(from), self.0.path().join(to)).expect("renames");
    }

    fn write_file(&self) -> Ino {
        self.run(|server| {
            write(server, "file", Policy { geometry: Geometry::FOR_TWO_DIRS, ..Policy::default() })
        })
    }

    /// Lets the node rebuild all shards of disk `b` on disk `a`, and then brings `b` back.
    fn rebuild_without_b(&self) {
        self.rename("b/shards", "away");
        self.run(|server| wait_for("the rebuild", || server.redundancy().is_full()));
        self.rename("away", "b/shards");
    }
}

fn is_readable(server: &MetadataServer, file: Ino) -> bool {
    let mut read = vec![0; data().len()];
    server.read_stripe(stripe_id(server, file), 0, &mut read).is_ok() && read == data()
}

fn usage(server: &MetadataServer) -> Vec<u64> {
    server.shard_dirs().iter().map(|dir| dir.bytes_shards).collect()
}

#[test]
fn old_shards_are_used_if_their_replacements_are_lost() {
    let node = TwoDisks::new();
    let file = node.write_file();
    node.rebuild_without_b();
    node.rename("a/shards", "lost");
    node.run(|server| wait_for("the old shards", || is_readable(server, file)));
    assert!(node.run(|server| is_readable(server, file)));
}

#[test]
fn only_one_copy_of_each_shard_remains() {
    let node = TwoDisks::new();
    let (file, before) = (node.write_file(), node.run(usage));
    node.rebuild_without_b();
    node.run(|server| wait_for("the extra copies to be freed", || usage(server) == before));
    node.rename("a/shards", "lost");
    assert!(node.run(|server| is_readable(server, file)));
}

#[test]
fn shards_that_a_restore_could_not_see_are_set_aside() {
    let node = TwoDisks::new();
    let (root, first) = (node.0.path(), &node.1.data_dirs[0]);
    node.run(|server| {
        server.backup();
        wait_for("the backup", || !kos_rpc::backups::list(first).expect("lists").is_empty());
    });
    node.write_file();
    for (from, to) in
        [("a/meta", "meta.before-1"), ("b/meta", "mirror"), ("a/shards", "lost"), ("b/shards", "away")]
    {
        node.rename(from, to);
    }
    RestoreTarget::inspect(first).and_then(|target| target.restore(&|_| ())).expect("restores");
    node.rename("away", "b/shards");
    node.run(|server| {
        wait_for("the shards to leave the pool", || usage(server).iter().all(|bytes| *bytes == 0))
    });
    let options = RescueOptions { snapshot: None, from_backup: false };
    fabricd::rescue(&[root.join("meta.before-1"), first.clone()], &root.join("to"), options, &|_| ())
        .expect("rescues");
    assert!(fs::read(root.join("to/mem/file")).expect("reads") == data());
}
