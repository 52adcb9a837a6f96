//! The storage of a metadata server. All shards of a standalone node are local, and all shards of a cluster are on
//! shard nodes. The backend is chosen at startup, so no stripe has both kinds.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, LazyLock};

use kos_core::record;
use kos_rpc::ShardName;
use kos_store::{ShardDirStatus, Usage};
use kos_types::{Error, Geometry, Kind, Policy, Result, Share, StripeId};

use super::memory_shares::MemoryShares;
use super::nodes::{RemoteNode, RemoteNodes};
use super::pinned_memory::PinnedMemory;
use super::placement_view::{PlacementView, safe_usage};
use super::remote_shards::{RemoteShards, placed};
use crate::local::location::{Destination, ShardLocation, TargetTier, TierId, placement_rotation};
use crate::local::reader::{HeaderCache, ShardReader};
use crate::local::shards::Shards;
use crate::local::tiers::BytesRead;

pub(crate) enum Backend {
    Local(Arc<Shards>),
    Remote(Box<RemoteShards>),
}

pub(crate) struct Pool {
    pub(crate) backend: Backend,
    pub(crate) pinned: PinnedMemory,
    /// The usage and limit of each share. A share is a named part of the memory tier's capacity.
    pub(crate) shares: MemoryShares,
}

/// The shards that may not survive a power failure, and the error for one of them.
pub(super) type Unsynced = (Vec<ShardLocation>, Error);

impl ShardReader for Pool {
    fn locate(&self, id: StripeId, index: u8) -> Result<Option<ShardLocation>> {
        match &self.backend {
            Backend::Local(local) => local.locate(id, index),
            Backend::Remote(remote) => remote.locate(id, index),
        }
    }

    fn read_raw(&self, shard: &ShardLocation, at: u64, out: &mut [u8]) -> Result<()> {
        match &self.backend {
            Backend::Local(local) => local.read_raw(shard, at, out),
            Backend::Remote(remote) => {
                remote.bytes_read.add(TierId::Nodes, out.len() as u64);
                remote.nodes.read(shard, at, out)
            }
        }
    }

    fn headers(&self) -> &HeaderCache {
        match &self.backend {
            Backend::Local(local) => local.headers(),
            Backend::Remote(remote) => &remote.headers,
        }
    }
}

impl Pool {
    pub(crate) fn new(backend: Backend) -> Self {
        Self { backend, pinned: PinnedMemory::default(), shares: MemoryShares::default() }
    }

    pub(crate) const fn is_local(&self) -> bool {
        self.local().is_some()
    }

    /// Returns the shard nodes, of which a standalone node has none.
    pub(crate) fn nodes(&self) -> &RemoteNodes {
        static NONE: LazyLock<RemoteNodes> = LazyLock::new(RemoteNodes::default);
        if let Backend::Remote(remote) = &self.backend { &remote.nodes } else { &NONE }
    }

    /// Returns the shards of a standalone node.
    pub(crate) const fn local(&self) -> Option<&Arc<Shards>> {
        if let Backend::Local(local) = &self.backend { Some(local) } else { None }
    }

    /// Returns the health of each shard directory of a standalone node.
    pub(crate) fn statuses(&self) -> Vec<ShardDirStatus> {
        self.local().map_or_else(Vec::new, |local| local.tiers.statuses())
    }

    /// Locates a shard of a stripe whose record the caller has already read.
    pub(crate) fn locate_in(
        &self,
        stripe: &record::Stripe,
        name: ShardName,
    ) -> Result<Option<ShardLocation>> {
        self.local().map_or_else(|| Ok(placed(stripe, name)), |local| local.locate(name.0, name.1))
    }

    /// Whether a shard appears to exist. Its data is not read.
    pub(crate) fn holds(&self, shard: &ShardLocation) -> bool {
        match &self.backend {
            Backend::Local(local) => local.tiers.holds(shard),
            Backend::Remote(remote) => remote.nodes.holds(shard),
        }
    }

    /// Writes one encoded shard to the `allowed` destination that has the fewest shards of the same stripe.
    pub(crate) fn append(
        &self,
        name: ShardName,
        policy: Policy,
        target: TargetTier,
        siblings: &[ShardLocation],
        parts: &[&[u8]],
        allowed: impl Fn(Destination) -> bool,
    ) -> Result<ShardLocation> {
        match &self.backend {
            Backend::Local(local) => {
                local.tiers.append_where(target, placement_rotation(name), siblings, parts, allowed)
            }
            Backend::Remote(remote) => remote.append(name, policy, siblings, parts, allowed),
        }
    }

    /// Whether any `allowed` destination accepts a shard now.
    pub(crate) fn has_destination(&self, target: TargetTier, allowed: impl Fn(Destination) -> bool) -> bool {
        match &self.backend {
            Backend::Local(local) => local.tiers.local_destinations(target).any(allowed),
            Backend::Remote(remote) => {
                remote.nodes.all().iter().any(|node| {
                    node.accepts_shards() && allowed(RemoteNodes::destination(node.client.node()))
                })
            }
        }
    }

    /// Frees shards that are no longer referenced. Failures are only logged.
    pub(crate) fn free(&self, locations: &[ShardLocation]) {
        match &self.backend {
            Backend::Local(local) => local.free_local(locations),
            Backend::Remote(remote) => remote.nodes.free(locations),
        }
    }

    /// Makes shards durable. Gives up on slow nodes early if `can_lack` accepts their shards. Fails only if a local
    /// disk returns an error although it has neither stalled nor failed.
    pub(super) fn sync(
        &self,
        shards: &[ShardLocation],
        can_lack: impl Fn(&BTreeSet<ShardName>) -> bool,
    ) -> Result<Option<Unsynced>> {
        match &self.backend {
            Backend::Local(local) => sync_local(local, shards),
            Backend::Remote(remote) => Ok(remote.nodes.sync(shards, can_lack)),
        }
    }

    /// Turns a cluster's failure to store a stripe into `Stale` if the nodes may only be busy. The mount then writes the
    /// stripe again until its own deadline, instead of failing the program's call.
    pub(crate) fn repeatable(&self, error: Error) -> Error {
        let Backend::Remote(remote) = &self.backend else { return error };
        let is_busy = match error.kind() {
            Kind::TimedOut => true,
            Kind::NoSpace => {
                remote.nodes.working() < 2 && remote.nodes.all().iter().any(|node| node.is_disk_stalled())
            }
            _ => false,
        };
        if is_busy {
            Error::new(Kind::Stale, format!("the nodes are too slow: {}", error.step()))
        } else {
            error
        }
    }

    /// Returns the disks or nodes that accept new shards at this moment.
    pub(crate) fn placement_view(&self) -> PlacementView {
        match &self.backend {
            Backend::Local(local) => {
                let (tiers, layout) = (&local.tiers, local.tiers.layout());
                let domains: BTreeSet<_> =
                    tiers.working(TierId::Disk).into_iter().map(|dir| layout.failure_domain(dir)).collect();
                PlacementView {
                    disk: domains.len(),
                    memory: tiers.working(TierId::Memory).len(),
                    has_multiple_disks: layout.dirs() > 1,
                    layout,
                    members: 1,
                    ..PlacementView::default()
                }
            }
            Backend::Remote(remote) => {
                let (nodes, domains) = (&remote.nodes, remote.nodes.domains());
                let space = |node: &RemoteNode| {
                    node.accepts_shards()
                        .then(|| node.status())
                        .map(|status| (status.bytes_free, status.bytes_total))
                };
                PlacementView {
                    pool: nodes.pool(&domains, space),
                    racks: nodes.racks(&domains),
                    domains,
                    drained: nodes.drained(),
                    unreachable: nodes.unreachable().into_iter().collect(),
                    out: nodes.out(),
                    members: nodes.members(),
                    machines: nodes.machines(),
                    ..PlacementView::default()
                }
            }
        }
    }

    /// Returns the default erasure code, which is normally 4+2. A cluster of two machines and a standalone node with two
    /// disks use 2+2, so that the data survives the loss of one.
    pub(crate) fn geometry(&self) -> Geometry {
        let domains =
            self.local().map_or_else(|| self.nodes().spread_width(), |local| local.tiers.layout().dirs());
        if domains == 2 { Geometry::FOR_TWO_DIRS } else { Geometry::DEFAULT }
    }

    /// Returns [`Self::geometry`], or 2+2 while at most two machines of a larger cluster accept shards, or while
    /// only two have space.
    pub(crate) fn geometry_now(&self) -> Geometry {
        let nodes = self.nodes();
        let is_reduced = nodes.spread_width() > 2 && (nodes.working() <= 2 || nodes.with_room() == 2);
        if is_reduced { Geometry::FOR_TWO_DIRS } else { self.geometry() }
    }

    pub(crate) fn bytes_read(&self) -> &BytesRead {
        match &self.backend {
            Backend::Local(local) => &local.tiers.bytes_read,
            Backend::Remote(remote) => &remote.bytes_read,
        }
    }

    /// Returns the disk space that shards can use. It excludes the reserve for metadata, and the space that
    /// only unsafe stripes could use.
    pub(crate) fn usage(&self) -> Result<Usage> {
        match &self.backend {
            Backend::Local(local) => match local.tiers.disk_pool()? {
                Some(disks) => Ok(safe_usage(&disks, self.geometry(), &[self.geometry()])),
                None => local.tiers.usage(),
            },
            Backend::Remote(remote) => remote.usage(self.geometry_now()),
        }
    }

    /// Whether [`Self::usage`] omits the free space of a disk or node that is failing or not responding.
    pub(crate) fn is_capacity_reduced(&self) -> bool {
        match &self.backend {
            Backend::Local(local) => !local.tiers.failed().is_empty(),
            Backend::Remote(remote) => {
                remote.nodes.all().iter().any(|node| {
                    !node.is_drained() && (!node.accepts_shards() || node.status().failed_dirs > 0)
                })
            }
        }
    }

    /// Returns the used and total bytes of the memory tier, including the nodes that are unreachable.
    pub(crate) fn ram_usage(&self) -> Result<(u64, u64)> {
        match &self.backend {
            Backend::Local(local) => local.tiers.ram_usage(),
            Backend::Remote(remote) => Ok(remote.ram_usage(|node| !node.is_removable())),
        }
    }

    /// Returns the used and total bytes of the memory tier on the reachable nodes.
    pub(crate) fn pool_ram_usage(&self) -> Result<(u64, u64)> {
        match &self.backend {
            Backend::Local(local) => local.tiers.ram_usage(),
            Backend::Remote(remote) => Ok(remote.ram_usage(RemoteNode::is_reachable)),
        }
    }

    /// Returns how much memory is left for new stripes, in bytes after erasure coding. In a cluster, the machine
    /// with the least free memory sets the limit.
    pub(crate) fn ram_for_stripes(&self) -> Result<u64> {
        match &self.backend {
            Backend::Local(local) => local.tiers.ram_free(),
            Backend::Remote(remote) => {
                Ok(remote.spread_evenly(|status| status.ram_total.saturating_sub(status.ram_used)))
            }
        }
    }

    /// Returns how many more bytes of shards can be pinned, given the result of [`Self::ram_for_stripes`].
    pub(crate) fn ram_for_pinning(&self, free: u64) -> u64 {
        match &self.backend {
            Backend::Local(_) => free,
            Backend::Remote(remote) => {
                self.pinned.available(remote.spread_evenly(|status| status.ram_total), free)
            }
        }
    }

    fn reserved(&self) -> &AtomicU64 {
        match &self.backend {
            Backend::Local(local) => &local.tiers.pinned_reservation,
            Backend::Remote(remote) => &remote.pinned_reservation,
        }
    }

    /// Returns the bytes of memory that are reserved for buffered writes to pinned files.
    pub(crate) fn pinned_reservation(&self) -> u64 {
        self.reserved().load(Ordering::Relaxed)
    }

    pub(crate) fn set_pinned_reservation(&self, bytes: u64) {
        self.reserved().store(bytes, Ordering::Relaxed);
    }

    /// Returns the used bytes and the limit of a share. `Share::NONE` stands for a standalone node's whole memory tier.
    pub(crate) fn usage_of(&self, share: Share) -> Result<(u64, u64)> {
        if share == Share::NONE {
            self.local().map_or(Ok((0, 0)), |local| local.tiers.ram_usage())
        } else {
            Ok(self.shares.usage(share))
        }
    }
}

fn sync_local(local: &Shards, shards: &[ShardLocation]) -> Result<Option<Unsynced>> {
    let on_disk = shards.iter().filter(|shard| shard.tier == TierId::Disk);
    let (mut unsynced, mut error) = (Vec::new(), None);
    for (dir, synced) in local.tiers.sync(&on_disk.clone().map(|shard| shard.shard_dir).collect()) {
        match synced {
            Err(e) if e.kind() == Kind::TimedOut || local.tiers.has_failed_disk(dir) => {
                unsynced.extend(on_disk.clone().filter(|shard| shard.shard_dir == dir));
                error = Some(e);
            }
            other => other?,
        }
    }
    Ok(error.map(|error| (unsynced, error)))
}
