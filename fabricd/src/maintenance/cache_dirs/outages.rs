//! Finds the files in cache directories whose data is unreachable or lost. No index leads from a stripe to
//! its files, so all files are scanned whenever the state of the nodes changes.

use std::collections::{BTreeMap, HashMap};
use std::time::{Duration, Instant};

use kos_core::read;
use kos_types::{Ino, Kind, Result, StripeId};

use super::index::CacheIndex;
use crate::committer::{NodeState, now};
use crate::storage::availability::{Availability, Outages};
use crate::storage::cache_dirs::EvictionHooks;

/// The maximum number of files that one round of the evictor checks.
const ROUND_FILES_MAX: usize = 1024;
/// The interval between scans while the same failures persist.
const RESCAN_INTERVAL: Duration = Duration::from_mins(1);

/// A summary of the storage failures. Any change of it starts a new scan.
#[derive(Default, PartialEq, Eq)]
struct StorageFailures {
    outages: Outages,
    lost_stripes: u64,
    /// True while a node that has returned is being checked for missing shards.
    is_reconciling: bool,
}

#[derive(Default)]
pub(super) struct OutageScan {
    failures: StorageFailures,
    /// When the scan last checked a file.
    checked_at: Option<Instant>,
    /// The files that are left to check, as (cache directory, file). Recently used files are checked first.
    unchecked: Vec<(Ino, Ino)>,
    /// For each unavailable stripe, the number of references to it that this scan has found, and the highest
    /// reference count that it has seen.
    references: HashMap<StripeId, (u32, u32)>,
    /// The files with unreachable data whose leases must still be recalled. Until then, mounts may open them
    /// without asking the leader.
    to_recall: Vec<Ino>,
}

impl OutageScan {
    /// Checks the next files, and queues those with lost data for eviction. Returns true if files are left.
    pub(super) fn advance(
        &mut self,
        node: &NodeState,
        hooks: &dyn EvictionHooks,
        indexes: &mut BTreeMap<Ino, CacheIndex<'_>>,
    ) -> Result<bool> {
        let outages = node.stripes.outages(now());
        if self.unchecked.is_empty() {
            self.start_if_due(node, &outages, indexes)?;
        }
        let count = ROUND_FILES_MAX - self.to_recall.len();
        for (root, ino) in self.unchecked.split_off(self.unchecked.len().saturating_sub(count)) {
            self.checked_at = Some(Instant::now());
            // Small files share stripes, so a stripe may also hold data of files outside the cache
            // directories. Mark a stripe as expendable (safe to lose) only if all references to it come from
            // cache directories.
            let count_reference = |stripe, total| {
                // Compare the references found with the highest reference count seen for the stripe. Its
                // current count may be too low, because files that were already counted may have been evicted
                // since.
                let (found, highest) = self.references.entry(stripe).or_default();
                (*found, *highest) = (*found + 1, u32::max(*highest, total));
                if found == highest {
                    node.stripes.defects.mark_expendable(stripe);
                }
            };
            match node.stripes.file_availability(ino, &outages, count_reference)? {
                Availability::Readable => {}
                Availability::Unreachable => self.to_recall.push(ino),
                Availability::Lost => _ = indexes.entry(root).and_modify(|index| _ = index.lost.insert(ino)),
            }
        }
        if !self.to_recall.is_empty() {
            match hooks.recall(self.to_recall.clone()) {
                Ok(()) => self.to_recall.clear(),
                // A mount has not returned a lease yet. The next round tries again.
                Err(e) if e.kind() == Kind::TimedOut => return Ok(false),
                Err(e) => return Err(e),
            }
        }
        Ok(!self.unchecked.is_empty())
    }

    fn start_if_due(
        &mut self,
        node: &NodeState,
        outages: &Outages,
        indexes: &BTreeMap<Ino, CacheIndex<'_>>,
    ) -> Result<()> {
        let defects = &node.stripes.defects;
        let failures = StorageFailures {
            outages: outages.clone(),
            lost_stripes: defects.counts().lost,
            is_reconciling: node.stripes.has_pending_checks(),
        };
        let is_due = failures != self.failures
            || self.checked_at.is_none_or(|checked| checked.elapsed() >= RESCAN_INTERVAL);
        (self.failures, self.references, self.unchecked) = (failures, HashMap::new(), Vec::new());
        if is_due && (!outages.is_empty() || defects.has_lost()) {
            self.checked_at = Some(Instant::now());
            // Include the files that are evicted but not freed yet, so that their stripes do not count as
            // lost.
            for ino in read::orphans(&*node.db)? {
                match read::inode(&*node.db, ino) {
                    Ok(inode) if inode.attr.is_evictable() => self.unchecked.push((inode.tree, ino)),
                    Err(e) if e.kind() != Kind::Stale => return Err(e),
                    _ => {}
                }
            }
            for (&root, index) in indexes {
                self.unchecked.extend(index.files.oldest_first().map(|(_, ino)| (root, ino)));
            }
        }
        Ok(())
    }
}
