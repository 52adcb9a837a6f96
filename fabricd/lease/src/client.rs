//! A mount's lease client, which runs requests once their leases are granted and handles recalls.
//!
//! Threads that serve FUSE requests never block here. A request that lacks a lease is *parked*: it is stored
//! as a closure, and another thread runs it later. Blocking could deadlock, because a recall needs the FUSE
//! threads, for example to write back dirty mapped pages.

mod busy_files;

use std::collections::{HashMap, VecDeque};
use std::fmt;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use kos_core::lease::TREE;
use kos_core::lease::{LeaseInput, LeaseOutput, MountLeaseState};
use kos_types::lease::LeaseOffer;
use kos_types::lease::{
    Epoch, GrantId, HeldPages, Lane, LeaseCallback, LeaseGuard, LeaseHandoff, LeaseSpec, LeasedCache, Leases,
    Mode, RequestId, Span, ToClient, ToLeader,
};
use kos_types::{Error, Ino, Kind, Result, SessionId, caller, lock};

use crate::{SLEEP_MAX, now, sleep_time};

/// The number of threads that run waiting requests once their leases are granted. A few threads suffice,
/// because a request occupies no thread while it waits.
const REQUEST_THREADS: usize = 4;
/// The number of threads that handle recalls. There are several so that one slow flush does not delay other
/// recalls.
const RECALL_THREADS: usize = 4;
/// The delay between attempts to open a session.
const OPEN_RETRY_DELAY: Duration = Duration::from_millis(100);

/// A newly opened session with the leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct OpenedSession {
    pub session: SessionId,
    pub epoch: Epoch,
    /// The term of the currently connected leader.
    pub term: u64,
}

/// The connection to the leader.
pub trait LeaseClientTransport: Send + Sync + 'static {
    /// Sends a message over the current connection, or drops it if there is none. Must preserve message order
    /// and must not block.
    fn send(&self, epoch: Epoch, message: ToLeader);

    /// Ends the previous session, if any, and opens a new session.
    ///
    /// # Errors
    /// If the leader is unreachable. The caller retries.
    fn open(&self) -> Result<OpenedSession>;

    /// Tells the transport when the session expires. The transport has its own cache of metadata, which is
    /// valid only until then. See [`LeasedCache::valid_until`].
    ///
    /// For a new session, this is called after the `Hello` message has been sent.
    fn valid_until(&self, _micros: u64) {}
}

/// A queued step in handling a lease recall: flushing buffered writes, or invalidating cached data. Dedicated
/// threads run these steps.
enum RecallTask {
    Flush(GrantId, Ino, Lane, Span),
    Invalidate(GrantId, Ino, Lane, Span, Mode),
}

/// Queued work that results from a change in the session's state. One dedicated thread runs these tasks.
enum SessionTask {
    Freeze,
    Abandon,
    Open,
}

/// A request that waits for its leases.
struct ParkedCallback {
    run: LeaseCallback,
    /// The ID of the application thread that made the request; see [`caller::current`].
    caller: u32,
    since: Instant,
}

impl ParkedCallback {
    fn run(self, held: Result<Box<dyn LeaseGuard>>) {
        caller::set(self.caller);
        (self.run)(held);
    }
}

struct LeaseClientState {
    client: MountLeaseState,
    requests: u64,
    parked: HashMap<RequestId, ParkedCallback>,
    ready: VecDeque<(ParkedCallback, std::result::Result<GrantedRequest, Kind>)>,
    recall_tasks: VecDeque<RecallTask>,
    /// The leader's requests to flush the whole mount. The next flush answers all of them.
    flush_requests: Vec<GrantId>,
    session_tasks: VecDeque<SessionTask>,
    /// The time at which the timer thread will next wake up, in microseconds.
    timer_at: u64,
    /// The session's expiry time, as last reported to the mount's cache.
    valid_until: u64,
    stopping: bool,
}

struct LeaseClientShared {
    state: Mutex<LeaseClientState>,
    busy: busy_files::BusyFiles,
    timer: Condvar,
    ready: Condvar,
    recall_tasks: Condvar,
    flush_requests: Condvar,
    session_tasks: Condvar,
    stops: Condvar,
    cache: Arc<dyn LeasedCache>,
    link: Arc<dyn LeaseClientTransport>,
}

/// Manages the leases of one mount. It requests leases from the leader, and gives them back when they are
/// recalled. It also keeps the mount's session alive.
pub struct LeaseClient {
    shared: Arc<LeaseClientShared>,
    threads: Vec<JoinHandle<()>>,
}

impl fmt::Debug for LeaseClient {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LeaseClient").finish_non_exhaustive()
    }
}

/// A request whose leases have been granted.
#[derive(Debug, Clone, Copy)]
struct GrantedRequest {
    request: RequestId,
    admitted: Option<Ino>,
}

/// A guard that marks a running request's leases as in use. Dropping the guard ends that use.
struct RequestLeaseGuard {
    shared: Arc<LeaseClientShared>,
    /// The running request, or `None` after it has ended.
    request: Option<RequestId>,
    admitted: Option<Ino>,
}

impl LeaseGuard for RequestLeaseGuard {
    fn admitted(&self) -> Option<Ino> {
        self.admitted
    }

    fn end(mut self: Box<Self>) -> bool {
        self.finish()
    }
}

impl RequestLeaseGuard {
    fn finish(&mut self) -> bool {
        let Some(request) = self.request.take() else { return true };
        let mut state = lock(&self.shared.state);
        let outputs = state.client.step(now(), LeaseInput::End { request });
        let lost = outputs.contains(&LeaseOutput::Lost { request });
        self.shared.apply_outputs(&mut state, outputs);
        !lost
    }
}

impl Drop for RequestLeaseGuard {
    fn drop(&mut self) {
        self.finish();
    }
}

impl Leases for LeaseClient {
    fn with_leases(&self, wants: &[LeaseSpec], holds: HeldPages, timeout: Duration, run: LeaseCallback) {
        if let [want] = wants
            && let Some(guard) = self.shared.busy.join(now(), want)
        {
            return run(Ok(guard));
        }
        let mut state = lock(&self.shared.state);
        state.requests += 1;
        let request = RequestId(state.requests);
        let at = now();
        let deadline = at.saturating_add(u64::try_from(timeout.as_micros()).unwrap_or(u64::MAX));
        let begin = LeaseInput::Begin { request, wants: wants.to_vec(), deadline, holds };
        let outputs = state.client.step(at, begin);
        if outputs.contains(&LeaseOutput::Ready { request }) {
            self.shared.apply_outputs(&mut state, outputs);
            if let [want @ LeaseSpec { lane: Lane::Data, .. }] = wants {
                self.shared.busy.count(want, || self.shared.start_standing(&mut state, at, want));
            }
            drop(state);
            return run(Ok(self.shared.guard(GrantedRequest { request, admitted: None })));
        }
        state
            .parked
            .insert(request, ParkedCallback { run, caller: caller::current(), since: Instant::now() });
        self.shared.apply_outputs(&mut state, outputs);
    }

    fn admit(&self, recalls: &[GrantId], ino: Ino, span: Span) -> usize {
        let mut state = lock(&self.shared.state);
        let outputs = state.client.step(now(), LeaseInput::Admit { recalls: recalls.to_vec(), ino, span });
        let admitted = outputs.iter().filter(|output| matches!(output, LeaseOutput::Admitted { .. })).count();
        self.shared.apply_outputs(&mut state, outputs);
        admitted
    }

    fn is_recalling(&self, recall: GrantId) -> bool {
        lock(&self.shared.state).client.is_recalling(recall)
    }

    fn unblock_write_back(&self, ino: Ino) {
        self.shared.step(LeaseInput::UnblockWriteBack { ino });
    }

    fn holds(&self, want: &LeaseSpec) -> bool {
        lock(&self.shared.state).client.may_use(now(), want)
    }
}

impl LeaseClient {
    /// Starts a lease client and its background threads.
    ///
    /// - `client` is the state machine that the threads drive.
    /// - `cache` is the mount's cache. It is flushed and invalidated when the leader recalls a lease.
    /// - `link` is the connection to the leader, over which the threads open a session.
    ///
    /// # Errors
    /// `Io` if a thread cannot be started.
    pub fn start(
        client: MountLeaseState,
        cache: Arc<dyn LeasedCache>,
        link: Arc<dyn LeaseClientTransport>,
    ) -> Result<Self> {
        let state = LeaseClientState {
            client,
            // Start the request IDs at the current time in microseconds. This avoids reusing IDs from before
            // a restart of the mount. A mount makes fewer than one request per microsecond, so all earlier
            // IDs are lower.
            requests: now(),
            parked: HashMap::new(),
            ready: VecDeque::new(),
            recall_tasks: VecDeque::new(),
            flush_requests: Vec::new(),
            session_tasks: VecDeque::new(),
            timer_at: 0,
            valid_until: 0,
            stopping: false,
        };
        let shared = Arc::new(LeaseClientShared {
            state: Mutex::new(state),
            busy: busy_files::BusyFiles::default(),
            timer: Condvar::new(),
            ready: Condvar::new(),
            recall_tasks: Condvar::new(),
            flush_requests: Condvar::new(),
            session_tasks: Condvar::new(),
            stops: Condvar::new(),
            cache,
            link,
        });
        let mut client = Self { shared, threads: Vec::new() };
        client.spawn(1, "lease-timer", LeaseClientShared::run_timer)?;
        client.spawn(1, "lease-killed", LeaseClientShared::end_killed_requests)?;
        client.spawn(REQUEST_THREADS, "lease-run", LeaseClientShared::run_ready)?;
        client.spawn(RECALL_THREADS, "lease-return", LeaseClientShared::run_recall_tasks)?;
        // A flush of the whole mount can wait for a recall, so it must not occupy the threads that handle recalls.
        client.spawn(1, "lease-flush", LeaseClientShared::run_flushes)?;
        // Use a dedicated thread to open sessions and to clean up after them. The other threads cannot do
        // this, because they may all be blocked in requests that are waiting for a session.
        client.spawn(1, "lease-session", LeaseClientShared::run_session_tasks)?;
        Ok(client)
    }

    fn spawn(&mut self, count: usize, name: &str, run: fn(&Arc<LeaseClientShared>)) -> Result<()> {
        for _ in 0..count {
            let shared = Arc::clone(&self.shared);
            let thread = thread::Builder::new().name(name.into()).spawn(move || run(&shared));
            self.threads.push(thread.map_err(|e| Error::io("leases: thread", &e))?);
        }
        Ok(())
    }

    /// Handles a message received from the leader over the current connection.
    pub fn receive(&self, epoch: Epoch, mut message: ToClient) {
        // The lock keeps the file from becoming one that needs a whole lease before the recall is recorded.
        let mut state = lock(&self.shared.state);
        if let ToClient::Recall { ino, lane: Lane::Data, span, .. } = &mut message
            && self.shared.cache.needs_whole_file_lease(*ino)
        {
            // Treat the recall as if it covered the whole file. The mount then gives up more ranges than the
            // leader asked for. The leader still believes that the mount holds those extra ranges. That is
            // safe: if the leader recalls them later, the mount acknowledges immediately.
            *span = Span::ALL;
        }
        let recalled = if let ToClient::Recall { ino, .. } = message { Some(ino) } else { None };
        let outputs = state.client.step(now(), LeaseInput::Message { epoch, message });
        self.shared.apply_outputs(&mut state, outputs);
        drop(state);
        if let Some(ino) = recalled {
            self.shared.busy.withdraw(ino);
        }
    }

    /// Reports a new connection to the leader of `term`.
    pub fn connected(&self, term: u64) {
        self.shared.step(LeaseInput::Connected { term });
    }

    /// Adopts leases that arrived in the response to a request, unless they have been recalled since.
    pub fn accept_offer(&self, offer: LeaseOffer) {
        self.shared.step(LeaseInput::Offered(offer));
    }

    /// Reports that the leader has replaced the current session with a new session.
    pub fn session_replaced(&self) {
        self.shared.step(LeaseInput::Replaced);
    }

    /// Reports that the connection to the leader was lost.
    pub fn disconnected(&self) {
        self.shared.step(LeaseInput::Disconnected);
    }

    /// Calls the callback `act` with the current session and its leases, so that they can be handed over to
    /// another process. The session and the leases cannot change while the callback runs. If the session may
    /// have expired, this skips the callback and returns `None`.
    pub fn with_handoff<R>(&self, act: impl FnOnce(LeaseHandoff) -> R) -> Option<R> {
        let state = lock(&self.shared.state);
        state.client.holdings().map(act)
    }

    /// Tells the lease client that no leader is running. The client then keeps its leases valid, although it
    /// cannot renew its session.
    ///
    /// This is safe, because a new leader does not grant leases immediately. It first waits for the existing
    /// mounts, for up to one session timeout.
    pub fn leaderless(&self) {
        let at = now();
        self.shared.step(LeaseInput::Leaderless { at });
    }
}

impl LeaseClientShared {
    fn guard(self: &Arc<Self>, granted: GrantedRequest) -> Box<dyn LeaseGuard> {
        let GrantedRequest { request, admitted } = granted;
        Box::new(RequestLeaseGuard { shared: Arc::clone(self), request: Some(request), admitted })
    }

    /// Starts a standing request for a busy file, if the mount has leased the whole file.
    fn start_standing(
        self: &Arc<Self>,
        state: &mut LeaseClientState,
        at: u64,
        want: &LeaseSpec,
    ) -> Option<RequestLeaseGuard> {
        let whole = LeaseSpec { span: Span::ALL, ..*want };
        if !state.client.may_use(at, &whole) {
            return None;
        }
        state.requests += 1;
        let request = RequestId(state.requests);
        let outputs = state.client.step(
            at,
            LeaseInput::Begin { request, wants: vec![whole], deadline: at, holds: HeldPages::Nothing },
        );
        self.apply_outputs(state, outputs);
        Some(RequestLeaseGuard { shared: Arc::clone(self), request: Some(request), admitted: None })
    }

    fn step(&self, input: LeaseInput) {
        let mut state = lock(&self.state);
        let outputs = state.client.step(now(), input);
        self.apply_outputs(&mut state, outputs);
    }

    fn apply_outputs(&self, state: &mut LeaseClientState, outputs: Vec<LeaseOutput>) {
        for output in outputs {
            let (request, outcome) = match output {
                LeaseOutput::Send { epoch, message } => {
                    self.link.send(epoch, message);
                    continue;
                }
                LeaseOutput::Ready { request } => (request, Ok(GrantedRequest { request, admitted: None })),
                LeaseOutput::Admitted { request, ino } => {
                    (request, Ok(GrantedRequest { request, admitted: Some(ino) }))
                }
                LeaseOutput::TimedOut { request } if !state.client.is_connected() => (request, Err(Kind::Io)),
                LeaseOutput::TimedOut { request } => (request, Err(Kind::TimedOut)),
                LeaseOutput::Busy { request } => (request, Err(Kind::Busy)),
                LeaseOutput::Interrupted { request } => (request, Err(Kind::Interrupted)),
                // Nothing to do here. The request learns from `RequestLeaseGuard::finish` that it has lost
                // its leases.
                LeaseOutput::Lost { .. } => continue,
                LeaseOutput::Flush { recall, ino, lane, span } => {
                    self.recall_tasks(state, RecallTask::Flush(recall, ino, lane, span));
                    continue;
                }
                LeaseOutput::Invalidate { recall, ino, lane, span, mode } => {
                    self.recall_tasks(state, RecallTask::Invalidate(recall, ino, lane, span, mode));
                    continue;
                }
                LeaseOutput::FlushAll { id } => {
                    state.flush_requests.push(id);
                    self.flush_requests.notify_one();
                    continue;
                }
                LeaseOutput::Freeze => {
                    self.session_tasks(state, SessionTask::Freeze);
                    continue;
                }
                LeaseOutput::Abandon => {
                    self.session_tasks(state, SessionTask::Abandon);
                    continue;
                }
                LeaseOutput::Open => {
                    self.session_tasks(state, SessionTask::Open);
                    continue;
                }
            };
            // If the request had to wait for its leases, queue it to run on a background thread. Only such
            // requests are in the map `parked`. A request that got its leases immediately runs on the thread
            // that started it.
            if let Some(parked) = state.parked.remove(&request) {
                state.ready.push_back((parked, outcome));
                self.ready.notify_one();
            }
        }
        let valid_until = state.client.valid_until().unwrap_or(0);
        if valid_until != state.valid_until {
            state.valid_until = valid_until;
            self.busy.valid_until.store(valid_until, Ordering::SeqCst);
            self.cache.valid_until(valid_until);
            self.link.valid_until(valid_until);
        }
        if state.client.next_deadline().is_some_and(|due| due < state.timer_at) {
            self.timer.notify_one();
        }
    }

    fn recall_tasks(&self, state: &mut LeaseClientState, next: RecallTask) {
        state.recall_tasks.push_back(next);
        self.recall_tasks.notify_one();
    }

    fn session_tasks(&self, state: &mut LeaseClientState, next: SessionTask) {
        state.session_tasks.push_back(next);
        self.session_tasks.notify_one();
    }

    fn run_timer(self: &Arc<Self>) {
        kos_types::raise_thread_priority();
        let mut state = lock(&self.state);
        while !state.stopping {
            let outputs = state.client.step(now(), LeaseInput::Tick);
            self.apply_outputs(&mut state, outputs);
            let delay = sleep_time(now(), state.client.next_deadline());
            state.timer_at = now() + delay.as_micros() as u64;
            drop(wait_for(&self.timer, state, delay));
            self.busy.withdraw(TREE);
            state = lock(&self.state);
        }
    }

    /// Fails a waiting request if the program that made it has been killed. This check runs only while the
    /// leader is unreachable.
    fn end_killed_requests(self: &Arc<Self>) {
        let mut state = lock(&self.state);
        while !state.stopping {
            let is_late = |parked: &ParkedCallback| {
                !state.client.is_connected() && parked.since.elapsed() > caller::KILLED_WAIT
            };
            let late = state.parked.iter().filter(|(_, parked)| is_late(parked));
            let late: Vec<_> = late.map(|(&request, parked)| (request, parked.caller)).collect();
            drop(state);
            for (request, _) in late.into_iter().filter(|(_, thread)| caller::is_killed(*thread)) {
                self.step(LeaseInput::Interrupt { request });
            }
            state = lock(&self.state);
            if !state.stopping {
                state = wait_for(&self.stops, state, SLEEP_MAX);
            }
        }
    }

    /// Fails all requests that have not started running.
    fn fail_waiting_requests(&self) {
        let (parked, ready) = {
            let mut state = lock(&self.state);
            (std::mem::take(&mut state.parked), std::mem::take(&mut state.ready))
        };
        for request in parked.into_values().chain(ready.into_iter().map(|ready| ready.0)) {
            request.run(Err(Error::new(Kind::Io, "leases: the mount is stopping")));
        }
    }

    /// Waits until the callback `take` finds a work item, and returns that item. Returns `None` when the
    /// client is stopping.
    fn next<T>(&self, wake: &Condvar, take: impl Fn(&mut LeaseClientState) -> Option<T>) -> Option<T> {
        let mut state = lock(&self.state);
        while !state.stopping {
            if let Some(next) = take(&mut state) {
                return Some(next);
            }
            state = wait_for(wake, state, SLEEP_MAX);
        }
        None
    }

    fn run_ready(self: &Arc<Self>) {
        while let Some((request, outcome)) = self.next(&self.ready, |state| state.ready.pop_front()) {
            request.run(
                outcome
                    .map(|granted| self.guard(granted))
                    .map_err(|kind| Error::new(kind, "leases: not granted in time")),
            );
        }
    }

    fn run_recall_tasks(self: &Arc<Self>) {
        while let Some(next) = self.next(&self.recall_tasks, |state| state.recall_tasks.pop_front()) {
            match next {
                RecallTask::Flush(recall, ino, lane, span) => {
                    self.cache.flush(ino, lane, span);
                    self.step(LeaseInput::Flushed { recall });
                }
                RecallTask::Invalidate(recall, ino, lane, span, mode) => {
                    self.cache.invalidate(recall, ino, lane, span, mode);
                    self.step(LeaseInput::Invalidated { recall });
                }
            }
        }
    }

    fn run_flushes(self: &Arc<Self>) {
        let take = |state: &mut LeaseClientState| {
            Some(std::mem::take(&mut state.flush_requests)).filter(|requests| !requests.is_empty())
        };
        while let Some(requests) = self.next(&self.flush_requests, take) {
            self.cache.flush_all();
            requests.into_iter().for_each(|id| self.step(LeaseInput::FlushedAll { id }));
        }
    }

    fn run_session_tasks(self: &Arc<Self>) {
        while let Some(next) = self.next(&self.session_tasks, |state| state.session_tasks.pop_front()) {
            self.run_session_task(&next);
        }
    }

    fn run_session_task(&self, next: &SessionTask) {
        match next {
            SessionTask::Freeze => {
                kos_types::log!(
                    "kos-lease: the session was not renewed in time: requests wait for an answer"
                );
                self.cache.freeze();
            }
            SessionTask::Abandon => {
                kos_types::log!("kos-lease: the session was lost");
                self.busy.withdraw(TREE);
                self.cache.abandon();
                self.step(LeaseInput::Abandoned);
            }
            SessionTask::Open => {
                let sent = now();
                match self.link.open().and_then(|opened| self.cache.resume().map(|()| opened)) {
                    Ok(OpenedSession { session, epoch, term }) => {
                        self.step(LeaseInput::Opened { session, epoch, term, sent });
                    }
                    Err(e) => {
                        kos_types::log!("kos-lease: cannot open a session: {e}; retrying");
                        thread::sleep(OPEN_RETRY_DELAY);
                        self.session_tasks(&mut lock(&self.state), SessionTask::Open);
                    }
                }
            }
        }
    }
}

fn wait_for<'a>(
    wake: &Condvar,
    state: MutexGuard<'a, LeaseClientState>,
    time: Duration,
) -> MutexGuard<'a, LeaseClientState> {
    wake.wait_timeout(state, time).unwrap_or_else(PoisonError::into_inner).0
}

impl Drop for LeaseClient {
    fn drop(&mut self) {
        lock(&self.shared.state).stopping = true;
        self.shared.busy.withdraw(TREE);
        for wake in [
            &self.shared.timer,
            &self.shared.ready,
            &self.shared.recall_tasks,
            &self.shared.flush_requests,
            &self.shared.session_tasks,
            &self.shared.stops,
        ] {
            wake.notify_all();
        }
        // Fail the waiting requests, because their leases will never be granted. Do this before joining the
        // threads, because a recall thread may be waiting for pages that those requests have locked.
        self.shared.fail_waiting_requests();
        let own = thread::current().id();
        // Skip the current thread, because a thread cannot join itself. This code runs on one of the client's
        // own threads if that thread drops the last reference to the client.
        for thread in self.threads.drain(..).filter(|other| other.thread().id() != own) {
            if thread.join().is_err() {
                kos_types::log!("kos-lease: a thread panicked");
            }
        }
        self.shared.fail_waiting_requests();
    }
}
