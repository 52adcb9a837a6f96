//! The leader's lease server. It keeps the table of leases under a mutex, and sends lease messages to mounts.
//! A background thread handles deadlines. That thread also fences sessions that have expired.

mod own_leases;

use std::collections::{BTreeMap, VecDeque};
use std::fmt;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use kos_core::lease::{LeaseAction, LeaseEvent, LeaseLimits, LeaseTable, Locality};
use kos_types::lease::{Epoch, ToClient, ToLeader};
use kos_types::lease::{LeaseOffer, LeaseSpec};
use kos_types::{Error, Ino, Kind, Result, SessionId, lock};

use crate::{SLEEP_MAX, now, sleep_time};

/// The delay before retrying a failed write to the session store.
const STORE_RETRY_DELAY: Duration = Duration::from_millis(100);

/// How often `recall_all` checks whether its recalls have completed.
const RECALL_POLL_INTERVAL: Duration = Duration::from_millis(1);

/// How often a thread checks whether it should give up waiting for read leases. Before a thread changes
/// metadata, it must wait for the mounts to return their read leases.
const CANCEL_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// A callback that sends a message to one session. It must preserve message order and must not block.
pub type SessionOutbox = Box<dyn FnMut(Epoch, ToClient) + Send>;

/// The durable store of sessions, which survives a failover.
pub trait SessionStore: Send + Sync + 'static {
    /// Fences a session by incrementing its epoch, so that writes with the old epoch are rejected. Returns
    /// the new epoch.
    ///
    /// # Errors
    /// If the outcome is unknown. The caller retries.
    fn fence(&self, session: SessionId) -> Result<Epoch>;

    /// Ends a fenced session, which no longer holds any leases.
    ///
    /// # Errors
    /// As [`Self::fence`].
    fn close(&self, session: SessionId) -> Result<()>;

    /// Returns how much longer this machine is certain to be the leader.
    ///
    /// While the result is zero, the expiry timers of all sessions are paused. There may be no leader then,
    /// so mounts may be unable to renew their sessions.
    fn leads_for(&self) -> Duration {
        Duration::MAX
    }

    /// Returns the factor by which session timeouts are stretched. The factor exceeds 1 while the leader is
    /// overloaded. An overloaded leader may read a renewal late even though the mount sent it on time.
    fn slowdown(&self) -> u32 {
        1
    }
}

/// The clock that measures session timeouts, in microseconds. It stops while this process is paused. It also
/// stops while this machine is not certain to be the leader.
struct LeaseClock {
    time: u64,
    /// The system time at which this clock was last advanced, in microseconds.
    seen: u64,
}

impl LeaseClock {
    const fn new(seen: u64) -> Self {
        Self { time: seen, seen }
    }

    /// Advances the lease clock by the time since its last update. The parameter `seen` is the current system
    /// time.
    ///
    /// At most [`SLEEP_MAX`] of that time counts. Updates normally come at least that often, so a longer gap
    /// means that the process was paused. A paused process cannot receive renewals, so the pause must not
    /// make sessions expire.
    ///
    /// The counted time is then divided by the factor `slowdown`, which exceeds 1 while the leader is
    /// overloaded.
    fn advance(&mut self, seen: u64, leads: bool, slowdown: u32) -> u64 {
        if leads {
            self.time += (seen - self.seen).min(SLEEP_MAX.as_micros() as u64) / u64::from(slowdown.max(1));
        }
        self.seen = seen;
        self.time
    }
}

struct LeaseServerState {
    table: LeaseTable,
    outboxes: BTreeMap<SessionId, SessionOutbox>,
    /// The queue of updates that still have to be written to the durable session store. Each update fences or
    /// closes one session.
    pending_writes: VecDeque<LeaseAction>,
    /// The time at which the background thread will next wake up, in microseconds.
    timer_at: u64,
    /// The number of metadata changes that are waiting for read leases to be returned.
    waiting_changes: usize,
    is_replaced: bool,
    stopping: bool,
}

struct LeaseServerShared {
    state: Mutex<LeaseServerState>,
    wake: Condvar,
    /// Signalled after each update of the lease table. It wakes the threads that are waiting for read leases
    /// to be returned before they change metadata.
    stepped: Condvar,
    log: Arc<dyn SessionStore>,
    clock: Mutex<LeaseClock>,
}

/// Grants and recalls leases during one leader term. Dropping it stops the server.
pub struct LeaseServer {
    shared: Arc<LeaseServerShared>,
    thread: Option<JoinHandle<()>>,
}

impl fmt::Debug for LeaseServer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LeaseServer").finish_non_exhaustive()
    }
}

/// A guard that is held while inodes are modified. No session can hold a read lease on the inodes until the
/// guard is dropped.
pub struct ChangeGuard {
    shared: Arc<LeaseServerShared>,
    inodes: Vec<Ino>,
    has_waited: bool,
}

impl fmt::Debug for ChangeGuard {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ChangeGuard").field("inodes", &self.inodes).finish_non_exhaustive()
    }
}

impl ChangeGuard {
    /// Returns true if the caller had to wait for read leases to be returned before it got this guard.
    #[must_use]
    pub const fn has_waited(&self) -> bool {
        self.has_waited
    }
}

impl Drop for ChangeGuard {
    fn drop(&mut self) {
        self.shared
            .step(&mut lock(&self.shared.state), LeaseEvent::EndChange(std::mem::take(&mut self.inodes)));
    }
}

impl LeaseServer {
    /// Starts the lease server.
    ///
    /// `term` is this leader's election term. It must differ from the terms of all earlier leaders. `logged`
    /// lists the sessions that already exist in the session store; see [`LeaseTable::new`].
    ///
    /// # Errors
    /// `Io` if the thread cannot be started.
    pub fn start(
        term: u64,
        limits: LeaseLimits,
        logged: impl IntoIterator<Item = (SessionId, Epoch)>,
        log: Arc<dyn SessionStore>,
    ) -> Result<Self> {
        let seen = now();
        let table = LeaseTable::new(seen, term, limits, logged);
        let state = LeaseServerState {
            table,
            outboxes: BTreeMap::new(),
            pending_writes: VecDeque::new(),
            timer_at: 0,
            waiting_changes: 0,
            is_replaced: false,
            stopping: false,
        };
        let shared = Arc::new(LeaseServerShared {
            state: Mutex::new(state),
            wake: Condvar::new(),
            stepped: Condvar::new(),
            log,
            clock: Mutex::new(LeaseClock::new(seen)),
        });
        let own = Arc::clone(&shared);
        let thread = thread::Builder::new()
            .name("leases".into())
            .spawn(move || own.run())
            .map_err(|e| Error::io("leases: thread", &e))?;
        Ok(Self { shared, thread: Some(thread) })
    }

    /// Tells the lease server that this leader now accepts connections. From now on, mounts that were
    /// connected to the previous leader can reconnect.
    pub fn listening(&self) {
        self.shared.step(&mut lock(&self.shared.state), LeaseEvent::Listening);
    }

    /// Tells the lease server whether a mount on this machine is resuming after a restart. A mount is
    /// resuming until it has committed the writes that it buffered before the restart. Until then, other
    /// mounts are granted no leases.
    pub fn set_resuming(&self, resumes: bool) {
        self.shared.step(&mut lock(&self.shared.state), LeaseEvent::Resuming(resumes));
    }

    /// Reserves a crashed mount's files for its next process; see [`LeaseEvent::BeginRestart`].
    pub fn begin_restart(&self, crashed: SessionId, successor: Option<SessionId>) {
        self.shared.step(&mut lock(&self.shared.state), LeaseEvent::BeginRestart { crashed, successor });
    }

    /// See [`LeaseEvent::SlowFiles`].
    pub fn set_slow_files(&self, session: SessionId, files: Vec<(Ino, u64)>) {
        self.shared.step(&mut lock(&self.shared.state), LeaseEvent::SlowFiles(session, files));
    }

    /// Lets other mounts use a crashed mount's files again.
    pub fn end_restart(&self, crashed: SessionId) {
        self.shared.step(&mut lock(&self.shared.state), LeaseEvent::EndRestart(crashed));
    }

    /// Registers a session that was just created in the session store.
    pub fn opened(&self, session: SessionId, epoch: Epoch) {
        self.shared.step(&mut lock(&self.shared.state), LeaseEvent::Opened { session, epoch });
    }

    /// Registers the session of the embedded mount, which runs inside this process. The session lasts until
    /// the process exits.
    pub fn register_in_process(&self, session: SessionId, epoch: Epoch) {
        self.shared.step(&mut lock(&self.shared.state), LeaseEvent::OpenedInProcess { session, epoch });
    }

    /// Returns the earliest time at which another machine could become the leader. The time is on the same
    /// clock as [`now`].
    pub(crate) fn leads_until(&self) -> u64 {
        let micros = u64::try_from(self.shared.log.leads_for().as_micros()).unwrap_or(u64::MAX);
        now().saturating_add(micros)
    }

    /// Returns true if any mount outside this process has a session. A disconnected mount also counts, as
    /// long as it may still reconnect.
    #[must_use]
    pub fn has_other_sessions(&self) -> bool {
        lock(&self.shared.state).table.has_others()
    }

    /// Returns true while the leader is still waiting for mounts after a restart or failover. The wait ends
    /// when both of these are true:
    /// - Every session of the previous leader has reported its leases or expired.
    /// - This machine's mount has committed the writes that it buffered before its restart (see
    ///   [`Self::set_resuming`]).
    #[must_use]
    pub fn is_recovering(&self) -> bool {
        lock(&self.shared.state).table.is_recovering()
    }

    /// Postpones the time at which the leader fences a session. Call this when a request arrives from the
    /// session's mount, which shows that the mount is alive. See [`LeaseTable::postpone_expiry`].
    pub fn postpone_expiry(&self, session: SessionId, epoch: Epoch) {
        lock(&self.shared.state).table.postpone_expiry(self.shared.now(), session, epoch);
    }

    /// Runs a mount's request that waits for storage, so that the wait does not count against the mount's recalls. See
    /// [`LeaseTable::end_storage_wait`].
    pub fn wait_for_storage<T>(
        &self,
        session: SessionId,
        stores_stripe: bool,
        request: impl FnOnce() -> T,
    ) -> T {
        let began = self.shared.now();
        lock(&self.shared.state).table.begin_storage_wait(began, session);
        let result = request();
        lock(&self.shared.state).table.end_storage_wait(self.shared.now(), session, began, stores_stripe);
        result
    }

    /// Makes all mounts commit their buffered writes. After a failover, this includes mounts that have not
    /// yet told the new leader which leases they hold.
    ///
    /// Set `retire` if the leader is shutting down. Mounts outside this process must then also give back all
    /// their leases, and are granted no new ones.
    ///
    /// # Errors
    /// `TimedOut` in two cases:
    /// - By the deadline, some session has neither responded nor been fenced.
    /// - Another leader has taken over.
    pub fn recall_all(&self, retire: bool, timeout: Duration) -> Result<()> {
        let until = Instant::now() + timeout;
        let mut since = None;
        loop {
            {
                let mut state = lock(&self.shared.state);
                if state.is_replaced {
                    return Err(Error::new(Kind::TimedOut, "leases: another machine leads"));
                }
                // Start recalling the leases. Normally this waits until the previous leader's mounts have
                // reconnected. If this leader is shutting down (`retire`), it does not wait. Mounts that are
                // still disconnected then keep their buffered writes, and send them to the next leader.
                if since.is_none() && (retire || !state.table.is_recovering()) {
                    self.shared.step(&mut state, LeaseEvent::RecallAll { retire });
                    since = Some(state.table.poll_recalls(None).1);
                }
                if since.is_some() && state.table.poll_recalls(since).0 {
                    return Ok(());
                }
            }
            if Instant::now() > until {
                return Err(Error::new(
                    Kind::TimedOut,
                    "leases: timed out waiting for a mount to return its leases",
                ));
            }
            thread::sleep(RECALL_POLL_INTERVAL);
        }
    }

    /// Reports that another leader has taken over, which makes [`Self::recall_all`] fail instead of waiting.
    pub fn mark_superseded(&self) {
        lock(&self.shared.state).is_replaced = true;
    }

    /// Prepares for a change to `inodes` by recalling all read leases on them. Waits until each holder has
    /// given back its lease or has lost its session through expiry.
    ///
    /// # Errors
    /// `TimedOut` after `timeout`, or as soon as `should_continue` returns false.
    pub fn begin_change(
        &self,
        inodes: Vec<Ino>,
        timeout: Duration,
        should_continue: &dyn Fn() -> bool,
    ) -> Result<ChangeGuard> {
        let until = Instant::now() + timeout;
        let mut change = ChangeGuard { shared: Arc::clone(&self.shared), inodes, has_waited: false };
        let mut state = lock(&self.shared.state);
        self.shared.step(&mut state, LeaseEvent::BeginChange(change.inodes.clone()));
        while !state.table.may_change(&change.inodes) {
            change.has_waited = true;
            state.waiting_changes += 1;
            let waits = |state: &mut LeaseServerState| !state.table.may_change(&change.inodes);
            let waited = self.shared.stepped.wait_timeout_while(state, CANCEL_POLL_INTERVAL, waits);
            let (mut woken, waited) = waited.unwrap_or_else(PoisonError::into_inner);
            woken.waiting_changes -= 1;
            drop(woken);
            if waited.timed_out() && (Instant::now() > until || !should_continue()) {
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

    /// Grants read leases in the response to a request; see [`LeaseTable::grant_read_leases`].
    #[must_use]
    pub fn grant_read_leases(&self, session: (SessionId, Epoch), inodes: Vec<Ino>) -> (Vec<Ino>, u64) {
        lock(&self.shared.state).table.grant_read_leases(session, inodes)
    }

    /// Ends read leases that a mount gives up in a request; see [`LeaseTable::surrender_read_leases`].
    pub fn surrender_read_leases(&self, session: SessionId, sent_at: u64, inodes: &[Ino]) {
        let mut state = lock(&self.shared.state);
        state.table.surrender_read_leases(session, sent_at, inodes);
        if state.waiting_changes > 0 {
            self.shared.stepped.notify_all();
        }
    }

    /// Grants leases on file contents or directory entries in the response to a request; see
    /// [`LeaseTable::offer`].
    #[must_use]
    pub fn offer(&self, session: (SessionId, Epoch), wants: &[LeaseSpec]) -> Option<LeaseOffer> {
        let mut state = lock(&self.shared.state);
        let offer = state.table.offer(self.shared.now(), session, wants);
        self.shared.step(&mut state, LeaseEvent::Tick);
        offer
    }

    /// Stops granting leases to client mounts. Their lease requests wait for the next leader.
    pub fn stop_granting(&self) {
        self.shared.step(&mut lock(&self.shared.state), LeaseEvent::StopGranting);
    }

    /// Registers a session's new connection. Messages still in flight on the previous connection are lost.
    pub fn connected(&self, session: SessionId, outbox: SessionOutbox, locality: Locality) {
        let mut state = lock(&self.shared.state);
        state.outboxes.insert(session, outbox);
        self.shared.step(&mut state, LeaseEvent::Connected { session, locality });
    }

    /// Records that a session's mount answers [`ToClient::Flush`].
    pub fn set_flush_support(&self, session: SessionId) {
        self.shared.step(&mut lock(&self.shared.state), LeaseEvent::SupportsFlush(session));
    }

    /// Returns the sessions that cannot outlive this machine's leadership. If this machine goes down, a new
    /// leader may end them without waiting. A session is included if both of these are true:
    /// - Its mount runs on this machine.
    /// - It is certain to expire before another machine can become the leader.
    #[must_use]
    pub fn colocated_sessions(&self) -> Vec<SessionId> {
        lock(&self.shared.state).table.colocated_sessions(self.shared.now())
    }

    /// Tells the lease server that the previous leader's machine is down. `sessions` lists the sessions of
    /// the mounts that ran on that machine.
    pub fn mark_unreachable(&self, sessions: Vec<SessionId>) {
        self.shared.step(&mut lock(&self.shared.state), LeaseEvent::MachineDown(sessions));
    }

    /// Handles a message received over a session's current connection.
    pub fn receive(&self, session: SessionId, epoch: Epoch, message: ToLeader) {
        self.shared.step(&mut lock(&self.shared.state), LeaseEvent::Message { session, epoch, message });
    }

    /// Forgets a session. Call this after the mount has given back its leases, and the session has been ended
    /// in the session store.
    pub fn closed(&self, session: SessionId) {
        let mut state = lock(&self.shared.state);
        state.outboxes.remove(&session);
        self.shared.step(&mut state, LeaseEvent::Closed { session });
    }
}

impl LeaseServerShared {
    fn now(&self) -> u64 {
        self.now_and_leadership_left().0
    }

    /// Returns two values, both in microseconds:
    /// - The current time on the clock that measures session timeouts.
    /// - How much longer this machine is certain to be the leader.
    fn now_and_leadership_left(&self) -> (u64, u64) {
        let (leads_for, slowdown) = (self.log.leads_for(), self.log.slowdown());
        let time = lock(&self.clock).advance(now(), !leads_for.is_zero(), slowdown);
        (time, u64::try_from(leads_for.as_micros()).unwrap_or(u64::MAX))
    }

    fn step(&self, state: &mut LeaseServerState, event: LeaseEvent) {
        let (now, leads_for) = self.now_and_leadership_left();
        state.table.set_leader_lease(leads_for);
        for action in state.table.step(now, event) {
            match action {
                LeaseAction::Send { session, epoch, message } => {
                    if let Some(outbox) = state.outboxes.get_mut(&session) {
                        outbox(epoch, message);
                    }
                }
                LeaseAction::Fence { .. } | LeaseAction::Close { .. } => {
                    state.pending_writes.push_back(action)
                }
            }
        }
        if state.waiting_changes > 0 {
            self.stepped.notify_all();
        }
        let early = state.table.next_deadline().is_some_and(|due| due < state.timer_at);
        if early || !state.pending_writes.is_empty() {
            self.wake.notify_one();
        }
    }

    fn run(&self) {
        let mut state = lock(&self.state);
        while !state.stopping {
            if let Some(action) = state.pending_writes.pop_front() {
                drop(state);
                let done = self.write(&action);
                state = lock(&self.state);
                match done {
                    Ok(Some(event)) => self.step(&mut state, event),
                    Ok(None) => {}
                    Err(e) => {
                        kos_types::log!("kos-lease: {e}; retrying");
                        state.pending_writes.push_front(action);
                        state = self.wait(state, STORE_RETRY_DELAY);
                    }
                }
                continue;
            }
            self.step(&mut state, LeaseEvent::Tick);
            if state.pending_writes.is_empty() {
                let now = self.now();
                let delay = sleep_time(now, state.table.next_deadline());
                state.timer_at = now + delay.as_micros() as u64;
                state = self.wait(state, delay);
            }
        }
    }

    fn wait<'a>(
        &self,
        state: MutexGuard<'a, LeaseServerState>,
        time: Duration,
    ) -> MutexGuard<'a, LeaseServerState> {
        self.wake.wait_timeout(state, time).unwrap_or_else(PoisonError::into_inner).0
    }

    fn write(&self, action: &LeaseAction) -> Result<Option<LeaseEvent>> {
        match *action {
            LeaseAction::Fence { session, .. } => {
                let epoch = self.log.fence(session)?;
                Ok(Some(LeaseEvent::Fenced { session, epoch }))
            }
            LeaseAction::Close { session, .. } => self.log.close(session).map(|()| None),
            LeaseAction::Send { .. } => Ok(None),
        }
    }
}

impl Drop for LeaseServer {
    fn drop(&mut self) {
        lock(&self.shared.state).stopping = true;
        self.shared.wake.notify_one();
        // Do not join the server's thread if this code is running on it. That happens when the thread cuts
        // off (fences) the last session, and thereby drops the last reference to the server.
        let other = self.thread.take().filter(|thread| thread.thread().id() != thread::current().id());
        if other.is_some_and(|thread| thread.join().is_err()) {
            kos_types::log!("kos-lease: the lease server's thread panicked");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_postpone_a_fence_within_a_limit() {
        let (session, epoch, limits) = (SessionId(1), Epoch(1), LeaseLimits::DEFAULT);
        let lifetime = limits.ttl + limits.margin;
        let mut table = LeaseTable::new(0, 2, limits, [(session, epoch)]);
        table.postpone_expiry(limits.ttl, session, Epoch(0));
        assert_eq!(table.next_deadline(), Some(lifetime), "a request from another epoch does not count");
        for now in (0..lifetime + limits.recall).step_by(1_000_000) {
            table.postpone_expiry(now, session, epoch);
            let actions = table.step(now, LeaseEvent::MachineDown(vec![session]));
            assert_eq!(actions, [], "the session is neither fenced nor renewed");
        }
        let actions = table.step(lifetime + limits.recall, LeaseEvent::Tick);
        assert!(actions.contains(&LeaseAction::Fence { session, epoch }));
    }

    /// Returns the second in which the leader fences a mount that renews its session but never answers a flush request.
    /// Each of `waits` holds the seconds in which a request of the mount begins and ends.
    fn fenced_after(waits: &[(u64, u64)], stores_stripes: bool) -> Option<u64> {
        let (session, epoch) = (SessionId(1), Epoch(1));
        let mut table = LeaseTable::new(0, 2, LeaseLimits::DEFAULT, []);
        let flush_all = LeaseEvent::RecallAll { retire: false };
        for event in [LeaseEvent::Opened { session, epoch }, LeaseEvent::SupportsFlush(session), flush_all] {
            drop(table.step(0, event));
        }
        (0..1000).find(|&second| {
            let now = second * 1_000_000;
            waits.iter().filter(|wait| wait.0 == second).for_each(|_| table.begin_storage_wait(now, session));
            for (began, _) in waits.iter().filter(|wait| wait.1 == second) {
                table.end_storage_wait(now, session, began * 1_000_000, stores_stripes);
            }
            let renewal = LeaseEvent::Message { session, epoch, message: ToLeader::Renew { sent: now } };
            table.step(now, renewal).contains(&LeaseAction::Fence { session, epoch })
        })
    }

    #[test]
    fn recall_expires_only_when_the_mount_is_to_blame() {
        assert_eq!(fenced_after(&[], true), Some(10));
        assert_eq!(fenced_after(&[(9, 9), (18, 18)], true), Some(28), "stripes are progress");
        assert_eq!(fenced_after(&[(9, 9), (10, 40)], false), Some(10), "quick changes are not");
        assert_eq!(fenced_after(&[(5, 40), (6, 7)], false), Some(50), "the leader's delays do not count");
        assert_eq!(
            fenced_after(&[(5, 400), (401, 999)], true),
            Some(720),
            "other mounts must not wait forever"
        );
    }

    /// A session store whose `fence` method drops the server on the server's own thread. It then notifies the
    /// test, to show that the thread survived.
    struct DroppingStore(Mutex<Option<(LeaseServer, std::sync::mpsc::Sender<()>)>>);

    impl SessionStore for DroppingStore {
        fn fence(&self, _: SessionId) -> Result<Epoch> {
            let (server, done) = lock(&self.0).take().expect("the server");
            drop(server);
            done.send(()).expect("the test waits");
            Ok(Epoch(2))
        }

        fn close(&self, _: SessionId) -> Result<()> {
            Ok(())
        }
    }

    #[test]
    fn server_can_be_dropped_by_its_own_thread() {
        let (store, (sender, done)) = (Arc::new(DroppingStore(Mutex::default())), std::sync::mpsc::channel());
        let mut slot = lock(&store.0);
        let server = LeaseServer::start(
            2,
            LeaseLimits::DEFAULT,
            [(SessionId(1), Epoch(1))],
            Arc::<DroppingStore>::clone(&store),
        )
        .expect("starts");
        server.listening();
        *slot = Some((server, sender));
        drop(slot);
        done.recv().expect("the thread does not panic");
    }

    /// A paused leader cannot receive renewals, so the pause must not make sessions expire.
    #[test]
    fn leader_pause_does_not_age_sessions() {
        let mut clock = LeaseClock::new(0);
        let mut advance = |tenths: u64, leads| clock.advance(tenths * 100_000, leads, 1) / 100_000;
        assert_eq!(advance(9, true), 9);
        assert_eq!(advance(49, true), 19, "a pause counts as at most one second");
        assert_eq!(advance(50, true), 20);
        assert_eq!(advance(55, false), 20, "the clock stops while leadership is uncertain");
        assert_eq!(advance(60, true), 25);
    }

    #[test]
    fn overloaded_leader_ages_sessions_more_slowly() {
        let mut clock = LeaseClock::new(0);
        assert_eq!(clock.advance(600_000, true, 6), 100_000);
        assert_eq!(clock.advance(700_000, true, 1), 200_000, "the clock does not catch up afterwards");
    }
}
