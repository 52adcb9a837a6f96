//! Decides when compaction must examine all files instead of only the changed ones, and which stripes are
//! mostly unused. This module does no I/O.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use kos_core::record::Stripe;
use kos_types::{Geometry, Seq, StripeId};

/// A full pass over at most this many extents is cheap enough to follow every change.
const EXTENTS_CHEAP: u64 = 64 << 10;
/// How many extents a full pass may examine for each changed file. This keeps the cost of full passes
/// proportional to the changes.
const EXTENTS_PER_CHANGE: u64 = 16;
/// After this time, a single change justifies a full pass.
const FULL_PASS_INTERVAL: Duration = Duration::from_hours(7 * 24);
/// The maximum number of stripes whose used bytes a pass counts at once.
const STRIPES_MAX: usize = 256 << 10;

/// The conditions, apart from a file's own metadata, that decide whether its data is rewritten.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct RewriteConditions {
    /// The newest manual snapshot.
    pub(super) snapshot: Option<Seq>,
    /// The last batch of stripe IDs that abandoned metadata may refer to.
    pub(super) last_shared: Option<u64>,
    /// The default erasure code, and the code that is used while members are down.
    pub(super) codes: [Geometry; 2],
    /// The number of nodes or disks over which stripes are spread.
    pub(super) domains: usize,
}

/// The size of the last pass over all files, and the changes since then.
pub(super) struct SinceFullPass {
    /// When a single change justifies the next full pass.
    due: Instant,
    /// The number of extents that the pass examined.
    extents: u64,
    conditions: RewriteConditions,
    changed_files: u64,
}

impl SinceFullPass {
    pub(super) fn new(ended: Instant, extents: u64, conditions: RewriteConditions) -> Self {
        Self { due: ended + FULL_PASS_INTERVAL, extents, conditions, changed_files: 0 }
    }

    /// Continues from a full pass of an earlier leader, which ended `age` ago. Returns `None` if a new full pass is cheap
    /// or due. The changes since then are unknown, so they wait for the next weekly pass.
    pub(super) fn inherited(
        now: Instant,
        age: Duration,
        extents: u64,
        conditions: RewriteConditions,
    ) -> Option<Self> {
        let left = FULL_PASS_INTERVAL.checked_sub(age).filter(|_| extents > EXTENTS_CHEAP)?;
        Some(Self { due: now + left, extents, conditions, changed_files: 1 })
    }

    /// Records further changes, and returns whether the next pass must examine all files.
    ///
    /// Changes eventually require a full pass because files share stripes. Deleting one file can leave a
    /// stripe mostly unused, and only a full pass finds the other files in that stripe.
    pub(super) fn needs_full_pass(
        &mut self,
        changed_files: usize,
        conditions: RewriteConditions,
        now: Instant,
    ) -> bool {
        self.changed_files += changed_files as u64;
        // A new snapshot makes no rewrite necessary, but deleting it does.
        self.conditions.snapshot = self.conditions.snapshot.max(conditions.snapshot);
        let is_affordable = self.extents <= EXTENTS_CHEAP + EXTENTS_PER_CHANGE * self.changed_files;
        self.conditions != conditions || self.changed_files > 0 && (is_affordable || now >= self.due)
    }
}

/// Counts how much of each stripe the examined extents use.
#[derive(Default)]
pub(super) struct StripeUsage {
    /// The bytes and the number of extents, for the stripes that may be mostly unused.
    counts: HashMap<StripeId, (u64, u32)>,
    /// True once an extent was not counted for lack of space. The count of any stripe that was added later
    /// could be too low.
    has_overflowed: bool,
}

impl StripeUsage {
    pub(super) fn add(&mut self, id: StripeId, stripe: &Stripe, len: u64) {
        self.has_overflowed |= self.counts.len() >= STRIPES_MAX;
        let Some((bytes, extents)) =
            self.counts.remove(&id).or_else(|| (!self.has_overflowed).then_some((0, 0)))
        else {
            return;
        };
        let (bytes, extents) = (bytes + len, extents + 1);
        if extents < stripe.refs || bytes * 2 < stripe.len {
            self.counts.insert(id, (bytes, extents));
        }
    }

    /// Whether files are known to use less than half of the stripe. Unless all files were examined, that is
    /// known only if every reference to the stripe was counted.
    pub(super) fn is_sparse(&self, id: StripeId, stripe: &Stripe, saw_all_files: bool) -> bool {
        self.counts.get(&id).is_some_and(|&(bytes, extents)| {
            bytes * 2 < stripe.len && (saw_all_files || extents >= stripe.refs)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const USUAL: RewriteConditions =
        RewriteConditions { snapshot: None, last_shared: None, codes: [Geometry::DEFAULT; 2], domains: 3 };

    #[test]
    fn full_passes_cost_in_proportion_to_the_changes() {
        let now = Instant::now();
        let (mut since, later) = (SinceFullPass::new(now, 100_000_000, USUAL), now + FULL_PASS_INTERVAL);
        assert!(!since.needs_full_pass(0, USUAL, later), "an idle filesystem");
        assert!(!since.needs_full_pass(1, USUAL, now) && since.needs_full_pass(0, USUAL, later));
        assert_eq!((1..100).find(|_| since.needs_full_pass(100_000, USUAL, now)), Some(63));
        assert!(SinceFullPass::new(now, 1000, USUAL).needs_full_pass(1, USUAL, now), "a small filesystem");
    }

    #[test]
    fn new_leader_of_a_large_filesystem_keeps_the_weekly_rhythm() {
        let (now, age) = (Instant::now(), FULL_PASS_INTERVAL / 2);
        let mut since = SinceFullPass::inherited(now, age, 100_000_000, USUAL).expect("no pass is due");
        assert!(!since.needs_full_pass(0, USUAL, now) && since.needs_full_pass(0, USUAL, now + age));
        assert!(SinceFullPass::inherited(now, age, 1000, USUAL).is_none());
        assert!(SinceFullPass::inherited(now, 3 * age, 100_000_000, USUAL).is_none());
    }

    #[test]
    fn a_deleted_snapshot_or_another_code_needs_a_full_pass() {
        let now = Instant::now();
        let mut since = SinceFullPass::new(now, 100_000_000, USUAL);
        assert!(since.needs_full_pass(
            0,
            RewriteConditions { codes: [Geometry::FOR_TWO_DIRS; 2], ..USUAL },
            now
        ));
        assert!(!since.needs_full_pass(0, RewriteConditions { snapshot: Some(Seq(5)), ..USUAL }, now));
        assert!(since.needs_full_pass(0, USUAL, now));
    }
}
