//! Mounts come, with a session of the log or for a new one, and the sessions of those that are gone end.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use kos_rpc::limits::MOUNTS_MAX;
use kos_rpc::{Claim, Rights};
use kos_types::lease::Epoch;
use kos_types::{Error, Fabric as _, FileLock, Ino, Kind, Op, Origin, Result, SessionId, lock};

use super::border::Border;
use super::{KEPT_MAX, Logged, Session, Sessions, Who};

/// Whoever mounts nothing, and only reads. The log has no such session: it refuses its changes, and nobody waits for it.
const READER: SessionId = SessionId(u64::MAX);

impl Sessions {
    /// Let another one in, with the session it has of an earlier time or, if that has ended, with a new
    /// one. It returns when the others know. `lent` are files of which it was lent copies, perhaps by an earlier
    /// daemon. A guest has `rights`.
    ///
    /// # Errors
    /// `Busy` when there are too many; what the local mount could not write out.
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
        // Before others, who wait for it, are given any.
        // The locks of a session that has ended must be reclaimed instead.
        for (ino, held) in locks.iter().filter(|_| known.is_some()) {
            // One that is refused is told of again, and then logged.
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
        // It is back, and says itself what goes.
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

    /// From here on requests ask for leases; what is held without goes first.
    fn share(&self) -> Result<()> {
        let local = lock(&self.local).clone();
        if !self.shared.swap(true, Ordering::SeqCst)
            && let Some(local) = local
            && let Err(e) = (local.write_back)()
        {
            // Nobody has joined: what has a lease by now is right without one too.
            self.shared.store(false, Ordering::SeqCst);
            return Err(e);
        }
        Ok(())
    }

    /// End and forget the sessions whose clients have left, or have been away for [`KEPT`] at `now`.
    ///
    /// # Errors
    /// `Io`; the next call goes on.
    pub fn expire(&self, now: Instant) -> Result<()> {
        self.locks.reclaims().expire(self.locks.micros(now));
        self.drop_left(now)?;
        // Nobody comes back with a session that just ends.
        let _no_joining = lock(&self.joining);
        self.drop_left_of_all(now)?;
        // Sessions that have ended or were fenced come first, so that they never displace a live one.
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
        // Where another machine may lead one day, what is here without a lease would be old then.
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
