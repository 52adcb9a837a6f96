//! Replaces an actor with a new job of the same owner and name.
//!
//! The new job depends on its predecessors and on nothing else, so they never run together. Its `inbox` and
//! `stdout` are hard links to theirs. Open descriptors therefore stay valid, and the new actor resumes at the
//! first unanswered message, as after a restart.

use alloc::format;

use kos_types::{Error, FileKind, Job, JobId, Kind, Result, limits};

use super::spec::Spec;
use super::tree::INBOX;
use super::{read, tree};
use crate::txn::Txn;
use crate::{MetadataRead, namespace};

/// Refuses an actor that would wait for ever for the lock on its state file. The actors of other users are private, so
/// only the lock keeps them apart.
fn check_state_file<T: MetadataRead>(tables: &T, job: &Job, spec: &Spec) -> Result<()> {
    let Some(path) = &spec.actor else { return Ok(()) };
    for other in read::active(tables, JobId(0), limits::JOBS_MAX as usize)? {
        let runs_beside =
            other.submitter.uid == job.submitter.uid && !other.cancel && !job.after.contains(&other.id);
        // Only actors have an inbox, and parsing every job would be slow.
        if runs_beside
            && crate::read::dentry(tables, other.dir, INBOX)?.is_some()
            && read::spec(tables, &other).is_ok_and(|other| other.actor.as_ref() == Some(path))
        {
            let why = format!("actor: job {} uses this state file; cancel that job first", other.id.0);
            return Err(Error::new(Kind::Invalid, why));
        }
    }
    Ok(())
}

/// Checks that a new job may replace its predecessors, and links their messages and replies into its directory.
pub(super) fn inherit_messages<T: MetadataRead>(txn: &mut Txn<'_, T>, job: &Job, spec: &Spec) -> Result<()> {
    check_state_file(&txn.tables, job, spec)?;
    let Some(&newest) = job.after.last().filter(|_| spec.is_replaceable()) else { return Ok(()) };
    let refused = |id: u64, why: &str| Error::new(Kind::Invalid, format!("cannot replace job {id}: {why}"));
    for &id in &job.after {
        let old = read::spec(&txn.tables, &read::job(&txn.tables, id)?)?;
        if !old.is_replaceable() || old.actor != spec.actor {
            return Err(refused(id.0, "it must be an actor with `replace` and the same state file"));
        }
        if old.readers != spec.readers {
            return Err(refused(
                id.0,
                "it must have the same `readers`, because both jobs share their messages",
            ));
        }
    }
    let dir = read::job(&txn.tables, newest)?.dir;
    for name in [INBOX, &b"stdout"[..]] {
        let file =
            crate::read::dentry(&txn.tables, dir, name)?.map(|dentry| txn.inode(dentry.ino)).transpose()?;
        let file = file
            .filter(|file| file.attr.kind == FileKind::File && file.attr.uid == job.submitter.uid)
            .ok_or_else(|| refused(newest.0, "its inbox or stdout has been removed or replaced"))?;
        tree::unlink_and_reap(txn, job.dir, name)?;
        // Each directory entry needs its own sequence number.
        txn.state.seq.0 += 1;
        namespace::link(txn, file.attr.ino, job.dir, name)?;
    }
    Ok(())
}
