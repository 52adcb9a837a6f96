//! The leases that a leader grants: its table under a lock, the sessions' connections, and a thread for deadlines and fences.

use std::collections::{BTreeMap, VecDeque};
use std::fmt;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use kos_core::lease::{Action, Event, Limits, Site, Table};
use kos_types::lease::{Epoch, RequestId, ToClient, ToLeader};
use kos_types::{Error, Ino, Kind, Result, SessionId, lock};

use crate::{IDLE, now, rest};

/// Between tries to write to a log that fails.
const PAUSE: Duration = Duration::from_millis(100);

/// Between looks whether recalls are over.
const LOOK: Duration = Duration::from_millis(1);

/// Between looks whether a change that waits is still wanted.
const WANTED: Duration = Duration::from_millis(20);

/// Where a session's messages go: called in order, and never waits.
pub type Outbox = Box<dyn FnMut(Epoch, ToClient) + Send>;

/// The durable record of sessions, which survives a leader.
pub trait Log: Send + Sync + 'static {
    /// Raise a session's epoch, and answer the new one.
    ///
    /// # Errors
    /// When it is not known whether it is raised; it is tried again.
    fn fence(&self, session: SessionId) -> Result<Epoch>;

    /// A fenced session holds nothing any more.
    ///
    /// # Errors
    /// As [`Self::fence`].
    fn close(&self, session: SessionId) -> Result<()>;

    /// For how long nobody else can lead. While that is zero no session's time passes: it may not reach whoever does.
    fn leads_for(&self) -> Duration {
        Duration::MAX
    }
}

/// Microseconds during which this leader ran and led.
struct Clock {
    time: u64,
    /// The machine's clock, when it was looked at last.
    seen: u64,
}

impl Clock {
    const fn new(seen: u64) -> Self {
        Self { time: seen, seen }
    }

    /// Look at the machine's clock. It is looked at at least as often as [`IDLE`] says: who comes later stood still, and heard
    /// no session meanwhile that wanted to go on.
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
    /// What the log must be told.
    duties: VecDeque<Action>,
    /// When the thread looks at the time again.
    timer_at: u64,
    /// Changes that wait for keeps.
    changes: usize,
    is_replaced: bool,
    stopping: bool,
}

struct Shared {
    state: Mutex<State>,
    wake: Condvar,
    /// Notified after each step while changes wait.
    stepped: Condvar,
    log: Arc<dyn Log>,
    clock: Mutex<Clock>,
}

/// The leases of one leader; dropped, it grants nothing more.
pub struct LeaseServer {
    shared: Arc<Shared>,
    thread: Option<JoinHandle<()>>,
}

impl fmt::Debug for LeaseServer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LeaseServer").finish_non_exhaustive()
    }
}

/// A change of inodes: nobody keeps anything of them until this is dropped.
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
    /// Whether somebody had to be waited for.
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
    /// Lead in `term`, which no leader had before. `logged` are the sessions in the log, as for [`Table::new`].
    ///
    /// # Errors
    /// `Io` when there is no thread.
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

    /// From now on sessions of an earlier leader can come back.
    pub fn listening(&self) {
        self.shared.step(&mut lock(&self.shared.state), Event::Listening);
    }

    /// Whether the session of this process still has what a process before it wrote: until it has committed that, nobody else is
    /// granted anything.
    pub fn resumes(&self, resumes: bool) {
        self.shared.step(&mut lock(&self.shared.state), Event::Resumes(resumes));
    }

    /// The log has opened a session.
    pub fn opened(&self, session: SessionId, epoch: Epoch) {
        self.shared.step(&mut lock(&self.shared.state), Event::Opened { session, epoch });
    }

    /// This process has a session of its own, which ends with it.
    pub fn resides(&self, session: SessionId, epoch: Epoch) {
        self.shared.step(&mut lock(&self.shared.state), Event::Resides { session, epoch });
    }

    /// Until when nobody else can lead, by the clock of [`now`].
    pub(crate) fn leads_until(&self) -> u64 {
        let micros = u64::try_from(self.shared.log.leads_for().as_micros()).unwrap_or(u64::MAX);
        now().saturating_add(micros)
    }

    /// Whether there are sessions but that of this process, also such that may come back.
    #[must_use]
    pub fn has_others(&self) -> bool {
        lock(&self.shared.state).table.has_others()
    }

    /// Have everybody commit what is buffered, also sessions that have not said yet what they hold; with `retire` have
    /// other processes give back everything, and grant them nothing more.
    ///
    /// # Errors
    /// `TimedOut` when somebody neither answers nor is fenced in time.
    pub fn recall_all(&self, retire: bool, patience: Duration) -> Result<()> {
        let until = Instant::now() + patience;
        let mut since = None;
        loop {
            {
                let mut state = lock(&self.shared.state);
                if state.is_replaced {
                    return Err(Error::new(Kind::TimedOut, "leases: another machine leads"));
                }
                // Whoever does not come back keeps what it has for the leader after a retired one.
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

    /// Another leader has the sessions: [`Self::recall_all`] waits for none of them any more.
    pub fn give_up(&self) {
        lock(&self.shared.state).is_replaced = true;
    }

    /// Recall all keeps of these inodes, and wait until they are back or their sessions over.
    ///
    /// # Errors
    /// `TimedOut` after `patience`, or once `goes_on` says no.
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

    /// Refuse what a session has asked for, in place of [`Self::receive`].
    pub fn refuse(&self, session: SessionId, epoch: Epoch, request: RequestId) {
        if let Some(outbox) = lock(&self.shared.state).outboxes.get_mut(&session) {
            outbox(epoch, ToClient::Refused { request });
        }
    }

    /// Grant other processes nothing more: what they ask for waits for the next leader.
    pub fn hold(&self) {
        self.shared.step(&mut lock(&self.shared.state), Event::Hold);
    }

    /// A session has a new connection. What was sent over the last one and not received is lost.
    pub fn connected(&self, session: SessionId, outbox: Outbox, site: Site) {
        let mut state = lock(&self.shared.state);
        state.outboxes.insert(session, outbox);
        self.shared.step(&mut state, Event::Connected { session, site });
    }

    /// A session's mount understands [`ToClient::Flush`].
    pub fn flushes(&self, session: SessionId) {
        self.shared.step(&mut lock(&self.shared.state), Event::Flushes(session));
    }

    /// Sessions on this machine that last only for as long as nobody else can lead.
    #[must_use]
    pub fn beside(&self) -> Vec<SessionId> {
        lock(&self.shared.state).table.beside(self.shared.now())
    }

    /// The machine is gone on which these were beside the last leader.
    pub fn are_silent(&self, sessions: Vec<SessionId>) {
        self.shared.step(&mut lock(&self.shared.state), Event::Silent(sessions));
    }

    /// A message of a session came over its present connection.
    pub fn receive(&self, session: SessionId, epoch: Epoch, message: ToLeader) {
        self.shared.step(&mut lock(&self.shared.state), Event::Message { session, epoch, message });
    }

    /// The log has ended a session that gave everything back.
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

    /// The same, and for how long nobody else can lead.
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

    /// It was hung, or its machine was: the sessions could not say that they live.
    #[test]
    fn time_in_which_a_leader_stood_still_is_not_that_of_its_sessions() {
        let mut clock = Clock::new(0);
        let mut look = |tenths: u64, leads| clock.look(tenths * 100_000, leads) / 100_000;
        assert_eq!(look(9, true), 9);
        assert_eq!(look(49, true), 19, "another machine has heard it already");
        assert_eq!(look(50, true), 20);
        assert_eq!(look(55, false), 20, "another one may lead");
        assert_eq!(look(60, true), 25);
    }
}
