//! Decides what to blame if the daemon crashes while it applies a command. See [`kos_types::crash_guard`].

use kos_core::{MetadataRead, read};
use kos_store::fault;
use kos_types::crash_guard::{self, CrashGuard, Suspect};
use kos_types::{JobOp, Op, Result};

use crate::events::EventLog;

/// Blames a crash on `op` until the guard is dropped. Fails if `op` has crashed a daemon before.
///
/// One thread applies the commands of many callers, so the caller's own guard would blame the wrong request.
pub(crate) fn guard_command(
    tables: &impl MetadataRead,
    op: &Op,
    events: &EventLog,
) -> Result<Option<CrashGuard>> {
    let suspect = match op {
        // These commands parse the stored job file.
        Op::Job(JobOp::Ready(id) | JobOp::Cancel(id) | JobOp::Start { id, .. } | JobOp::End { id, .. }) => {
            return Ok(Some(crash_guard::enter(Suspect::job(*id))));
        }
        // The environment is left out, so that a script cannot resubmit the same file.
        Op::Job(JobOp::Submit { submitter, text, .. }) => Suspect::request(&(submitter.uid, text)),
        // The inline data is left out, because hashing it would slow down every small write.
        Op::Commit { ino, extents, size_min, mtime, .. } => {
            Suspect::request(&(ino, extents, size_min, mtime))
        }
        Op::Job(JobOp::Policy(text) | JobOp::Quotas(text)) | Op::ScheduleSnapshots { rules: text } => {
            Suspect::request(text)
        }
        // The server cannot work without its own commands.
        _ if op.effects().is_internal => {
            crash_guard::blame_nobody();
            return Ok(None);
        }
        _ => Suspect::request(op),
    };
    suspect.check().inspect_err(|e| events.add("crash", &format!("{}: {e}", describe(tables, op))))?;
    let guard = crash_guard::enter(suspect);
    if let Op::Job(JobOp::Submit { file_name: name, .. }) | Op::Create { name, .. } = op {
        fault::overflow_stack_for(fault::CRASH_IN_COMMAND, name);
    }
    Ok(Some(guard))
}

fn describe(tables: &impl MetadataRead, op: &Op) -> String {
    match op {
        Op::Job(JobOp::Submit { submitter, file_name, .. }) => {
            format!("the job file {:?} of user {}", String::from_utf8_lossy(file_name), submitter.uid)
        }
        Op::Create { cred, .. } | Op::CreateUnnamed { cred, .. } => {
            format!("a new file of user {}", cred.uid)
        }
        Op::CreateDeferred(create) => format!("a new file of user {}", create.owner.uid),
        _ => match op.effects().inodes[0].and_then(|ino| read::inode(tables, ino).ok()) {
            Some(inode) => {
                format!("a change to inode {}, which user {} owns", inode.attr.ino.0, inode.attr.uid)
            }
            None => "a change to a job, a snapshot or the settings".to_owned(),
        },
    }
}
