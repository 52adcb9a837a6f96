//! Queries for the storage usage of users and of directories that have a quota.

use alloc::vec;
use alloc::vec::Vec;

use kos_types::{Ino, Result};

use crate::record::Inode;
pub use crate::record::QuotaUsage;
use crate::{MetadataRead, keys, read};

/// The maximum nesting depth of directories that have a quota.
pub(crate) const NESTED_MAX: usize = 16;

/// A user or a directory tree whose storage usage is counted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Account {
    /// The inodes that this user owns.
    User(u32),
    /// A directory with a quota, and everything below it.
    Tree(Ino),
}

impl Account {
    pub(crate) fn key(self) -> Vec<u8> {
        match self {
            Self::User(uid) => keys::user(uid),
            Self::Tree(dir) => keys::tree(dir),
        }
    }
}

/// Returns an account's usage and limits.
///
/// # Errors
/// `Io` if the metadata cannot be read.
pub fn usage<T: MetadataRead>(tables: &T, account: Account) -> Result<Option<QuotaUsage>> {
    tables.get(&account.key())?.map(|bytes| QuotaUsage::decode(&bytes)).transpose()
}

/// The attribute of the root directory that holds the limits of the users who have none of their own.
pub const DEFAULT_USER_QUOTA: &[u8] = b"trusted.kos.quota.default";

/// Returns the default limits on a user's bytes and inodes. `u64::MAX` means no limit.
///
/// # Errors
/// `Io` if the metadata cannot be read.
pub fn default_limits<T: MetadataRead>(tables: &T) -> Result<(u64, u64)> {
    let Some(record) = tables.get(keys::DEFAULT_USER_QUOTA)? else { return Ok((u64::MAX, u64::MAX)) };
    QuotaUsage::decode(&record).map(|limits| (limits.bytes_max, limits.inodes_max))
}

/// Returns an account's usage with the limits that are enforced, which include the default limits of users.
///
/// # Errors
/// `Io` if the metadata cannot be read.
pub fn enforced<T: MetadataRead>(tables: &T, account: Account) -> Result<QuotaUsage> {
    with_defaults(tables, account, usage(tables, account)?.unwrap_or_default())
}

/// Fills in each limit that a user other than root lacks.
///
/// # Errors
/// `Io` if the metadata cannot be read.
pub fn with_defaults<T: MetadataRead>(tables: &T, account: Account, own: QuotaUsage) -> Result<QuotaUsage> {
    if !matches!(account, Account::User(1..)) {
        return Ok(own);
    }
    let (bytes_max, inodes_max) = default_limits(tables)?;
    let or = |own, default| if own == u64::MAX { default } else { own };
    Ok(QuotaUsage {
        bytes_max: or(own.bytes_max, bytes_max),
        inodes_max: or(own.inodes_max, inodes_max),
        ..own
    })
}

/// Returns the accounts that an inode is charged to: its owner and all enclosing directory quotas.
///
/// # Errors
/// `Io` if the metadata cannot be read.
pub fn accounts<T: MetadataRead>(tables: &T, inode: &Inode) -> Result<Vec<Account>> {
    let mut out = vec![Account::User(inode.attr.uid)];
    trees(tables, inode.tree, &mut out)?;
    Ok(out)
}

/// Finds the directory quotas that leave the least room for `ino`. Returns `[(bytes used, byte limit),
/// (inodes used, inode limit)]`, or `None` if no directory quota applies. The first pair is from the quota
/// with the fewest bytes left. The second pair is from the quota with the fewest inodes left.
///
/// Uncommitted bytes count as used. The callback `growth` must return the number of such bytes for a quota.
///
/// # Errors
/// `Io`, or `Stale` if the inode no longer exists.
pub fn tightest<T: MetadataRead>(
    tables: &T,
    ino: Ino,
    growth: impl Fn(Account) -> u64,
) -> Result<Option<[(u64, u64); 2]>> {
    let (mut around, mut limits) = (Vec::new(), Vec::new());
    trees(tables, read::inode(tables, ino)?.tree, &mut around)?;
    for tree in around {
        let found = usage(tables, tree)?;
        limits.extend(
            found.map(|found| QuotaUsage { bytes: found.bytes.saturating_add(growth(tree)), ..found }),
        );
    }
    let least = |of: fn(&QuotaUsage) -> (u64, u64)| {
        limits.iter().map(of).min_by_key(|&(used, max)| max.saturating_sub(used))
    };
    let bytes = least(|usage| (usage.bytes, usage.bytes_max));
    let inodes = least(|usage| (usage.inodes, usage.inodes_max));
    Ok(bytes.zip(inodes).map(|(bytes, inodes)| [bytes, inodes]))
}

/// Lists a chain of nested directory quotas, from the innermost to the outermost. `tree` is the directory
/// that has the innermost quota. The results are appended to `out`.
pub(crate) fn trees<T: MetadataRead>(tables: &T, mut tree: Ino, out: &mut Vec<Account>) -> Result<()> {
    for _ in 0..NESTED_MAX {
        if tree == Ino(0) {
            break;
        }
        out.push(Account::Tree(tree));
        tree = usage(tables, Account::Tree(tree))?.map_or(Ino(0), |usage| usage.parent);
    }
    Ok(())
}

/// Returns the usage of up to `max` users.
///
/// # Errors
/// `Io` if the metadata cannot be read.
pub fn users<T: MetadataRead>(tables: &T, max: usize) -> Result<Vec<(u32, QuotaUsage)>> {
    let found = tables.scan(&keys::user(0), &keys::prefix_end(b"Q"), max)?;
    // The cast is safe because the key was built from a `u32`.
    found.iter().map(|(key, value)| Ok((keys::field(key, 1) as u32, QuotaUsage::decode(value)?))).collect()
}

/// Returns the usage of up to `max` directories that have a quota.
///
/// # Errors
/// `Io` if the metadata cannot be read.
pub fn all_trees<T: MetadataRead>(tables: &T, max: usize) -> Result<Vec<(Ino, QuotaUsage)>> {
    let found = tables.scan(&keys::tree(Ino(0)), &keys::prefix_end(b"U"), max)?;
    found.iter().map(|(key, value)| Ok((Ino(keys::field(key, 1)), QuotaUsage::decode(value)?))).collect()
}

/// A change of an account's usage.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Charge {
    pub(crate) bytes: i128,
    pub(crate) inodes: i128,
}

impl Charge {
    pub(crate) const fn add(&mut self, other: &Self, times: i128) {
        self.bytes += other.bytes * times;
        self.inodes += other.inodes * times;
    }

    pub(crate) const fn of(inode: &Inode) -> Self {
        Self { bytes: inode.attr.bytes as i128, inodes: 1 }
    }
}
