//! Computes the control file `sys/memory`. The memory tier's capacity can be divided into named parts, called
//! *shares*. The file shows the used, pinned, dirty, cached and spilled bytes of each share.

use std::collections::BTreeMap;

use kos_core::record::Stripe;
use kos_types::{Class, Kind, Pin, Result, Share, StripeId};

use super::sealed_cache;
use super::table::{OptionalCell, TextCell, TsvTable};
use crate::committer::NodeState;
use crate::local::location::TierId;
use crate::local::shards;
use crate::storage::reservations::coded;

/// The bytes used by one share. A share is a named part of the memory tier's capacity.
///
/// The `shared` field is the size of the cached copies of sealed (immutable) files. All other fields are
/// sizes of shards.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct ShareBytes {
    stored: u64,
    pinned: u64,
    /// The bytes of shards that are in memory (`used`) and on disk (`spilled`). Known only on a standalone
    /// node.
    used: u64,
    spilled: u64,
    shared: u64,
}

pub(super) type BytesByShare = BTreeMap<Share, ShareBytes>;

/// Sums the bytes of each share (a named part of the memory tier) from the stripes that may be in memory
/// and all cached sealed files.
pub(super) fn stored(node: &NodeState) -> Result<BytesByShare> {
    let (mut all, is_standalone) = (BytesByShare::new(), node.stripes.pool.is_local());
    let mut add = |&(id, Stripe { policy, len, .. }): &(StripeId, Stripe)| {
        if policy.class == Class::Disk {
            return Ok(());
        }
        let (sums, mut bytes) = (all.entry(policy.share).or_default(), 0);
        if is_standalone {
            for (.., shard) in shards::of_stripe(&node.db, id)? {
                *(if shard.tier == TierId::Memory { &mut sums.used } else { &mut sums.spilled }) +=
                    shard.location.len;
                bytes += shard.location.len;
            }
        } else {
            bytes = coded(policy, len);
        }
        sums.stored += bytes;
        sums.pinned += if policy.pin == Pin::Ram { bytes } else { 0 };
        Ok(())
    };
    node.stripes.for_each_range_with(
        |kind| kind.policy.class != Class::Disk,
        || Ok(()),
        |records| records.iter().try_for_each(&mut add),
    )?;
    for (attr, _, bytes) in sealed_cache::cache_entries(node)? {
        match node.policies.of(&*node.db, attr.ino) {
            Err(e) if e.kind() == Kind::Stale => {}
            policy => all.entry(policy?.share).or_default().shared += bytes,
        }
    }
    Ok(all)
}

/// Renders `sys/memory`. It has one row for each share (a named part of the memory tier), a row `other` for
/// data outside the shares, and a row `all` with the totals.
pub(super) fn table(node: &NodeState, stored: &BytesByShare) -> Result<String> {
    let pool = &node.stripes.pool;
    let (shares, dirty, is_standalone) = (pool.shares.all(), node.reservations.for_memory(), pool.is_local());
    let mut table =
        TsvTable::new(["type", "total", "free", "used", "pinned", "dirty", "shared", "spilled", "stored"]);
    // Only a standalone node knows some values, such as the bytes spilled to disk. In a cluster, leave those
    // cells empty, because the leader tracks only how much memory is in use.
    let if_standalone = |bytes| is_standalone.then_some(bytes);
    let mut row = |name: &str, total: Option<u64>, used: Option<u64>, includes: &dyn Fn(Share) -> bool| {
        let sum = |of: fn(&ShareBytes) -> u64| -> u64 {
            stored.iter().filter(|(share, _)| includes(**share)).map(|(_, bytes)| of(bytes)).sum()
        };
        let used = used.or_else(|| if_standalone(sum(|bytes| bytes.used)));
        let dirty: u64 = dirty.iter().filter(|(share, _)| includes(**share)).map(|(_, bytes)| bytes).sum();
        table.row([
            &TextCell(name),
            &OptionalCell(total),
            &OptionalCell(total.zip(used).map(|(total, used)| total.saturating_sub(used))),
            &OptionalCell(used),
            &sum(|bytes| bytes.pinned),
            &dirty,
            &sum(|bytes| bytes.shared),
            &OptionalCell(if_standalone(sum(|bytes| bytes.spilled))),
            &sum(|bytes| bytes.stored),
        ]);
    };
    for (share, usage) in &shares {
        let used = (!pool.is_local()).then_some(usage.bytes_used);
        row(&usage.name, Some(usage.bytes_max), used, &|other| other == *share);
    }
    row("other", None, None, &|other| shares.iter().all(|(share, _)| *share != other));
    let (used, total) = pool.pool_ram_usage()?;
    row("all", Some(total), Some(used), &|_| true);
    Ok(table.text())
}
