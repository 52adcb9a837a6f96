//! Tracks memory usage per share. A share is a named portion of the memory tier with its own size limit.
//!
//! This module only does the accounting. The limits are enforced when data is written and when it is spilled
//! to disk.

use std::collections::{BTreeMap, HashMap};
use std::sync::{Mutex, MutexGuard};

use kos_types::{Share, StripeId, lock};

/// The usage and the limit of a configured share of the memory tier.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ShareUsage {
    pub name: String,
    /// The bytes of the memory tier that the share uses, including reservations for pinned files.
    pub bytes_used: u64,
    /// The share's limit in bytes.
    pub bytes_max: u64,
}

#[derive(Default)]
struct ShareAccount {
    /// The bytes that each of the share's stripes occupies in memory. An entry costs about 40 bytes.
    stripes: HashMap<StripeId, u64>,
    /// The share's total memory usage in bytes. It includes the stripes in memory, and the space reserved for
    /// files that are pinned in memory.
    used: u64,
    /// The share's name and its limit in bytes, or `None` if the share is not configured.
    limit: Option<(String, u64)>,
}

/// Tracks the usage and the limit of each share (a named portion of the memory tier). A share has an entry
/// once it has been configured or used.
#[derive(Default)]
pub(crate) struct MemoryShares(Mutex<BTreeMap<Share, ShareAccount>>);

impl MemoryShares {
    fn accounts(&self) -> MutexGuard<'_, BTreeMap<Share, ShareAccount>> {
        lock(&self.0)
    }

    /// Replaces the configured shares. Each entry holds a share's id, its name and its limit in bytes.
    pub(crate) fn set_limits(&self, table: Vec<(Share, String, u64)>) {
        let mut accounts = self.accounts();
        accounts.values_mut().for_each(|account| account.limit = None);
        for (share, name, bytes_max) in table {
            accounts.entry(share).or_default().limit = Some((name, bytes_max));
        }
    }

    /// Sets the number of bytes that a stripe occupies in memory. Zero removes the stripe from its share.
    pub(crate) fn set_stripe_bytes(&self, share: Share, id: StripeId, bytes: u64) {
        if share == Share::NONE {
            return;
        }
        let mut accounts = self.accounts();
        let account = accounts.entry(share).or_default();
        let before = if bytes > 0 { account.stripes.insert(id, bytes) } else { account.stripes.remove(&id) };
        account.used = account.used - before.unwrap_or(0) + bytes;
    }

    /// Returns the bytes of memory for which a stripe is charged to `share`.
    pub(crate) fn stripe_bytes(&self, share: Share, id: StripeId) -> u64 {
        self.accounts().get(&share).and_then(|account| account.stripes.get(&id).copied()).unwrap_or(0)
    }

    /// Updates a share's usage when a pinned file's reservation changes. `before` is the old size of the
    /// reservation, and `bytes` is the new size.
    pub(crate) fn update_reservation(&self, share: Share, before: u64, bytes: u64) {
        if share != Share::NONE {
            let mut accounts = self.accounts();
            let account = accounts.entry(share).or_default();
            account.used = account.used - before + bytes;
        }
    }

    /// Returns the share's used bytes and its limit, which is `u64::MAX` if it has none.
    pub(crate) fn usage(&self, share: Share) -> (u64, u64) {
        let accounts = self.accounts();
        let account = accounts.get(&share);
        let limit = account.and_then(|account| account.limit.as_ref());
        (account.map_or(0, |account| account.used), limit.map_or(u64::MAX, |(_, bytes_max)| *bytes_max))
    }

    /// Whether the share can take this many more bytes without exceeding its limit. Always true for
    /// `Share::NONE`, which has no limit of its own.
    pub(crate) fn has_space(&self, share: Share, bytes: u64) -> bool {
        share == Share::NONE || {
            let (used, max) = self.usage(share);
            used.saturating_add(bytes) <= max
        }
    }

    /// Returns the share's stripes that are in memory.
    pub(crate) fn stripes(&self, share: Share) -> Vec<StripeId> {
        self.accounts().get(&share).map_or_else(Vec::new, |account| account.stripes.keys().copied().collect())
    }

    /// Returns the usage of every configured share.
    pub(crate) fn all(&self) -> Vec<(Share, ShareUsage)> {
        let usage = |(share, account): (&Share, &ShareAccount)| {
            let (name, bytes_max) = account.limit.clone()?;
            Some((*share, ShareUsage { name, bytes_used: account.used, bytes_max }))
        };
        self.accounts().iter().filter_map(usage).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn share_usage_includes_stripes_and_reservations() {
        let (shares, share, other) = (MemoryShares::default(), Share(2), Share(3));
        shares.set_limits(vec![(share, "ai".into(), 100)]);
        shares.set_stripe_bytes(share, StripeId(1), 40);
        shares.set_stripe_bytes(share, StripeId(1), 50);
        shares.set_stripe_bytes(share, StripeId(2), 20);
        shares.set_stripe_bytes(other, StripeId(3), 1000);
        shares.update_reservation(share, 0, 30);
        assert_eq!(shares.usage(share), (100, 100));
        assert!(
            shares.has_space(share, 0) && !shares.has_space(share, 1) && shares.has_space(other, 1 << 40)
        );
        shares.update_reservation(share, 30, 10);
        shares.set_stripe_bytes(share, StripeId(1), 0);
        shares.set_stripe_bytes(share, StripeId(1), 0);
        assert_eq!((shares.usage(share), shares.stripes(share)), ((30, 100), vec![StripeId(2)]));
        shares.set_stripe_bytes(Share::NONE, StripeId(4), 1);
        assert!(shares.has_space(Share::NONE, u64::MAX) && shares.stripes(Share::NONE).is_empty());
    }

    #[test]
    fn removed_share_is_counted_but_unlimited() {
        let shares = MemoryShares::default();
        shares.set_limits(vec![(Share(1), "old".into(), 10)]);
        shares.set_stripe_bytes(Share(1), StripeId(1), 10);
        shares.set_limits(vec![(Share(2), "new".into(), 10)]);
        assert_eq!(shares.usage(Share(1)), (10, u64::MAX));
        let new = ShareUsage { name: "new".into(), bytes_used: 0, bytes_max: 10 };
        assert_eq!(shares.all(), [(Share(2), new)]);
    }
}
