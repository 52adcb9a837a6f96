//! Keeps the mounts' metadata caches coherent. A mount may cache an inode while it holds a read lease on that
//! inode. Before applying an operation, the leader works out which inodes will change, and recalls their read
//! leases.
//!
//! The mount that sent the operation plays no part in this. The caches therefore stay coherent even if that
//! mount runs an older kosfs version or holds no lease.

use kos_lease::ChangeGuard;
use kos_rpc::ClientSession as _;
use kos_types::fabric::{Files as _, Jobs as _};
use kos_types::lease::POLICIES;
use kos_types::limits::LIST_ENTRIES_MAX;
use kos_types::{Attr, Error, Fabric as _, FileKind, Ino, JobId, JobOp, Kind, Op, Result, xattr};

use super::{Session, Sessions, recall_timeout};

/// The maximum number of rounds of read lease recalls for one operation.
///
/// One round is not always enough, because an operation may identify a file by name. While the leader waits
/// for that file's leases, the name may come to refer to another file. The leader must then recall that
/// file's leases too.
const TRIES: usize = 4;

/// Converts lookup errors such as `NotFound` into `None`. They can be ignored here, because the operation
/// fails with the same error when it is applied.
pub(super) fn found<T>(result: Result<T>) -> Result<Option<T>> {
    match result {
        Err(e) if matches!(e.kind(), Kind::NotFound | Kind::Stale | Kind::NotDir | Kind::NameTooLong) => {
            Ok(None)
        }
        other => other.map(Some),
    }
}

impl Sessions {
    /// Returns the inodes that the given operations will change. Any cached metadata of these inodes becomes
    /// stale.
    fn invalidated_by(&self, ops: &[Op]) -> Result<Vec<Ino>> {
        let mut inodes = Vec::new();
        for op in ops {
            // These two operations need no recall, because they affect only inodes that have no directory
            // entry.
            if !matches!(op, Op::CreateUnnamed { .. } | Op::Reap { .. }) {
                inodes.extend(op.effects().inodes.into_iter().flatten());
                inodes.extend(self.implicitly_invalidated_by(op)?);
            }
        }
        Ok(inodes)
    }

    /// Returns the inodes that `op` changes but does not identify by number. For example, an unlink
    /// identifies its target only by name.
    fn implicitly_invalidated_by(&self, op: &Op) -> Result<Vec<Ino>> {
        let named = |dir: &Ino, name: &[u8]| found(self.node.lookup(*dir, name));
        let is_dir = |attr: &Attr| attr.kind == FileKind::Dir;
        Ok(match op {
            Op::Unlink { parent, name } | Op::Rmdir { parent, name } => {
                named(parent, name)?.iter().map(|attr| attr.ino).collect()
            }
            Op::Rename { parent, name, new_parent, new_name, .. } => {
                let both = [named(parent, name)?, named(new_parent, new_name)?];
                let changes_inheritance = parent != new_parent && both.iter().flatten().any(is_dir);
                both.iter()
                    .flatten()
                    .map(|attr| attr.ino)
                    .chain(changes_inheritance.then_some(POLICIES))
                    .collect()
            }
            Op::SetXattr { ino, name, .. } | Op::RemoveXattr { ino, name }
                if xattr::is_policy(name) || xattr::is_quota(name) =>
            {
                found(self.node.attr(*ino))?.filter(is_dir).map(|_| POLICIES).into_iter().collect()
            }
            Op::Upstream { .. } => vec![POLICIES],
            Op::Job(JobOp::Submit { again: Some(id), .. } | JobOp::Withdraw(id)) => self.job_inodes(*id)?,
            _ => Vec::new(),
        })
    }

    /// Returns the inodes of a job's directory and of the entries in it. Only the first page of the directory
    /// listing is read.
    fn job_inodes(&self, id: JobId) -> Result<Vec<Ino>> {
        let Some(job) = found(self.node.job(id))? else { return Ok(Vec::new()) };
        let entries = found(self.node.list(job.dir, 0, LIST_ENTRIES_MAX))?.unwrap_or_default();
        Ok(entries.iter().map(|entry| entry.attr.ino).chain([job.dir]).collect())
    }
}

impl Session {
    /// Recalls all read leases on the metadata that `ops` change, and waits until the leases are returned.
    /// Gives up if `keep_waiting` returns false. The leases are not granted again until the returned guards
    /// are dropped.
    pub(super) fn recall_read_leases(
        &self,
        ops: &[Op],
        keep_waiting: &dyn Fn() -> bool,
    ) -> Result<Vec<ChangeGuard>> {
        let mut changes = Vec::new();
        if !self.shared() {
            return Ok(changes);
        }
        let mut inodes = self.sessions.invalidated_by(ops)?;
        while !inodes.is_empty() {
            let change = self.sessions.leases.begin_change(inodes.clone(), recall_timeout(), keep_waiting)?;
            let has_waited = change.has_waited();
            changes.push(change);
            // If the recall had to wait, look up the operation's file names again, because they may now refer
            // to other inodes. During the wait, the requesting mount may have timed out and released its
            // lease on the directory. Other mounts could then have changed the directory's entries.
            let now = if has_waited { self.sessions.invalidated_by(ops)? } else { break };
            if now == inodes {
                break;
            }
            if changes.len() == TRIES {
                return Err(Error::new(
                    Kind::Busy,
                    "the directory entries keep changing during this operation",
                ));
            }
            inodes = now;
        }
        changes.extend(self.sessions.recall_sealed_dirs(ops, &inodes, keep_waiting)?);
        Ok(changes)
    }

    /// Whether the session may get read leases, which let its mount cache metadata. It may not in two cases:
    /// - The session is a guest. The leader must check a guest's access on every request.
    /// - The metadata disk is stalled. A change that has timed out could still take effect later, and would
    ///   make the mount's cache stale.
    pub(super) fn may_get_read_leases(&self) -> bool {
        !self.is_guest() && !self.sessions.node.is_metadata_disk_stalled()
    }
}
