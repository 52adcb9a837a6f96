//! Classifies the effects of each metadata operation. Other code consults this classification, so a new
//! operation has to be described only here.

use super::{Op, RenameMode};
use crate::upstream::UpstreamOp;
use crate::{FileKind, Ino, JOBS, JobOp, xattr};

/// The effects of an operation, as far as they are known before it is applied.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct OpEffects {
    /// The inodes that the operation explicitly modifies. They must not belong to a snapshot.
    pub inodes: [Option<Ino>; 2],
    /// The inodes whose effective storage policy may change.
    pub policies: PolicyChange,
    /// Set if the operation may seal a file (make it immutable) or unseal it. The flag is true for sealing
    /// and false for unsealing.
    pub seal: Option<(Ino, bool)>,
    pub jobs: JobChange,
    /// True if only the leader itself may issue the operation. Clients are refused, because they could use
    /// the operation to destroy other clients' data or state.
    pub is_internal: bool,
    /// True if the calling thread may write this change to the database itself. If false, the write goes
    /// through the disk queue.
    ///
    /// Writing to the database can block. This must therefore be false if the caller holds a lock that other
    /// threads cannot wait long for.
    pub may_block: bool,
}

/// The inodes whose effective storage policy an operation may change.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PolicyChange {
    /// No inode's policy changes.
    Unchanged,
    /// The operation creates a file, which inherits its whole policy from this directory.
    New(Ino),
    /// Only the policy of this inode may change. The inode has no descendants.
    Of(Ino),
    /// The storage policy may change for each inode that the operation's reply names. These inodes are not
    /// known in advance. If a directory was moved, the policy may also change for everything below it.
    OfReply,
    /// The policy of any inode may change.
    All,
}

/// The job state that an operation changes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum JobChange {
    Unchanged,
    /// The records of individual jobs change.
    Records,
    /// The operation changes the quota settings. They limit the resources of jobs, and also divide the memory
    /// tier into named shares.
    Quotas,
}

impl OpEffects {
    const NOTHING: Self = Self {
        inodes: [None, None],
        policies: PolicyChange::Unchanged,
        seal: None,
        jobs: JobChange::Unchanged,
        is_internal: false,
        may_block: false,
    };
    const INTERNAL: Self = Self { is_internal: true, ..Self::NOTHING };

    const fn inode(ino: Ino) -> Self {
        Self { inodes: [Some(ino), None], ..Self::NOTHING }
    }

    /// Returns the effects of a quick operation, such as a change to names, attributes or extents. The
    /// calling thread may write such a change to the database itself, so the `may_block` field is set.
    const fn short(ino: Ino, policies: PolicyChange) -> Self {
        Self { policies, may_block: true, ..Self::inode(ino) }
    }

    fn xattr(ino: Ino, name: &[u8], value: Option<&[u8]>) -> Self {
        let seals = value == Some(xattr::SEALED);
        let seal = (name == xattr::SEAL).then_some((ino, seals));
        let policies = match seal {
            _ if !xattr::is_policy(name) => PolicyChange::Unchanged,
            // Sealing a file (making it immutable) changes the policy of that file only. Directories cannot
            // be sealed, so no other inode inherits the change.
            Some((_, true)) => PolicyChange::Of(ino),
            _ => PolicyChange::All,
        };
        Self { policies, seal, ..Self::inode(ino) }
    }

    const fn job(op: &JobOp) -> Self {
        let (jobs, is_internal) = match op {
            JobOp::Submit { .. }
            | JobOp::Withdraw(_)
            | JobOp::Ready(_)
            | JobOp::Pause(..)
            | JobOp::Cancel(_)
            | JobOp::CancelTask(..)
            | JobOp::Move { .. }
            | JobOp::Enter(..)
            | JobOp::Rerun { .. }
            | JobOp::Requeue(..) => (JobChange::Records, false),
            JobOp::Open { .. }
            | JobOp::SetTaskCount(..)
            | JobOp::CorrectStart { .. }
            | JobOp::Start { .. }
            | JobOp::End { .. }
            | JobOp::Quarantine(_)
            | JobOp::ChargeGpus(..)
            | JobOp::RecordAccount(_)
            | JobOp::Policy(_) => (JobChange::Records, true),
            JobOp::Quotas(_) => (JobChange::Quotas, true),
        };
        // A change to the control file `sched/quotas` can affect any inode's storage policy. That control
        // file also defines the memory types, which are named groups of policy defaults. Any inode may select
        // one of them with the attribute `user.kos.type`.
        let policies =
            if matches!(jobs, JobChange::Quotas) { PolicyChange::All } else { PolicyChange::Unchanged };
        Self { policies, jobs, is_internal, ..Self::NOTHING }
    }
}

impl Op {
    /// Returns the effects that applying this operation can have.
    #[must_use]
    pub fn effects(&self) -> OpEffects {
        match self {
            Self::Create { parent, kind: FileKind::File, .. }
            | Self::CreateDeferred(super::DeferredCreate { parent, .. }) => {
                OpEffects::short(*parent, PolicyChange::New(*parent))
            }
            Self::Create { parent, .. } | Self::CreateUnnamed { parent, .. } => {
                OpEffects::short(*parent, PolicyChange::Unchanged)
            }
            // After a new hard link, the inode may inherit its storage policy from a different directory.
            Self::Link { ino, parent, .. } => OpEffects {
                inodes: [Some(*ino), Some(*parent)],
                ..OpEffects::short(*ino, PolicyChange::Of(*ino))
            },
            Self::Unlink { parent, .. } => OpEffects::short(*parent, PolicyChange::OfReply),
            // Removing a job's directory also deletes the job's records.
            Self::Rmdir { parent: JOBS, .. } => {
                OpEffects { jobs: JobChange::Records, ..OpEffects::short(JOBS, PolicyChange::OfReply) }
            }
            Self::Rmdir { parent, .. } => OpEffects::short(*parent, PolicyChange::OfReply),
            Self::Rename { parent, new_parent, mode, .. } => {
                let policies =
                    if *mode == RenameMode::Exchange { PolicyChange::All } else { PolicyChange::OfReply };
                OpEffects {
                    inodes: [Some(*parent), Some(*new_parent)],
                    ..OpEffects::short(*parent, policies)
                }
            }
            Self::SetAttr { ino, .. } | Self::Commit { ino, .. } | Self::Punch { ino, .. } => {
                OpEffects::short(*ino, PolicyChange::Unchanged)
            }
            Self::SetXattr { ino, name, value, .. } => OpEffects::xattr(*ino, name, Some(value)),
            Self::RemoveXattr { ino, name } => OpEffects::xattr(*ino, name, None),
            Self::Clone { to, .. } => OpEffects::inode(*to),
            // Treat the deletion as a change of the inode's storage policy. This matters for an unnamed
            // (`O_TMPFILE`) file, which inherits its directory's policy until it is deleted.
            Self::Reap { ino } => OpEffects { policies: PolicyChange::Of(*ino), ..OpEffects::inode(*ino) },
            Self::Compact { ino, .. } => OpEffects { is_internal: true, ..OpEffects::inode(*ino) },
            Self::OpenBatch
            | Self::Collected { .. }
            | Self::Move { .. }
            | Self::OpenSession
            | Self::EndSession { .. }
            | Self::ForgetSession { .. }
            | Self::FenceSession { .. }
            | Self::Fence { .. }
            | Self::Prune { .. }
            | Self::Destage { .. }
            | Self::Pack { .. }
            | Self::Recode(_)
            | Self::Evict { .. }
            | Self::SetAccessTimes { .. }
            | Self::ReserveInodes
            | Self::Admin(_)
            | Self::TakeDueSnapshot
            | Self::ScheduleSnapshots { .. } => OpEffects::INTERNAL,
            Self::TakeSnapshot { .. } | Self::DropSnapshot { .. } => OpEffects::NOTHING,
            Self::Job(op) => OpEffects::job(op),
            Self::WorkOffBacklog => OpEffects { jobs: JobChange::Records, ..OpEffects::INTERNAL },
            Self::Upstream { root, op: UpstreamOp::Link { .. } } => {
                OpEffects { policies: PolicyChange::All, is_internal: true, ..OpEffects::inode(*root) }
            }
            Self::Upstream { op: UpstreamOp::StartFetcher { .. }, .. } => {
                OpEffects { jobs: JobChange::Records, ..OpEffects::INTERNAL }
            }
            Self::Upstream { .. } => OpEffects::INTERNAL,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Cred, ROOT, XattrMode};

    #[test]
    fn client_ops_are_distinguished_from_internal_ops() {
        let job = crate::JobId(1);
        for op in [
            Op::Reap { ino: ROOT },
            Op::TakeSnapshot { name: Vec::new() },
            Op::Job(JobOp::Cancel(job)),
            Op::Job(JobOp::Ready(job)),
        ] {
            assert!(!op.effects().is_internal, "{op:?}");
        }
        for op in [
            Op::OpenBatch,
            Op::OpenSession,
            Op::Compact {
                ino: ROOT,
                stripe: (crate::StripeId(1), crate::Policy::default(), 1),
                extents: Vec::new(),
            },
            Op::Job(JobOp::SetTaskCount(job, 2)),
            Op::Job(JobOp::Quotas(String::new())),
        ] {
            assert!(op.effects().is_internal, "{op:?}");
        }
    }

    #[test]
    fn policies_change_with_names_and_their_attributes() {
        let name = || b"name".to_vec();
        let create = |kind| Op::Create {
            parent: ROOT,
            name: name(),
            kind,
            mode: 0,
            umask: 0,
            cred: Cred { uid: 0, gid: 0 },
            rdev: 0,
            target: Vec::new(),
        };
        let rename =
            |mode| Op::Rename { parent: ROOT, name: name(), new_parent: JOBS, new_name: name(), mode };
        let set = |name: &[u8], value: &[u8]| Op::SetXattr {
            ino: ROOT,
            name: name.to_vec(),
            value: value.to_vec(),
            mode: XattrMode::Any,
        };
        for (op, policies) in [
            (create(FileKind::File), PolicyChange::New(ROOT)),
            (create(FileKind::Dir), PolicyChange::Unchanged),
            (Op::Unlink { parent: ROOT, name: name() }, PolicyChange::OfReply),
            (rename(RenameMode::Replace), PolicyChange::OfReply),
            (rename(RenameMode::Exchange), PolicyChange::All),
            (set(b"user.other", b"1"), PolicyChange::Unchanged),
            (set(xattr::DURABILITY, b"memory"), PolicyChange::All),
            (set(xattr::SEAL, xattr::SEALED), PolicyChange::Of(ROOT)),
            (set(xattr::SEAL, b"0"), PolicyChange::All),
            (Op::RemoveXattr { ino: ROOT, name: xattr::SEAL.to_vec() }, PolicyChange::All),
            (Op::Job(JobOp::Quotas(String::new())), PolicyChange::All),
        ] {
            assert_eq!(op.effects().policies, policies, "{op:?}");
        }
        assert_eq!(set(xattr::SEAL, xattr::SEALED).effects().seal, Some((ROOT, true)));
        assert_eq!(set(xattr::SEAL, b"on-close").effects().seal, Some((ROOT, false)));
        assert_eq!(set(xattr::PIN, b"1").effects().seal, None);
    }

    #[test]
    fn rmdir_of_job_directory_changes_job_records() {
        let rmdir = |parent| Op::Rmdir { parent, name: b"5".to_vec() }.effects().jobs;
        assert_eq!([rmdir(JOBS), rmdir(ROOT)], [JobChange::Records, JobChange::Unchanged]);
    }
}
