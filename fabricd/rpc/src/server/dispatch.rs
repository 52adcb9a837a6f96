//! Dispatches a mount's requests to its session on the server.

use std::fs::File;

use kos_types::fabric::{
    DirOpReply, Files as _, Jobs as _, Locks as _, SealedCacheAccess as _, Stripes as _,
};
use kos_types::limits::LIST_ENTRIES_MAX;
use kos_types::{Access, Error, Fabric as _, Ino, Kind, Op, Reply, Result, StripeId};

use crate::limits::{DATA_BYTES_MAX, FRAME_DEADLINE};
use crate::protocol::message::{DeferredBatch, MountRequest, MountResponse, RepeatedCreate};
use crate::protocol::message::{encode, synced_file, to_wire};
use crate::server::backend::{ClientSession, RpcBackend};

/// Executes one request. `data` holds the request's payload and receives the response's payload. `cached_file`
/// receives a file descriptor to pass to the client, if any.
pub(crate) fn dispatch_request<H: RpcBackend>(
    host: &H,
    session: &H::Session,
    request: MountRequest,
    data: &mut Vec<u8>,
    cached_file: &mut Option<File>,
) -> Result<MountResponse> {
    let (done, reply) = (|()| MountResponse::Done, MountResponse::Reply);
    Ok(match request {
        MountRequest::Propose { seq, answered, op } => reply(session.propose_numbered(seq, answered, op)?),
        MountRequest::ProposeIn { seq, answered, op, dir, opens } => {
            dir_op_response(session, session.propose_numbered(seq, answered, op)?, dir, opens)
        }
        MountRequest::ProposeAll { seq, answered, ops, sync } => batch(session, (seq, answered), ops, sync)?,
        MountRequest::ReserveInodes => reserve_inodes(session)?,
        MountRequest::ProposeDeferred(batch) => deferred_batch(session, batch)?,
        MountRequest::RepeatCreate(repeated, opens) => repeat_create(session, *repeated, opens)?,
        MountRequest::ListSealed { dir, after, with_data } => {
            MountResponse::SealedPage(session.list_sealed(dir, after, with_data)?)
        }
        MountRequest::Empty | MountRequest::Settle { .. } => MountResponse::Done,
        MountRequest::OpenWriter(ino) => MountResponse::Opened(session.open_writer(ino)?, None),
        MountRequest::Progress => acknowledge(|| session.record_progress()),
        MountRequest::CacheOpens(opens) => acknowledge(|| session.record_cache_opens(&opens)),
        MountRequest::Lookup(parent, name) => MountResponse::Attr(session.lookup(parent, &name)?),
        MountRequest::Attr(ino) => MountResponse::Attr(session.attr(ino)?),
        MountRequest::Parent(dir) => MountResponse::Ino(session.parent(dir)?),
        MountRequest::List { dir, after, max } => list(session, dir, after, max)?,
        MountRequest::Readlink(ino) => MountResponse::Bytes(session.readlink(ino)?),
        MountRequest::Xattr(ino, name) => MountResponse::Bytes(session.xattr(ino, &name)?),
        MountRequest::Xattrs(ino) => MountResponse::Names(session.xattrs(ino)?),
        MountRequest::Policy(ino) => MountResponse::Policy(session.policy(ino)?),
        MountRequest::Sharing(ino) => MountResponse::Sharing(session.sharing(ino)?),
        MountRequest::Extents { ino, off, len } => MountResponse::Extents(session.extents(ino, off, len)?),
        MountRequest::WriteStripe(policy) => MountResponse::Stripe(session.write_stripe(policy, data)?),
        MountRequest::AssignStripe(policy) | MountRequest::AssignSmallStripe(policy) => {
            MountResponse::StripeLocations(session.assign_stripe(policy)?)
        }
        MountRequest::ConfirmStripe { stripe, len } => session.confirm_stripe(stripe, len).map(done)?,
        MountRequest::DropStripe(stripe) => acknowledge(|| session.drop_stripe(stripe)),
        MountRequest::FindStripe(stripe) => MountResponse::StripeLocations(session.find_stripe(stripe)?),
        MountRequest::ReadStripe { stripe, at, len } => read_stripe(session, stripe, (at, len), data)?,
        MountRequest::Reserve { ino, bytes, grows } => session.reserve(ino, bytes, grows).map(done)?,
        MountRequest::Release { ino, bytes } => acknowledge(|| session.release(ino, bytes)),
        MountRequest::Leases => return Err(Error::new(Kind::Invalid, "leases need their own connection")),
        MountRequest::BeginRestart(crashed) => session.begin_restart(crashed).map(done)?,
        MountRequest::EndRestart(crashed) => session.end_restart(crashed).map(done)?,
        MountRequest::EmptyDir(dir, user, progress) => {
            MountResponse::TreeRemoval(session.empty_dir(dir, &user, progress)?)
        }
        MountRequest::FlushMounts => session.flush_mounts().map(done)?,
        MountRequest::Sync => session.sync().map(done)?,
        MountRequest::SyncInode(ino) => session.sync_inode(ino).map(done)?,
        MountRequest::SlowFiles(files) => session.report_slow_files(&files).map(done)?,
        MountRequest::ClusterIds => MountResponse::Bytes(encode(&host.cluster_ids())?),
        MountRequest::ClusterVersion => MountResponse::Count(session.cluster_version().into()),
        MountRequest::Upstream(request) => MountResponse::Upstream(session.upstream(request)?),
        MountRequest::Usage => MountResponse::Usage(session.usage()?),
        MountRequest::Open(ino, access, times) => open_repeatedly(session, ino, access, times)?,
        MountRequest::Close(ino, access) => acknowledge(|| session.close(ino, access)),
        MountRequest::PrefetchSealed(ino) => acknowledge(|| session.prefetch_sealed(ino)),
        MountRequest::BorrowCached(ino) => borrow_cached(session, ino, cached_file),
        MountRequest::ReturnCached(ino) => acknowledge(|| session.return_cached(ino)),
        MountRequest::Snapshots => MountResponse::Snapshots(session.snapshots()?),
        MountRequest::Job(id) => MountResponse::Job(session.job(id)?),
        MountRequest::JobSpec(id) => MountResponse::Bytes(session.job_spec(id)?),
        MountRequest::JobTasks(id, at, max) => {
            MountResponse::JobTasks(session.job_tasks(id, at, page(max))?)
        }
        MountRequest::JobWhy(id) => MountResponse::Bytes(session.job_why(id)?.into_bytes()),
        MountRequest::JobOf(dir) => MountResponse::JobOf(session.job_of(dir)?),
        MountRequest::JobsChanged { seen, wait } => {
            MountResponse::Count(session.jobs_changed(seen, wait.min(FRAME_DEADLINE))?)
        }
        MountRequest::TestLock(ino, lock) => MountResponse::Lock(session.test_lock(ino, &lock)?),
        MountRequest::SetLock(ino, lock, wait) => {
            MountResponse::LockOutcome(session.set_lock(ino, &lock, wait)?)
        }
        MountRequest::RestoreLock(ino, lock) => MountResponse::LockOutcome(session.restore_lock(ino, &lock)?),
        MountRequest::Version(version) => acknowledge(|| session.set_client_version(version)),
        MountRequest::ReclaimLocks(fenced, locks) => {
            MountResponse::Allowed(session.reclaim_locks_of(fenced, &locks)?)
        }
        MountRequest::UnchangedSince(fenced, ino) => {
            MountResponse::Allowed(session.is_unchanged_since(fenced, ino)?)
        }
        MountRequest::OutcomeOfFenced(fenced, seq) => {
            session.outcome_of_fenced(fenced, seq)?.map_or(MountResponse::Done, MountResponse::Reply)
        }
        MountRequest::ReportLoss(ino, reason) => {
            MountResponse::Bytes(session.report_loss(ino, &reason).unwrap_or_default().into_bytes())
        }
        MountRequest::CancelLock(request) => session.cancel_lock(request).map(done)?,
        MountRequest::LocksChanged { seen, wait } => {
            MountResponse::Count(session.locks_changed(seen, wait.min(FRAME_DEADLINE))?)
        }
        MountRequest::Leave => acknowledge(|| session.leave()),
        MountRequest::ControlFiles => control_files(host, session),
        MountRequest::Control(path) => MountResponse::Bytes(require_member(session, host)?.control(&path)?),
        MountRequest::WriteControl(path, bytes) => {
            require_member(session, host)?.write_control(&path, &bytes).map(done)?
        }
    })
}

/// Returns how many entries to send in one page of a listing: the requested number, capped at the server's
/// limit.
fn page(max: u32) -> usize {
    (max as usize).min(LIST_ENTRIES_MAX)
}

/// Runs a request that cannot fail and returns no value.
fn acknowledge(run: impl FnOnce()) -> MountResponse {
    run();
    MountResponse::Done
}

/// Applies a batch of changes, and then syncs the metadata log if the client asked for that.
fn batch(
    session: &impl ClientSession,
    (seq, answered): (u64, u64),
    ops: Vec<Op>,
    sync: bool,
) -> Result<MountResponse> {
    let file = synced_file(&ops);
    let replies = session.propose_all_numbered(answered, (seq..=u64::MAX).zip(ops).collect())?;
    let synced = if sync { session.sync_inode(file) } else { Ok(()) };
    Ok(MountResponse::Replies(replies.into_iter().map(to_wire).collect(), to_wire(synced)))
}

fn reserve_inodes(session: &impl ClientSession) -> Result<MountResponse> {
    session.reserve_inodes().map(|(first, offer)| MountResponse::ReservedInodes(first, offer))
}

fn deferred_batch(session: &impl ClientSession, batch: DeferredBatch) -> Result<MountResponse> {
    let DeferredBatch { seqs, answered, ops, mut opens, sync, .. } = batch;
    if seqs.len() != ops.len() {
        return Err(Error::new(Kind::Invalid, "each change needs one sequence number"));
    }
    if batch.session != session.claim().session {
        return Err(Error::new(Kind::Fenced, "the files were created in an earlier session"));
    }
    let file = synced_file(&ops);
    let replies = session.propose_all_numbered(answered, seqs.into_iter().zip(ops).collect())?;
    opens.retain(|&(ino, access)| session.open(ino, access).is_ok());
    let synced = to_wire(if sync { session.sync_inode(file) } else { Ok(()) });
    Ok(MountResponse::Deferred { replies: replies.into_iter().map(to_wire).collect(), synced, opened: opens })
}

fn repeat_create(
    session: &impl ClientSession,
    repeated: RepeatedCreate,
    opens: Vec<Access>,
) -> Result<MountResponse> {
    let attr = session.repeat_create(repeated)?;
    let opens = opens.into_iter().map(|access| (attr.ino, access));
    let opened = opens.filter(|&(ino, access)| session.open(ino, access).is_ok()).collect();
    Ok(MountResponse::Deferred { replies: vec![Ok(Reply::Attr(attr))], synced: Ok(()), opened })
}

fn control_files<H: RpcBackend>(host: &H, session: &H::Session) -> MountResponse {
    MountResponse::ControlFiles(if session.is_guest() { Vec::new() } else { host.control_files() })
}

fn list(session: &impl ClientSession, dir: Ino, after: u64, max: u32) -> Result<MountResponse> {
    session.list(dir, after, page(max)).map(MountResponse::Entries)
}

fn borrow_cached(session: &impl ClientSession, ino: Ino, cached_file: &mut Option<File>) -> MountResponse {
    *cached_file = session.borrow_cached(ino);
    let seal = if cached_file.is_none() { session.local_cache_seal(ino) } else { None };
    seal.map_or_else(|| MountResponse::CachedFile(cached_file.is_some()), MountResponse::LocalCache)
}

fn read_stripe(
    session: &impl ClientSession,
    stripe: StripeId,
    (at, len): (u64, u32),
    data: &mut Vec<u8>,
) -> Result<MountResponse> {
    let len = len as usize;
    if len > DATA_BYTES_MAX {
        return Err(Error::new(Kind::Invalid, "read: longer than a stripe"));
    }
    data.resize(len, 0);
    session.read_stripe(stripe, at, data)?;
    Ok(MountResponse::Data)
}

/// Guards access to the control files, which expose and control the whole cluster. Returns an error if the
/// client is a guest (a machine with restricted access). Otherwise returns the backend.
fn require_member<'a, H: RpcBackend>(session: &H::Session, host: &'a H) -> Result<&'a H> {
    if session.is_guest() {
        return Err(Error::new(Kind::NotPermitted, "guests cannot access control files"));
    }
    Ok(host)
}

/// Builds the response to a directory operation that has been applied. Adds the directory's attributes, and
/// opens the created file if the client asked for that.
///
/// If either step fails, its result is left out. The client then sends a separate request for it, and gets
/// the error that way.
fn dir_op_response(
    session: &impl ClientSession,
    reply: Reply,
    dir: Ino,
    opens: Option<Access>,
) -> MountResponse {
    let opened = match (&reply, opens) {
        (Reply::Attr(created), Some(access)) => session.open(created.ino, access).ok(),
        _ => None,
    };
    MountResponse::DirOp(Box::new(DirOpReply { reply, dir: session.attr(dir).ok(), opened }))
}

fn open_repeatedly(
    session: &impl ClientSession,
    ino: Ino,
    access: Access,
    times: u32,
) -> Result<MountResponse> {
    let mut attr = session.open(ino, access)?;
    for _ in 1..times {
        attr = session.open(ino, access)?;
    }
    let seal = if attr.sealed && access == Access::Read { session.seal(ino) } else { None };
    Ok(MountResponse::Opened(attr, seal))
}
