//! What a change alters of that which mounts keep: the node recalls it first. So it does not matter which mount makes the change,
//! of which build it is, and which leases it has.

use kos_lease::Change;
use kos_rpc::Numbered as _;
use kos_types::fabric::{Files as _, Jobs as _};
use kos_types::lease::POLICIES;
use kos_types::limits::LIST_ENTRIES_MAX;
use kos_types::{Attr, Error, Fabric as _, FileKind, Ino, JobId, JobOp, Kind, Op, Result, xattr};

use super::{PATIENCE, Session, Sessions};

/// So often the names of a change are looked up.
const TRIES: usize = 4;

/// Nothing where the change itself is going to say what is wrong.
fn found<T>(result: Result<T>) -> Result<Option<T>> {
    match result {
        Err(e) if matches!(e.kind(), Kind::NotFound | Kind::Stale | Kind::NotDir | Kind::NameTooLong) => {
            Ok(None)
        }
        other => other.map(Some),
    }
}

impl Sessions {
    /// The inodes of which mounts would be told something else after these changes.
    fn altered_by(&self, ops: &[Op]) -> Result<Vec<Ino>> {
        let mut inodes = Vec::new();
        for op in ops {
            // Neither changes anything that has a name.
            if !matches!(op, Op::CreateUnnamed { .. } | Op::Reap { .. }) {
                inodes.extend(op.touches().inodes.into_iter().flatten());
                inodes.extend(self.altered_unsaid(op)?);
            }
        }
        Ok(inodes)
    }

    /// Those of them that the operation does not say by their numbers.
    fn altered_unsaid(&self, op: &Op) -> Result<Vec<Ino>> {
        let named = |dir: &Ino, name: &[u8]| found(self.node.lookup(*dir, name));
        let is_dir = |attr: &Attr| attr.kind == FileKind::Dir;
        Ok(match op {
            Op::Unlink { parent, name } | Op::Rmdir { parent, name } => {
                named(parent, name)?.iter().map(|attr| attr.ino).collect()
            }
            Op::Rename { parent, name, new_parent, new_name, .. } => {
                let both = [named(parent, name)?, named(new_parent, new_name)?];
                let inherits_anew = parent != new_parent && both.iter().flatten().any(is_dir);
                both.iter().flatten().map(|attr| attr.ino).chain(inherits_anew.then_some(POLICIES)).collect()
            }
            Op::SetXattr { ino, name, .. } | Op::RemoveXattr { ino, name }
                if xattr::is_policy(name) || xattr::is_quota(name) =>
            {
                found(self.node.attr(*ino))?.filter(is_dir).map(|_| POLICIES).into_iter().collect()
            }
            Op::Job(JobOp::Submit { again: Some(id), .. } | JobOp::Withdraw(id)) => self.made_for(*id)?,
            _ => Vec::new(),
        })
    }

    /// A job's directory, and what was made in it first.
    fn made_for(&self, id: JobId) -> Result<Vec<Ino>> {
        let Some(job) = found(self.node.job(id))? else { return Ok(Vec::new()) };
        let entries = found(self.node.list(job.dir, 0, LIST_ENTRIES_MAX))?.unwrap_or_default();
        Ok(entries.iter().map(|entry| entry.attr.ino).chain([job.dir]).collect())
    }
}

impl Session {
    /// Wait until no mount keeps what these changes alter, while `goes_on`. None does again before the answer is dropped.
    pub(super) fn before_changes(&self, ops: &[Op], goes_on: &dyn Fn() -> bool) -> Result<Vec<Change>> {
        let mut changes = Vec::new();
        if !self.shared() {
            return Ok(changes);
        }
        let mut inodes = self.sessions.altered_by(ops)?;
        while !inodes.is_empty() {
            let change = self.sessions.leases.change(inodes.clone(), PATIENCE, goes_on)?;
            let has_waited = change.has_waited();
            changes.push(change);
            // Who asked may have given up meanwhile, and its lease on the names with it.
            let now = if has_waited { self.sessions.altered_by(ops)? } else { break };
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
        Ok(changes)
    }

    /// The same for the mount in this process. Once another machine has gone on the tables refuse each change, and say why.
    pub(super) fn before_own_changes(&self, ops: &[Op]) -> Result<Vec<Change>> {
        let goes_on = || !self.sessions.node.is_replaced();
        self.before_changes(ops, &goes_on).or_else(|e| if goes_on() { Err(e) } else { Ok(Vec::new()) })
    }

    /// Whether it may be granted keeps now. A guest's rights are looked at for each answer, and a change that was given up on a
    /// silent disk may still come in force.
    pub(super) fn may_keep(&self) -> bool {
        !self.is_guest() && !self.sessions.node.is_silent()
    }
}
