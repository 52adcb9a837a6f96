//! The table of unhealthy stripes, which is also the repair queue. This module does no I/O.
//!
//! Stripes with the same defect share a compressed bitmap of their IDs. A stripe therefore takes between one bit and two
//! bytes, and no query looks at stripes one by one.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Mutex, MutexGuard};

use kos_rpc::StripeRange;
use kos_types::{StripeId, lock};
use roaring::RoaringTreemap;

use super::redundancy::{Defect, Redundancy};

/// Element `n` counts stripes that lack shards and can lose exactly `n` more. A code has at most four parity shards.
pub(crate) type SpareCounts = [u64; 4];

/// The stripes that have one defect.
#[derive(Default)]
struct DefectGroup {
    all: RoaringTreemap,
    /// The stripes whose repair recently failed. They stay out of the queue until the next retry.
    parked: RoaringTreemap,
}

impl DefectGroup {
    fn in_range(&self, range: StripeRange) -> impl Iterator<Item = StripeId> {
        let mut ids = self.all.iter();
        ids.advance_to(range.first().0);
        ids.map(StripeId).take_while(move |id| *id <= range.last())
    }
}

#[derive(Default)]
struct DefectTable {
    /// No group is empty.
    groups: BTreeMap<Defect, DefectGroup>,
    /// The stripes that are only counted, by range. Each has shards on one node that has just become unreachable, and no
    /// other defect.
    counted: BTreeMap<StripeRange, SpareCounts>,
    /// The ranges in `counted` in which a stripe has since been deleted or has got an entry.
    miscounted: BTreeSet<StripeRange>,
    /// Lost stripes that hold only deleted data (see `deleted_data`). No current file needs them, so they are
    /// left out of the statistics.
    uncounted: RoaringTreemap,
    /// Stripes whose loss does not affect the cluster's health, because only files in cache directories use
    /// them. A stripe is added when it is found to be unavailable.
    expendable: RoaringTreemap,
}

impl DefectTable {
    fn get(&self, id: StripeId) -> Option<Defect> {
        self.groups.iter().find(|(_, group)| group.all.contains(id.0)).map(|(defect, _)| *defect)
    }

    fn set(&mut self, id: StripeId, defect: Option<Defect>) {
        self.groups.retain(|_, group| {
            group.parked.remove(id.0);
            !(group.all.remove(id.0) && group.all.is_empty())
        });
        if let Some(defect) = defect {
            self.groups.entry(defect).or_default().all.insert(id.0);
            self.note_miscount(id);
        }
    }

    fn note_miscount(&mut self, id: StripeId) {
        let range = StripeRange::of(id);
        self.miscounted.extend(self.counted.contains_key(&range).then_some(range));
    }

    /// Returns each defect with the number of its stripes that affect the cluster's health.
    fn harmful(&self) -> impl Iterator<Item = (&Defect, u64)> {
        self.groups.iter().map(|(defect, group)| {
            let harmless = if defect.spare < 0 {
                group.all.intersection_len(&(&self.uncounted | &self.expendable))
            } else {
                group.all.intersection_len(&self.expendable)
            };
            (defect, group.all.len() - harmless)
        })
    }

    fn repairable(&self) -> impl Iterator<Item = (&Defect, &DefectGroup)> {
        self.groups.iter().filter(|(defect, _)| defect.is_repairable())
    }
}

#[derive(Default)]
pub(crate) struct Defects(Mutex<DefectTable>);

impl Defects {
    fn state(&self) -> MutexGuard<'_, DefectTable> {
        lock(&self.0)
    }

    pub(crate) fn counts(&self) -> Redundancy {
        let state = self.state();
        let mut counts =
            Redundancy { under_replicated: state.counted.values().flatten().sum(), ..Redundancy::default() };
        for (defect, stripes) in state.harmful() {
            counts.under_replicated += stripes * u64::from(defect.lacks_shards());
            counts.lost += stripes * u64::from(defect.spare < 0);
            counts.under_spread += stripes * u64::from(defect.crowded);
            counts.exposed += stripes * u64::from(defect.exposed);
        }
        counts
    }

    /// Returns a histogram of the under-replicated stripes, and the length of the repair queue. Bucket `n`
    /// counts the stripes that can lose exactly `n` more shards. There are always at least two buckets.
    pub(crate) fn backlog(&self) -> (Vec<u64>, u64) {
        let (state, mut by_spare) = (self.state(), vec![0; 2]);
        let listed =
            state.harmful().filter(|(defect, _)| defect.lacks_shards()).filter_map(|(defect, stripes)| {
                Some((usize::try_from(defect.spare - defect.unreachable.cast_signed()).ok()?, stripes))
            });
        let counted = state.counted.values().flat_map(|counts| counts.iter().copied().enumerate());
        for (spare, stripes) in listed.chain(counted).filter(|(_, stripes)| *stripes > 0) {
            by_spare.resize(by_spare.len().max(spare + 1), 0);
            by_spare[spare] += stripes;
        }
        (by_spare, state.repairable().map(|(_, group)| group.all.len() - group.parked.len()).sum())
    }

    /// Returns how many more machines can fail before one of the unhealthy stripes is lost. Stripes that
    /// are already lost are ignored. Returns `None` if all stripes are healthy.
    pub(crate) fn nodes_spare(&self) -> Option<u8> {
        // Ignore stripes whose only problem is an unreachable node, because the caller accounts for such
        // nodes.
        let counts =
            |defect: &&Defect| defect.spare >= 0 && (defect.missing > 0 || defect.crowded || defect.exposed);
        self.state().groups.keys().filter(counts).map(|defect| defect.domains_spare).min()
    }

    /// Updates the recorded health of a stripe. The callback receives a bit mask of the shards that are known
    /// to be damaged, and returns the new assessment. It runs under the lock, so that an older assessment
    /// cannot overwrite a newer one.
    pub(crate) fn update<E>(
        &self,
        id: StripeId,
        evaluate: impl FnOnce(u32) -> Result<Option<Defect>, E>,
    ) -> Result<(), E> {
        let mut state = self.state();
        let defect = evaluate(state.get(id).map_or(0, |defect| defect.damaged))?;
        state.set(id, defect);
        Ok(())
    }

    /// Records an assessment of a whole range that knew nothing of damaged shards. Returns the stripes that the caller
    /// must still [`Self::update`]: the damaged ones, or all unhealthy ones if the assessment `is_current` no longer.
    pub(super) fn replace_range(
        &self,
        range: StripeRange,
        listed: &[(StripeId, Defect)],
        counted: SpareCounts,
        is_current: impl FnOnce() -> bool,
    ) -> BTreeSet<StripeId> {
        let state = &mut *self.state();
        state.counted.insert(range, counted);
        state.counted.retain(|_, counts| *counts != SpareCounts::default());
        state.miscounted.remove(&range);
        if !is_current() {
            state.note_miscount(range.first());
            let known = state.groups.values().flat_map(|group| group.in_range(range));
            return known.chain(listed.iter().map(|(id, _)| *id)).collect();
        }
        let (mut damaged, ids) = (BTreeSet::new(), range.first().0..=range.last().0);
        state.groups.retain(|defect, group| {
            if defect.damaged == 0 {
                group.all.remove_range(ids.clone());
                group.parked.remove_range(ids.clone());
            } else {
                damaged.extend(group.in_range(range));
            }
            !group.all.is_empty()
        });
        for (id, defect) in listed.iter().filter(|(id, _)| !damaged.contains(id)) {
            state.groups.entry(*defect).or_default().all.insert(id.0);
        }
        damaged
    }

    pub(super) fn has_damage_in(&self, range: StripeRange) -> bool {
        self.state()
            .groups
            .iter()
            .any(|(defect, group)| defect.damaged != 0 && group.in_range(range).next().is_some())
    }

    /// Returns a range that has to be assessed again, because its counts are no longer exact.
    pub(crate) fn miscounted(&self) -> Option<StripeRange> {
        self.state().miscounted.first().copied()
    }

    /// Whether any stripe may be lost, including stripes that are excluded from the reported counts.
    pub(crate) fn has_lost(&self) -> bool {
        let state = self.state();
        state.groups.keys().any(|defect| defect.spare < 0)
            || !state.uncounted.is_empty()
            || !state.expendable.is_empty()
    }

    /// Excludes the given lost stripes from the reported counts. Each call replaces the previous call's list.
    /// An ID is ignored if its stripe is not lost.
    pub(crate) fn set_uncounted(&self, ids: impl Iterator<Item = StripeId>) {
        let mut state = self.state();
        state.uncounted =
            ids.filter(|id| state.get(*id).is_some_and(|defect| defect.spare < 0)).map(|id| id.0).collect();
    }

    /// Records that only files in cache directories use a stripe. Its defects then do not affect the
    /// cluster's health, and reads do not wait for its nodes to return.
    pub(crate) fn mark_expendable(&self, id: StripeId) {
        self.state().expendable.insert(id.0);
    }

    pub(crate) fn is_expendable(&self, id: StripeId) -> bool {
        self.state().expendable.contains(id.0)
    }

    /// Whether the stripe has a defect other than a shard on a node that has just become unreachable. It may also
    /// return true for that.
    pub(crate) fn contains(&self, id: StripeId) -> bool {
        self.state().get(id).is_some()
    }

    /// Whether the stripe has too few shards left to be read.
    pub(crate) fn is_lost(&self, id: StripeId) -> bool {
        self.state().get(id).is_some_and(|defect| defect.spare < 0)
    }

    /// Whether the stripe is lost, and holds only deleted data or data of cache directories.
    pub(crate) fn is_harmless_loss(&self, id: StripeId) -> bool {
        let state = self.state();
        state.get(id).is_some_and(|defect| defect.spare < 0)
            && (state.uncounted.contains(id.0) || state.expendable.contains(id.0))
    }

    /// Removes the entry of a deleted stripe.
    pub(crate) fn forget(&self, id: StripeId) {
        let mut state = self.state();
        state.set(id, None);
        state.note_miscount(id);
        state.expendable.remove(id.0);
    }

    /// Returns a bit mask of the stripe's shards that are known to be damaged.
    pub(crate) fn damaged(&self, id: StripeId) -> u32 {
        self.state().get(id).map_or(0, |defect| defect.damaged)
    }

    /// Returns up to `max` stripes to repair, most urgent first.
    pub(crate) fn next(&self, max: usize) -> Vec<StripeId> {
        let state = self.state();
        let mut groups = Vec::from_iter(state.repairable());
        groups.sort_by_key(|(defect, _)| defect.urgency());
        let mut next = Vec::new();
        for equals in groups.chunk_by(|(one, _), (other, _)| one.urgency() == other.urgency()) {
            // Ascending IDs mix the machines that hold the shards, and change few ranges at a time.
            let (first, left) = (next.len(), max - next.len());
            for (_, group) in equals.iter().filter(|_| left > 0) {
                next.extend((&group.all - &group.parked).iter().take(left).map(StripeId));
            }
            next[first..].sort_unstable();
            next.truncate(max);
        }
        next
    }

    /// Removes a stripe from the repair queue after its repair has failed. [`Self::unpark`] puts it back.
    pub(crate) fn park(&self, id: StripeId) {
        if let Some(group) = self.state().groups.values_mut().find(|group| group.all.contains(id.0)) {
            group.parked.insert(id.0);
        }
    }

    /// Puts the stripes whose repair failed back into the queue.
    pub(crate) fn unpark(&self) {
        self.state().groups.values_mut().for_each(|group| group.parked.clear());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn defect(missing: u8, spare: i8, domains_spare: u8) -> Defect {
        let crowded = missing == 0;
        Defect {
            missing,
            unreachable: 0,
            is_postponed: false,
            spare,
            domains_spare,
            crowded,
            exposed: false,
            damaged: 0,
        }
    }

    fn table(entries: &[(u64, Defect)]) -> Defects {
        let defects = Defects::default();
        for &(id, defect) in entries {
            defects.update(StripeId(id), |_| Ok::<_, ()>(Some(defect))).expect("assesses");
        }
        defects
    }

    #[test]
    fn queue_orders_by_urgency_and_counts_track_updates() {
        let defects = table(&[
            (1, defect(0, 2, 1)),
            (2, defect(1, 1, 1)),
            (3, defect(3, -1, 0)),
            (4, defect(2, 0, 0)),
            (5, defect(1, 1, 0)),
        ]);
        let counts = defects.counts();
        assert_eq!((counts.under_replicated, counts.lost, counts.under_spread), (4, 1, 1));
        assert_eq!(defects.next(9), [4, 5, 2, 1, 3].map(StripeId));
        defects.park(StripeId(4));
        assert_eq!(defects.backlog(), (vec![1, 2], 4));
        assert_eq!(defects.next(1), [StripeId(5)]);
        assert_eq!(defects.counts(), counts, "what is parked still counts");
        defects.unpark();
        assert_eq!(defects.next(1), [StripeId(4)]);
        (1..=5).for_each(|id| defects.forget(StripeId(id)));
        assert!(defects.counts().is_full() && defects.next(9).is_empty());
        assert_eq!(defects.backlog(), (vec![0, 0], 0));
    }

    #[test]
    fn lost_stripes_are_uncounted_only_while_listed() {
        let defects = table(&[(1, defect(6, -4, 0)), (2, defect(1, 1, 1))]);
        defects.set_uncounted([StripeId(1), StripeId(2)].into_iter());
        assert_eq!((defects.counts().under_replicated, defects.counts().lost), (1, 0));
        assert!(defects.is_harmless_loss(StripeId(1)) && !defects.is_harmless_loss(StripeId(2)));
        defects.set_uncounted(std::iter::empty());
        assert!(!defects.is_harmless_loss(StripeId(1)));
        assert_eq!((defects.counts().under_replicated, defects.counts().lost), (2, 1));
    }

    #[test]
    fn assessment_of_a_range_keeps_known_damage_and_newer_entries() {
        let (range, missing, far) = (StripeRange::default(), defect(1, 1, 1), 1 << 40);
        let defects = table(&[(1, missing), (2, Defect { damaged: 4, ..missing }), (far, missing)]);
        let replace = |is_current| {
            let listed = [2, 3].map(|id| (StripeId(id), missing));
            Vec::from_iter(defects.replace_range(range, &listed, SpareCounts::default(), || is_current))
        };
        assert_eq!(replace(false), [1, 2, 3].map(StripeId));
        assert_eq!(defects.next(9), [1, 2, far].map(StripeId));
        assert_eq!(replace(true), [StripeId(2)]);
        assert_eq!((defects.next(9), defects.damaged(StripeId(2))), ([2, 3, far].map(StripeId).into(), 4));
        assert!(defects.has_damage_in(range) && !defects.has_damage_in(StripeRange::of(StripeId(far))));
    }

    #[test]
    fn counted_range_is_assessed_again_after_a_deletion() {
        let (defects, range) = (Defects::default(), StripeRange::default());
        defects.replace_range(range, &[], [2, 5, 0, 0], || true);
        assert_eq!((defects.counts().under_replicated, defects.backlog()), (7, (vec![2, 5], 0)));
        defects.forget(StripeId(1 << 40));
        assert!(defects.miscounted().is_none());
        defects.forget(StripeId(9));
        assert_eq!(defects.miscounted(), Some(range));
        defects.replace_range(range, &[], SpareCounts::default(), || true);
        assert!(defects.miscounted().is_none() && defects.counts().is_full());
    }

    #[test]
    fn endangered_stripe_takes_at_most_two_bytes() {
        for stride in [1, 11] {
            let defects = Defects::default();
            for first in (0..1 << 20).step_by(1 << 14) {
                let ids = (first..first + (1 << 14)).step_by(stride);
                let listed: Vec<_> = ids.map(|id| (StripeId(id), defect(1, 1, (id % 2) as u8))).collect();
                defects.replace_range(
                    StripeRange::of(StripeId(first)),
                    &listed,
                    SpareCounts::default(),
                    || true,
                );
            }
            let bytes: usize = defects.state().groups.values().map(|group| group.all.serialized_size()).sum();
            assert!(
                bytes as u64 <= 2 * defects.counts().under_replicated + 1024,
                "{bytes} at a stride of {stride}"
            );
        }
    }
}
