//! Creates files without waiting for the leader, and sends them later.
//!
//! A deferred create normally travels with its file's first commit. It is sent earlier if another request
//! depends on it, if a lease is recalled, or after [`DELAY`]. It keeps its sequence number in all attempts, so the
//! leader applies it once. The design is in docs/design/leases.md.

use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Condvar, Mutex, MutexGuard, PoisonError, Weak};
use std::time::{Duration, Instant, UNIX_EPOCH};

use kos_types::fabric::{DeferredScope, DirOpReply};
use kos_types::limits::RESERVED_INODES;
use kos_types::{
    Access, Attr, Cred, DeferredCreate, Error, FileKind, Ino, Kind, Op, Reply, Result, Time, lock,
};

use super::deferred_queue::{
    DeferredFile, DeferredQueue, DeferredRecord, FILE_OPS_MAX, SendState, flushed_file,
};
use super::shared_cache::now;
use super::{Client, unexpected};
use crate::limits::{CREATE_CREDIT_BYTES, RESPONSE_DEADLINE};
use crate::protocol::message::{
    DeferredBatch, MountRequest, MountResponse, RepeatedCreate, SessionClaim, decode, encode, from_wire,
};

/// The longest time for which a file waits in the queue.
const DELAY: Duration = Duration::from_millis(10);
/// How often a waiting thread checks whether it should give up.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
const SETGID: u32 = 0o2000;

/// The result of each change in a batch, and the result of the sync.
type BatchOutcome = (Vec<Result<Reply>>, Result<()>);

#[derive(Default)]
pub(super) struct DeferredCreates {
    queue: Mutex<DeferredQueue>,
    /// Whether any file is queued. Most requests need only this, and not the lock.
    has_files: AtomicBool,
    /// Notified when a file is queued, and when a request ends.
    changed: Condvar,
    /// Held while refused files are being reported.
    reporting: Mutex<()>,
}

/// Whether a change that failed with this error may have been applied, or may succeed later.
fn is_temporary(error: &Error) -> bool {
    matches!(error.kind(), Kind::Io | Kind::TimedOut | Kind::Busy | Kind::Fenced)
}

/// Returns the current time, or a time just after `earlier` if this machine's clock is behind.
fn time_after(earlier: Time) -> Time {
    let earlier = Duration::new(earlier.secs.try_into().unwrap_or(0), earlier.nanos);
    let time = UNIX_EPOCH.elapsed().unwrap_or_default().max(earlier + Duration::from_nanos(1));
    Time { secs: time.as_secs().cast_signed(), nanos: time.subsec_nanos() }
}

impl Client {
    pub(super) fn deferred(&self) -> MutexGuard<'_, DeferredQueue> {
        lock(&self.deferred.queue)
    }

    /// Returns the queue unless it has no files.
    pub(super) fn queued(&self) -> Option<MutexGuard<'_, DeferredQueue>> {
        self.deferred.has_files.load(Ordering::SeqCst).then(|| self.deferred())
    }

    pub(super) fn is_queued(&self, ino: Ino) -> bool {
        self.queued().is_some_and(|mut queue| queue.find(ino).is_some())
    }

    fn await_deferred<'a>(&self, queue: MutexGuard<'a, DeferredQueue>) -> MutexGuard<'a, DeferredQueue> {
        self.deferred.changed.wait_timeout(queue, POLL_INTERVAL).unwrap_or_else(PoisonError::into_inner).0
    }

    fn save_record(&self, record: &DeferredRecord) -> Option<Box<dyn Send>> {
        self.journal.get()?.save_deferred(&encode(record).ok()?)
    }

    pub(super) fn queue_create(&self, op: &Op, dir: &Attr, is_exclusive: bool) -> Result<Option<DirOpReply>> {
        let &Op::Create {
            parent,
            ref name,
            kind: kind @ (FileKind::File | FileKind::Dir),
            mode,
            umask,
            cred,
            ..
        } = op
        else {
            return Ok(None);
        };
        let Some(settings) =
            self.metadata_cache.read(|cache, now| cache.settings_for_create(now, parent, cred.uid))
        else {
            return Ok(None);
        };
        let (is_dir, is_buffered) =
            (kind == FileKind::Dir, settings.deferral.is_some_and(|deferral| deferral.is_buffered));
        // Programs use exclusive creates as locks, and a deferred create can succeed on two mounts.
        if is_exclusive && !is_buffered {
            return Ok(None);
        }
        if !self.deferred().has_room_for(FILE_OPS_MAX) {
            self.send_files(&DeferredFile::is_ordered, (&[], false), self.options.timeout)?;
        }
        if !self.deferred().has_room_for(FILE_OPS_MAX) {
            self.send_scope(DeferredScope::All)?;
        }
        let Some((claim, ino)) = self.next_inode(is_dir) else { return Ok(None) };
        let (seq, _) = self.begin_numbers(FILE_OPS_MAX);
        if let Some(earlier) = self.begin_once(seq, op).transpose() {
            self.end_numbers(seq);
            return earlier.map(|reply| Some(reply.into()));
        }
        let owner = Cred { gid: if dir.mode & SETGID == 0 { cred.gid } else { dir.gid }, ..cred };
        let (name, mode, time) = (name.clone(), mode & 0o7777 & !umask, time_after(dir.ctime));
        let mode = mode | if is_dir { dir.mode & SETGID } else { 0 };
        let record = DeferredRecord {
            claim,
            seq,
            create: DeferredCreate { parent, name, ino, mode, owner, time, repeats: None, is_dir },
            contents: Vec::new(),
            sharing: settings.sharing,
            policy: settings.policy,
            is_buffered,
        };
        let (attr, mut queue) = (record.attr(), self.deferred());
        let Some(saved) =
            (queue.has_room_for(1) && queue.refused.is_empty()).then(|| self.save_record(&record)).flatten()
        else {
            self.end_numbers(seq);
            return Ok(None);
        };
        self.deferred.has_files.store(true, Ordering::SeqCst);
        queue.files.push(DeferredFile {
            record,
            saved,
            opens: if is_dir { Vec::new() } else { vec![Access::Write] },
            was_closed: false,
            state: SendState::Unsent,
            since: now(),
        });
        self.deferred.changed.notify_all();
        drop(queue);
        self.metadata_cache.read(|cache, _| cache.spend_credit(CREATE_CREDIT_BYTES));
        if is_dir {
            self.metadata_cache.with(|cache, _| cache.inherit_deferral(parent, ino));
        }
        let dir = Some(Attr {
            mtime: time,
            ctime: time,
            nlink: dir.nlink.saturating_add(is_dir.into()),
            ..dir.clone()
        });
        Ok(Some(DirOpReply { reply: Reply::Attr(attr.clone()), dir, opened: (!is_dir).then_some(attr) }))
    }

    /// Takes a reserved inode number. After a failure the caller sends an ordinary create, which reports the error.
    fn next_inode(&self, is_dir: bool) -> Option<(SessionClaim, Ino)> {
        let session = self.session().ok().filter(|(claim, _)| self.is_leased(*claim))?;
        // The highest numbers come with the leases that a directory needs.
        let next = if is_dir { Range::next_back } else { Range::next };
        let take = || next(&mut self.deferred().reserved.as_mut().filter(|(of, _)| *of == session)?.1);
        let reserve = || {
            let Ok(MountResponse::ReservedInodes(Ino(first), offer)) =
                self.call_once(&MountRequest::ReserveInodes)
            else {
                return None;
            };
            if let Some((handler, offer)) = self.lease_handler.get().and_then(Weak::upgrade).zip(offer) {
                handler.offered(offer);
            }
            self.deferred().reserved = Some((session, first..first + RESERVED_INODES));
            take()
        };
        take().or_else(reserve).map(|number| (session.0, Ino(number)))
    }

    pub(super) fn is_leased(&self, claim: SessionClaim) -> bool {
        *lock(&self.leased_session) == Some(claim.session)
    }

    /// Handles the flush of a queued file: queues `ops` too, or sends them with the create. Returns `None` if the
    /// caller must send them.
    pub(super) fn flush_deferred(&self, ops: &[Op], sync: bool) -> Option<BatchOutcome> {
        let (ino, mut queue) = (flushed_file(ops)?, self.queued()?);
        queue.find(ino)?;
        if let Some(file) = queue.accepting(ops).filter(|_| !sync) {
            let mut record = DeferredRecord { contents: ops.to_vec(), ..file.record.clone() };
            if let [Op::Commit { may_exceed_quota, .. }, ..] = &mut record.contents[..] {
                // A quota that is set or filled from now on must not take back a successful close.
                *may_exceed_quota = true;
            }
            if let Some(saved) = self.save_record(&record) {
                (file.record, file.saved) = (record, saved);
                return Some((vec![Ok(Reply::Attr(file.record.attr())); ops.len()], Ok(())));
            }
        }
        drop(queue);
        let sent =
            self.send_files(&|file| file.is_in(DeferredScope::Inode(ino)), (ops, sync), self.options.timeout);
        sent.unwrap_or_else(|e| Some((vec![Err(e.clone()); ops.len()], Err(e))))
    }

    pub(super) fn send_scope(&self, scope: DeferredScope) -> Result<()> {
        if let DeferredScope::Closed(ino) = scope
            && let Some(mut queue) = self.queued()
            && let Some(file) = queue.find(ino)
        {
            file.was_closed = true;
        }
        self.send_files(&|file| file.is_in(scope), (&[], false), self.options.timeout).map(drop)
    }

    /// Sends the files that `request` depends on.
    pub(super) fn send_preceding(&self, request: &MountRequest, timeout: Duration) -> Result<()> {
        self.send_files(&|file| file.precedes(request), (&[], false), timeout).map(drop)
    }

    /// Waits briefly for a file to become overdue, and sends it. A background thread calls this in a loop.
    pub(crate) fn send_overdue(&self) -> Result<()> {
        let queue = self.deferred();
        let queue = if queue.files.is_empty() { self.await_deferred(queue) } else { queue };
        let Some(since) = queue.files.first().map(|file| file.since) else { return Ok(()) };
        drop(queue);
        let age = |since| Duration::from_micros(now() - since);
        std::thread::sleep(DELAY.saturating_sub(age(since)));
        let due = now().saturating_sub(DELAY.as_micros() as u64);
        self.send_files(&|file| file.since <= due, (&[], false), Duration::ZERO).map(drop)
    }

    /// Marks the selected files as in flight, once no other thread is sending any of them. Returns their records and
    /// opens.
    fn claim_files(
        &self,
        is_needed: &dyn Fn(&DeferredFile) -> bool,
        timeout: Duration,
    ) -> Result<Vec<(DeferredRecord, Vec<Access>)>> {
        let Some(mut queue) = self.queued() else { return Ok(Vec::new()) };
        let started = Instant::now();
        while queue.select(is_needed).iter().any(|file| file.state == SendState::InFlight) {
            if started.elapsed() > timeout + RESPONSE_DEADLINE || self.should_give_up() {
                return Err(Error::new(Kind::Io, "the leader has not confirmed a new file"));
            }
            queue = self.await_deferred(queue);
        }
        let claim = |file: &mut DeferredFile| {
            file.state = SendState::InFlight;
            (file.record.clone(), file.opens.clone())
        };
        Ok(queue.select(is_needed).into_iter().map(claim).collect())
    }

    /// Sends the selected files, followed by the changes in `flush`, whose outcome it returns. Sends nothing and
    /// returns `None` if no file is selected.
    fn send_files(
        &self,
        is_needed: &dyn Fn(&DeferredFile) -> bool,
        (flush, sync): (&[Op], bool),
        timeout: Duration,
    ) -> Result<Option<BatchOutcome>> {
        let files = self.claim_files(is_needed, timeout)?;
        let Some(claim) = files.first().map(|(record, _)| record.claim) else { return Ok(None) };
        let opens = files
            .iter()
            .flat_map(|(record, opens)| opens.iter().map(|&access| (record.create.ino, access)))
            .collect();
        let response = self.with_numbers(flush.len().max(1), |seq, answered| {
            if !self.is_leased(claim) {
                return Err(Error::new(Kind::Fenced, "new files are waiting for the next session"));
            }
            let queued = files.iter().flat_map(|(record, _)| record.numbered_ops());
            let (seqs, ops) = queued.chain((seq..).zip(flush.to_vec())).unzip();
            let batch = DeferredBatch { session: claim.session, seqs, answered, ops, opens, sync };
            self.send_change_within(&MountRequest::ProposeDeferred(batch), None, timeout)
        });
        let count = files.iter().map(|(record, _)| 1 + record.contents.len()).sum::<usize>() + flush.len();
        let ((mut replies, synced), opened) = unpack(response, count);
        let mut settled = Ok(());
        for (record, _) in files {
            let outcome = replies.drain(..=record.contents.len()).try_for_each(|reply| reply.map(drop));
            settled = self.settle_file(record.create.ino, outcome, &opened).and(settled);
        }
        settled.map(|()| Some((replies, synced)))
    }

    /// Ends the attempt to send one file. `opened` lists the opens that the leader has registered. Fails if the file
    /// stays queued.
    fn settle_file(&self, ino: Ino, outcome: Result<()>, opened: &[(Ino, Access)]) -> Result<()> {
        let mut unused: Vec<_> = opened.iter().copied().filter(|open| open.0 == ino).collect();
        let mut queue = self.deferred();
        let retry = outcome.clone().err().filter(is_temporary);
        if retry.is_some() {
            queue.find(ino).into_iter().for_each(|file| file.state = SendState::Unconfirmed);
        } else if let Some(at) = queue.files.iter().position(|file| file.ino() == ino) {
            let file = queue.files.remove(at);
            for &access in &file.opens {
                if let Some(at) = unused.iter().position(|open| open.1 == access) {
                    lock(&self.open_files).entry(unused.swap_remove(at)).or_default().count += 1;
                }
            }
            self.end_numbers(file.record.seq);
            queue.refused.extend(outcome.err().map(|e| (file, e)));
            self.deferred.has_files.store(!queue.files.is_empty(), Ordering::SeqCst);
        }
        self.metadata_cache.with(|cache, _| cache.closes.extend(unused));
        self.deferred.changed.notify_all();
        retry.map_or(Ok(()), Err)
    }

    /// Repeats the creates that a lost session has left in the queue, oldest first. `has_lost_locks` tells whether a
    /// user has lost locks.
    pub(super) fn repeat_deferred(&self, has_lost_locks: impl Fn(u32) -> bool) -> Result<()> {
        let mut result = Ok(());
        for (record, opens) in self.claim_files(&|_| true, self.options.timeout)? {
            let DeferredRecord { claim: fenced, seq, create, contents, .. } = record;
            let (ino, has_lost_locks) = (create.ino, has_lost_locks(create.owner.uid));
            let request = MountRequest::RepeatCreate(
                Box::new(RepeatedCreate { fenced, seq, create, contents, has_lost_locks }),
                opens,
            );
            let ((mut replies, _), opened) =
                unpack(result.and_then(|()| self.call_until_leased(&request)), 1);
            let outcome = replies.remove(0).and_then(Reply::into_attr).map(|attr| {
                let repeated = &mut self.deferred().repeated;
                repeated.insert(0, attr);
                repeated.truncate(kos_types::limits::GROUP_MAX);
            });
            result = self.settle_file(ino, outcome, &opened);
        }
        result
    }

    /// Repeats a request while the leader is waiting for another mount's lease.
    fn call_until_leased(&self, request: &MountRequest) -> Result<MountResponse> {
        let until = Instant::now() + RESPONSE_DEADLINE;
        loop {
            match self.call(request) {
                Err(e) if e.kind() == Kind::TimedOut && Instant::now() < until => std::thread::sleep(DELAY),
                response => return response,
            }
        }
    }

    /// Whether a file is exactly as its repeated create left it. The leader counts the commit that came with the
    /// create as a change since the fence, although it is this mount's own.
    pub(super) fn is_as_repeated(&self, ino: Ino) -> Result<bool> {
        let repeated = self.deferred().repeated.iter().find(|attr| attr.ino == ino).cloned();
        repeated.map_or(Ok(false), |repeated| match self.attributes(&MountRequest::Attr(ino)) {
            Err(e) if e.kind() == Kind::Stale => Ok(false),
            attr => Ok(attr? == repeated),
        })
    }

    pub(super) fn restore_record(&self, record: &[u8]) -> Result<()> {
        let record: DeferredRecord = decode(record)?;
        let saved = self
            .save_record(&record)
            .ok_or_else(|| Error::new(Kind::NoSpace, "cannot save a deferred create"))?;
        let mut queue = self.deferred();
        let mut proposals = lock(&self.proposals);
        proposals.last = proposals.last.max(record.seq);
        queue.files.retain(|file| file.ino() != record.create.ino);
        self.deferred.has_files.store(true, Ordering::SeqCst);
        queue.files.push(DeferredFile {
            record,
            saved,
            opens: Vec::new(),
            was_closed: true,
            state: SendState::Unconfirmed,
            since: now(),
        });
        queue.files.sort_by_key(|file| file.record.seq);
        Ok(())
    }

    /// Opens a queued file that cannot be sent, because its session is lost.
    pub(super) fn open_stranded(&self, ino: Ino, access: Access) -> Option<Attr> {
        let mut queue = self.queued()?;
        let claim = queue.find(ino)?.record.claim;
        if self.is_leased(claim) && self.session().is_ok_and(|(current, _)| current == claim) {
            return None;
        }
        while queue.find(ino)?.state == SendState::InFlight {
            queue = self.await_deferred(queue);
        }
        let file = queue.find(ino)?;
        file.opens.push(access);
        Some(file.record.attr())
    }

    /// Records the close of a queued file. Returns false for any other file.
    pub(super) fn close_deferred(&self, ino: Ino, access: Access) -> bool {
        let close = |file: &mut DeferredFile| {
            Some(file.opens.swap_remove(file.opens.iter().position(|&open| open == access)?))
        };
        self.queued().and_then(|mut queue| close(queue.find(ino)?)).is_some()
    }

    pub(super) fn report_refused(&self, report: &dyn Fn(&DeferredCreate, &Error)) {
        let _one_at_a_time = lock(&self.deferred.reporting);
        let refused = std::mem::take(&mut self.deferred().refused);
        for (file, error) in refused {
            report(&file.record.create, &error);
        }
    }
}

/// Splits the response to `count` changes into their outcome and the opened files.
fn unpack(response: Result<MountResponse>, count: usize) -> (BatchOutcome, Vec<(Ino, Access)>) {
    let error = match response {
        Ok(MountResponse::Deferred { replies, synced, opened }) if replies.len() == count => {
            return ((replies.into_iter().map(from_wire).collect(), from_wire(synced)), opened);
        }
        Ok(other) => unexpected(&other),
        Err(e) => e,
    };
    ((vec![Err(error.clone()); count], Err(error)), Vec::new())
}
