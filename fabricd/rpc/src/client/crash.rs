//! Recovers a client's session after the mount process has crashed.
//!
//! The new process asks the leader to keep the old session's locks and files for it. It waits until the leader has
//! fenced that session, which settles the outcome of all running requests. It then reclaims the locks and buffered
//! writes in a new session, as after a network outage; see the `reclaim` module.

use std::thread;
use std::time::{Duration, Instant};

use kos_types::fabric::SavedSession;
use kos_types::{Error, Kind, Op, Reply, Result, SessionId, lock};

use super::{Client, ClientOptions};
use crate::protocol::message::{MountRequest, SessionClaim};

/// The longest wait for the leader to fence (end) the crashed session, which normally takes three seconds. If
/// the wait times out, the leader refuses to give the session's locks and buffered writes back, and the mount
/// reports them as lost.
const FENCE_WAIT: Duration = Duration::from_secs(30);
/// How long a guest (a machine with restricted access) waits for the leader to end its crashed session. The
/// wait is fixed, because a guest is not allowed to ask whether the session has ended.
const GUEST_FENCE_WAIT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Returns the session ID and epoch with which a client identified its session to the leader. The epoch is
/// always 1, because a client never continues a session beyond its first epoch.
const fn claim(session: SessionId) -> SessionClaim {
    SessionClaim { session, epoch: 1 }
}

impl Client {
    /// Connects in place of a client that has crashed, retrying for up to `wait`.
    ///
    /// # Errors
    /// `Io` if no leader answers, or if the leader serves another filesystem than before.
    pub fn connect_after_crash(
        options: ClientOptions,
        wait: Duration,
        crashed: SavedSession,
    ) -> Result<Self> {
        // Use a temporary client to wait until the leader has fenced (ended) the crashed session. That client
        // has no mount point and therefore needs no session, so it cannot be fenced itself.
        let observer = Self::connect(ClientOptions { dir: String::new(), ..options.clone() }, wait)?;
        if observer.filesystem_id() != crashed.filesystem {
            return Err(Error::new(
                Kind::Io,
                "the server now serves a different filesystem; unmount and mount again",
            ));
        }
        observer.report_restart(&MountRequest::BeginRestart(crashed.id));
        observer.await_fence(crashed.id);
        let client = Self::connect(options, wait)?;
        client.report_restart(&MountRequest::BeginRestart(crashed.id));
        *lock(&client.leased_session) = Some(crashed.id);
        Ok(client)
    }

    /// Tells the leader that this client has taken over a crashed session's locks, open files and buffered writes.
    pub fn end_restart(&self, crashed: SessionId) {
        // The lease client reclaims the locks on another thread.
        let started = Instant::now();
        let has_locks = || {
            let is_in_doubt = lock(&self.locks).is_in_doubt();
            !is_in_doubt && self.session().is_ok_and(|(claim, _)| self.is_leased(claim))
        };
        while !has_locks() && started.elapsed() < FENCE_WAIT {
            thread::sleep(POLL_INTERVAL);
        }
        self.report_restart(&MountRequest::EndRestart(crashed));
    }

    /// Only logs a failure, because the mount can still recover as after a network outage.
    fn report_restart(&self, request: &MountRequest) {
        if let Err(e) = self.call(request) {
            kos_types::log!("kos-rpc: cannot tell the leader about this mount's restart: {e}");
        }
    }

    fn filesystem_id(&self) -> u64 {
        self.root_btime
            .get()
            .map_or(0, |created| created.secs.cast_unsigned() << 30 | u64::from(created.nanos))
    }

    fn await_fence(&self, session: SessionId) {
        let started = Instant::now();
        // Poll until the leader has fenced (ended) the session. Any `OutcomeOfFenced` request fails until
        // then, so ask about a sequence number that was never used.
        while let Err(e) = self.call(&MountRequest::OutcomeOfFenced(claim(session), u64::MAX)) {
            let limit = if e.kind() == Kind::Io { FENCE_WAIT } else { GUEST_FENCE_WAIT };
            if started.elapsed() > limit * kos_types::overload_factor() {
                return kos_types::log!("kos-rpc: cannot confirm that the crashed session has ended: {e}");
            }
            thread::sleep(POLL_INTERVAL);
        }
    }

    /// Writes the current session's ID to the crash journal, for use after a crash.
    ///
    /// Does nothing while the client has yet to get back the locks of a lost session. The journal must keep
    /// that session's ID, so that recovery checks for conflicting locks during the whole time since the loss.
    pub(super) fn save_session(&self) {
        let locks = lock(&self.locks);
        let current =
            lock(&self.leased_session).filter(|id| *id != SessionId::default() && !locks.is_in_doubt());
        if let Some((journal, id)) = self.journal.get().zip(current) {
            journal.save_session(SavedSession { id, filesystem: self.filesystem_id() });
        }
    }

    /// Keeps a metadata change from being applied twice when the calling thread's FUSE request is replayed
    /// after a crash. Returns the reply if the leader already applied the change in an earlier session.
    /// Otherwise writes `seq` to the crash journal, and the caller must send the change.
    pub(super) fn begin_once(&self, seq: u64, op: &Op) -> Result<Option<Reply>> {
        let (Some(journal), Ok((SessionClaim { session: current, .. }, _))) =
            (self.journal.get(), self.session())
        else {
            return Ok(None);
        };
        if let Some((session, seq)) = journal.saved_change(current).filter(|&(session, _)| session != current)
        {
            match self.outcome_of(claim(session), seq, op) {
                Err(e) if e.kind() == Kind::Fenced => {}
                outcome => return outcome.map(Some),
            }
        }
        journal.save_change(current, seq);
        Ok(None)
    }
}
