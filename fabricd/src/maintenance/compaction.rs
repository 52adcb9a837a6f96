//! Compaction: rewrites extents into fewer, larger stripes. An extent is rewritten in any of these cases:
//!
//! - It is small.
//! - Most of the data in its stripe is no longer referenced.
//! - Its stripe no longer matches the file's storage policy.
//!
//! Most passes examine only the files that have changed; `compaction_scope` decides which passes examine all.
//!
//! Compaction takes no lease on the file, so mounts can keep writing. If the file changes during the rewrite,
//! compaction's commit fails and the next pass tries again.

use std::cell::Cell;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use kos_core::placement::tolerates_a_loss;
use kos_core::record::{ExtentLocation, ExtentRecord, Stripe};
use kos_core::{MetadataRead, auto_snapshots, keys, read};
use kos_types::limits::{INLINE_BYTES_MAX, STRIPE_BYTES_MAX};
use kos_types::{Error, ExtentPut, Ino, Kind, Op, Origin, Pin, Policy, Result, Seq, StripeId};

use crate::committer::{NodeState, now};
use crate::maintenance::compaction_scope::{RewriteConditions, SinceFullPass, StripeUsage};
use crate::maintenance::destage::destage;
use crate::maintenance::packing::{self, BackedUp};
use crate::metadata::changed_files::{FileSet, with_descendants};
use crate::storage::packing::{SMALL_BYTES, is_worth_packing};
use crate::storage::reservations::coded;
use crate::storage::safety::{has_too_few_disks, is_recoding_urgent};
use crate::sync::thread::{Stop, Worker};

/// Interval between checks for whether a compaction pass is due.
const PERIOD: Duration = Duration::from_millis(500);
/// Time from the end of a pass to the next one.
const PASS_INTERVAL: Duration = Duration::from_mins(10);
/// The shorter time that applies when the set of changed files is about to overflow.
const PASS_INTERVAL_MIN: Duration = Duration::from_secs(30);
/// Limit on the bytes read and written per second in a scheduled pass.
const BYTES_PER_SEC: u64 = 64 << 20;
/// Limit on the bytes read and written per second in a manually requested pass.
const BYTES_PER_SEC_MANUAL: u64 = 512 << 20;
/// While less than this fraction of the pool is free, compaction makes no second copy of data that a snapshot holds.
const SHORT_SPACE_DIVISOR: u64 = 10;
/// Number of extents that the scan reads between two pauses.
const EXTENTS_MAX: usize = 1024;
/// Pause after each batch of scanned extents.
const PAUSE: Duration = Duration::from_millis(5);
/// The metadata key of the last full pass's end, in Unix seconds, and of its number of extents. It cannot collide with
/// the keys of `kos_core`, which start with capital letters.
const FULL_PASS_KEY: &[u8] = b"c";

pub(crate) fn start(node: Arc<NodeState>) -> Result<Worker> {
    let mut since_full = last_full_pass(&node)?;
    if since_full.is_some() {
        // Track the changed files from now on.
        node.changed_files.take();
    }
    Worker::start("compactor", move |stop| {
        let mut ended = Instant::now();
        while stop.sleep(PERIOD) {
            let is_requested = node.compact.swap(false, Ordering::Relaxed);
            let interval = if node.changed_files.is_half_full() { PASS_INTERVAL_MIN } else { PASS_INTERVAL };
            if !is_requested && ended.elapsed() < interval {
                continue;
            }
            match next_pass(&node, stop, is_requested, &mut since_full) {
                Ok(true) => {
                    node.counters.compact_passes.fetch_add(1, Ordering::Relaxed);
                }
                Ok(false) => return,
                Err(e) => {
                    node.changed_files.mark_all();
                    kos_types::log!("fabricd: compaction failed: {e}; retrying in {PASS_INTERVAL:?}");
                }
            }
            ended = Instant::now();
        }
    })
}

/// Chooses the files to examine, and runs a pass over them. Returns false if shutdown interrupted it.
fn next_pass(
    node: &NodeState,
    stop: &Stop,
    is_requested: bool,
    since_full: &mut Option<SinceFullPass>,
) -> Result<bool> {
    let conditions = current_conditions(node)?;
    let files = node.changed_files.take().filter(|changed| {
        !is_requested
            && since_full
                .as_mut()
                .is_some_and(|since| !since.needs_full_pass(changed.len(), conditions, Instant::now()))
    });
    let pass = CompactionPass::new(
        node,
        stop,
        if is_requested { BYTES_PER_SEC_MANUAL } else { BYTES_PER_SEC },
        files,
    )?;
    // If a full pass is interrupted, the next leader must repeat it.
    if pass.files.is_none() && node.db.get(FULL_PASS_KEY)?.is_some() {
        node.db.write([(FULL_PASS_KEY.to_vec(), None)])?;
    }
    let is_complete = pass.run()? && (!is_requested || pass.pack_small_files()?);
    if pass.files.is_none() {
        *since_full = Some(SinceFullPass::new(Instant::now(), pass.examined.get(), conditions));
        let record = [now().secs.cast_unsigned(), pass.examined.get()].map(u64::to_be_bytes).concat();
        if is_complete {
            node.db.write([(FULL_PASS_KEY.to_vec(), Some(record))])?;
        }
    }
    Ok(is_complete)
}

/// Returns the last full pass from before this server's start, unless it has to be repeated.
fn last_full_pass(node: &NodeState) -> Result<Option<SinceFullPass>> {
    let Some(record) = node.db.get(FULL_PASS_KEY)? else { return Ok(None) };
    let age = Duration::from_secs(now().secs.cast_unsigned().abs_diff(keys::field(&record, 0)));
    Ok(SinceFullPass::inherited(Instant::now(), age, keys::field(&record, 8), current_conditions(node)?))
}

fn current_conditions(node: &NodeState) -> Result<RewriteConditions> {
    let pool = &node.stripes.pool;
    Ok(RewriteConditions {
        snapshot: auto_snapshots::newest_manual(&*node.db)?,
        last_shared: node.stripes.last_shared_batch()?,
        codes: [pool.geometry(), pool.geometry_now()],
        domains: node.stripes.failure_domains().total(),
    })
}

/// Adjacent extents of one file that a single new stripe can replace.
#[derive(Default)]
struct ExtentRun {
    extents: Vec<ExtentPut>,
    bytes: u64,
    /// True if these extents must be rewritten even when there is nothing to merge. For example, one of their
    /// stripes is mostly unused, or no longer matches the file's storage policy.
    due: bool,
}

impl ExtentRun {
    /// Groups a file's extents into runs, one extent per call. A run is a group of adjacent extents that will
    /// be rewritten together. An extent qualifies for a run if it is small, or if the caller forces its
    /// rewrite with the `due` flag.
    ///
    /// The current run ends at an extent that does not qualify, at a gap in the file, or at the maximum
    /// stripe size. If this call ends a run that is worth rewriting, it returns that run's extents.
    fn add(&mut self, put: ExtentPut, due: bool) -> Option<Vec<ExtentPut>> {
        let joins = self.extents.last().is_none_or(|last| last.off + last.len == put.off)
            && self.bytes + put.len <= STRIPE_BYTES_MAX as u64;
        let wanted = due || put.len < SMALL_BYTES;
        let ended = if joins && wanted { None } else { self.end() };
        if wanted {
            self.bytes += put.len;
            self.due |= due;
            self.extents.push(put);
        }
        ended
    }

    fn end(&mut self) -> Option<Vec<ExtentPut>> {
        let Self { extents, due, .. } = std::mem::take(self);
        (due || extents.len() > 1).then_some(extents)
    }
}

pub(crate) struct CompactionPass<'a> {
    node: &'a NodeState,
    stop: &'a Stop,
    rate: u64,
    files: FileSet,
    /// The number of extents that the latest scan has read.
    pub(crate) examined: Cell<u64>,
    /// True once this pass has had to use the fallback erasure code 2+2, because too few nodes accepted
    /// shards. The pass then stops rewriting stripes merely to change their erasure code. Those rewrites
    /// would probably get the fallback code too.
    is_degraded: Cell<bool>,
    /// True while less than 1/`SHORT_SPACE_DIVISOR` of the pool is free.
    is_space_short: Cell<bool>,
}

impl<'a> CompactionPass<'a> {
    /// Prepares a pass over `files`, and over everything below the directories among them.
    pub(crate) fn new(node: &'a NodeState, stop: &'a Stop, rate: u64, files: FileSet) -> Result<Self> {
        let files = files.map_or(Ok(None), |files| with_descendants(&*node.db, files, || !stop.is_set()))?;
        Ok(Self {
            node,
            stop,
            rate,
            files,
            examined: Cell::new(0),
            is_degraded: Cell::new(false),
            is_space_short: Cell::new(false),
        })
    }

    /// Runs the pass. Returns false if shutdown interrupted it.
    pub(crate) fn run(&self) -> Result<bool> {
        if !self.node.stripes.has_headroom()? {
            return Err(Error::new(Kind::NoSpace, "less than 5% of the space is free"));
        }
        let mut used = StripeUsage::default();
        let counted = self.for_each_extent(|_, _, put, stripe| {
            used.add(put.stripe, &stripe, put.len);
            Ok(true)
        })?;
        // Before merging, move inline extents into stripes. An inline extent is a small write that is stored
        // in the metadata. While it stays inline, its two neighbors cannot be merged.
        //
        // Only queued inline extents are moved, and a restart empties that queue. The scan above has
        // therefore queued them again.
        destage(self.node, true);
        // Find out which data belongs to a manual snapshot. Compaction skips that data, because the snapshot
        // would keep the old copy and the data would be stored twice. Automatic snapshots expire, so they
        // only postpone a rewrite, and only while space is short.
        let RewriteConditions { snapshot, last_shared, domains, .. } = current_conditions(self.node)?;
        let is_in_snapshot = |birth| snapshot.is_some_and(|newest| birth <= newest);
        let newest_snapshot = read::state(&*self.node.db)?.snapshot;
        self.check_space()?;
        let mut file: Option<(Ino, Policy)> = None;
        let mut run = ExtentRun::default();
        let done = counted
            && self.for_each_extent(|ino, birth, put, stripe| {
                let mut should_continue = true;
                if file.is_none_or(|(before, _)| before != ino) {
                    should_continue = self.rewrite_run(file, run.end())?;
                    file = self.node.policies.of(&*self.node.db, ino).map(|policy| Some((ino, policy)))?;
                }
                let Some((_, policy)) = file else { return Ok(should_continue) };
                // Skip stripes that were written before the metadata was rolled back, for example by `kos
                // recover`. The discarded metadata may still reference these stripes, and `kos rescue` may
                // need to read them. A rewrite would free them.
                //
                // An urgent rewrite happens anyway. A rewrite is urgent if it applies a user's setting or
                // adds fault tolerance.
                let is_held = last_shared.is_some_and(|last| put.stripe.batch() <= last)
                    && !is_recoding_urgent(stripe.policy, policy, domains);
                // Skip the extent if it is kept for `kos rescue`, or if a snapshot references it. The
                // snapshot would keep the old copy, so a rewrite would store the data twice.
                let ended = if is_held || is_in_snapshot(birth) {
                    run.end()
                } else if self.is_space_short.get() && newest_snapshot.is_some_and(|newest| birth <= newest) {
                    self.node.changed_files.add([ino]);
                    run.end()
                } else {
                    let sparse = used.is_sparse(put.stripe, &stripe, self.files.is_none());
                    let due = self.needs_recoding(stripe.policy, policy)
                        || (sparse && !is_in_snapshot(stripe.birth));
                    // If the recoding is only postponed, the next pass must examine the file again.
                    if !due && stripe.policy != policy {
                        self.node.changed_files.add([ino]);
                    }
                    run.add(put, due)
                };
                Ok(should_continue && self.rewrite_run(file, ended)?)
            })?;
        Ok(done && self.rewrite_run(file, run.end())?)
    }

    fn check_space(&self) -> Result<()> {
        let pool = self.node.stripes.pool.usage()?;
        self.is_space_short.set(pool.bytes_free < pool.bytes_total / SHORT_SPACE_DIVISOR);
        Ok(())
    }

    /// Packs the small files that the packer has missed. Returns false if shutdown interrupted that.
    pub(crate) fn pack_small_files(&self) -> Result<bool> {
        let (last_shared, mut files) = (self.node.stripes.last_shared_batch()?, Vec::new());
        let is_complete = self.for_each_extent(|ino, _, put, stripe| {
            // `kos rescue` may need the stripes from before a rollback.
            if is_worth_packing(stripe.policy, stripe.len) && Some(put.stripe.batch()) > last_shared {
                files.push(ino);
            }
            if files.len() == packing::ROUND_FILES {
                files = packing::pack(self.node, self.stop, &files, BackedUp::Replace)?;
                files.truncate(packing::ROUND_FILES / 2);
            }
            Ok(!self.stop.is_set())
        })?;
        packing::pack(self.node, self.stop, &files, BackedUp::Replace)?;
        Ok(is_complete)
    }

    /// Whether a stripe must be rewritten to match its file's storage policy. `stored` is the policy with
    /// which the stripe was written, and `wanted` is the file's current policy.
    ///
    /// While a cluster member is down, the current policy temporarily uses a fallback erasure code. That
    /// alone causes no rewrite.
    fn needs_recoding(&self, stored: Policy, wanted: Policy) -> bool {
        if (Policy { geometry: wanted.geometry, ..stored }) != wanted {
            return true;
        }
        let pool = &self.node.stripes.pool;
        stored != wanted
            && !self.is_degraded.get()
            && (pool.geometry_now() == pool.geometry() || pool.nodes().members() <= 2)
    }

    /// Calls `act` for every extent of the pass's files that is stored in a stripe, ordered by inode and
    /// offset. Returns false if `act` returned false or the worker is stopping.
    fn for_each_extent(
        &self,
        mut act: impl FnMut(Ino, Seq, ExtentPut, Stripe) -> Result<bool>,
    ) -> Result<bool> {
        self.examined.set(0);
        let Some(files) = &self.files else {
            return self.scan(keys::EXTENTS.to_vec(), &keys::prefix_end(keys::EXTENTS), &mut act);
        };
        for &ino in files {
            if self.stop.is_set()
                || !self.scan(keys::extent(ino, 0), &keys::extent(ino, u64::MAX), &mut act)?
            {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Like [`Self::for_each_extent`], for one range of keys.
    fn scan(
        &self,
        mut from: Vec<u8>,
        end: &[u8],
        mut act: impl FnMut(Ino, Seq, ExtentPut, Stripe) -> Result<bool>,
    ) -> Result<bool> {
        let db = &*self.node.db;
        loop {
            let found = db.scan(&from, end, EXTENTS_MAX)?;
            for (key, value) in &found {
                self.examined.set(self.examined.get() + 1);
                if self.examined.get().is_multiple_of(EXTENTS_MAX as u64) && !self.stop.sleep(PAUSE) {
                    return Ok(false);
                }
                let record = ExtentRecord::decode(value)?;
                let (ino, off) = (Ino(keys::field(key, 1)), keys::field(key, 9));
                let ExtentLocation::Stripe(id, at) = record.location else {
                    // This extent's data is stored inline in the metadata. Queue the data to be moved into a
                    // stripe, unless the file is small enough to stay inline. The data was already queued
                    // when it was written, but a restart may have emptied the queue since.
                    if off + record.len > INLINE_BYTES_MAX as u64 {
                        self.node.staged.record(ino, off, record.len);
                    }
                    continue;
                };
                // Skip the extent if its stripe was deleted since the scan.
                let Some(stripe) = read::stripe(db, id)? else { continue };
                let put = ExtentPut { off, len: record.len, stripe: id, at };
                if !act(ino, record.birth, put, stripe)? {
                    return Ok(false);
                }
            }
            let Some((last, _)) = found.get(EXTENTS_MAX - 1) else { return Ok(true) };
            from = [last.as_slice(), &[0]].concat();
        }
    }

    fn rewrite_run(&self, file: Option<(Ino, Policy)>, run: Option<Vec<ExtentPut>>) -> Result<bool> {
        let (Some((ino, policy)), Some(extents)) = (file, run) else { return Ok(true) };
        let counters = &self.node.counters;
        let (start, count) = (Instant::now(), extents.len() as u64);
        let mut bytes = 0;
        match self
            .rewrite(ino, policy, extents, &mut bytes)
            .inspect_err(|_| self.node.changed_files.add([ino]))
        {
            Ok(()) => counters.compact_extents.fetch_add(count, Ordering::Relaxed),
            // The file was changed or deleted during the rewrite. Count the conflict, and skip these extents.
            Err(e) if matches!(e.kind(), Kind::Busy | Kind::Stale | Kind::NotFound) => {
                counters.compact_conflicts.fetch_add(1, Ordering::Relaxed)
            }
            // The file is pinned to memory, and there is no room for its new stripe. Pinned data has filled
            // either the whole memory tier or the file's quota in that tier. Skip this file and continue with
            // the others.
            Err(e) if e.kind() == Kind::NoSpace && policy.pin == Pin::Ram => {
                counters.compact_failed.fetch_add(1, Ordering::Relaxed)
            }
            // Skip an unreadable stripe. Normal reads of it fail too, and they report the damage.
            Err(e) if e.kind() == Kind::Io => counters.compact_failed.fetch_add(1, Ordering::Relaxed),
            Err(e) => return Err(e),
        };
        counters.compact_bytes.fetch_add(bytes, Ordering::Relaxed);
        self.check_space()?;
        let pause = Duration::from_secs_f64(bytes as f64 / self.rate as f64);
        Ok(self.stop.sleep(pause.saturating_sub(start.elapsed())))
    }

    fn rewrite(&self, ino: Ino, policy: Policy, extents: Vec<ExtentPut>, bytes: &mut u64) -> Result<()> {
        // Give up early if too few nodes or disks are working to store the new stripe safely. This only
        // avoids wasted work, because the commit checks the actual placement of the shards.
        let live = self.node.stripes.pool.placement_view();
        if tolerates_a_loss(policy.geometry, live.members) && !tolerates_a_loss(policy.geometry, live.nodes())
            || has_too_few_disks(policy, &live)
        {
            return Err(Error::new(
                Kind::Busy,
                "compact: the new stripe would not survive the loss of a node or disk",
            ));
        }
        let len = extents.iter().map(|put| put.len).sum::<u64>();
        // If the file is pinned to memory, check that the new stripe fits in the file's memory quota (its
        // share). Normal writes get this check when they reserve space. Compaction reserves no space, so it
        // must check here.
        if policy.pin == Pin::Ram
            && !self.node.stripes.pool.shares.has_space(policy.share, coded(policy, len))
        {
            return Err(Error::new(
                Kind::NoSpace,
                "compact: the file is pinned, and its share of the memory tier is full",
            ));
        }
        let off = extents.first().map_or(0, |first| first.off);
        let mut data = vec![0; len as usize];
        let mut ids: Vec<StripeId> = extents.iter().map(|put| put.stripe).collect();
        ids.sort_unstable();
        ids.dedup();
        for id in ids {
            let whole = self.node.stripes.read_verified(id)?;
            *bytes += whole.len();
            for put in extents.iter().filter(|put| put.stripe == id) {
                let part = &mut data[(put.off - off) as usize..][..put.len as usize];
                whole.read(put.at as usize, part)?;
            }
        }
        let id = self.node.write_stripe(policy, &data)?;
        *bytes += len;
        if self.node.stripes.is_degraded(id, policy) {
            self.is_degraded.set(true);
        }
        self.node.commit(Origin::default(), Op::Compact { ino, stripe: (id, policy, len), extents }).map(drop)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn put(off: u64, len: u64) -> ExtentPut {
        ExtentPut { off, len, stripe: StripeId(1), at: 0 }
    }

    /// Groups `(offset, length, must rewrite)` extents into runs, and returns the extent offsets of each run.
    fn runs(extents: &[(u64, u64, bool)]) -> Vec<Vec<u64>> {
        let mut run = ExtentRun::default();
        let mut found: Vec<_> =
            extents.iter().filter_map(|&(off, len, due)| run.add(put(off, len), due)).collect();
        found.extend(run.end());
        found.iter().map(|run| run.iter().map(|put| put.off).collect()).collect()
    }

    #[test]
    fn small_adjacent_extents_are_merged() {
        assert_eq!(runs(&[(0, 10, false), (10, 10, false), (20, 10, false)]), [[0, 10, 20]]);
        assert_eq!(runs(&[(0, 10, false), (11, 10, false), (21, 10, false)]), [[11, 21]], "a hole");
        assert_eq!(
            runs(&[(0, 10, false), (10, SMALL_BYTES, false), (10 + SMALL_BYTES, 10, false)]),
            [[0; 0]; 0]
        );
    }

    #[test]
    fn due_extent_is_rewritten_without_neighbours() {
        let stripe = STRIPE_BYTES_MAX as u64;
        assert_eq!(runs(&[(0, stripe, false), (stripe, stripe, true)]), [[stripe]]);
        assert_eq!(
            runs(&[(0, stripe, true), (stripe, stripe, true)]),
            [[0], [stripe]],
            "no more than a stripe"
        );
    }

    #[test]
    fn a_run_is_no_longer_than_a_stripe() {
        let each = SMALL_BYTES - 1;
        let extents: Vec<_> = (0..40).map(|i| (i * each, each, false)).collect();
        for run in runs(&extents) {
            assert!((2..=17).contains(&run.len()), "{run:?}");
        }
        // Merged extents are no longer small, so a second pass has nothing to do.
        assert_eq!(runs(&[(0, 16 * each, false), (16 * each, 16 * each, false)]), [[0; 0]; 0]);
    }
}
