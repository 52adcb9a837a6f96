//! Storage quotas for users and directory trees. A *quota tree* is a directory that has a quota, together
//! with everything below it.
//!
//! Each command updates the inodes and the usage counters in one atomic write. The counters are therefore exact,
//! except while `counting` works through a large directory that has just received a quota, or has just moved to
//! another quota.

mod counting;

use alloc::collections::BTreeMap;
use alloc::format;
use alloc::vec;
use alloc::vec::Vec;
use core::iter;

use kos_types::units::size;
use kos_types::{Error, FileKind, Ino, Kind, ROOT, Result, limits};

pub(crate) use self::counting::{admit_link, count_backlog, settle_links};
use crate::cache_dir;
use crate::record::Inode;
use crate::txn::Txn;
pub use crate::usage::{
    Account, DEFAULT_USER_QUOTA, QuotaUsage, accounts, all_trees, default_limits, enforced, tightest, usage,
    users, with_defaults,
};
use crate::usage::{Charge, NESTED_MAX, trees};
use crate::{MetadataRead, keys, read};

/// `sys/usage` and `sys/metrics` list at most this many users, and at most this many directory trees.
pub const ACCOUNTS_MAX: usize = 4000;

/// The attribute that sets a directory's quota, with a value such as `bytes=10G inodes=1000`.
pub const QUOTA: &[u8] = b"trusted.kos.quota";
/// The name prefix of the attributes that set user quotas. The numeric user ID follows the prefix. These
/// attributes are set on the root directory.
pub const USER_QUOTA: &[u8] = b"trusted.kos.quota.uid.";
/// The reserved attribute prefix. Unknown names with this prefix are rejected.
pub(crate) const PREFIX: &[u8] = b"trusted.kos.";
/// The maximum number of directory entries that one command may move from one directory quota to another.
const WALK_MAX: usize = 100_000;
/// A directory with more entries than this is counted through the backlog when it gets a quota or moves to another one.
const COUNTED_AT_ONCE_MAX: usize = 10_000;
/// Parses `bytes=N inodes=N` into `(bytes, inodes)`. Numbers may end in K, M, G or T. An omitted limit is
/// `u64::MAX`.
///
/// # Errors
/// `Invalid` if the value is malformed or sets neither limit.
pub fn parse(value: &[u8]) -> Result<(u64, u64)> {
    let bad =
        || Error::new(Kind::Invalid, "quota: expected bytes=N inodes=N, where N may end in K, M, G or T");
    let text = core::str::from_utf8(value).map_err(|_| bad())?;
    let (mut bytes, mut inodes) = (None, None);
    for word in text.split_ascii_whitespace() {
        let (name, number) = word.split_once('=').ok_or_else(bad)?;
        let limit = match name {
            "bytes" => &mut bytes,
            "inodes" => &mut inodes,
            _ => return Err(bad()),
        };
        if limit.is_some() {
            return Err(bad());
        }
        *limit = Some(size(number).map_err(|_| bad())?);
    }
    if bytes.is_none() && inodes.is_none() {
        return Err(bad());
    }
    Ok((bytes.unwrap_or(u64::MAX), inodes.unwrap_or(u64::MAX)))
}

/// Updates a quota when its extended attribute changes. A `value` of `None` removes the quota. Returns false
/// if `name` is not the name of a quota attribute.
pub(crate) fn set<T: MetadataRead>(
    txn: &mut Txn<'_, T>,
    ino: Ino,
    name: &[u8],
    value: Option<&[u8]>,
) -> Result<bool> {
    let limit = |value: Option<&[u8]>| value.map_or(Ok((u64::MAX, u64::MAX)), parse);
    if let Some(uid) = name.strip_prefix(USER_QUOTA) {
        let bad = || {
            Error::new(
                Kind::Invalid,
                "quota: set a user's quota as trusted.kos.quota.uid.NUMBER on the root directory",
            )
        };
        let uid: u32 = core::str::from_utf8(uid).map_err(|_| bad())?.parse().map_err(|_| bad())?;
        if ino != ROOT {
            return Err(bad());
        }
        if uid == 0 {
            return Err(Error::new(Kind::Invalid, "quota: the root user cannot have a quota"));
        }
        let mut record = usage(&txn.tables, Account::User(uid))?.unwrap_or_default();
        (record.bytes_max, record.inodes_max) = limit(value)?;
        put(txn, Account::User(uid), &record);
        return Ok(true);
    }
    if name == DEFAULT_USER_QUOTA {
        return set_default(txn, ino, value).map(|()| true);
    }
    if name != QUOTA {
        return Ok(false);
    }
    if txn.inode(ino)?.attr.is_in_cache_tree() {
        return Err(Error::new(
            Kind::Invalid,
            "quota: not allowed in a cache directory; set it on the parent",
        ));
    }
    limit_tree(txn, ino, limit(value)?).map(|()| true)
}

fn set_default<T: MetadataRead>(txn: &mut Txn<'_, T>, ino: Ino, value: Option<&[u8]>) -> Result<()> {
    let Some((bytes_max, inodes_max)) = value.map(parse).transpose()? else {
        txn.tables.delete(keys::DEFAULT_USER_QUOTA.to_vec());
        return Ok(());
    };
    if ino != ROOT {
        return Err(Error::new(Kind::Invalid, "quota: set the default quota on the root directory"));
    }
    let limits = QuotaUsage { bytes_max, inodes_max, ..QuotaUsage::default() };
    txn.tables.put(keys::DEFAULT_USER_QUOTA.to_vec(), limits.encode());
    Ok(())
}

/// Sets the limits of the directory `ino`, and starts counting the usage below it if that is not counted yet.
pub(crate) fn limit_tree<T: MetadataRead>(
    txn: &mut Txn<'_, T>,
    ino: Ino,
    (bytes_max, inodes_max): (u64, u64),
) -> Result<()> {
    // Do not enforce quotas for this command. Setting a limit must succeed even if the current usage already
    // exceeds that limit.
    txn.ignores_quotas = true;
    let dir = read::dir(&txn.tables, ino)?;
    if dir.tree != ino {
        let around = dir.tree;
        if levels(&txn.tables, around)? == NESTED_MAX || would_nest_too_deeply(&txn.tables, ino, 1)? {
            return Err(too_deep(Kind::Invalid));
        }
        put(txn, Account::Tree(ino), &QuotaUsage { parent: around, ..QuotaUsage::default() });
        if crate::upstream::subtree(&txn.tables, ino, COUNTED_AT_ONCE_MAX)?.is_none() {
            txn.put_inode(Inode { tree: ino, ..dir });
            counting::begin(txn, ino);
        } else {
            let moved = walk(txn, ino, around, ino)?;
            retag(txn, moved, ino)?;
        }
    }
    let mut record = usage(&txn.tables, Account::Tree(ino))?.unwrap_or_default();
    (record.bytes_max, record.inodes_max) = (bytes_max, inodes_max);
    put(txn, Account::Tree(ino), &record);
    Ok(())
}

/// Returns the number of quotas that apply to the quota tree `tree`, including its own.
fn levels<T: MetadataRead>(tables: &T, tree: Ino) -> Result<usize> {
    let mut nested = Vec::new();
    trees(tables, tree, &mut nested).map(|()| nested.len())
}

/// Whether a quota on or below `dir` would exceed [`NESTED_MAX`] levels if `added` more quotas enclosed `dir`.
fn would_nest_too_deeply<T: MetadataRead>(tables: &T, dir: Ino, added: usize) -> Result<bool> {
    if added == 0 {
        return Ok(false);
    }
    let parents: BTreeMap<Ino, Ino> =
        all_trees(tables, usize::MAX)?.into_iter().map(|(tree, usage)| (tree, usage.parent)).collect();
    for &tree in parents.keys() {
        let chain = iter::successors(Some(tree), |at| parents.get(at).copied().filter(|&up| up != Ino(0)));
        if chain.take(NESTED_MAX).count() + added > NESTED_MAX && read::is_below(tables, tree, dir)? {
            return Ok(true);
        }
    }
    Ok(false)
}

fn too_deep(kind: Kind) -> Error {
    Error::new(kind, format!("quota: at most {NESTED_MAX} nested directories can have a quota"))
}

fn put<T: MetadataRead>(txn: &mut Txn<'_, T>, account: Account, usage: &QuotaUsage) {
    if matches!(account, Account::User(_)) && usage.inodes == 0 && !usage.is_limited() {
        txn.tables.delete(account.key());
    } else {
        txn.tables.put(account.key(), usage.encode());
    }
}

/// What moves from one directory quota to another.
#[derive(Default)]
struct Moved {
    inodes: BTreeMap<Ino, Inode>,
    /// The subdirectories that have their own quota. Each keeps its quota, whose usage also counts against the new one.
    nested: Vec<Ino>,
}

/// Makes everything in `moved` count against the quota of the directory `to`.
fn retag<T: MetadataRead>(txn: &mut Txn<'_, T>, moved: Moved, to: Ino) -> Result<()> {
    for inode in moved.inodes.into_values() {
        txn.put_inode(Inode { tree: to, ..inode });
    }
    moved.nested.into_iter().try_for_each(|dir| reparent(txn, dir, to))
}

/// Fails if a quota that encloses `to` but not `from` has no room for `moved`.
fn check_room<T: MetadataRead>(tables: &T, moved: &Moved, from: Ino, to: Ino) -> Result<()> {
    let mut bytes = moved.inodes.values().fold(0_u64, |sum, inode| sum.saturating_add(inode.attr.bytes));
    let mut inodes = moved.inodes.len() as u64;
    for &dir in &moved.nested {
        let own = usage(tables, Account::Tree(dir))?.unwrap_or_default();
        (bytes, inodes) = (bytes.saturating_add(own.bytes), inodes + own.inodes);
    }
    let (mut left, mut entered) = (Vec::new(), Vec::new());
    trees(tables, from, &mut left)?;
    trees(tables, to, &mut entered)?;
    for account in entered.into_iter().filter(|account| !left.contains(account)) {
        let used = usage(tables, account)?.unwrap_or_default();
        if bytes > used.bytes_max.saturating_sub(used.bytes)
            || inodes > used.inodes_max.saturating_sub(used.inodes)
        {
            return Err(exceeded(account));
        }
    }
    Ok(())
}

fn exceeded(account: Account) -> Error {
    Error::new(Kind::QuotaExceeded, format!("the quota of {account:?} is exceeded"))
}

/// Lists what must change so that the inode `top` and everything below it count against a different directory quota.
/// `from` is the directory that has the old quota, and `to` is the directory that has the new quota.
fn walk<T: MetadataRead>(txn: &Txn<'_, T>, top: Ino, from: Ino, to: Ino) -> Result<Moved> {
    let mut moved = Moved::default();
    let mut left = WALK_MAX;
    let mut found = vec![top];
    // For each hard-linked file, the number of its links that the walk has not found yet.
    let mut linked = BTreeMap::<Ino, u32>::new();
    while let Some(ino) = found.pop() {
        let inode = txn.inode(ino)?;
        let is_dir = inode.attr.kind == FileKind::Dir;
        if !is_dir && inode.attr.nlink > 1 {
            *linked.entry(ino).or_insert(inode.attr.nlink) -= 1;
        }
        if inode.tree == ino && ino != to {
            moved.nested.push(ino);
            continue;
        }
        if inode.tree != from {
            continue;
        }
        moved.inodes.insert(ino, inode);
        if !is_dir {
            continue;
        }
        let mut after = 0;
        loop {
            let page = read::list(&txn.tables, ino, after, limits::LIST_ENTRIES_MAX)?;
            let Some(last) = page.last() else { break };
            after = last.cookie;
            left = left.checked_sub(page.len()).ok_or_else(|| {
                Error::new(
                    Kind::Busy,
                    format!(
                        "quota: the directory tree has more than {WALK_MAX} entries, \
                         too many to move to another quota"
                    ),
                )
            })?;
            found.extend(page.iter().map(|entry| entry.attr.ino));
        }
    }
    if linked.values().any(|&elsewhere| elsewhere > 0) {
        return Err(Error::new(
            Kind::CrossDevice,
            "quota: a file has hard links both inside and outside the directory",
        ));
    }
    Ok(moved)
}

/// Moves a nested directory quota under a different outer quota. The parameter `dir` is the directory that
/// has the nested quota. The parameter `to` is the directory that has the new outer quota.
///
/// The usage of the nested quota is subtracted from all of its old outer quotas, and added to all of its new
/// ones.
fn reparent<T: MetadataRead>(txn: &mut Txn<'_, T>, dir: Ino, to: Ino) -> Result<()> {
    let mut moved = usage(&txn.tables, Account::Tree(dir))?.unwrap_or_default();
    let (mut out, mut into) = (Vec::new(), Vec::new());
    trees(&txn.tables, moved.parent, &mut out)?;
    trees(&txn.tables, to, &mut into)?;
    if into.contains(&Account::Tree(dir)) {
        return Err(Error::new(Kind::CrossDevice, "rename: the quota of the target is still being counted"));
    }
    let has = Charge { bytes: i128::from(moved.bytes), inodes: i128::from(moved.inodes) };
    for account in out {
        txn.moved.entry(account).or_default().add(&has, -1);
    }
    for account in into {
        txn.moved.entry(account).or_default().add(&has, 1);
    }
    moved.parent = to;
    put(txn, Account::Tree(dir), &moved);
    Ok(())
}

/// Updates the quota accounting when an inode is renamed into the directory `parent`. From then on, the inode
/// counts against the same directory quota as `parent`.
///
/// If `may_defer` is true, the entries of a large directory move through the backlog. An exchange cannot do that,
/// because only the difference between its two directories must fit into a quota.
pub(crate) fn move_into<T: MetadataRead>(
    txn: &mut Txn<'_, T>,
    ino: Ino,
    parent: Ino,
    may_defer: bool,
) -> Result<()> {
    let (inode, dir) = (txn.inode(ino)?, txn.inode(parent)?);
    cache_dir::check_boundary(&inode, &dir)?;
    let to = dir.tree;
    let is_tree = inode.tree == ino;
    let from = match usage(&txn.tables, Account::Tree(ino))? {
        Some(own) if is_tree => own.parent,
        _ => inode.tree,
    };
    if from == to {
        return Ok(());
    }
    if counting::is_uncounted(txn, &inode, from, to)? {
        txn.ignores_quotas = true;
        return counting::count_inode(txn, inode, to);
    }
    if inode.attr.kind != FileKind::Dir && inode.attr.nlink > 1 {
        return Err(Error::new(
            Kind::CrossDevice,
            "hard links of one file cannot be under two different quotas",
        ));
    }
    if inode.attr.kind == FileKind::Dir {
        let added = levels(&txn.tables, to)?.saturating_sub(levels(&txn.tables, from)?);
        if would_nest_too_deeply(&txn.tables, ino, added)? {
            return Err(too_deep(Kind::CrossDevice));
        }
    }
    if is_tree {
        return reparent(txn, ino, to);
    }
    let moved = walk(txn, ino, from, to).map_err(|e| match e.kind() {
        // Report `EXDEV`, the error for a rename across filesystems. mv(1) then falls back to copying.
        Kind::Busy => {
            Error::new(Kind::CrossDevice, "rename: the directory is too large to move to another quota")
        }
        _ => e,
    })?;
    if !may_defer || moved.inodes.len() <= COUNTED_AT_ONCE_MAX {
        return retag(txn, moved, to);
    }
    check_room(&txn.tables, &moved, from, to)?;
    counting::count_inode(txn, inode, to)
}

/// Updates the quota usage for every inode that the command has changed. An inode counts against its owner's
/// quota and against the quotas of its ancestor directories. Fails if the command would exceed a quota.
pub(crate) fn charge_changes<T: MetadataRead>(txn: &mut Txn<'_, T>) -> Result<()> {
    let mut charges: BTreeMap<Account, Charge> = core::mem::take(&mut txn.moved);
    let changed: Vec<(Ino, Option<Inode>)> = txn
        .tables
        .changed()
        .filter(|(key, _)| keys::is_inode(key))
        .map(|(key, value)| {
            let ino = Ino(keys::field(key, 1));
            Ok((ino, value.as_ref().map(|value| Inode::decode(ino, value)).transpose()?))
        })
        .collect::<Result<_>>()?;
    for (ino, new) in changed {
        let old = txn.tables.before(&keys::inode(ino))?;
        let old = old.map(|old| Inode::decode(ino, &old)).transpose()?;
        let what = |inode: &Inode| (inode.attr.uid, inode.tree, inode.attr.bytes);
        if old.as_ref().map(what) == new.as_ref().map(what) {
            continue;
        }
        if let Some(old) = old {
            // Subtract the inode's old usage from the directory quotas that enclosed it before this command.
            // Look those up in the unmodified store, because the command may have created or moved a quota.
            let mut before = vec![Account::User(old.attr.uid)];
            trees(txn.tables.base(), old.tree, &mut before)?;
            for account in before {
                charges.entry(account).or_default().add(&Charge::of(&old), -1);
            }
        }
        if let Some(new) = new {
            for account in accounts(&txn.tables, &new)? {
                charges.entry(account).or_default().add(&Charge::of(&new), 1);
            }
        }
    }
    for (account, charge) in charges {
        charge_one(txn, account, charge)?;
    }
    Ok(())
}

fn charge_one<T: MetadataRead>(txn: &mut Txn<'_, T>, account: Account, charge: Charge) -> Result<()> {
    if charge.bytes == 0 && charge.inodes == 0 {
        return Ok(());
    }
    let mut record = usage(&txn.tables, account)?.unwrap_or_default();
    let wrong = |_| Error::new(Kind::Io, format!("the recorded usage of {account:?} would become negative"));
    record.bytes = u64::try_from(i128::from(record.bytes) + charge.bytes).map_err(wrong)?;
    record.inodes = u64::try_from(i128::from(record.inodes) + charge.inodes).map_err(wrong)?;
    let is_root = account == Account::User(0);
    // Do not enforce a cache directory's byte limit here. It was already checked when the write reserved its
    // space. If the limit has been lowered since then, eviction will remove the excess.
    let is_cache = || match account {
        Account::Tree(dir) => cache_dir::find(&txn.tables, dir).map(|cache| cache.is_some()),
        Account::User(_) => Ok(false),
    };
    let limits = with_defaults(&txn.tables, account, record)?;
    let over = charge.bytes > 0 && record.bytes > limits.bytes_max && !is_cache()?
        || charge.inodes > 0 && record.inodes > limits.inodes_max;
    if over && !is_root && !txn.ignores_quotas {
        return Err(exceeded(account));
    }
    if record.inodes == 0 && matches!(account, Account::Tree(_)) {
        // Delete the quota's record. Its inode count is zero, which means that the directory itself has been
        // deleted.
        txn.tables.delete(account.key());
    } else {
        put(txn, account, &record);
    }
    Ok(())
}
