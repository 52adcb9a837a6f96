//! Client-side recovery after the leader has fenced (ended) a session. The client stops relying on its locks,
//! and then asks the leader two questions:
//!
//! - Can the client have its locks back?
//! - Are the files for which it has buffered writes unchanged?

use std::collections::BTreeSet;

use kos_types::fabric::{OnLocksLost, UserOfLock};
use kos_types::{Error, FileLock, Ino, Kind, Op, Result, SessionId, lock};
use kos_types::{Fabric as _, Reply};

use super::lock_set::LockLoss;
use super::{Client, answer, unexpected};
use crate::limits::LOCKS_PER_MESSAGE_MAX;
use crate::protocol::message::to_wire;
use crate::protocol::message::{MountRequest, MountResponse, SessionClaim};

/// The maximum number of reports that are queued while the leader is unreachable. If a report of lost writes
/// does not fit, the mount's log, fsync(2) and `kos sync` still show the loss.
const UNSENT_REPORTS_MAX: usize = 1024;

impl Client {
    /// Blocks all requests that rely on the leases or locks of a lost session. Returns the lost session's ID,
    /// or `None` if this process had no session.
    pub(super) fn suspend(&self) -> Option<SessionId> {
        let mut locks = lock(&self.locks);
        // Block the requests that need leases. Such a request is sent only if the current session matches the
        // `leased_session` field. Set that field to 0, an ID that no real session has.
        let lost = lock(&self.leased_session).replace(SessionId::default());
        let lost = lost.filter(|lost| *lost != SessionId::default());
        let fenced = lost.or_else(|| locks.fenced());
        locks.suspend(lost);
        drop(locks);
        // Close the connections in use, so that their requests are retried now. After an outage, they would
        // otherwise wait for TCP's next retransmission.
        lock(&self.pool).end_in_flight(|_| true);
        fenced
    }

    /// Asks the leader to give back the locks of the lost session. Each user gets either all locks or none. The lost
    /// locks are passed to the `lose` callback.
    pub(super) fn reclaim(&self, user_of: UserOfLock<'_>, lose: OnLocksLost<'_>) -> Result<()> {
        let (lost, released) = loop {
            let restorations = lock(&self.locks).restorations;
            let (loss, granted) = self.request_suspended_locks(user_of)?;
            self.repeat_deferred(|uid| loss.concerns(uid))?;
            // Ask again if the client has registered with a leader meanwhile. A registration leaves out the
            // suspended locks, so that leader may not know them.
            let mut locks = lock(&self.locks);
            if granted.is_empty() || locks.restorations == restorations {
                break locks.resume(&granted);
            }
        };
        if !lost.is_empty() {
            lose(&lost);
        }
        // Send the unlocks that programs made while the session was lost. New lock requests stay blocked
        // until this is done, because a late unlock could remove a new lock of the same owner.
        let sent = released.into_iter().try_for_each(|(ino, range)| {
            answer!(LockOutcome, self.call(&MountRequest::SetLock(ino, range, None))).map(drop)
        });
        // On an error, mark the locks as suspended again. The caller will abandon this session, and the
        // leader then releases the locks that it has just granted.
        sent.inspect_err(|_| lock(&self.locks).suspend(None))?;
        lock(&self.locks).end_suspension();
        self.save_session();
        Ok(())
    }

    /// Asks for the locks of the lost session. Returns who has lost locks, and the granted locks.
    fn request_suspended_locks(&self, user_of: UserOfLock<'_>) -> Result<(LockLoss, Vec<(Ino, FileLock)>)> {
        let (fenced, locks) = {
            let held = lock(&self.locks);
            (held.fenced(), held.suspended().to_vec())
        };
        let users: Vec<Option<u32>> = locks.iter().map(|(ino, lock)| user_of(*ino, lock)).collect();
        let select = |wanted: &dyn Fn(Option<u32>) -> bool| -> Vec<_> {
            locks.iter().zip(&users).filter(|(_, user)| wanted(**user)).map(|(lock, _)| *lock).collect()
        };
        let known: Option<BTreeSet<u32>> = users.iter().copied().collect();
        let loss = LockLoss::find(known, |wanted| match (fenced, select(wanted)) {
            _ if locks.is_empty() => Ok(true),
            (Some(fenced), wanted) if wanted.len() <= LOCKS_PER_MESSAGE_MAX => {
                self.is_allowed(&MountRequest::ReclaimLocks(fenced, wanted))
            }
            _ => Ok(false),
        })?;
        let granted = select(&|user| user.map_or(loss != LockLoss::OfAll, |uid| !loss.concerns(uid)));
        Ok((loss, granted))
    }

    /// Asks the leader for the outcome of a metadata change. Used when the session was fenced (ended) before
    /// the response arrived. If this returns the error `Fenced`, the caller may acquire new leases and retry
    /// the change.
    pub(super) fn resolve_fenced_proposal(
        &self,
        request: &MountRequest,
        fenced: SessionClaim,
    ) -> Result<MountResponse> {
        match *request {
            MountRequest::Propose { seq, ref op, .. } => {
                self.outcome_of(fenced, seq, op).map(MountResponse::Reply)
            }
            MountRequest::ProposeIn { seq, ref op, .. } => {
                Ok(MountResponse::DirOp(Box::new(self.outcome_of(fenced, seq, op)?.into())))
            }
            MountRequest::ProposeAll { seq, ref ops, sync, .. } => {
                let replies =
                    (seq..).zip(ops).map(|(seq, op)| to_wire(self.outcome_of(fenced, seq, op))).collect();
                Ok(MountResponse::Replies(replies, to_wire(if sync { self.sync() } else { Ok(()) })))
            }
            // The next session settles the creates. The mount repeats the flush if the file is still unchanged.
            MountRequest::ProposeDeferred(_) => {
                Err(Error::new(Kind::Fenced, "the session ended during the request"))
            }
            _ => Err(Error::new(Kind::Invalid, "rpc: the request is not a proposal")),
        }
    }

    pub(super) fn outcome_of(&self, fenced: SessionClaim, seq: u64, op: &Op) -> Result<Reply> {
        let not_applied = || Error::new(Kind::Fenced, "the session ended before the request took effect");

        match self.call(&MountRequest::OutcomeOfFenced(fenced, seq)) {
            Ok(MountResponse::Reply(reply)) => Ok(reply),
            Ok(MountResponse::Done) => Err(not_applied()),
            Ok(other) => Err(unexpected(&other)),
            // It is unknown whether the commit was applied. If the commit only writes data, report it as not
            // applied, so that the mount retries it. This is safe because the mount first checks that the
            // file is unchanged.
            //
            // The mount makes no such check for a commit that punches holes, so that case fails below.
            Err(_) if matches!(op, Op::Commit { holes, .. } if holes.is_empty()) => Err(not_applied()),
            Err(e) => Err(Error::new(
                Kind::Io,
                format!("the session ended during the request, which may or may not have taken effect: {e}"),
            )),
        }
    }

    /// Keeps a report until the leader is reachable again.
    pub(super) fn queue_report(&self, report: MountRequest) {
        let mut reports = lock(&self.unsent_reports);
        if reports.len() < UNSENT_REPORTS_MAX {
            reports.push(report);
        }
    }

    /// Sends the queued reports. A report stays queued if the leader is unreachable, and is dropped if the
    /// leader rejects it.
    pub(crate) fn resend_reports(&self) {
        let next = || lock(&self.unsent_reports).pop();
        while let Some(report) = next() {
            if self.call_once(&report).is_err_and(|e| e.kind() != Kind::Invalid) {
                return self.queue_report(report);
            }
        }
    }

    /// Asks the leader a yes-or-no question about a session that it has fenced (ended).
    pub(super) fn is_allowed(&self, request: &MountRequest) -> Result<bool> {
        answer!(Allowed, self.call(request))
    }
}
