//! The write path for stripes: encodes them, places their shards on nodes and disks, and makes them as
//! durable as their class requires before they are committed.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::sync::atomic::Ordering;
use std::sync::{Mutex, MutexGuard};
use std::time::{Duration, Instant};

use kos_code::compress::Layout;
use kos_code::{shard, stripe};
use kos_rpc::ShardName;
use kos_types::{Class, Error, Kind, NodeId, Pin, Placement, Policy, Result, StripeId, lock};

use super::assigned::Assigned;
use super::location::{PlaceId, ShardLocation, Target, TierId, WorkingPlaces};
use super::nodes::{Nodes, Putting};
use super::redundancy;
use super::safety;
use super::shards;
use super::stripes::Stripes;
use super::{IndexChanges, tiers::Tiers};

/// A stripe that is not committed within this time is discarded.
const UNCOMMITTED_MAX: Duration = Duration::from_mins(10);

/// A stripe that is written and not committed.
pub(super) struct Pending {
    pub(super) since: Instant,
    pub(super) policy: Policy,
    pub(super) len: u64,
    pub(super) spots: Vec<ShardLocation>,
}

/// The stripes that are being written or are waiting for their commit.
#[derive(Default)]
pub(crate) struct Uncommitted {
    pending: Mutex<HashMap<StripeId, Pending>>,
    /// The stripes that mounts are writing directly to the nodes, until all their shards have arrived.
    pub(super) assigned: Assigned,
    /// Every stripe from the sending of its first shard until its commit ends. Reconciliation must not free
    /// these shards, although the metadata does not reference them yet. Unused on a standalone node.
    under_way: Mutex<HashSet<StripeId>>,
}

impl Uncommitted {
    pub(super) fn pending(&self) -> MutexGuard<'_, HashMap<StripeId, Pending>> {
        lock(&self.pending)
    }

    pub(super) fn begin(&self, nodes: &Nodes, id: StripeId) {
        if !nodes.is_alone() {
            lock(&self.under_way).insert(id);
        }
    }

    pub(super) fn end(&self, nodes: &Nodes, id: StripeId) {
        if !nodes.is_alone() {
            lock(&self.under_way).remove(&id);
        }
    }

    /// Returns the stripes that are being written or committed, whose shards must not be freed as
    /// unreferenced.
    pub(crate) fn under_way(&self) -> HashSet<StripeId> {
        lock(&self.under_way).clone()
    }
}

/// A stripe that a commit has claimed, with the locations of its shards.
struct Taken {
    id: StripeId,
    policy: Policy,
    spots: Vec<Option<ShardLocation>>,
}

/// The stripes of one commit, made as durable as their class requires.
#[derive(Default)]
pub(crate) struct DurableStripes {
    stripes: Vec<Taken>,
    /// The unpinned stripes with shards in memory. They enter the LRU list after the commit.
    in_ram: Vec<StripeId>,
    /// The stripes that are missing shards or are unevenly spread. They are queued for repair after the
    /// commit.
    defective: Vec<StripeId>,
    /// Whether placements must mark missing shards explicitly. This is necessary if the default,
    /// `NodeId::FIRST`, is a remote node, because the local index then cannot show that a shard is missing.
    names_missing: bool,
}

impl DurableStripes {
    /// Whether the loss of one node would lose a stripe, although the cluster has enough members to prevent that.
    pub(super) fn is_needlessly_exposed(&self, live: &WorkingPlaces) -> bool {
        self.stripes
            .iter()
            .any(|taken| safety::is_needlessly_exposed(taken.policy.geometry, &taken.spots, live))
    }

    /// Returns the entries that the commit adds to the local shard index.
    pub(crate) fn index(&self) -> IndexChanges {
        let mut changes = Vec::new();
        for Taken { id, spots, .. } in &self.stripes {
            let own = (0..).zip(spots).filter_map(|(index, spot)| Some((index, spot.as_ref()?.encode()?)));
            changes.extend(own.map(|(index, value)| (shards::key(*id, index), Some(value))));
        }
        changes
    }

    /// Returns the placement of each stripe, omitting stripes whose shards are all on the default node,
    /// `NodeId::FIRST`.
    pub(crate) fn placed(&self) -> Vec<(StripeId, Placement)> {
        let placement = |Taken { id, spots, .. }: &Taken| {
            let mut placement = Placement::FIRST;
            for (index, spot) in (0..).zip(spots) {
                match spot.as_ref().map(ShardLocation::elsewhere) {
                    Some(Some((node, _))) => placement.set(index, node),
                    None if self.names_missing => placement.set(index, NodeId::NOBODY),
                    _ => {}
                }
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
        let nodes = &self.tiers().nodes;
        self.uncommitted.begin(nodes, id);
        let mut room = self.buffers.take();
        let sealed = stripe::seal(id, policy.geometry, &layout, &coded, &mut room);
        let spots = sealed.and_then(|sealed| self.append_all(id, policy, &sealed));
        self.buffers.give(room);
        let spots = spots.inspect_err(|_| self.uncommitted.end(nodes, id))?;
        self.count(id, policy, &spots);
        let len = data.len() as u64;
        self.uncommitted.pending().insert(id, Pending { since: Instant::now(), policy, len, spots });
        self.counters.stripes_written.fetch_add(1, Ordering::Relaxed);
        self.counters.bytes_written.fetch_add(len, Ordering::Relaxed);
        self.counters.bytes_saved.fetch_add(len - coded.len() as u64, Ordering::Relaxed);
        Ok(())
    }

    /// Chooses the tier for `bytes` of a new stripe.
    pub(super) fn target(&self, policy: Policy, bytes: u64) -> Result<Target> {
        let tiers = self.tiers();
        let target = policy.into();
        // A share over its limit is being written faster than the spiller can move data, so write to disk.
        // There are two exceptions: pinned data has reserved its memory, and a write may have been admitted
        // although only memory has space for it.
        let is_late = target == Target::Memory && !tiers.shares.has_room(policy.share, 0);
        Ok(if is_late && tiers.usage()?.bytes_free > bytes { Target::Disk } else { target })
    }

    /// Write all shards of a new stripe, or none.
    fn append_all(
        &self,
        id: StripeId,
        policy: Policy,
        sealed: &[stripe::Sealed<'_>],
    ) -> Result<Vec<ShardLocation>> {
        let tiers = self.tiers();
        let target = self.target(policy, sealed.iter().map(|shard| shard.payload.len() as u64).sum())?;
        let mut sent = if tiers.nodes.is_alone() { Vec::new() } else { self.scatter(id, policy, sealed) };
        sent.resize_with(sealed.len(), || None);
        let mut spots: Vec<ShardLocation> = Vec::with_capacity(sealed.len());
        let mut beside: Vec<ShardLocation> = sent.iter().flatten().copied().collect();
        for (index, (shard, sent)) in (0..).zip(sealed.iter().zip(sent)) {
            let parts = [&shard.header, shard.payload, &shard.table];
            let spot = sent
                .map_or_else(|| self.append_to((id, index), policy, target, &beside, &parts, |_| true), Ok);
            match spot {
                Ok(spot) => {
                    if sent.is_none() {
                        beside.push(spot);
                    }
                    spots.push(spot);
                }
                Err(e) => {
                    self.free(&beside);
                    return Err(e);
                }
            }
        }
        Ok(spots)
    }

    /// Sends the shards that belong on other nodes, in parallel. Returns each shard's location, or `None` for
    /// a shard that belongs on this node or could not be delivered.
    fn scatter(
        &self,
        id: StripeId,
        policy: Policy,
        sealed: &[stripe::Sealed<'_>],
    ) -> Vec<Option<ShardLocation>> {
        let nodes = &self.tiers().nodes;
        let order = nodes.order((id, 0), &[]);
        let put = |(index, (shard, node)): (u8, (&stripe::Sealed<'_>, &Option<NodeId>))| {
            nodes.put((*node)?, (id, index), policy, &[&shard.header, shard.payload, &shard.table]).ok()
        };
        let under_way: Vec<_> = (0..).zip(sealed.iter().zip(order.iter().cycle())).map(put).collect();
        let done = |(put, shard): (Option<Putting<'_>>, &stripe::Sealed<'_>)| {
            let spot = put?.done().ok()?;
            self.shards.wrote(spot, shard).ok().map(|()| spot)
        };
        under_way.into_iter().zip(sealed).map(done).collect()
    }

    /// Writes one encoded shard to a destination that `allowed` accepts. Prefers the node, and then the shard
    /// directory, with the fewest other shards of the stripe.
    pub(crate) fn append_to(
        &self,
        name: ShardName,
        policy: Policy,
        target: Target,
        beside: &[ShardLocation],
        parts: &[&[u8]],
        allowed: impl Fn(PlaceId) -> bool,
    ) -> Result<ShardLocation> {
        let tiers = self.tiers();
        let here = || tiers.append_where(target, first_place(name), beside, parts, &allowed);
        if tiers.nodes.is_alone() {
            return here();
        }
        let mut last = Error::new(Kind::NoSpace, "write: no node accepts the shard");
        let last_resort = tiers.nodes.only_others().then_some(None);
        for node in tiers.nodes.order(name, beside).into_iter().chain(last_resort) {
            let written = match node {
                None if tiers.places_here(target).any(&allowed) => here(),
                Some(node) if allowed(Nodes::place(node)) => {
                    tiers.nodes.put(node, name, policy, parts).and_then(|put| put.done())
                }
                _ => continue,
            };
            match written {
                Ok(spot) => return Ok(spot),
                Err(e) => last = e,
            }
        }
        Err(last)
    }

    /// Adds a header and checksums to `payload`, and writes the shard where its stripe has the fewest other
    /// shards.
    pub(crate) fn append(
        &self,
        (id, index): ShardName,
        policy: Policy,
        layout: &Layout,
        beside: &[ShardLocation],
        payload: &[u8],
    ) -> Result<ShardLocation> {
        let (header, table) = shard::seal(id, index, policy.geometry, layout, payload)?;
        let parts: [&[u8]; 3] = [&header, payload, &table];
        self.append_to((id, index), policy, policy.into(), beside, &parts, |_| true)
    }

    /// Claims written stripes for a commit, and makes them as durable as their class requires. If the commit
    /// is then rejected, the caller must call [`Self::discard`].
    pub(crate) fn make_durable(&self, stripes: &[(StripeId, Policy, u64)]) -> Result<DurableStripes> {
        let names_missing = self.tiers().nodes.other(NodeId::FIRST).is_some();
        let mut durable = DurableStripes { names_missing, ..DurableStripes::default() };
        let result = self.take(stripes, &mut durable).and_then(|()| self.stabilise(&mut durable));
        if let Err(e) = result {
            self.discard(&durable);
            return Err(e);
        }
        Ok(durable)
    }

    fn take(&self, stripes: &[(StripeId, Policy, u64)], durable: &mut DurableStripes) -> Result<()> {
        let live = &self.tiers().live();
        let mut pending = self.uncommitted.pending();
        for &(id, policy, len) in stripes {
            let found = pending.remove(&id).filter(|p| p.policy == policy && p.len == len);
            let found = found.ok_or_else(|| {
                Error::new(Kind::Stale, "commit: the stripe was never written, or has been deleted")
            })?;
            if policy.pin == Pin::None && found.spots.iter().any(|spot| spot.tier == TierId::Memory) {
                durable.in_ram.push(id);
            }
            let spots: Vec<_> = found.spots.into_iter().map(Some).collect();
            if redundancy::judge(policy.geometry, &spots, 0, live).is_some() {
                durable.defective.push(id);
            }
            durable.stripes.push(Taken { id, policy, spots });
        }
        Ok(())
    }

    /// Syncs the shards of `disk`-class stripes. Shards on unresponsive disks or nodes are dropped if the
    /// parity covers them, and the rebuilder recreates them later.
    fn stabilise(&self, durable: &mut DurableStripes) -> Result<()> {
        let lasting = durable.stripes.iter().filter(|taken| taken.policy.class == Class::Disk);
        let lasting: Vec<_> = lasting.flat_map(|taken| taken.spots.iter().flatten()).copied().collect();
        let can_lack =
            |shards: &BTreeSet<ShardName>| durable.stripes.iter().all(|taken| taken.can_lack(shards));
        let Unstable { places, shards, error: Some(error) } = sync_spots(self.tiers(), &lasting, can_lack)?
        else {
            return Ok(());
        };
        let is_out = |spot: &ShardLocation| match spot.elsewhere() {
            Some((_, name)) => shards.contains(&name),
            None => spot.tier == TierId::Disk && places.contains(&spot.place),
        };
        let mut out = Vec::new();
        for Taken { id, policy, spots } in &mut durable.stripes {
            let before = out.len();
            out.extend(spots.iter_mut().filter_map(|spot| spot.take_if(|spot| is_out(spot))));
            match out.len() - before {
                0 => {}
                lacking if lacking <= policy.geometry.m() => durable.defective.push(*id),
                _ => {
                    self.free(&out);
                    return Err(error);
                }
            }
        }
        self.free(&out);
        Ok(())
    }

    /// Makes the given shards durable. Fails if any of them cannot be synced.
    pub(crate) fn sync_all(&self, spots: &[ShardLocation]) -> Result<()> {
        sync_spots(self.tiers(), spots, |_| false)?.error.map_or(Ok(()), Err)
    }

    /// Discards a stripe that will never be committed, and frees its shards.
    pub(crate) fn give_up(&self, id: StripeId) {
        let dropped = self.uncommitted.pending().remove(&id);
        if let Some(dropped) = dropped {
            self.drop_pending(id, &dropped);
        }
        self.give_up_assigned(id);
    }

    fn drop_pending(&self, id: StripeId, dropped: &Pending) {
        self.count(id, dropped.policy, &[]);
        self.free(&dropped.spots);
        self.uncommitted.end(&self.tiers().nodes, id);
    }

    /// Updates the LRU list and the repair queue after the stripes have been committed.
    pub(crate) fn committed(&self, durable: &DurableStripes) {
        for taken in &durable.stripes {
            self.uncommitted.end(&self.tiers().nodes, taken.id);
        }
        for &id in &durable.in_ram {
            self.lru.insert(id);
        }
        for &id in &durable.defective {
            if let Err(e) = self.rejudge(id, |damaged| damaged) {
                kos_types::log!(
                    "fabricd: cannot record that stripe {:#x} is under-replicated or under-spread: {e}",
                    id.0
                );
            }
        }
    }

    /// Frees the shards of stripes whose commit was rejected.
    pub(crate) fn discard(&self, durable: &DurableStripes) {
        for Taken { id, policy, spots } in &durable.stripes {
            self.count(*id, *policy, &[]);
            self.free(&spots.iter().flatten().copied().collect::<Vec<_>>());
            self.uncommitted.end(&self.tiers().nodes, *id);
        }
    }

    /// Discards the stripes that have remained uncommitted for longer than `UNCOMMITTED_MAX`.
    pub(crate) fn expire(&self) {
        let is_old = |_: &StripeId, pending: &mut Pending| pending.since.elapsed() > UNCOMMITTED_MAX;
        let old: Vec<_> = self.uncommitted.pending().extract_if(is_old).collect();
        for (id, dropped) in old {
            self.drop_pending(id, &dropped);
        }
        self.drop_assigned_before(UNCOMMITTED_MAX);
    }
}

impl Taken {
    /// Whether the stripe remains readable without the given remote shards.
    fn can_lack(&self, shards: &BTreeSet<ShardName>) -> bool {
        let elsewhere = self.spots.iter().flatten().filter_map(ShardLocation::elsewhere);
        elsewhere.filter(|(_, name)| shards.contains(name)).count() <= self.policy.geometry.m()
    }
}

/// The parts of a sync that did not complete, and may therefore not survive a power failure.
#[derive(Default)]
struct Unstable {
    /// The local shard directories whose sync timed out.
    places: BTreeSet<usize>,
    /// The remote shards that were not confirmed as durable.
    shards: BTreeSet<ShardName>,
    /// The error of one failed sync, or `None` if everything was synced.
    error: Option<Error>,
}

/// Syncs local and remote shards in parallel, and returns what could not be synced. Fails only if a local
/// disk returns an error other than a timeout.
fn sync_spots(
    tiers: &Tiers,
    spots: &[ShardLocation],
    can_lack: impl Fn(&BTreeSet<ShardName>) -> bool,
) -> Result<Unstable> {
    let (mut places, mut elsewhere) = (BTreeSet::new(), BTreeMap::<NodeId, Vec<ShardName>>::new());
    for spot in spots {
        match spot.elsewhere() {
            Some((node, name)) => elsewhere.entry(node).or_default().push(name),
            None if spot.tier == TierId::Disk => drop(places.insert(spot.place)),
            None => {}
        }
    }
    let (own, shards, error) = tiers.nodes.sync(
        elsewhere,
        || tiers.sync(&places),
        |own, shards| own.iter().all(|(_, synced)| synced.is_ok()) && can_lack(shards),
    );
    let mut unstable = Unstable { places: BTreeSet::new(), shards, error };
    for (place, synced) in own {
        match synced {
            Err(e) if e.kind() == Kind::TimedOut => {
                unstable.places.insert(place);
                unstable.error = Some(e);
            }
            other => other?,
        }
    }
    Ok(unstable)
}

/// Returns the starting point for choosing a shard's directory. It varies with the stripe id to spread the
/// load.
pub(crate) fn first_place((id, index): ShardName) -> usize {
    (id.0 as usize).wrapping_add(usize::from(index))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_shard_that_was_left_out_is_given_to_nobody() {
        let id = StripeId(7);
        let spots = [Some(1), None, Some(3)];
        let spots = (0..).zip(spots).map(|(index, node)| Some(ShardLocation::on(NodeId(node?), (id, index))));
        let stripes = vec![Taken { id, policy: Policy::default(), spots: spots.collect() }];
        let durable = DurableStripes { stripes, names_missing: true, ..DurableStripes::default() };
        let [(_, placement)] = durable.placed()[..] else { panic!("one stripe") };
        assert_eq!([0, 1, 2].map(|index| placement.node(index)), [NodeId(1), NodeId::NOBODY, NodeId(3)]);
    }
}
