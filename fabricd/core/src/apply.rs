//! The metadata state machine: applies one command, and returns its reply and the changes to write.

use alloc::collections::BTreeMap;
use alloc::vec::Vec;

use kos_types::{Attr, Command, Cred, Error, FileKind, Ino, JOBS, Kind, Op, ROOT, Reply, Result, Seq, Time};

use crate::extents::CommitParts;
use crate::record::{Inode, QuotaUsage, StateRecord};
use crate::txn::{CommandEffect, Txn};
use crate::upstream;
use crate::{
    Changes, MetadataRead, Overlay, auto_snapshots, extents, fences, history, job, keys, namespace, quota,
    session,
};

/// The result of applying a command.
#[derive(Debug)]
pub struct Applied {
    /// The reply for the caller that submitted the command.
    pub reply: Reply,
    /// The metadata changes, which must be written atomically.
    pub changes: Changes,
    /// Side effects that the daemon carries out after it has written the changes.
    pub effects: Vec<CommandEffect>,
}

/// Computes the result of running `command` on `tables`, without modifying them.
///
/// # Errors
/// The operation's own error, or `Io` if the metadata cannot be read. After an error there is nothing to
/// write.
pub fn apply<T: MetadataRead>(tables: &T, command: &Command) -> Result<Applied> {
    let mut state = match tables.get(keys::STATE)? {
        Some(bytes) => StateRecord::decode(&bytes)?,
        None => return Err(Error::new(Kind::Io, "apply: tables not initialised")),
    };
    state.seq.0 += 1;
    let mut txn = Txn {
        tables: Overlay::new(tables),
        state,
        now: command.now,
        placed: &command.placements,
        effects: Vec::new(),
        moved: BTreeMap::new(),
        ignores_quotas: false,
    };
    if let Some(reply) = session::admit(&mut txn, &command.origin)? {
        return Ok(Applied { reply, changes: Changes::new(), effects: Vec::new() });
    }
    if command.op.effects().inodes.iter().flatten().any(|ino| ino.view() != 0) {
        return Err(Error::new(Kind::ReadOnly, "snapshots are read-only"));
    }
    upstream::check_read_only(&txn, &command.op)?;
    let reply = run(&mut txn, &command.op)?;
    fences::record_change(&mut txn, &command.op);
    quota::charge_changes(&mut txn)?;
    session::store_reply(&mut txn, &command.origin, &reply)?;
    // Recoding and packing change the records of snapshots on purpose, so that the old stripes can be freed.
    if !matches!(command.op, Op::Recode(_) | Op::Pack { .. }) {
        history::preserve_old_records(&mut txn)?;
    }
    if cfg!(debug_assertions) {
        crate::invariants::assert_preserved(&txn.tables)?;
    }
    let state = txn.state.encode();
    txn.tables.put(keys::STATE.to_vec(), state);
    Ok(Applied { reply, changes: txn.tables.into_changes(), effects: txn.effects })
}

fn run<T: MetadataRead>(txn: &mut Txn<'_, T>, op: &Op) -> Result<Reply> {
    match op {
        Op::Create { parent, name, kind, mode, umask, cred, rdev, target } => {
            let new = namespace::NewInode {
                kind: *kind,
                mode: *mode,
                umask: *umask,
                cred: *cred,
                rdev: *rdev,
                target,
            };
            namespace::create(txn, *parent, name, new).map(Reply::Attr)
        }
        Op::CreateUnnamed { parent, mode, umask, cred } => {
            namespace::create_unnamed(txn, *parent, (*mode, *umask), *cred).map(Reply::Attr)
        }
        Op::ReserveInodes => namespace::reserve_inodes(txn).map(|first| Reply::Batch(first.0)),
        Op::CreateDeferred(create) => {
            let reply = Reply::Attr(namespace::create_deferred(txn, create)?);
            session::store_repeated_reply(txn, create.repeats, &reply).map(|()| reply)
        }
        Op::Link { ino, parent, name } => namespace::link(txn, *ino, *parent, name).map(Reply::Attr),
        Op::Unlink { parent, name } => namespace::unlink(txn, *parent, name).map(Reply::Unlinked),
        Op::Rmdir { parent: JOBS, name } => job::rmdir(txn, name).map(Reply::Unlinked),
        Op::Rmdir { parent, name } => namespace::rmdir(txn, *parent, name).map(Reply::Unlinked),
        Op::Rename { parent, name, new_parent, new_name, mode } => {
            namespace::rename(txn, (*parent, name), (*new_parent, new_name), *mode)
        }
        Op::SetAttr { ino, set } => namespace::set_attr(txn, *ino, set).map(Reply::Attr),
        Op::SetXattr { ino, name, value, mode } => {
            namespace::set_xattr(txn, *ino, name, value, *mode).map(|()| Reply::Done)
        }
        Op::RemoveXattr { ino, name } => {
            namespace::remove_xattr(txn, *ino, name)?;
            upstream::attribute_removed(txn, *ino, name).map(|()| Reply::Done)
        }
        Op::Upstream { root, op } => upstream::run(txn, *root, op).map(|()| Reply::Done),
        Op::Commit { ino, stripes, holes, extents, inline, size_min, mtime, may_exceed_quota: promised } => {
            txn.ignores_quotas = *promised;
            let puts = CommitParts { stripes, holes, extents, inline };
            extents::commit(txn, *ino, &puts, (*size_min, *mtime)).map(Reply::Attr)
        }
        Op::Compact { ino, stripe, extents } => {
            extents::compact(txn, *ino, *stripe, extents).map(|()| Reply::Done)
        }
        Op::Pack { stripe, extents } => extents::pack(txn, *stripe, extents).map(|()| Reply::Done),
        Op::Destage { stripe, extents } => extents::destage(txn, *stripe, extents).map(|()| Reply::Done),
        Op::Recode(recode) => extents::recode(txn, recode).map(|()| Reply::Done),
        Op::Punch { ino, off, len } => extents::punch(txn, *ino, *off, *len).map(Reply::Attr),
        Op::Clone { from, from_off, to, to_off, len } => {
            extents::clone(txn, (*from, *from_off), (*to, *to_off), *len).map(Reply::Attr)
        }
        Op::Reap { ino } => namespace::reap(txn, *ino).map(|()| Reply::Done),
        Op::OpenSession | Op::EndSession { .. } | Op::ForgetSession { .. } | Op::FenceSession { .. } => {
            session::run(txn, op)
        }
        Op::Fence { .. } => Err(Error::new(Kind::Unsupported, "this operation no longer exists")),
        Op::TakeSnapshot { name } => history::take(txn, name).map(Reply::Snapshot),
        Op::DropSnapshot { name } => history::discard(txn, name).map(|()| Reply::Done),
        Op::TakeDueSnapshot => auto_snapshots::take_due(txn),
        Op::ScheduleSnapshots { rules } => auto_snapshots::set_rules(txn, rules).map(|()| Reply::Done),
        Op::Prune { from, max } => history::prune(txn, from, *max).map(Reply::Pruned),
        Op::OpenBatch => {
            txn.state.batch += 1;
            Ok(Reply::Batch(txn.state.batch))
        }
        Op::Collected { stripes } => extents::forget_collected(txn, stripes).map(|()| Reply::Done),
        Op::Move { shards } => extents::move_shards(txn, shards).map(|()| Reply::Done),
        Op::Evict { cache, names } => namespace::evict(txn, *cache, names).map(|()| Reply::Done),
        Op::SetAccessTimes { files } => namespace::set_access_times(txn, files).map(|()| Reply::Done),
        Op::Admin(op) => crate::admin::run(txn, op).map(|()| Reply::Done),
        Op::Job(op) => job::run(txn, op),
        Op::WorkOffBacklog => crate::backlog::work_off(txn).map(|()| Reply::Done),
    }
}

/// Returns the records of a new filesystem: the counters, and an empty root directory with mode 1777, like
/// /tmp.
#[must_use]
pub fn initialise(now: Time) -> Changes {
    initialise_for(now, Cred { uid: 0, gid: 0 })
}

/// Returns the records of a new filesystem, as `initialise` does. `owner` is the user that the daemon runs
/// as. If the owner is an ordinary user, the root directory gets mode 755 instead of 1777.
#[must_use]
pub fn initialise_for(now: Time, owner: Cred) -> Changes {
    let mode = if owner.uid == 0 { 0o1777 } else { 0o755 };
    let attr = Attr::new(ROOT, FileKind::Dir, mode, owner, now);
    let root = Inode { birth: Seq(0), attr, tree: Ino(0), target: Vec::new() };
    let usage = QuotaUsage { inodes: 1, ..QuotaUsage::default() };
    let state = StateRecord { inodes: 1, is_clean: Some(true), ..StateRecord::default() };
    Changes::from([
        (keys::STATE.to_vec(), Some(state.encode())),
        (keys::inode(ROOT), Some(root.encode())),
        (keys::user(root.attr.uid), Some(usage.encode())),
    ])
}
