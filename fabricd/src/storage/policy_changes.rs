//! Applies [`FailureDomains::shortfall`] to the commands that join stripes with files, or that change a
//! file's policy. Both checks run in the committer, so no command can pass between a check and its change.

use kos_core::promises::{Promises, StripedExtent};
use kos_core::record::Stripe;
use kos_core::{Changes, MetadataRead, keys, read};
use kos_types::{
    Attr, Error, FileKind, Ino, JobOp, Kind, NodeId, Op, Recode, RenameMode, Reply, Result, xattr,
};

use super::protection::{FailureDomains, Shortfall};
use super::stripes::Stripes;
use crate::metadata::policy_cache::PolicyCache;

pub(crate) struct PolicyGuard<'a> {
    pub(crate) stripes: &'a Stripes,
    pub(crate) policies: &'a PolicyCache,
}

impl PolicyGuard<'_> {
    fn shortfall(&self, domains: &FailureDomains, ino: Ino, stripe: &Stripe) -> Result<Option<Shortfall>> {
        let wanted = self.policies.effective(&*self.stripes.db, ino)?.policy(domains.default_code())?;
        Ok(domains.shortfall(stripe, wanted))
    }

    /// Refuses a command that would give a file existing data in a weaker form than its policy. `changes` are
    /// the command's changes to `tables`.
    pub(crate) fn admit(&self, tables: &impl MetadataRead, op: &Op, changes: &Changes) -> Result<()> {
        let refusal = match op {
            // The kernel then copies the data.
            Op::Clone { .. } => Kind::CrossDevice,
            Op::Compact { .. } | Op::Destage { .. } | Op::Pack { .. } | Op::Recode(_) => Kind::Busy,
            _ => return Ok(()),
        };
        let domains = self.stripes.failure_domains();
        // The recoder chose the policy before it wrote the stripe, and a snapshot may have been taken since.
        if let &Op::Recode(Recode { ino, off, len, old, new: (new, ..), .. }) = op
            && let Some(Some(stripe)) = changes.get(&keys::stripe(new))
            && let Some(wanted) =
                Promises::new(tables, domains.default_code())?.for_recoding(ino, (off, len), old)?
            && domains.shortfall(&Stripe::decode(stripe)?, wanted).is_some()
        {
            return Err(Error::new(refusal, "the data is less safe than the policy of one of its versions"));
        }
        for (key, value) in changes.iter().filter(|(key, _)| keys::is_extent(key)) {
            let extent = value.as_ref().map(|value| StripedExtent::decode(key, value)).transpose()?;
            let Some(StripedExtent { ino, stripe, .. }) = extent.flatten() else { continue };
            let Some(Some(stripe)) = changes.get(&keys::stripe(stripe)) else { continue };
            if self.shortfall(&domains, ino, &Stripe::decode(stripe)?)?.is_some()
                && read::inode(tables, ino)?.attr.nlink > 0
            {
                return Err(Error::new(refusal, "the data is less safe than the file's policy"));
            }
        }
        Ok(())
    }

    /// Queues the files that a committed command may have left with weaker stripes than their policies.
    pub(crate) fn applied(&self, op: &Op, reply: &Reply) {
        match self.queue_affected(op, reply) {
            // A later command of the same batch has deleted the inode.
            Err(e) if e.kind() == Kind::Stale => {}
            Err(e) => {
                kos_types::log!("fabricd: cannot compare a file with its policy: {e}; checking all files");
                self.stripes.recoding.add_all();
            }
            Ok(()) => {}
        }
    }

    fn queue_affected(&self, op: &Op, reply: &Reply) -> Result<()> {
        let (db, queue) = (&*self.stripes.db, &self.stripes.recoding);
        match (op, reply) {
            (Op::Commit { ino, extents, .. }, Reply::Attr(attr)) if !extents.is_empty() && attr.nlink > 0 => {
                let domains = self.stripes.failure_domains();
                for run in extents.chunk_by(|one, other| one.stripe == other.stripe) {
                    let Some(stripe) = read::stripe(db, run[0].stripe)? else { continue };
                    // The leader may learn only later that the machine for the missing shards has failed.
                    let lacks_shards = (0..)
                        .take(stripe.policy.geometry.n())
                        .any(|shard| stripe.placement.node(shard) == NodeId::NONE);
                    if lacks_shards || self.shortfall(&domains, *ino, &stripe)?.is_some() {
                        return self.queue(attr, None);
                    }
                }
            }
            (Op::Rename { parent, name, new_parent, mode, .. }, Reply::Renamed { moved, .. })
                if parent != new_parent && self.may_need_recoding(*parent, *new_parent)? =>
            {
                self.queue(moved, Some(*new_parent))?;
                if let (RenameMode::Exchange, Some(other)) = (mode, read::dentry(db, *parent, name)?) {
                    queue.add(other.ino, Some(*parent));
                }
            }
            (Op::Link { ino, parent, .. }, Reply::Attr(attr)) => {
                let other = read::any_parent(db, *ino)?.filter(|other| other != parent);
                if other.map_or(Ok(true), |other| self.may_need_recoding(other, *parent))? {
                    self.queue(attr, Some(*parent))?;
                }
            }
            (Op::SetXattr { ino, name, .. } | Op::RemoveXattr { ino, name }, _)
                if matches!(
                    &name[..],
                    xattr::DURABILITY | xattr::EC | xattr::TYPE | xattr::STANDBY | xattr::UPSTREAM
                ) =>
            {
                self.queue(&read::inode(db, *ino)?.attr, None)?;
            }
            // The quotas define the memory types.
            (Op::Job(JobOp::Quotas(_)), _) => queue.add_all(),
            // A file may leave its queued directory before the next pass, and remain only in the snapshot.
            (_, Reply::Snapshot(_)) if queue.any(|scope| !scope.inodes.is_empty()) => queue.add_all(),
            _ => {}
        }
        Ok(())
    }

    /// Whether a file from one directory may fall short of another directory's policy. That is also possible if
    /// the policies are equal, but the first directory has yet to be examined.
    fn may_need_recoding(&self, from: Ino, to: Ino) -> Result<bool> {
        let settings = |dir| self.policies.effective(&*self.stripes.db, dir);
        Ok(settings(from)? != settings(to)? || self.stripes.recoding.any(|scope| !scope.inodes.is_empty()))
    }

    fn queue(&self, attr: &Attr, parent: Option<Ino>) -> Result<()> {
        let has_data = match attr.kind {
            FileKind::Dir => !read::is_empty_dir(&*self.stripes.db, attr.ino)?,
            _ => attr.bytes > 0,
        };
        if has_data && !attr.is_evictable() {
            self.stripes.recoding.add(attr.ino, parent);
        }
        Ok(())
    }
}
