//! Tracks the small files that await packing, and lets a node join their stripes into one.

use std::collections::VecDeque;
use std::sync::atomic::AtomicU64;
use std::sync::{Mutex, MutexGuard};
use std::time::{Duration, Instant};

use kos_rpc::{PackedPart, RepairTask};
use kos_types::{Class, Error, ExtentPut, Ino, Kind, Op, Pin, Policy, Result, Seq, StripeId, lock};

use super::stripes::Stripes;
use crate::local::location::ShardLocation;

/// A stripe below this size is worth packing, because each shard has 8 KiB of framing.
pub(crate) const SMALL_BYTES: u64 = 256 << 10;
/// The maximum number of files that wait. Further files stay unpacked until a compaction is requested.
const QUEUE_MAX: usize = 1 << 20;

/// Whether packing would save space. Data in memory is left alone, because packing would bring it back from the disks.
pub(crate) fn is_worth_packing(policy: Policy, stripe_len: u64) -> bool {
    stripe_len < SMALL_BYTES && policy.class == Class::Disk && policy.pin == Pin::None
}

#[derive(Default)]
pub(crate) struct PackingQueue {
    files: Mutex<VecDeque<(Instant, Ino)>>,
    backed_up: Mutex<Seq>,
    /// Grows whenever packing may have freed stripes that a backup refers to.
    pub(crate) outdated_backups: AtomicU64,
}

impl PackingQueue {
    /// Queues the file if a committed command has given it a small stripe.
    pub(crate) fn applied(&self, op: &Op) {
        let (ino, stripes) = match op {
            Op::Commit { ino, stripes, .. } => (ino, &stripes[..]),
            Op::Compact { ino, stripe, .. } => (ino, std::slice::from_ref(stripe)),
            _ => return,
        };
        if matches!(*stripes, [(_, policy, len)] if is_worth_packing(policy, len)) {
            self.add(*ino);
        }
    }

    pub(crate) fn add(&self, ino: Ino) {
        let mut files = lock(&self.files);
        if files.len() < QUEUE_MAX {
            files.push_back((Instant::now(), ino));
        }
    }

    /// Removes and returns up to `max` files that have waited for at least `age`.
    pub(crate) fn take(&self, age: Duration, max: usize) -> Vec<Ino> {
        let mut files = lock(&self.files);
        let count = files.iter().take(max).take_while(|(since, _)| since.elapsed() >= age).count();
        files.drain(..count).map(|(_, ino)| ino).collect()
    }

    /// Returns the last commit that a metadata backup of this server contains. A backup holds the guard while it is
    /// written, and packing holds it while it frees stripes, so that the two never overlap.
    pub(crate) fn backed_up(&self) -> MutexGuard<'_, Seq> {
        lock(&self.backed_up)
    }
}

impl Stripes {
    /// Lets a node write the data of `extents` as the new stripe `id`, so that the data bypasses the leader.
    ///
    /// # Errors
    /// `Unsupported` on a standalone node. After any error, the stripe does not exist.
    pub(crate) fn pack_on_node(&self, id: StripeId, policy: Policy, extents: &[ExtentPut]) -> Result<()> {
        let order = self.assign(id, policy)?;
        let nodes = self.pool.nodes();
        let unreachable = || Error::new(Kind::Busy, "pack: too few nodes respond");
        let part = |put: &ExtentPut| {
            let record = self.record(put.stripe)?;
            let geometry = record.policy.geometry;
            let shard = |index| ShardLocation::remote(record.placement.node(index), (put.stripe, index));
            let sources = (0..).take(geometry.n()).filter_map(|index| nodes.source(&shard(index)));
            let sources: Vec<_> = sources.take(geometry.k()).collect();
            let is_readable = sources.len() == geometry.k();
            is_readable
                .then_some(PackedPart { stripe: put.stripe, at: put.at, len: put.len, sources })
                .ok_or_else(unreachable)
        };
        let pack = || {
            let target = |(index, &node)| nodes.source(&ShardLocation::remote(node, (id, index)));
            let targets: Vec<_> =
                (0..).zip(&order).map(target).collect::<Option<_>>().ok_or_else(unreachable)?;
            let parts = extents.iter().map(part).collect::<Result<_>>()?;
            let packer = order[id.0 as usize % order.len()];
            nodes.repair(packer, RepairTask::Pack { stripe: id, policy, parts, targets })?;
            self.accept_assigned(id, extents.iter().map(|put| put.len).sum()).map(drop)
        };
        pack().inspect_err(|e| {
            self.abandon(id);
            // After a timeout, shards may still arrive that nothing will refer to.
            if e.kind() == Kind::TimedOut {
                order.iter().for_each(|&node| nodes.request_reconcile(node, id));
            }
        })
    }
}
