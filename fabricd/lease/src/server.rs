//! The leader's lease server. It guards the lease table with a mutex, sends messages to sessions, and runs a
//! thread that handles deadlines and fences expired sessions.

use std::collections::{BTreeMap, VecDeque};
use std::fmt;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use kos_core::lease::{Action, Event, Limits, Site, Table};
use kos_types::lease::{Epoch, RequestId, ToClient, ToLeader};
use kos_types::{Error, Ino, Kind, Result, SessionId, lock};

use crate::{IDLE, now, rest};

/// The delay before retrying a failed write to the session store.
const PAUSE: Duration = Duration::from_millis(100);

/// How often `recall_all` checks whether its recalls have completed.
const LOOK: Duration = Duration::from_millis(1);

/// How often a change that waits for recalls checks whether it should give up.
const WANTED: Duration = Duration::from_millis(20);

/// A callback that sends a message to one session. It must preserve message order and must not block.
pub type Outbox = Box<dyn FnMut(Epoch, ToClient) + Send>;

/// The durable store of sessions, which survives a failover.
pub trait Log: Send + Sync + 'static {
    /// Increments a session's epoch, and returns the new epoch.
    ///
    /// # Errors
    /// If the outcome is unknown. The caller retries.
    fn fence(&self, session: SessionId) -> Result<Epoch>;

    /// Ends a fenced session, which no longer holds any leases.
    ///
    /// # Errors
    /// As [`Self::fence`].
    fn close(&self, session: SessionId) -> Result<()>;

    /// Returns the time for which no other machine can become the leader. While this is zero, sessions do not
    /// age, because their clients may be unable to reach a leader.
    fn leads_for(&self) -> Duration {
        Duration::MAX
    }
}

/// A microsecond clock that advances only while this process is running and is certain to be the leader.
struct Clock {
    time: u64,
    /// The system clock at the last update.
    seen: u64,
}

impl Clock {
    const fn new(seen: u64) -> Self {
        Self { time: seen, seen }
    }

    /// Advances the clock, given the current system time `seen`. Updates normally occur at least once per
    /// [`IDLE`]. A longer gap means that the process was paused and could not receive renewals, so the excess
    /// is not counted.
    fn look(&mut self, seen: u64, leads: bool) -> u64 {
        if leads {
            self.time += (seen - self.seen).min(IDLE.as_micros() as u64);
        }
        self.seen = seen;
        self.time
    }
}

struct State {
    table: Table,
    outboxes: BTreeMap<SessionId, Outbox>,
    /// Fence and close actions that still have to be written to the session store.
    duties: VecDeque<Action>,
    /// When the background thread wakes next.
    timer_at: u64,
    /// The number of metadata changes that are waiting for read leases to be returned.
    changes: usize,
    is_replaced: bool,
    stopping: bool,
}

struct Shared {
    state: Mutex<State>,
    wake: Condvar,
    /// Wakes the waiting metadata changes after each update of the lease table.
    stepped: Condvar,
    log: Arc<dyn Log>,
    clock: Mutex<Clock>,
}

/// Grants and recalls leases during one leader term. Dropping it stops the server.
pub struct LeaseServer {
    shared: Arc<Shared>,
    thread: Option<JoinHandle<()>>,
}

impl fmt::Debug for LeaseServer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LeaseServer").finish_non_exhaustive()
    }
}

/// A guard that is held while inodes are modified. No session can hold a read lease on the inodes until the
/// guard is dropped.
pub struct Change {
    shared: Arc<Shared>,
    inodes: Vec<Ino>,
    has_waited: bool,
}

impl fmt::Debug for Change {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Change").field("inodes", &self.inodes).finish_non_exhaustive()
    }
}

impl Change {
    /// Whether acquiring this guard had to wait for a session to give up its read leases.
    #[must_use]
    pub const fn has_waited(&self) -> bool {
        self.has_waited
    }
}

impl Drop for Change {
    fn drop(&mut self) {
        self.shared.step(&mut lock(&self.shared.state), Event::Changed(std::mem::take(&mut self.inodes)));
    }
}

impl LeaseServer {
    /// Starts the lease server for `term`, which no earlier leader may have used. `logged` lists the sessions
    /// in the session store; see [`Table::new`].
    ///
    /// # Errors
    /// `Io` if the thread cannot be started.
    pub fn start(
        term: u64,
        limits: Limits,
        logged: impl IntoIterator<Item = (SessionId, Epoch)>,
        log: Arc<dyn Log>,
    ) -> Result<Self> {
        let seen = now();
        let table = Table::new(seen, term, limits, logged);
        let state = State {
            table,
            outboxes: BTreeMap::new(),
            duties: VecDeque::new(),
            timer_at: 0,
            changes: 0,
            is_replaced: false,
            stopping: false,
        };
        let shared = Arc::new(Shared {
            state: Mutex::new(state),
            wake: Condvar::new(),
            stepped: Condvar::new(),
            log,
            clock: Mutex::new(Clock::new(seen)),
        });
        let own = Arc::clone(&shared);
        let thread = thread::Builder::new()
            .name("leases".into())
            .spawn(move || own.run())
            .map_err(|e| Error::io("leases: thread", &e))?;
        Ok(Self { shared, thread: Some(thread) })
    }

    /// Reports that the leader now accepts connections, so that the previous leader's sessions can reconnect.
    pub fn listening(&self) {
        self.shared.step(&mut lock(&self.shared.state), Event::Listening);
    }

    /// Sets whether the in-process mount still has buffered writes from its previous process. Other sessions
    /// are granted no leases until those writes are committed.
    pub fn resumes(&self, resumes: bool) {
        self.shared.step(&mut lock(&self.shared.state), Event::Resumes(resumes));
    }

    /// Registers a session that was just created in the session store.
    pub fn opened(&self, session: SessionId, epoch: Epoch) {
        self.shared.step(&mut lock(&self.shared.state), Event::Opened { session, epoch });
    }

    /// Registers the session of the mount in this process. The session ends with the process.
    pub fn resides(&self, session: SessionId, epoch: Epoch) {
        self.shared.step(&mut lock(&self.shared.state), Event::Resides { session, epoch });
    }

    /// Returns the time, on the clock of [`now`], before which no other machine can become the leader.
    pub(crate) fn leads_until(&self) -> u64 {
        let micros = u64::try_from(self.shared.log.leads_for().as_micros()).unwrap_or(u64::MAX);
        now().saturating_add(micros)
    }

    /// Whether any session exists other than the in-process mount's, including disconnected sessions that may
    /// reconnect.
    #[must_use]
    pub fn has_others(&self) -> bool {
        lock(&self.shared.state).table.has_others()
    }

    /// Makes all sessions commit their buffered writes, including sessions that have not yet reported their
    /// leases to this leader. With `retire`, mounts in other processes also return all leases and are granted
    /// no more.
    ///
    /// # Errors
    /// `TimedOut` if a session has neither responded nor been fenced by the deadline, or if another leader
    /// has taken over.
    pub fn recall_all(&self, retire: bool, patience: Duration) -> Result<()> {
        let until = Instant::now() + patience;
        let mut since = None;
        loop {
            {
                let mut state = lock(&self.shared.state);
                if state.is_replaced {
                    return Err(Error::new(Kind::TimedOut, "leases: another machine leads"));
                }
                // A retiring leader does not wait for sessions to reconnect. They keep their buffered writes
                // for the next leader.
                if since.is_none() && (retire || !state.table.is_learning()) {
                    self.shared.step(&mut state, Event::RecallAll { retire });
                    since = Some(state.table.recalled(None).1);
                }
                if since.is_some() && state.table.recalled(since).0 {
                    return Ok(());
                }
            }
            if Instant::now() > until {
                return Err(Error::new(
                    Kind::TimedOut,
                    "leases: timed out waiting for a mount to return its leases",
                ));
            }
            thread::sleep(LOOK);
        }
    }

    /// Reports that another leader has taken over, which makes [`Self::recall_all`] fail instead of waiting.
    pub fn give_up(&self) {
        lock(&self.shared.state).is_replaced = true;
    }

    /// Recalls all read leases on `inodes`, and waits until they are returned or their sessions have expired.
    ///
    /// # Errors
    /// `TimedOut` after `patience`, or as soon as `goes_on` returns false.
    pub fn change(&self, inodes: Vec<Ino>, patience: Duration, goes_on: &dyn Fn() -> bool) -> Result<Change> {
        let until = Instant::now() + patience;
        let mut change = Change { shared: Arc::clone(&self.shared), inodes, has_waited: false };
        let mut state = lock(&self.shared.state);
        self.shared.step(&mut state, Event::Change(change.inodes.clone()));
        while !state.table.may_change(&change.inodes) {
            change.has_waited = true;
            state.changes += 1;
            let waits = |state: &mut State| !state.table.may_change(&change.inodes);
            let waited = self.shared.stepped.wait_timeout_while(state, WANTED, waits);
            let (mut woken, waited) = waited.unwrap_or_else(PoisonError::into_inner);
            woken.changes -= 1;
            drop(woken);
            if waited.timed_out() && (Instant::now() > until || !goes_on()) {
                return Err(Error::new(
                    Kind::TimedOut,
                    "leases: timed out waiting for a mount to drop its cached entries",
                ));
            }
            state = lock(&self.shared.state);
        }
        drop(state);
        Ok(change)
    }

    /// Refuses a lease request without passing it to the lease table. Call this instead of [`Self::receive`].
    pub fn refuse(&self, session: SessionId, epoch: Epoch, request: RequestId) {
        if let Some(outbox) = lock(&self.shared.state).outboxes.get_mut(&session) {
            outbox(epoch, ToClient::Refused { request });
        }
    }

    /// Stops granting leases to mounts in other processes. Their requests wait for the next leader.
    pub fn hold(&self) {
        self.shared.step(&mut lock(&self.shared.state), Event::Hold);
    }

    /// Registers a session's new connection. Messages still in flight on the previous connection are lost.
    pub fn connected(&self, session: SessionId, outbox: Outbox, site: Site) {
        let mut state = lock(&self.shared.state);
        state.outboxes.insert(session, outbox);
        self.shared.step(&mut state, Event::Connected { session, site });
    }

    /// Records that a session's mount supports [`ToClient::Flush`].
    pub fn flushes(&self, session: SessionId) {
        self.shared.step(&mut lock(&self.shared.state), Event::Flushes(session));
    }

    /// Returns the sessions of mounts on the leader's machine, which expire before another machine can become
    /// the leader.
    #[must_use]
    pub fn beside(&self) -> Vec<SessionId> {
        lock(&self.shared.state).table.beside(self.shared.now())
    }

    /// Reports that these sessions were on the previous leader's machine, and that the machine is down.
    pub fn are_silent(&self, sessions: Vec<SessionId>) {
        self.shared.step(&mut lock(&self.shared.state), Event::Silent(sessions));
    }

    /// Handles a message received over a session's current connection.
    pub fn receive(&self, session: SessionId, epoch: Epoch, message: ToLeader) {
        self.shared.step(&mut lock(&self.shared.state), Event::Message { session, epoch, message });
    }

    /// Removes a session that has returned its leases and was ended in the session store.
    pub fn closed(&self, session: SessionId) {
        let mut state = lock(&self.shared.state);
        state.outboxes.remove(&session);
        self.shared.step(&mut state, Event::Closed { session });
    }
}

impl Shared {
    fn now(&self) -> u64 {
        self.now_for().0
    }

    /// Returns the lease clock's current time, and the time for which no other machine can become the leader,
    /// both in microseconds.
    fn now_for(&self) -> (u64, u64) {
        let leads_for = self.log.leads_for();
        let time = lock(&self.clock).look(now(), !leads_for.is_zero());
        (time, u64::try_from(leads_for.as_micros()).unwrap_or(u64::MAX))
    }

    fn step(&self, state: &mut State, event: Event) {
        let (now, leads_for) = self.now_for();
        state.table.leads_for(leads_for);
        for action in state.table.step(now, event) {
            match action {
                Action::Send { session, epoch, message } => {
                    if let Some(outbox) = state.outboxes.get_mut(&session) {
                        outbox(epoch, message);
                    }
                }
                Action::Fence { .. } | Action::Close { .. } => state.duties.push_back(action),
            }
        }
        if state.changes > 0 {
            self.stepped.notify_all();
        }
        let early = state.table.next_deadline().is_some_and(|due| due < state.timer_at);
        if early || !state.duties.is_empty() {
            self.wake.notify_one();
        }
    }

    fn run(&self) {
        let mut state = lock(&self.state);
        while !state.stopping {
            if let Some(duty) = state.duties.pop_front() {
                drop(state);
                let done = self.write(&duty);
                state = lock(&self.state);
                match done {
                    Ok(Some(event)) => self.step(&mut state, event),
                    Ok(None) => {}
                    Err(e) => {
                        kos_types::log!("kos-lease: {e}; retrying");
                        state.duties.push_front(duty);
                        state = self.wait(state, PAUSE);
                    }
                }
                continue;
            }
            self.step(&mut state, Event::Tick);
            if state.duties.is_empty() {
                let now = self.now();
                let rest = rest(now, state.table.next_deadline());
                state.timer_at = now + rest.as_micros() as u64;
                state = self.wait(state, rest);
            }
        }
    }

    fn wait<'a>(&self, state: MutexGuard<'a, State>, time: Duration) -> MutexGuard<'a, State> {
        self.wake.wait_timeout(state, time).unwrap_or_else(PoisonError::into_inner).0
    }

    fn write(&self, duty: &Action) -> Result<Option<Event>> {
        match *duty {
            Action::Fence { session, .. } => {
                let epoch = self.log.fence(session)?;
                Ok(Some(Event::Fenced { session, epoch }))
            }
            Action::Close { session, .. } => self.log.close(session).map(|()| None),
            Action::Send { .. } => Ok(None),
        }
    }
}

impl Drop for LeaseServer {
    fn drop(&mut self) {
        lock(&self.shared.state).stopping = true;
        self.shared.wake.notify_one();
        if self.thread.take().is_some_and(|thread| thread.join().is_err()) {
            kos_types::log!("kos-lease: the lease server's thread panicked");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A paused leader cannot receive renewals, so the pause must not make sessions expire.
    #[test]
    fn time_in_which_a_leader_stood_still_is_not_that_of_its_sessions() {
        let mut clock = Clock::new(0);
        let mut look = |tenths: u64, leads| clock.look(tenths * 100_000, leads) / 100_000;
        assert_eq!(look(9, true), 9);
        assert_eq!(look(49, true), 19, "a pause counts as at most one second");
        assert_eq!(look(50, true), 20);
        assert_eq!(look(55, false), 20, "the clock stops while leadership is uncertain");
        assert_eq!(look(60, true), 25);
    }
}
