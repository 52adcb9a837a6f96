//! Dispatches a mount's requests to its session on the server.

use std::fs::File;

use kos_types::fabric::{Changed, Copies as _, Files as _, Jobs as _, Locks as _, Stripes as _};
use kos_types::limits::LIST_ENTRIES_MAX;
use kos_types::{Access, Error, Fabric as _, Ino, Kind, Reply, Result, StripeId};

use crate::host::{Host, Numbered};
use crate::limits::{DATA_BYTES_MAX, FRAME_DEADLINE};
use crate::message::{Answer, Request};

/// Executes one request. `data` holds the request's payload and receives the response's payload. `copy`
/// receives a file descriptor to pass to the client, if any.
pub(crate) fn answer<H: Host>(
    host: &H,
    session: &H::Session,
    request: Request,
    data: &mut Vec<u8>,
    copy: &mut Option<File>,
) -> Result<Answer> {
    Ok(match request {
        Request::Propose { seq, answered, op } => Answer::Reply(session.propose_numbered(seq, answered, op)?),
        Request::ProposeIn { seq, answered, op, dir, opens } => {
            changed(session, session.propose_numbered(seq, answered, op)?, dir, opens)
        }
        Request::Lookup(parent, name) => Answer::Attr(session.lookup(parent, &name)?),
        Request::Attr(ino) => Answer::Attr(session.attr(ino)?),
        Request::Parent(dir) => Answer::Ino(session.parent(dir)?),
        Request::List { dir, after, max } => {
            Answer::Entries(session.list(dir, after, (max as usize).min(LIST_ENTRIES_MAX))?)
        }
        Request::Readlink(ino) => Answer::Bytes(session.readlink(ino)?),
        Request::Xattr(ino, name) => Answer::Bytes(session.xattr(ino, &name)?),
        Request::Xattrs(ino) => Answer::Names(session.xattrs(ino)?),
        Request::Policy(ino) => Answer::Policy(session.policy(ino)?),
        Request::Sharing(ino) => Answer::Sharing(session.sharing(ino)?),
        Request::Extents { ino, off, len } => Answer::Extents(session.extents(ino, off, len)?),
        Request::WriteStripe(policy) => Answer::Stripe(session.write_stripe(policy, data)?),
        Request::AssignStripe(policy) => Answer::Scattered(session.assign_stripe(policy)?),
        Request::KeepStripe { stripe, len } => session.keep_stripe(stripe, len).map(|()| Answer::Done)?,
        Request::DropStripe(stripe) => {
            session.drop_stripe(stripe);
            Answer::Done
        }
        Request::FindStripe(stripe) => Answer::Scattered(session.find_stripe(stripe)?),
        Request::ReadStripe { stripe, at, len } => read_stripe(session, stripe, (at, len as usize), data)?,
        Request::Reserve { ino, bytes, grows } => {
            session.reserve(ino, bytes, grows).map(|()| Answer::Done)?
        }
        Request::Release { ino, bytes } => {
            session.release(ino, bytes);
            Answer::Done
        }
        Request::Leases => return Err(Error::new(Kind::Invalid, "lease requests need their own connection")),
        Request::Sync => session.sync().map(|()| Answer::Done)?,
        Request::Usage => Answer::Usage(session.usage()?),
        Request::Open(ino, access, times) => opened(session, ino, access, times)?,
        Request::Close(ino, access) => {
            session.close(ino, access);
            Answer::Done
        }
        Request::WantCopy(ino) => {
            session.want_copy(ino);
            Answer::Done
        }
        Request::LendCopy(ino) => {
            *copy = session.lend_copy(ino);
            let near = if copy.is_none() { session.near(ino) } else { None };
            near.map_or_else(|| Answer::Copy(copy.is_some()), Answer::Near)
        }
        Request::ReturnCopy(ino) => {
            session.return_copy(ino);
            Answer::Done
        }
        Request::Snapshots => Answer::Snapshots(session.snapshots()?),
        Request::Job(id) => Answer::Job(session.job(id)?),
        Request::JobSpec(id) => Answer::Bytes(session.job_spec(id)?),
        Request::JobTasks(id, from, max) => {
            Answer::JobTasks(session.job_tasks(id, from, (max as usize).min(LIST_ENTRIES_MAX))?)
        }
        Request::JobWhy(id) => Answer::Bytes(session.job_why(id)?.into_bytes()),
        Request::JobOf(dir) => Answer::JobOf(session.job_of(dir)?),
        Request::JobsChanged { seen, wait } => {
            Answer::Count(session.jobs_changed(seen, wait.min(FRAME_DEADLINE))?)
        }
        Request::TestLock(ino, lock) => Answer::Lock(session.test_lock(ino, &lock)?),
        Request::SetLock(ino, lock, wait) => Answer::LockSet(session.set_lock(ino, &lock, wait)?),
        Request::KeepLock(ino, lock) => Answer::LockSet(session.keep_lock(ino, &lock)?),
        Request::Version(version) => {
            session.speaks(version);
            Answer::Done
        }
        Request::ReclaimLocks(fenced, locks) => Answer::Allowed(session.reclaim_locks_of(fenced, &locks)?),
        Request::UnchangedSince(fenced, ino) => Answer::Allowed(session.is_unchanged_since(fenced, ino)?),
        Request::OutcomeOfFenced(fenced, seq) => {
            session.outcome_of_fenced(fenced, seq)?.map_or(Answer::Done, Answer::Reply)
        }
        Request::ReportLoss(ino, reason) => {
            Answer::Bytes(session.report_loss(ino, &reason).unwrap_or_default().into_bytes())
        }
        Request::CancelLock(request) => session.cancel_lock(request).map(|()| Answer::Done)?,
        Request::LocksChanged { seen, wait } => {
            Answer::Count(session.locks_changed(seen, wait.min(FRAME_DEADLINE))?)
        }
        Request::Leave => {
            session.leave();
            Answer::Done
        }
        Request::ControlFiles if session.is_guest() => Answer::ControlFiles(Vec::new()),
        Request::ControlFiles => Answer::ControlFiles(host.control_files()),
        Request::Control(path) => Answer::Bytes(for_members(session, host)?.control(&path)?),
        Request::WriteControl(path, bytes) => {
            for_members(session, host)?.write_control(&path, &bytes).map(|()| Answer::Done)?
        }
    })
}

fn read_stripe(
    session: &impl Numbered,
    stripe: StripeId,
    (at, len): (u64, usize),
    data: &mut Vec<u8>,
) -> Result<Answer> {
    if len > DATA_BYTES_MAX {
        return Err(Error::new(Kind::Invalid, "read: longer than a stripe"));
    }
    data.resize(len, 0);
    session.read_stripe(stripe, at, data)?;
    Ok(Answer::Data)
}

/// Returns `host` unless the client is a guest. Guests may not use control files, which expose and control
/// the whole cluster.
fn for_members<'a, H: Host>(session: &H::Session, host: &'a H) -> Result<&'a H> {
    if session.is_guest() {
        return Err(Error::new(Kind::NotPermitted, "guests cannot access control files"));
    }
    Ok(host)
}

/// Adds the directory's attributes and the requested open to the reply of an applied operation. Errors in
/// these extras are ignored: the client then requests them separately and sees the error.
fn changed(session: &impl Numbered, reply: Reply, dir: Ino, opens: Option<Access>) -> Answer {
    let opened = match (&reply, opens) {
        (Reply::Attr(made), Some(access)) => session.open(made.ino, access).ok(),
        _ => None,
    };
    Answer::Changed(Box::new(Changed { reply, dir: session.attr(dir).ok(), opened }))
}

fn opened(session: &impl Numbered, ino: Ino, access: Access, times: u32) -> Result<Answer> {
    let mut attr = session.open(ino, access)?;
    for _ in 1..times {
        attr = session.open(ino, access)?;
    }
    let seal = if attr.sealed && access == Access::Read { session.seal(ino) } else { None };
    Ok(Answer::Opened(attr, seal))
}
