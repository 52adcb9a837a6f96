//! Probes a node's disks, and takes a failed disk out of service. `kos_types::disk_probe` decides whether a disk has
//! failed. A probe that hangs makes its disk count as stalled, which `hung_disks` handles.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use kos_store::disk_queue::{DISK_SYNC_TIMEOUT, PendingIo};
use kos_types::state_files::METADATA_DIR;
use kos_types::{Error, Result, scaled_timeout};

use super::owner::ShardOwner;
use super::tiers::data_dir_of;
use crate::sync::thread::{Stop, Worker};

/// The interval between two probes of a disk.
const PROBE_PERIOD: Duration = Duration::from_secs(2);
/// The interval between checks for a probe that an I/O error has caused, and that has failed.
const PERIOD: Duration = Duration::from_millis(250);
/// How long a round waits for its probes. A slower probe is collected in a later round.
const ROUND_TIMEOUT: Duration = Duration::from_secs(1);
const POLL: Duration = Duration::from_millis(10);

/// Starts the worker. `mirrored` lists the data directories that should hold a metadata mirror.
pub(crate) fn start<O: ShardOwner>(node: &Arc<O>, mirrored: Arc<Mutex<Vec<PathBuf>>>) -> Result<Worker> {
    let mut monitor = DiskMonitor {
        node: Arc::clone(node),
        mirrored,
        probes: BTreeMap::new(),
        rounds: 0,
        closed: BTreeSet::new(),
        unreleased: BTreeSet::new(),
    };
    Worker::start("disk-probes", move |stop| {
        let mut probed = Instant::now();
        while stop.sleep(PERIOD) {
            let is_suspicious = monitor.dirs().iter().any(|dir| dir.failure.is_some());
            if is_suspicious || probed.elapsed() >= PROBE_PERIOD {
                monitor.round(is_suspicious, stop);
                probed = Instant::now();
            }
        }
    })
}

/// An open shard directory, with the error of its latest probe.
#[derive(Debug, Clone)]
struct ProbedDir {
    number: usize,
    data_dir: PathBuf,
    failure: Option<Error>,
}

/// Returns the directories to probe in a routine round: one on each disk, in rotation.
fn in_turn(dirs: &[ProbedDir], round: usize) -> Vec<usize> {
    dirs.chunk_by(|a, b| a.data_dir == b.data_dir).map(|disk| disk[round % disk.len()].number).collect()
}

/// Returns the directories to close. A node without peers keeps its last disk open, because nothing could be rebuilt
/// without it, and uses that disk again if it recovers.
fn to_close(dirs: &[ProbedDir], has_peers: bool) -> impl Iterator<Item = (&ProbedDir, &Error)> {
    let has_substitute = move |dir: &ProbedDir| {
        has_peers || dirs.iter().any(|other| other.data_dir != dir.data_dir && other.failure.is_none())
    };
    dirs.iter().filter(move |dir| has_substitute(dir)).filter_map(|dir| Some((dir, dir.failure.as_ref()?)))
}

struct DiskMonitor<O> {
    node: Arc<O>,
    mirrored: Arc<Mutex<Vec<PathBuf>>>,
    /// The running probe of each shard directory, with its deadline.
    probes: BTreeMap<usize, (PendingIo<()>, Instant)>,
    rounds: usize,
    /// The data directories in which a shard directory was closed, while others are still open.
    closed: BTreeSet<PathBuf>,
    /// The failed data directories in which the metadata store may still have open files.
    unreleased: BTreeSet<PathBuf>,
}

impl<O: ShardOwner> DiskMonitor<O> {
    /// Returns the open shard directories, grouped by data directory.
    fn dirs(&self) -> Vec<ProbedDir> {
        let tiers = &self.node.shards().tiers;
        let open = tiers.disk_store().numbered_statuses().into_iter().filter(|(_, status)| status.is_open);
        let describe = |(number, status): (usize, kos_store::ShardDirStatus)| ProbedDir {
            number,
            data_dir: data_dir_of(&status.dir).to_owned(),
            failure: tiers.disk_store().probe_failure(number),
        };
        let mut dirs: Vec<_> = open.map(describe).collect();
        dirs.sort_by(|a, b| a.data_dir.cmp(&b.data_dir));
        dirs
    }

    /// After a failed probe (`is_suspicious`), a round probes every directory. That confirms the failure, and shows
    /// which other disks still work.
    fn round(&mut self, is_suspicious: bool, stop: &Stop) {
        let dirs = self.dirs();
        self.rounds = self.rounds.wrapping_add(1);
        let all = || dirs.iter().map(|dir| dir.number).collect();
        self.probe(if is_suspicious { all() } else { in_turn(&dirs, self.rounds) }, stop);
        if is_suspicious {
            self.close_failed();
        }
        self.unreleased =
            std::mem::take(&mut self.unreleased).into_iter().filter(|dir| !self.release(dir)).collect();
        self.node.shards().tiers.note_probe_round();
    }

    fn probe(&mut self, numbers: Vec<usize>, stop: &Stop) {
        let (store, began) = (self.node.shards().tiers.disk_store(), Instant::now());
        for number in numbers {
            // A stalled or overloaded disk accepts no probe. Its pending requests will reveal any failure.
            if !self.probes.contains_key(&number)
                && let Ok(probe) = store.start_probe(number)
            {
                self.probes.insert(number, (probe, began + scaled_timeout(DISK_SYNC_TIMEOUT)));
            }
        }
        let is_running = || self.probes.values().any(|(probe, _)| !probe.is_ready());
        while is_running() && began.elapsed() < ROUND_TIMEOUT && stop.sleep(POLL) {}
        for (_, (probe, until)) in
            self.probes.extract_if(.., |_, (probe, until)| probe.is_ready() || probe.is_overdue(*until))
        {
            // The timeout marks the disk as stalled, and `hung_disks` reports that.
            _ = probe.wait(until);
        }
    }

    fn close_failed(&mut self) {
        let (dirs, node) = (self.dirs(), Arc::clone(&self.node));
        for (dir, why) in to_close(&dirs, O::HAS_PEERS) {
            node.shards().tiers.disk_store().close_failed(dir.number, why);
            if self.closed.insert(dir.data_dir.clone()) {
                let what = "its shards are rebuilt on other disks; see `kos disk`";
                node.events().add("failed", &format!("{}: {why}; {what}", dir.data_dir.display()));
            }
        }
        let open = self.dirs();
        let is_complete = |dir: &PathBuf| open.iter().all(|other| other.data_dir != *dir);
        self.unreleased.extend(self.closed.extract_if(.., is_complete));
    }

    /// Makes the node stop using a failed data directory. Returns false if a later round must try again.
    fn release(&self, dir: &Path) -> bool {
        // The list is locked while a mirror is being created.
        let Some(mut mirrored) = kos_types::try_lock(&self.mirrored) else { return false };
        mirrored.retain(|other| other != dir);
        let has_left = self.node.shards().db.leave(&dir.join(METADATA_DIR), "its disk has failed");
        let has_left = has_left.unwrap_or_else(|e| {
            kos_types::log!("fabricd: cannot close the metadata in {}: {e}; retrying", dir.display());
            false
        });
        // A member can rebuild its database, whereas a standalone node cannot continue without a copy.
        let is_released = has_left || O::HAS_PEERS;
        if is_released {
            self.node.on_disk_failed(dir);
        }
        is_released
    }
}

#[cfg(test)]
mod tests {
    use kos_types::Kind;

    use super::*;

    fn dirs(all: &[(&str, bool)]) -> Vec<ProbedDir> {
        let dir = |(number, &(data_dir, has_failed)): (usize, &(&str, bool))| ProbedDir {
            number,
            data_dir: data_dir.into(),
            failure: has_failed.then(|| Error::new(Kind::Io, "the disk has failed")),
        };
        all.iter().enumerate().map(dir).collect()
    }

    #[test]
    fn each_round_probes_each_disk_once() {
        let dirs = dirs(&[("/a", false), ("/a", false), ("/b", false)]);
        assert_eq!([0, 1, 2].map(|round| in_turn(&dirs, round)), [[0, 2], [1, 2], [0, 2]]);
    }

    #[test]
    fn last_disk_stays_open_unless_peers_can_rebuild_it() {
        let closed = |all: &[(&str, bool)], has_peers| {
            to_close(&dirs(all), has_peers).map(|(dir, _)| dir.number).collect::<Vec<_>>()
        };
        assert_eq!(closed(&[("/a", true), ("/a", true), ("/b", false)], false), [0, 1]);
        assert_eq!(closed(&[("/a", true), ("/a", false)], false), [0; 0]);
        assert_eq!(closed(&[("/a", true), ("/b", true)], false), [0; 0]);
        assert_eq!(closed(&[("/a", true), ("/b", true)], true), [0, 1]);
    }
}
