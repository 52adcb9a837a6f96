//! A mount's lease client, which runs requests once their leases are granted and handles recalls.
//!
//! Threads that serve FUSE requests never block here: a request that lacks a lease is parked as a closure.
//! Blocking could deadlock, because a recall needs those threads, for example to write back dirty mapped
//! pages.

use std::collections::{HashMap, VecDeque};
use std::fmt;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use kos_core::lease::{Client, Input, Output};
use kos_types::lease::{
    Cache, Epoch, GrantId, Held, Holdings, Holds, Lane, Leases, Mode, RequestId, Run, Span, ToClient,
    ToLeader, Want,
};
use kos_types::{Error, Ino, Kind, Result, SessionId, caller, lock};

use crate::{IDLE, now, rest};

/// The number of threads that run parked requests once their leases are granted. A few suffice, because the
/// requests no longer wait for leases.
const RUNNERS: usize = 4;
/// The number of threads that handle recalls. There are several so that one slow flush does not delay other
/// recalls.
const RETURNERS: usize = 4;
/// The delay between attempts to open a session.
const PAUSE: Duration = Duration::from_millis(100);

/// A newly opened session with the leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Opened {
    pub session: SessionId,
    pub epoch: Epoch,
    /// The term of the currently connected leader.
    pub term: u64,
}

/// The connection to the leader.
pub trait Link: Send + Sync + 'static {
    /// Sends a message over the current connection, or drops it if there is none. Must preserve message order
    /// and must not block.
    fn send(&self, epoch: Epoch, message: ToLeader);

    /// Ends the previous session, if any, and opens a new session.
    ///
    /// # Errors
    /// If the leader is unreachable. The caller retries.
    fn open(&self) -> Result<Opened>;

    /// Publishes the session's expiry time to the connection's metadata cache; see [`Cache::valid_until`].
    /// For a new session, this is called after the `Hello` message is sent.
    fn valid_until(&self, _micros: u64) {}
}

/// A flush or invalidation that is queued for the recall threads.
enum Return {
    Flush(GrantId, Ino, Lane, Span),
    Invalidate(GrantId, Ino, Lane, Span, Mode),
    FlushAll(GrantId),
}

/// A session state change that is queued for the session thread.
enum Turn {
    Freeze,
    Abandon,
    Open,
}

/// A request that waits for its leases.
struct Parked {
    run: Run,
    /// The ID of the application thread that made the request; see [`caller::current`].
    caller: u32,
    since: Instant,
}

impl Parked {
    fn run(self, held: Result<Box<dyn Held>>) {
        caller::set(self.caller);
        (self.run)(held);
    }
}

struct State {
    client: Client,
    requests: u64,
    parked: HashMap<RequestId, Parked>,
    ready: VecDeque<(Parked, std::result::Result<Granted, Kind>)>,
    returns: VecDeque<Return>,
    turns: VecDeque<Turn>,
    /// When the timer thread wakes next.
    timer_at: u64,
    /// The session expiry time that was last published to the cache.
    valid_until: u64,
    stopping: bool,
}

struct Shared {
    state: Mutex<State>,
    timer: Condvar,
    ready: Condvar,
    returns: Condvar,
    turns: Condvar,
    stops: Condvar,
    cache: Arc<dyn Cache>,
    link: Arc<dyn Link>,
}

/// Acquires and returns the leases of one mount, and keeps the mount's session alive.
pub struct LeaseClient {
    shared: Arc<Shared>,
    threads: Vec<JoinHandle<()>>,
}

impl fmt::Debug for LeaseClient {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LeaseClient").finish_non_exhaustive()
    }
}

/// A request whose leases have been granted.
#[derive(Debug, Clone, Copy)]
struct Granted {
    request: RequestId,
    admitted: Option<Ino>,
}

/// The guard that keeps a running request's leases in use until it is dropped.
struct Use {
    shared: Arc<Shared>,
    /// The running request, or `None` after it has ended.
    request: Option<RequestId>,
    admitted: Option<Ino>,
}

impl Held for Use {
    fn admitted(&self) -> Option<Ino> {
        self.admitted
    }

    fn end(mut self: Box<Self>) -> bool {
        self.finish()
    }
}

impl Use {
    fn finish(&mut self) -> bool {
        let Some(request) = self.request.take() else { return true };
        let mut state = lock(&self.shared.state);
        let outputs = state.client.step(now(), Input::End { request });
        let lost = outputs.contains(&Output::Lost { request });
        self.shared.obey(&mut state, outputs);
        !lost
    }
}

impl Drop for Use {
    fn drop(&mut self) {
        self.finish();
    }
}

impl Leases for LeaseClient {
    fn when(&self, wants: &[Want], holds: Holds, patience: Duration, run: Run) {
        let mut state = lock(&self.shared.state);
        state.requests += 1;
        let request = RequestId(state.requests);
        let at = now();
        let deadline = at.saturating_add(u64::try_from(patience.as_micros()).unwrap_or(u64::MAX));
        let begin = Input::Begin { request, wants: wants.to_vec(), deadline, holds };
        let outputs = state.client.step(at, begin);
        if outputs.contains(&Output::Ready { request }) {
            self.shared.obey(&mut state, outputs);
            drop(state);
            return run(Ok(self.shared.held(Granted { request, admitted: None })));
        }
        state.parked.insert(request, Parked { run, caller: caller::current(), since: Instant::now() });
        self.shared.obey(&mut state, outputs);
    }

    fn admit(&self, recalls: &[GrantId], ino: Ino, span: Span) -> usize {
        let mut state = lock(&self.shared.state);
        let outputs = state.client.step(now(), Input::Admit { recalls: recalls.to_vec(), ino, span });
        let admitted = outputs.iter().filter(|output| matches!(output, Output::Admitted { .. })).count();
        self.shared.obey(&mut state, outputs);
        admitted
    }

    fn pages_held(&self, ino: Ino) -> Vec<Span> {
        lock(&self.shared.state).client.pages_held(ino)
    }
}

impl LeaseClient {
    /// Starts the threads that drive the state machine `client`. They open a session over `link`, and flush
    /// and invalidate `cache` on recalls.
    ///
    /// # Errors
    /// `Io` if a thread cannot be started.
    pub fn start(client: Client, cache: Arc<dyn Cache>, link: Arc<dyn Link>) -> Result<Self> {
        let state = State {
            client,
            // Start request IDs at the current time in microseconds. A mount makes fewer than one request per
            // microsecond, so the IDs cannot collide with those of its previous process.
            requests: now(),
            parked: HashMap::new(),
            ready: VecDeque::new(),
            returns: VecDeque::new(),
            turns: VecDeque::new(),
            timer_at: 0,
            valid_until: 0,
            stopping: false,
        };
        let [timer, ready, returns, turns, stops] = [(); 5].map(|()| Condvar::new());
        let shared =
            Arc::new(Shared { state: Mutex::new(state), timer, ready, returns, turns, stops, cache, link });
        let mut client = Self { shared, threads: Vec::new() };
        client.spawn(1, "lease-timer", Shared::keep_time)?;
        client.spawn(1, "lease-killed", Shared::end_killed_requests)?;
        client.spawn(RUNNERS, "lease-run", Shared::run_ready)?;
        client.spawn(RETURNERS, "lease-return", Shared::give_back)?;
        // The session needs its own thread, because all other threads may be blocked on requests that wait
        // for a session.
        client.spawn(1, "lease-session", Shared::keep_session)?;
        Ok(client)
    }

    fn spawn(&mut self, count: usize, name: &str, run: fn(&Arc<Shared>)) -> Result<()> {
        for _ in 0..count {
            let shared = Arc::clone(&self.shared);
            let thread = thread::Builder::new().name(name.into()).spawn(move || run(&shared));
            self.threads.push(thread.map_err(|e| Error::io("leases: thread", &e))?);
        }
        Ok(())
    }

    /// Handles a message received from the leader over the current connection.
    pub fn receive(&self, epoch: Epoch, mut message: ToClient) {
        if let ToClient::Recall { ino, lane: Lane::Data, span, .. } = &mut message
            && self.shared.cache.is_undivided(*ino)
        {
            // Return the leases on the whole file. The leader believes that the mount still holds the other
            // ranges, which is safe: a later recall of them is acknowledged immediately.
            *span = Span::ALL;
        }
        self.shared.step(Input::Message { epoch, message });
    }

    /// Reports a new connection to the leader of `term`.
    pub fn connected(&self, term: u64) {
        self.shared.step(Input::Connected { term });
    }

    /// Reports that the leader has replaced the current session with a new session.
    pub fn replaced(&self) {
        self.shared.step(Input::Replaced);
    }

    /// Reports that the connection to the leader was lost.
    pub fn disconnected(&self) {
        self.shared.step(Input::Disconnected);
    }

    /// Calls `act` with the session's leases, and blocks all lease changes until it returns. Returns `None`
    /// without calling `act` if the session may have expired.
    pub fn while_still<R>(&self, act: impl FnOnce(Holdings) -> R) -> Option<R> {
        let state = lock(&self.shared.state);
        state.client.holdings().map(act)
    }

    /// Reports that no leader is running. The mount's leases stay valid, because a new leader grants nothing
    /// for one lease period.
    pub fn leaderless(&self) {
        let at = now();
        self.shared.step(Input::Leaderless { at });
    }
}

impl Shared {
    fn held(self: &Arc<Self>, granted: Granted) -> Box<dyn Held> {
        let Granted { request, admitted } = granted;
        Box::new(Use { shared: Arc::clone(self), request: Some(request), admitted })
    }

    fn step(&self, input: Input) {
        let mut state = lock(&self.state);
        let outputs = state.client.step(now(), input);
        self.obey(&mut state, outputs);
    }

    fn obey(&self, state: &mut State, outputs: Vec<Output>) {
        for output in outputs {
            let (request, outcome) = match output {
                Output::Send { epoch, message } => {
                    self.link.send(epoch, message);
                    continue;
                }
                Output::Ready { request } => (request, Ok(Granted { request, admitted: None })),
                Output::Admitted { request, ino } => (request, Ok(Granted { request, admitted: Some(ino) })),
                Output::TimedOut { request } if !state.client.is_connected() => (request, Err(Kind::Io)),
                Output::TimedOut { request } => (request, Err(Kind::TimedOut)),
                Output::Busy { request } => (request, Err(Kind::Busy)),
                // `Use::finish` reports the lost leases to the request.
                Output::Lost { .. } => continue,
                Output::Flush { recall, ino, lane, span } => {
                    self.returns(state, Return::Flush(recall, ino, lane, span));
                    continue;
                }
                Output::Invalidate { recall, ino, lane, span, mode } => {
                    self.returns(state, Return::Invalidate(recall, ino, lane, span, mode));
                    continue;
                }
                Output::FlushAll { id } => {
                    self.returns(state, Return::FlushAll(id));
                    continue;
                }
                Output::Freeze => {
                    self.turns(state, Turn::Freeze);
                    continue;
                }
                Output::Abandon => {
                    self.turns(state, Turn::Abandon);
                    continue;
                }
                Output::Open => {
                    self.turns(state, Turn::Open);
                    continue;
                }
            };
            // A request that was never parked runs directly on the thread that started it.
            if let Some(parked) = state.parked.remove(&request) {
                state.ready.push_back((parked, outcome));
                self.ready.notify_one();
            }
        }
        let valid_until = state.client.valid_until().unwrap_or(0);
        if valid_until != state.valid_until {
            state.valid_until = valid_until;
            self.cache.valid_until(valid_until);
            self.link.valid_until(valid_until);
        }
        if state.client.next_deadline().is_some_and(|due| due < state.timer_at) {
            self.timer.notify_one();
        }
    }

    fn returns(&self, state: &mut State, next: Return) {
        state.returns.push_back(next);
        self.returns.notify_one();
    }

    fn turns(&self, state: &mut State, next: Turn) {
        state.turns.push_back(next);
        self.turns.notify_one();
    }

    fn keep_time(self: &Arc<Self>) {
        kos_types::raise_thread_priority();
        let mut state = lock(&self.state);
        while !state.stopping {
            let outputs = state.client.step(now(), Input::Tick);
            self.obey(&mut state, outputs);
            let rest = rest(now(), state.client.next_deadline());
            state.timer_at = now() + rest.as_micros() as u64;
            state = wait_for(&self.timer, state, rest);
        }
    }

    /// Fails the parked requests of killed programs while the leader is unreachable.
    fn end_killed_requests(self: &Arc<Self>) {
        let mut state = lock(&self.state);
        while !state.stopping {
            let is_late = |parked: &Parked| {
                !state.client.is_connected() && parked.since.elapsed() > caller::KILLED_WAIT
            };
            let late = state.parked.iter().filter(|(_, parked)| is_late(parked));
            let late: Vec<_> = late.map(|(&request, parked)| (request, parked.caller)).collect();
            drop(state);
            for (request, _) in late.into_iter().filter(|(_, thread)| caller::is_killed(*thread)) {
                self.step(Input::GiveUp { request });
            }
            state = lock(&self.state);
            if !state.stopping {
                state = wait_for(&self.stops, state, IDLE);
            }
        }
    }

    /// Fails all requests that have not started running.
    fn give_up(&self) {
        let (parked, ready) = {
            let mut state = lock(&self.state);
            (std::mem::take(&mut state.parked), std::mem::take(&mut state.ready))
        };
        for request in parked.into_values().chain(ready.into_iter().map(|ready| ready.0)) {
            request.run(Err(Error::new(Kind::Io, "leases: the mount is stopping")));
        }
    }

    /// Blocks until `take` yields a work item. Returns `None` when the client is stopping.
    fn next<T>(&self, wake: &Condvar, take: impl Fn(&mut State) -> Option<T>) -> Option<T> {
        let mut state = lock(&self.state);
        while !state.stopping {
            if let Some(next) = take(&mut state) {
                return Some(next);
            }
            state = wait_for(wake, state, IDLE);
        }
        None
    }

    fn run_ready(self: &Arc<Self>) {
        while let Some((request, outcome)) = self.next(&self.ready, |state| state.ready.pop_front()) {
            request.run(
                outcome
                    .map(|granted| self.held(granted))
                    .map_err(|kind| Error::new(kind, "leases: not granted in time")),
            );
        }
    }

    fn give_back(self: &Arc<Self>) {
        while let Some(next) = self.next(&self.returns, |state| state.returns.pop_front()) {
            match next {
                Return::Flush(recall, ino, lane, span) => {
                    self.cache.flush(ino, lane, span);
                    self.step(Input::Flushed { recall });
                }
                Return::FlushAll(id) => {
                    self.cache.flush_all();
                    self.step(Input::FlushedAll { id });
                }
                Return::Invalidate(recall, ino, lane, span, mode) => {
                    self.cache.invalidate(recall, ino, lane, span, mode);
                    self.step(Input::Invalidated { recall });
                }
            }
        }
    }

    fn keep_session(self: &Arc<Self>) {
        while let Some(next) = self.next(&self.turns, |state| state.turns.pop_front()) {
            self.take_turn(&next);
        }
    }

    fn take_turn(&self, next: &Turn) {
        match next {
            Turn::Freeze => {
                kos_types::log!(
                    "kos-lease: the session was not renewed in time: requests wait for an answer"
                );
                self.cache.freeze();
            }
            Turn::Abandon => {
                kos_types::log!("kos-lease: the session was lost");
                self.cache.abandon();
                self.step(Input::Abandoned);
            }
            Turn::Open => {
                let sent = now();
                match self.link.open().and_then(|opened| self.cache.resume().map(|()| opened)) {
                    Ok(Opened { session, epoch, term }) => {
                        self.step(Input::Opened { session, epoch, term, sent });
                    }
                    Err(e) => {
                        kos_types::log!("kos-lease: cannot open a session: {e}; retrying");
                        thread::sleep(PAUSE);
                        self.turns(&mut lock(&self.state), Turn::Open);
                    }
                }
            }
        }
    }
}

fn wait_for<'a>(wake: &Condvar, state: MutexGuard<'a, State>, time: Duration) -> MutexGuard<'a, State> {
    wake.wait_timeout(state, time).unwrap_or_else(PoisonError::into_inner).0
}

impl Drop for LeaseClient {
    fn drop(&mut self) {
        lock(&self.shared.state).stopping = true;
        for wake in [
            &self.shared.timer,
            &self.shared.ready,
            &self.shared.returns,
            &self.shared.turns,
            &self.shared.stops,
        ] {
            wake.notify_all();
        }
        // Fail waiting requests before joining the threads. Their leases will never be granted, and a recall
        // thread may be blocked on their pages.
        self.shared.give_up();
        let own = thread::current().id();
        // The last reference may be dropped on one of these threads, which cannot join itself.
        for thread in self.threads.drain(..).filter(|other| other.thread().id() != own) {
            if thread.join().is_err() {
                kos_types::log!("kos-lease: a thread panicked");
            }
        }
        self.shared.give_up();
    }
}
