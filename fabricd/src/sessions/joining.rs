//! The lifecycle of sessions: a mount joins by resuming its session or opening a new one, and the sessions of
//! departed mounts expire.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use kos_rpc::limits::MOUNTS_MAX;
use kos_rpc::{Claim, Rights};
use kos_types::lease::Epoch;
use kos_types::{Error, Fabric as _, FileLock, Ino, Kind, Op, Origin, Result, SessionId, lock};

use super::border::Border;
use super::{KEPT_MAX, Logged, Session, Sessions, Who};

/// The session id of read-only clients that are not mounts, such as a node that fills its cache. It is never
/// persisted, so changes under it are rejected and a new leader does not wait for it.
const READER: SessionId = SessionId(u64::MAX);

impl Sessions {
    /// Admits a mount. It resumes the session `claim` if that is still valid, and gets a new session
    /// otherwise. Returns once the mount in this process has switched to using leases.
    ///
    /// `lent` and `locks` are the cached copies and file locks that the mount already holds, possibly from an
    /// earlier daemon. `rights` is set for a guest.
    ///
    /// # Errors
    /// `Busy` if there are too many mounts; any error from flushing the mount in this process.
    pub fn join(
        self: &Arc<Self>,
        who: Who,
        claim: Option<Claim>,
        (lent, locks): (&[Ino], &[(Ino, FileLock)]),
        rights: Option<&Rights>,
    ) -> Result<Arc<Session>> {
        let _one_at_a_time = lock(&self.joining);
        if self.others.load(Ordering::SeqCst) >= MOUNTS_MAX {
            let what =
                format!("the node already serves the maximum of {MOUNTS_MAX} mounts; unmount one first");
            return Err(Error::new(Kind::Busy, what));
        }
        if who.dir.is_empty() && rights.is_none() {
            self.others.fetch_add(1, Ordering::SeqCst);
            let origin = Origin { session: READER, ..Origin::default() };
            return Ok(Arc::new(self.session(self.number(), origin, false)));
        }
        self.share()?;
        let known =
            claim.filter(|claim| lock(&self.table).logged.get(&claim.session).is_some_and(|l| !l.ended));
        let known = known.filter(|claim| !self.locks.reclaims().is_fenced(claim.session));
        let Claim { session, epoch } = known.map_or_else(|| self.new_session(), Ok)?;
        self.others.fetch_add(1, Ordering::SeqCst);
        let number = self.number();
        // Restore the locks before marking the mount as returned, which lets other mounts take locks again.
        // If the session has ended, the mount must reclaim its locks instead.
        for (ino, held) in locks.iter().filter(|_| known.is_some()) {
            // A refusal can be ignored here: the mount sends the lock again, and logs the failure then.
            drop(self.locks.set((number, session), *ino, held, None));
        }
        let is_far = who.addr.is_some();
        let mut table = lock(&self.table);
        table.silent.returned(&who);
        table.fenced_opens.joined(&who, claim.map(|claim| claim.session), Instant::now());
        claim.inspect(|claim| table.losses.returned(claim.session, who.node, Instant::now()));
        table.others.insert(number, who);
        lent.iter().for_each(|&ino| _ = table.loans.begin(number, ino));
        let new = || Logged::new(Instant::now(), false, false);
        let logged = table.logged.entry(session).or_insert_with(new);
        logged.users += 1;
        // The mount has returned, so it will free its unlinked files itself.
        logged.left.clear();
        let kept = std::mem::take(&mut logged.awaited) && !logged.ended;
        drop(table);
        let origin = Origin { session, epoch, ..Origin::default() };
        let mut joined = self.session(number, origin, kept);
        joined.border = rights.map(Border::new);
        joined.is_far = is_far;
        let joined = Arc::new(joined);
        if is_far {
            let before = lock(&self.far).insert(session, Arc::clone(&joined));
            drop(before);
        }
        Ok(joined)
    }

    /// Switches to shared mode, in which the mount in this process needs leases. That mount first writes back
    /// the data that it cached without them.
    fn share(&self) -> Result<()> {
        let local = lock(&self.local).clone();
        if !self.shared.swap(true, Ordering::SeqCst)
            && let Some(local) = local
            && let Err(e) = (local.write_back)()
        {
            // Reverting is safe because no other mount has joined: data cached under a lease in the meantime
            // is also valid without one.
            self.shared.store(false, Ordering::SeqCst);
            return Err(e);
        }
        Ok(())
    }

    /// Ends and deletes the sessions whose mounts have left, or have been disconnected for [`KEPT`] as of
    /// `now`.
    ///
    /// # Errors
    /// `Io`; the next call continues the work.
    pub fn expire(&self, now: Instant) -> Result<()> {
        self.locks.reclaims().expire(self.locks.micros(now));
        self.drop_left(now)?;
        // Block joins, so that no mount resumes a session while it is being ended.
        let _no_joining = lock(&self.joining);
        self.drop_left_of_all(now)?;
        // Ended and fenced sessions sort first, so that they are evicted before any live session if there are
        // too many.
        let mut away: Vec<(bool, Instant, SessionId)> = {
            let table = lock(&self.table);
            let away = table.logged.iter().filter(|(_, logged)| logged.users == 0);
            let until = |logged: &Logged| if logged.ended && !logged.is_fenced { now } else { logged.until };
            away.map(|(&id, logged)| (!logged.ended && !logged.is_fenced, until(logged), id)).collect()
        };
        away.sort_unstable();
        let excess = away.len().saturating_sub(KEPT_MAX);
        let due = away.iter().enumerate().filter(|(nth, (_, until, _))| *nth < excess || *until <= now);
        for (_, &(_, _, session)) in due {
            self.drop_left_of(session, now, now)?;
            if lock(&self.table).logged.get(&session).is_some_and(|logged| !logged.ended) {
                self.node.propose(Op::EndSession { session })?;
                lock(&self.table).logged.entry(session).and_modify(|logged| logged.ended = true);
            }
            self.leases.closed(session);
            self.node.propose(Op::ForgetSession { session })?;
            lock(&self.table).logged.remove(&session);
        }
        // Leases stay necessary if a failover is possible, because data cached without a lease would become
        // stale under the next leader.
        let is_alone = self.others.load(Ordering::SeqCst) == 0
            && !self.leases.has_others()
            && self.node.leads_for() == Duration::MAX;
        if is_alone {
            self.shared.store(false, Ordering::SeqCst);
            return Ok(());
        }
        self.share()
    }

    fn new_session(&self) -> Result<Claim> {
        let (session, epoch) = self.node.propose(Op::OpenSession)?.into_session()?;
        self.leases.opened(session, Epoch(epoch));
        Ok(Claim { session, epoch })
    }
}
