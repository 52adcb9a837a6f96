//! The write path for stripes. It encodes each stripe and places its shards on nodes and disks. Before the
//! commit, it syncs the shards if the stripe's durability class requires that.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::sync::atomic::Ordering;
use std::sync::{Mutex, MutexGuard};
use std::time::{Duration, Instant};

use kos_code::compress::Layout;
use kos_code::{shard, stripe};
use kos_rpc::ShardName;
use kos_types::{Class, Error, Kind, NodeId, Pin, Placement, Policy, Result, StripeId, lock};

use super::IndexChanges;
use super::assigned::AssignedStripes;
use super::nodes::PendingShardWrite;
use super::redundancy;
use super::safety;
use super::stripes::Stripes;
use crate::local::location::{ShardLocation, TargetTier, TierId};
use crate::local::reader::ShardReader as _;
use crate::local::shards::{self, Shards};
use crate::storage::placement_view::PlacementView;

/// A stripe that is not committed within this time is discarded.
const UNCOMMITTED_MAX: Duration = Duration::from_mins(10);

/// A stripe that is written and not committed.
pub(super) struct PendingStripe {
    pub(super) since: Instant,
    pub(super) policy: Policy,
    pub(super) len: u64,
    pub(super) locations: Vec<ShardLocation>,
    /// Whether a lack of space has kept a shard from the node where it belongs.
    pub(super) lacks_space: bool,
}

/// The stripes that are being written or are waiting for their commit.
#[derive(Default)]
pub(crate) struct UncommittedStripes {
    pending: Mutex<HashMap<StripeId, PendingStripe>>,
    /// The stripes whose shards a mount is sending directly to the storage nodes. A stripe stays here until
    /// all its shards have arrived.
    pub(super) assigned: AssignedStripes,
    /// The stripes that are being written, from when the first shard is sent until the commit ends. The
    /// metadata does not reference their shards yet, so this set protects the shards from being freed as
    /// orphans.
    in_flight: Mutex<HashSet<StripeId>>,
}

impl UncommittedStripes {
    pub(super) fn pending(&self) -> MutexGuard<'_, HashMap<StripeId, PendingStripe>> {
        lock(&self.pending)
    }

    pub(super) fn begin(&self, id: StripeId) {
        lock(&self.in_flight).insert(id);
    }

    pub(super) fn end(&self, id: StripeId) {
        lock(&self.in_flight).remove(&id);
    }

    /// Returns the stripes that are being written or committed. The metadata may not reference their shards
    /// yet, but those shards must not be freed.
    pub(crate) fn in_flight(&self) -> HashSet<StripeId> {
        lock(&self.in_flight).clone()
    }
}

/// A stripe that is being committed, with the locations of its shards.
struct ClaimedStripe {
    id: StripeId,
    policy: Policy,
    locations: Vec<Option<ShardLocation>>,
}

/// The stripes of one commit. They have been synced if their durability class requires it.
#[derive(Default)]
pub(crate) struct DurableStripes {
    stripes: Vec<ClaimedStripe>,
    /// The unpinned stripes with shards in memory. They enter the LRU list after the commit.
    in_ram: Vec<StripeId>,
    /// The stripes that are missing shards or are unevenly spread. They are queued for repair after the
    /// commit.
    defective: Vec<StripeId>,
}

impl DurableStripes {
    /// Whether any of these stripes is at avoidable risk. That means that one node or disk failure would
    /// destroy the stripe, although enough nodes or disks are configured to prevent that.
    pub(super) fn is_needlessly_exposed(&self, live: &PlacementView) -> bool {
        self.stripes.iter().any(|ClaimedStripe { policy, locations, .. }| {
            safety::is_needlessly_exposed(policy.geometry, locations, live)
                || safety::depends_on_one_disk(policy.geometry, locations, live)
        })
    }

    /// Returns the entries that the commit adds to the local shard index.
    pub(crate) fn index(&self) -> IndexChanges {
        let mut changes = Vec::new();
        for ClaimedStripe { id, locations, .. } in &self.stripes {
            let own = (0..)
                .zip(locations)
                .filter_map(|(index, location)| Some((index, location.as_ref()?.encode()?)));
            changes.extend(own.map(|(index, value)| (shards::key(*id, index), Some(value))));
        }
        changes
    }

    /// Returns each stripe's placement, which says which node stores each shard. A stripe is omitted if all
    /// its shards are on the default node, `NodeId::FIRST`.
    pub(crate) fn placements(&self) -> Vec<(StripeId, Placement)> {
        let placement = |ClaimedStripe { id, locations, .. }: &ClaimedStripe| {
            locations.iter().flatten().next()?.as_remote()?;
            let mut placement = Placement::FIRST;
            for (index, location) in (0..).zip(locations) {
                placement.set(
                    index,
                    location.and_then(|at| at.as_remote()).map_or(NodeId::NONE, |(node, _)| node),
                );
            }
            (placement != Placement::FIRST).then_some((*id, placement))
        };
        self.stripes.iter().filter_map(placement).collect()
    }
}

impl Stripes {
    /// Encodes `data` and writes it as the stripe `id`. A later commit makes it durable and visible.
    pub(crate) fn write(&self, id: StripeId, policy: Policy, data: &[u8]) -> Result<()> {
        let (coded, layout) = stripe::pack(policy, data);
        self.uncommitted.begin(id);
        let mut scratch = self.buffers.take();
        let sealed = stripe::encode_framed(id, policy.geometry, &layout, &coded, &mut scratch);
        // If the stripe's memory budget is exceeded, send its shards with `Class::Disk`, which makes the
        // nodes store them on disk.
        let stored =
            if self.exceeds_share(policy) { Policy { class: Class::Disk, ..policy } } else { policy };
        let locations = sealed.and_then(|sealed| self.append_all(id, stored, &sealed));
        self.buffers.recycle(scratch);
        let (locations, lacks_space) = locations.inspect_err(|_| self.uncommitted.end(id))?;
        let len = data.len() as u64;
        self.account_written(id, stored, (len, coded.len() as u64), &locations);
        self.uncommitted
            .pending()
            .insert(id, PendingStripe { since: Instant::now(), policy, len, locations, lacks_space });
        self.counters.stripes_written.fetch_add(1, Ordering::Relaxed);
        self.counters.bytes_written.fetch_add(len, Ordering::Relaxed);
        self.counters.bytes_saved.fetch_add(len - coded.len() as u64, Ordering::Relaxed);
        Ok(())
    }

    /// Chooses the storage tier for shards of a new stripe. `bytes` is the amount of shard data to be
    /// written.
    pub(super) fn target(&self, policy: Policy, bytes: u64) -> Result<TargetTier> {
        let pool = &self.pool;
        let target = policy.into();
        // Redirect the stripe to disk if its memory share is over the limit. A share is a named portion of
        // the memory tier. It exceeds its limit when data arrives faster than it can be spilled.
        //
        // The stripe still goes to memory in two cases:
        // - It is pinned, so memory has been reserved for it.
        // - The disks are full. The write has already been accepted, so it must be stored somewhere.
        let is_late = target == TargetTier::Memory && !pool.shares.has_space(policy.share, 0);
        Ok(if is_late && pool.usage()?.bytes_free > bytes { TargetTier::Disk } else { target })
    }

    /// Writes all shards of a new stripe. If one shard cannot be written, this frees the shards that were
    /// already written. Also returns [`PendingStripe::lacks_space`].
    fn append_all(
        &self,
        id: StripeId,
        policy: Policy,
        sealed: &[stripe::FramedShard<'_>],
    ) -> Result<(Vec<ShardLocation>, bool)> {
        let pool = &self.pool;
        let target = self.target(policy, sealed.iter().map(|shard| shard.payload.len() as u64).sum())?;
        let (mut sent, lacks_space) = match pool.local() {
            Some(local) if target == TargetTier::Disk => {
                (self.write_to_disks(local, id, policy, sealed)?, false)
            }
            Some(_) => (Vec::new(), false),
            None => self.send_remote_shards(id, policy, sealed),
        };
        sent.resize_with(sealed.len(), || None);
        let mut locations: Vec<ShardLocation> = Vec::with_capacity(sealed.len());
        let mut siblings: Vec<ShardLocation> = sent.iter().flatten().copied().collect();
        for (index, (shard, sent)) in (0..).zip(sealed.iter().zip(sent)) {
            let parts = [&shard.header, shard.payload, &shard.table];
            let location = sent.map_or_else(
                || self.pool.append((id, index), policy, target, &siblings, &parts, |_| true),
                Ok,
            );
            match location {
                Ok(location) => {
                    if sent.is_none() {
                        siblings.push(location);
                    }
                    locations.push(location);
                }
                Err(e) => {
                    self.pool.free(&siblings);
                    return Err(e);
                }
            }
        }
        Ok((locations, lacks_space))
    }

    /// Writes the shards to the disks that the placement chooses, if a standalone node has several. Returns each shard's
    /// location, or `None` if its disk has failed.
    ///
    /// # Errors
    /// `NoSpace` if the stripe could survive the loss of a disk, but too few disks have space for that.
    fn write_to_disks(
        &self,
        local: &Shards,
        id: StripeId,
        policy: Policy,
        sealed: &[stripe::FramedShard<'_>],
    ) -> Result<Vec<Option<ShardLocation>>> {
        let (Some(disks), layout) = (local.tiers.disk_pool()?, local.tiers.layout()) else {
            return Ok(Vec::new());
        };
        let bytes = sealed.first().map_or(0, |shard| shard::stored_len(shard.payload.len()));
        let full = || Error::new(Kind::NoSpace, "write: too few disks have space to store the data safely");
        let chosen = disks.place(policy.geometry, bytes as u64, id.0).ok_or_else(full)?;
        let (mut written, mut siblings) = (Vec::new(), Vec::new());
        for (index, (shard, disk)) in (0..).zip(sealed.iter().zip(chosen)) {
            let is_chosen = |(_, dir)| layout.failure_domain(dir) == usize::from(disk.machine.0);
            let parts = [&shard.header, shard.payload, &shard.table];
            match self.pool.append((id, index), policy, TargetTier::Disk, &siblings, &parts, is_chosen) {
                // Another write has taken the space.
                Err(e) if e.kind() == Kind::NoSpace => {
                    self.pool.free(&siblings);
                    return Err(e);
                }
                location => {
                    siblings.extend(location.iter());
                    written.push(location.ok());
                }
            }
        }
        Ok(written)
    }

    /// Sends the shards to their nodes in parallel. Returns each shard's location, or `None` if it was not delivered.
    /// Also returns whether space was lacking.
    fn send_remote_shards(
        &self,
        id: StripeId,
        policy: Policy,
        sealed: &[stripe::FramedShard<'_>],
    ) -> (Vec<Option<ShardLocation>>, bool) {
        let nodes = self.pool.nodes();
        let bytes = sealed.first().map_or(0, |shard| shard::stored_len(shard.payload.len()));
        let Some(order) = nodes.place_stripe(id, policy, bytes as u64) else { return (Vec::new(), true) };
        let put = |(index, (shard, node)): (u8, (&stripe::FramedShard<'_>, &NodeId))| {
            nodes.put(*node, (id, index), policy, &[&shard.header, shard.payload, &shard.table])
        };
        let in_flight: Vec<_> = (0..).zip(sealed.iter().zip(&order)).map(put).collect();
        let mut lacks_space = false;
        let done = |(put, shard): (Result<PendingShardWrite>, &stripe::FramedShard<'_>)| {
            let location = put.and_then(PendingShardWrite::wait);
            let location = location.inspect_err(|e| lacks_space |= e.kind() == Kind::NoSpace).ok()?;
            self.pool.cache_written(location, shard).ok().map(|()| location)
        };
        let sent = in_flight.into_iter().zip(sealed).map(done).collect();
        (sent, lacks_space)
    }

    /// Builds a shard by adding a header and checksums to `payload`, and writes it. Prefers the destination
    /// with the fewest shards of the same stripe.
    pub(crate) fn append(
        &self,
        (id, index): ShardName,
        policy: Policy,
        layout: &Layout,
        siblings: &[ShardLocation],
        payload: &[u8],
    ) -> Result<ShardLocation> {
        let (header, table) = shard::frame(id, index, policy.geometry, layout, payload)?;
        let parts: [&[u8]; 3] = [&header, payload, &table];
        self.pool.append((id, index), policy, policy.into(), siblings, &parts, |_| true)
    }

    /// Prepares written stripes for a commit. Takes them out of the pending set, and syncs them if their
    /// durability class requires it. If the commit is then rejected, the caller must call [`Self::discard`].
    pub(crate) fn make_durable(&self, stripes: &[(StripeId, Policy, u64)]) -> Result<DurableStripes> {
        self.complete_committed(stripes)?;
        let mut durable = DurableStripes::default();
        let result = self.claim(stripes, &mut durable).and_then(|()| self.sync_claimed(&mut durable));
        if let Err(e) = result {
            self.discard(&durable);
            return Err(e);
        }
        Ok(durable)
    }

    fn claim(&self, stripes: &[(StripeId, Policy, u64)], durable: &mut DurableStripes) -> Result<()> {
        let live = &self.pool.placement_view();
        let mut pending = self.uncommitted.pending();
        for &(id, policy, len) in stripes {
            // Check that the policy and length in the commit match the stripe as it was written. On a
            // mismatch, leave the stripe in `pending`, where it will expire and be freed.
            let matches =
                pending.get(&id).is_some_and(|written| (written.policy, written.len) == (policy, len));
            let found = if matches { pending.remove(&id) } else { None };
            let found = found.ok_or_else(|| {
                Error::new(Kind::Stale, "commit: the stripe was never written, or has been deleted")
            })?;
            let is_in_memory = found.locations.iter().any(|location| location.tier == TierId::Memory)
                || self.pool.shares.stripe_bytes(policy.share, id) > 0;
            if policy.pin == Pin::None && is_in_memory {
                durable.in_ram.push(id);
            }
            let locations: Vec<_> = found.locations.into_iter().map(Some).collect();
            if redundancy::assess(policy.geometry, &locations, 0, live).is_some() {
                durable.defective.push(id);
            }
            durable.stripes.push(ClaimedStripe { id, policy, locations });
        }
        Ok(())
    }

    /// Syncs the shards of all stripes with the durability class `disk`.
    ///
    /// If a disk or node fails or does not respond, its shards are left out of the commit. That is allowed only if
    /// parity can make up for them. Those shards count as missing until they are rebuilt, or until they are
    /// found intact and put back into use.
    fn sync_claimed(&self, durable: &mut DurableStripes) -> Result<()> {
        let to_sync = durable.stripes.iter().filter(|claimed| claimed.policy.class == Class::Disk);
        let to_sync: Vec<_> =
            to_sync.flat_map(|claimed| claimed.locations.iter().flatten()).copied().collect();
        let can_lack = |shards: &BTreeSet<ShardName>| {
            durable.stripes.iter().all(|claimed| claimed.is_readable_without(shards))
        };
        let Some((unsynced, error)) = self.pool.sync(&to_sync, can_lack)? else { return Ok(()) };
        let unsynced: HashSet<_> = unsynced.into_iter().collect();
        let mut out = Vec::new();
        for ClaimedStripe { id, policy, locations } in &mut durable.stripes {
            let before = out.len();
            out.extend(
                locations
                    .iter_mut()
                    .filter_map(|location| location.take_if(|location| unsynced.contains(location))),
            );
            match out.len() - before {
                0 => {}
                lacking if lacking <= policy.geometry.m() => durable.defective.push(*id),
                _ => {
                    self.pool.free(&out);
                    return Err(self.pool.repeatable(error));
                }
            }
        }
        // Do not free the shards on a slow node. They are probably intact, and the stripe needs them if
        // another node fails before the rebuild. Request a check of that node's shards instead, which decides
        // whether to use or free them.
        for location in out {
            match location.as_remote() {
                Some((node, (id, _))) => self.pool.nodes().request_reconcile(node, id),
                None => self.pool.free(&[location]),
            }
        }
        Ok(())
    }

    /// Makes the given shards durable. Fails if any of them cannot be synced.
    pub(crate) fn sync_all(&self, locations: &[ShardLocation]) -> Result<()> {
        self.pool.sync(locations, |_| false)?.map_or(Ok(()), |(_, error)| Err(error))
    }

    /// Discards a stripe that will never be committed, and frees its shards.
    pub(crate) fn abandon(&self, id: StripeId) {
        let dropped = self.uncommitted.pending().remove(&id);
        if let Some(dropped) = dropped {
            self.drop_pending(id, &dropped);
        }
        self.abandon_assigned(id);
    }

    fn drop_pending(&self, id: StripeId, dropped: &PendingStripe) {
        self.release_memory(id, dropped.policy);
        self.pool.free(&dropped.locations);
        self.uncommitted.end(id);
    }

    /// Updates the LRU list and the repair queue after the stripes have been committed.
    pub(crate) fn committed(&self, durable: &DurableStripes) {
        for claimed in &durable.stripes {
            self.uncommitted.end(claimed.id);
        }
        for &id in &durable.in_ram {
            self.lru.insert(id);
        }
        // Also reassess stripes that have a shard on a node or disk that was lost during the commit. The scan
        // that follows the loss may have missed these stripes, because they were not committed yet.
        let is_gone = |at: &ShardLocation| !self.pool.holds(at);
        let affected =
            durable.stripes.iter().filter(|claimed| claimed.locations.iter().flatten().any(is_gone));
        for id in durable.defective.iter().copied().chain(affected.map(|claimed| claimed.id)) {
            if let Err(e) = self.reassess(id, |damaged| damaged) {
                kos_types::log!(
                    "fabricd: cannot record that stripe {:#x} is under-replicated or under-spread: {e}",
                    id.0
                );
            }
        }
    }

    /// Frees the shards of stripes whose commit was rejected.
    pub(crate) fn discard(&self, durable: &DurableStripes) {
        for ClaimedStripe { id, policy, locations } in &durable.stripes {
            self.release_memory(*id, *policy);
            self.pool.free(&locations.iter().flatten().copied().collect::<Vec<_>>());
            self.uncommitted.end(*id);
        }
    }

    /// Discards the stripes that have remained uncommitted for longer than `UNCOMMITTED_MAX`.
    pub(crate) fn expire(&self) {
        let is_old = |_: &StripeId, pending: &mut PendingStripe| pending.since.elapsed() > UNCOMMITTED_MAX;
        let old: Vec<_> = self.uncommitted.pending().extract_if(is_old).collect();
        for (id, dropped) in old {
            self.drop_pending(id, &dropped);
        }
        self.expire_assigned(UNCOMMITTED_MAX);
    }
}

impl ClaimedStripe {
    /// Whether the stripe remains readable without the given remote shards.
    fn is_readable_without(&self, shards: &BTreeSet<ShardName>) -> bool {
        let remote = self.locations.iter().flatten().filter_map(ShardLocation::as_remote);
        remote.filter(|(_, name)| shards.contains(name)).count() <= self.policy.geometry.m()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dropped_shard_is_marked_missing_in_placement() {
        let id = StripeId(7);
        let locations = [Some(1), None, Some(3)];
        let locations =
            (0..).zip(locations).map(|(index, node)| Some(ShardLocation::remote(NodeId(node?), (id, index))));
        let stripes = vec![ClaimedStripe { id, policy: Policy::default(), locations: locations.collect() }];
        let durable = DurableStripes { stripes, ..DurableStripes::default() };
        let [(_, placement)] = durable.placements()[..] else { panic!("one stripe") };
        assert_eq!([0, 1, 2].map(|index| placement.node(index)), [NodeId(1), NodeId::NONE, NodeId(3)]);
    }
}
