//! The leases of a mount: requests that run when they are granted, and threads that give leases back.
//!
//! A thread that serves requests never waits here: a request that has no lease yet is parked as a closure. Giving a lease back
//! needs those threads, for instance to write the dirty pages of a mapping back.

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

/// Threads that run parked requests. These do not wait for leases any more, so few are enough.
const RUNNERS: usize = 4;
/// Threads that give leases back: a slow flush does not delay all others.
const RETURNERS: usize = 4;
/// Between tries to open a session.
const PAUSE: Duration = Duration::from_millis(100);

/// A session as it was opened.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Opened {
    /// Which.
    pub session: SessionId,
    /// Its epoch.
    pub epoch: Epoch,
    /// The leader's term, at the other end of the connection that is there now.
    pub term: u64,
}

/// The connection to the leader.
pub trait Link: Send + Sync + 'static {
    /// Send over the present connection; lost without one. Called in order, and never waits.
    fn send(&self, epoch: Epoch, message: ToLeader);

    /// End the session before, if there was one, and open another.
    ///
    /// # Errors
    /// When nobody answers; it is tried again.
    fn open(&self) -> Result<Opened>;

    /// As [`Cache::valid_until`], for what is kept at this end of the connection. Of a new session it is said after its hello.
    fn valid_until(&self, _micros: u64) {}
}

/// What gives a lease back.
enum Return {
    Flush(GrantId, Ino, Lane, Span),
    Invalidate(GrantId, Ino, Lane, Span, Mode),
    FlushAll(GrantId),
}

/// What is about the session.
enum Turn {
    Freeze,
    Abandon,
    Open,
}

/// A request that waits for its leases.
struct Parked {
    run: Run,
    /// As [`caller::current`].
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
    /// The end of the session as the cache knows it.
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

/// A mount's leases.
pub struct LeaseClient {
    shared: Arc<Shared>,
    threads: Vec<JoinHandle<()>>,
}

impl fmt::Debug for LeaseClient {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LeaseClient").finish_non_exhaustive()
    }
}

/// A request that may run.
#[derive(Debug, Clone, Copy)]
struct Granted {
    request: RequestId,
    admitted: Option<Ino>,
}

/// The leases of a request that runs; given up with it.
struct Use {
    shared: Arc<Shared>,
    /// None once it has ended.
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
    /// Open a session and hold leases for `cache`, as `client` decides.
    ///
    /// # Errors
    /// `Io` when there are no threads.
    pub fn start(client: Client, cache: Arc<dyn Cache>, link: Arc<dyn Link>) -> Result<Self> {
        let state = State {
            client,
            // None has the number of one of an earlier process: there is less than one in a microsecond.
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
        // The others may all wait for requests that wait for the session.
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

    /// A message of the leader came over the present connection.
    pub fn receive(&self, epoch: Epoch, mut message: ToClient) {
        if let ToClient::Recall { ino, lane: Lane::Data, span, .. } = &mut message
            && self.shared.cache.is_undivided(*ino)
        {
            // The leader counts on less. What it then asks for is here no more, and acknowledged at once.
            *span = Span::ALL;
        }
        self.shared.step(Input::Message { epoch, message });
    }

    /// There is a new connection, to the leader of `term`.
    pub fn connected(&self, term: u64) {
        self.shared.step(Input::Connected { term });
    }

    /// The leader has opened another session: the present one is over.
    pub fn replaced(&self) {
        self.shared.step(Input::Replaced);
    }

    /// The connection is gone.
    pub fn disconnected(&self) {
        self.shared.step(Input::Disconnected);
    }

    /// Do something while no lease comes or goes, unless the session is in doubt.
    pub fn while_still<R>(&self, act: impl FnOnce(Holdings) -> R) -> Option<R> {
        let state = lock(&self.shared.state);
        state.client.holdings().map(act)
    }

    /// Nobody leads now: no connection can be made, and a leader that comes grants nothing for the time of a
    /// lease.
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
                // Whoever ends it is told.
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
            // Otherwise it runs in the thread that began it.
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

    /// End all requests that wait.
    fn give_up(&self) {
        let (parked, ready) = {
            let mut state = lock(&self.state);
            (std::mem::take(&mut state.parked), std::mem::take(&mut state.ready))
        };
        for request in parked.into_values().chain(ready.into_iter().map(|ready| ready.0)) {
            request.run(Err(Error::new(Kind::Io, "leases: the mount is stopping")));
        }
    }

    /// Wait for something to do; none at the end.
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
        // Nobody grants them anything any more, and some thread may wait for their pages.
        self.shared.give_up();
        let own = thread::current().id();
        // The last who had it may be one of them.
        for thread in self.threads.drain(..).filter(|other| other.thread().id() != own) {
            if thread.join().is_err() {
                kos_types::log!("kos-lease: a thread panicked");
            }
        }
        self.shared.give_up();
    }
}
