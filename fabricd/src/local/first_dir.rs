//! Prepares a running node for the loss of its first data directory, and reacts to that loss.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use kos_rpc::first_dir::{self, identity};
use kos_store::disk_queue::{DiskQueues, PendingIo};
use kos_types::Result;

use super::owner::ShardOwner;
use super::tiers::data_dir_of;
use crate::sync::thread::Worker;

/// The interval at which the copies of the identity are compared with the first data directory.
const PERIOD: Duration = Duration::from_secs(2);

/// Returns the working data directories other than `first`.
fn others(node: &impl ShardOwner, first: &Path) -> BTreeSet<PathBuf> {
    let tiers = &node.shards().tiers;
    let working =
        tiers.shard_dirs().into_iter().filter(|dir| dir.failed.is_none() && !tiers.is_draining(dir.number));
    working.map(|dir| data_dir_of(&dir.dir).to_owned()).filter(|dir| dir != first).collect()
}

/// The threads and the running write of one data directory. A hung disk thus delays no other disk.
struct Copier {
    queues: DiskQueues,
    running: Option<PendingIo<io::Result<()>>>,
    has_failed: bool,
}

impl Copier {
    fn poll(&mut self, first: &Path, dir: &Path) {
        if let Some(done) = self.running.take_if(|running| running.is_ready()) {
            let failure = done.wait(Instant::now()).map_err(io::Error::other).flatten().err();
            if let Some(e) = failure.as_ref().filter(|_| !self.has_failed) {
                kos_types::log!(
                    "fabricd: cannot copy the node's identity to {}: {e}; retrying",
                    dir.display()
                );
            }
            self.has_failed = failure.is_some();
        }
        if self.running.is_none() {
            let (first, dir) = (first.to_owned(), dir.to_owned());
            // The queue accepts the request, because it has no other.
            self.running = self.queues.writes.submit(move || identity::refresh(&first, &dir), drop).ok();
        }
    }
}

/// Starts the worker that keeps a copy of the node's identity in every other data directory.
pub(crate) fn start<O: ShardOwner>(node: &Arc<O>, first: &Path) -> Result<Worker> {
    let (node, first) = (Arc::clone(node), first.to_owned());
    let mut copiers = BTreeMap::new();
    Worker::start("identity", move |stop| {
        loop {
            let dirs = others(&*node, &first);
            copiers.retain(|dir, copier: &mut Copier| {
                dirs.contains(dir) || copier.running.as_ref().is_some_and(|running| !running.is_ready())
            });
            for dir in dirs {
                let new = || Copier { queues: DiskQueues::new("identity"), running: None, has_failed: false };
                copiers.entry(dir.clone()).or_insert_with(new).poll(&first, &dir);
            }
            if !stop.sleep(PERIOD) {
                return;
            }
        }
    })
}

/// Lets another data directory take the place of the failed first one. Returns whether the daemon must restart there.
pub(crate) fn fail_over(node: &impl ShardOwner, first: &Path) -> bool {
    let all: Vec<_> =
        node.shards().tiers.shard_dirs().iter().map(|dir| data_dir_of(&dir.dir).to_owned()).collect();
    let moved = first_dir::fail_over(first, &all).unwrap_or_else(|e| {
        node.events().add("failed", &format!("cannot continue in another data directory: {e}"));
        None
    });
    moved.is_some()
}

/// Returns the first data directory with which the daemon starts. If that is not the first of `given`, also sends the
/// daemon's log there.
pub(crate) fn enter(given: &[PathBuf]) -> io::Result<PathBuf> {
    let first = first_dir::settle(given)?;
    kos_types::ignore_not_found(kos_rpc::disks::make_private(&first))?;
    if let Some(named) = given.first().filter(|named| **named != first) {
        kos_types::flush_log();
        std::fs::create_dir_all(first.join("log"))?;
        let log = std::fs::File::options().create(true).append(true).open(first.join("log/fabricd.log"))?;
        rustix::stdio::dup2_stdout(&log)?;
        rustix::stdio::dup2_stderr(&log)?;
        kos_types::log!("fabricd: running in {} in place of {}", first.display(), named.display());
    }
    Ok(first)
}
