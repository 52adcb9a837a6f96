//! A session's half: what the mount may cache and buffer now, requests parked until it may, and the
//! lease of its own session. Recalls are in `recall.rs`, the session's end in `loss.rs`.

use alloc::collections::BTreeMap;
use alloc::vec::Vec;

use kos_types::lease::Holdings;
use kos_types::{Ino, SessionId};

use super::pieces::{Piece, Pieces};
use super::recall::Recall;
use super::{Epoch, GrantId, Holds, Lane, Limits, Mode, RequestId, Span, TREE, ToClient, ToLeader, Want};

/// What happens to a mount.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Input {
    /// The log has a session for it.
    Opened {
        /// Which.
        session: SessionId,
        /// Its epoch.
        epoch: Epoch,
        /// The term of the leader at the connection's other end.
        term: u64,
        /// The own clock when the session was asked for.
        sent: u64,
    },
    /// A new connection to the leader of this term.
    Connected {
        /// The term.
        term: u64,
    },
    /// The connection is gone.
    Disconnected,
    /// The leader has opened another session for the mount: this one is over.
    Replaced,
    /// The leader said something to the session of this epoch.
    Message {
        /// The epoch.
        epoch: Epoch,
        /// What.
        message: ToClient,
    },
    /// A request of a program needs all of these leases at once. It runs after [`Output::Ready`].
    Begin {
        /// Never used twice, and below `u64::MAX`.
        request: RequestId,
        /// What it needs.
        wants: Vec<Want>,
        /// When it fails.
        deadline: u64,
        /// What a recall may wait for until it has run.
        holds: Holds,
    },
    /// A request that ran is done: what it changed is buffered or committed, and the kernel has its
    /// reply. A running request must never wait for another lease.
    End {
        /// Which.
        request: RequestId,
    },
    /// A parked request is to time out now: its program was killed.
    GiveUp {
        /// Which.
        request: RequestId,
    },
    /// What [`Output::Flush`] asked for is committed; also when it could not be, and was discarded and
    /// reported.
    Flushed {
        /// For which recall.
        recall: GrantId,
    },
    /// What [`Output::Invalidate`] asked for is out of every cache.
    Invalidated {
        /// For which recall.
        recall: GrantId,
    },
    /// What [`Output::FlushAll`] asked for is done.
    FlushedAll {
        /// The leader's name for the request.
        id: GrantId,
    },
    /// What [`Output::Abandon`] asked for is done.
    Abandoned,
    /// Recalls wait for pages of requests that are parked because of them. Those whose leases are still here run now; what they
    /// bring into a cache goes before the recalls are done. What is under another recall is not here: that may be past throwing
    /// out. [`Holds::Several`] fails where not all is here. Requests without pages stay where they are: programs begin
    /// others for ever, and the recall would never be done. Once the session is lost, all that have pages fail; while nobody knows
    /// whether it lives they wait, as an error would end programs that map the file. In the leader's process they fail then, too.
    Admit {
        /// Which recalls; none where the session's end waits for the pages.
        recalls: Vec<GrantId>,
        /// Pages of which inode.
        ino: Ino,
        /// Of which bytes.
        span: Span,
    },
    /// Nobody leads at this time of the own clock: a leader that comes grants nothing for the time of a
    /// lease.
    Leaderless {
        /// When that was seen.
        at: u64,
    },
    /// Time has passed.
    Tick,
}

/// What a mount must do, in this order.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Output {
    /// Tell the leader, over the connection as it is now; lost with it.
    Send {
        /// Of which epoch.
        epoch: Epoch,
        /// What.
        message: ToLeader,
    },
    /// Run a request now, and end it.
    Ready {
        /// Which.
        request: RequestId,
    },
    /// Run a request now, in the middle of a recall, and end it.
    Admitted {
        /// Which.
        request: RequestId,
        /// For which inode.
        ino: Ino,
    },
    /// A request does not run: its deadline has passed.
    TimedOut {
        /// Which.
        request: RequestId,
    },
    /// A request does not run: too many wait, or a recall waits for it.
    Busy {
        /// Which.
        request: RequestId,
    },
    /// A request ran while the session was lost: it is answered with EIO.
    Lost {
        /// Which.
        request: RequestId,
    },
    /// Commit what is buffered here. Nothing new is buffered until the recall is done.
    Flush {
        /// For which recall.
        recall: GrantId,
        /// The inode; [`TREE`] for all.
        ino: Ino,
        /// The lane.
        lane: Lane,
        /// The bytes.
        span: Span,
    },
    /// Commit everything that is buffered now. Requests continue meanwhile, and no lease is given back.
    FlushAll {
        /// The leader's name for the request.
        id: GrantId,
    },
    /// Take this out of every cache; never from a thread that a request may wait for.
    Invalidate {
        /// For which recall.
        recall: GrantId,
        /// The inode; [`TREE`] for all.
        ino: Ino,
        /// The lane.
        lane: Lane,
        /// The bytes.
        span: Span,
        /// What is given back.
        mode: Mode,
    },
    /// Nobody knows whether the session lives: take everything out of the caches, and keep what is buffered. Nothing runs
    /// until the leader has answered.
    Freeze,
    /// The session is lost: take everything out of the caches. What is buffered has no lease any more, and must be discarded
    /// unless [`Reclaims`](super::Reclaims) allows the mount to commit it under a new one.
    Abandon,
    /// Have the log end the session before, if there was one, and open a session.
    Open,
}

#[derive(Debug)]
pub(super) struct Session {
    pub(super) id: SessionId,
    pub(super) epoch: Epoch,
    term: u64,
    /// The own clock when the last renewal that was answered left.
    renewed: u64,
}

/// A request that runs.
#[derive(Debug)]
pub(super) struct Running {
    pub(super) wants: Vec<Want>,
    holds: Holds,
    pub(super) lost: bool,
}

#[derive(Debug)]
pub(super) struct Parked {
    wants: Vec<Want>,
    deadline: u64,
    holds: Holds,
    /// When it fails if there is no connection until then. The time without a connection does not count towards `deadline`.
    away: Option<u64>,
}

impl Parked {
    fn ends(&self) -> u64 {
        self.away.unwrap_or(self.deadline)
    }
}

/// Whether a session lives, or where a lost one is on its way to a new one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Phase {
    /// The mount has just begun.
    New,
    Live,
    /// It was not renewed in time. Others may have been given what it held, or nobody leads and it lives.
    Frozen,
    /// Being discarded; and whether a request was still running when that began.
    Abandoning {
        again: bool,
    },
    /// Discarded, but requests still run that may have cached or buffered something.
    Draining,
    Opening,
}

/// The request that asks for the whole tree.
const TREE_REQUEST: RequestId = RequestId(u64::MAX);

/// A mount's leases.
#[derive(Debug)]
pub struct Client {
    pub(super) limits: Limits,
    pub(super) phase: Phase,
    pub(super) session: Option<Session>,
    connected: bool,
    renew_at: u64,
    pub(super) held: BTreeMap<Ino, Pieces>,
    parked: BTreeMap<RequestId, Parked>,
    pub(super) running: BTreeMap<RequestId, Running>,
    pub(super) recalls: BTreeMap<GrantId, Recall>,
    tree_asked: bool,
    /// It is in the leader's process.
    resides: bool,
    pub(super) out: Vec<Output>,
}

impl Client {
    /// A mount without a session; its first step asks for one.
    #[must_use]
    pub const fn new(limits: Limits) -> Self {
        Self {
            limits,
            phase: Phase::New,
            session: None,
            connected: false,
            renew_at: 0,
            held: BTreeMap::new(),
            parked: BTreeMap::new(),
            running: BTreeMap::new(),
            recalls: BTreeMap::new(),
            tree_asked: false,
            resides: false,
            out: Vec::new(),
        }
    }

    /// The mount in the leader's process. That may have to end while nobody knows whether its session lives, and cannot while the
    /// kernel waits for a request.
    #[must_use]
    pub const fn beside_leader(limits: Limits) -> Self {
        let mut client = Self::new(limits);
        client.resides = true;
        client
    }

    /// A mount that goes on without the session that it had: what it has of that is discarded first.
    #[must_use]
    pub fn after_loss(limits: Limits) -> Self {
        let phase = Phase::Abandoning { again: false };
        Self { phase, out: Vec::from([Output::Abandon]), ..Self::new(limits) }
    }

    /// A mount that goes on in another process, which has no connection yet.
    #[must_use]
    pub fn going_on(limits: Limits, Holdings { session: id, epoch, term, renewed, held }: Holdings) -> Self {
        let session = Some(Session { id, epoch, term, renewed });
        let mut client = Self { phase: Phase::Live, session, ..Self::new(limits) };
        held.iter()
            .for_each(|want| client.held.entry(want.ino).or_default().insert(Piece::new(id, want, 0), 0));
        client
    }

    /// What the next process would go on with; nothing while the session is in doubt.
    #[must_use]
    pub fn holdings(&self) -> Option<Holdings> {
        let is_sure = self.phase == Phase::Live && self.connected;
        let &Session { id, epoch, term, renewed } = self.session.as_ref().filter(|_| is_sure)?;
        Some(Holdings { session: id, epoch, term, renewed, held: self.all_held() })
    }

    fn all_held(&self) -> Vec<Want> {
        let of = |(&ino, pieces): (&Ino, &Pieces)| {
            pieces.iter().map(|p| Want { ino, lane: p.lane, span: p.span, mode: p.mode }).collect::<Vec<_>>()
        };
        self.held.iter().flat_map(of).collect()
    }

    /// Take one input at the time `now`, which never goes back.
    #[must_use]
    pub fn step(&mut self, now: u64, input: Input) -> Vec<Output> {
        if self.phase == Phase::Live && self.valid_until() <= Some(now) {
            self.phase = Phase::Frozen;
            self.out.push(Output::Freeze);
        }
        match input {
            Input::Opened { session, epoch, term, sent } => self.opened(now, session, epoch, term, sent),
            Input::Connected { term } => self.connect(now, term),
            Input::Disconnected => self.disconnect(now),
            Input::Replaced if self.has_session() => self.lose(),
            Input::Replaced => {}
            Input::Message { epoch, message } => {
                let own = self.session.as_ref().is_some_and(|s| s.epoch == epoch);
                if own && self.has_session() {
                    self.message(now, message);
                }
            }
            Input::Begin { request, wants, deadline, holds } => {
                self.begin(now, request, wants, (deadline, holds));
            }
            Input::End { request } => self.end(request),
            Input::GiveUp { request } => {
                if let Some(parked) = self.parked.get_mut(&request) {
                    (parked.deadline, parked.away) = (now, None);
                }
            }
            Input::Flushed { recall } => self.flushed(recall),
            Input::Invalidated { recall } => self.invalidated(recall),
            Input::FlushedAll { id } if self.has_session() => self.send(ToLeader::Ack { recall: id, seq: 0 }),
            Input::FlushedAll { .. } => {}
            Input::Abandoned => self.abandoned(),
            Input::Admit { recalls, ino, span } => self.admit(&recalls, ino, span),
            Input::Leaderless { at } => {
                if let Some(session) = self.session.as_mut().filter(|_| !self.connected) {
                    session.renewed = session.renewed.max(at);
                }
            }
            Input::Tick => {}
        }
        self.pass_time(now);
        core::mem::take(&mut self.out)
    }

    /// Whether there is a session, as far as is known.
    const fn has_session(&self) -> bool {
        matches!(self.phase, Phase::Live | Phase::Frozen)
    }

    /// Whether nobody knows if the session lives.
    #[must_use]
    pub fn is_frozen(&self) -> bool {
        self.phase == Phase::Frozen
    }

    /// When the session ends unless it is renewed: what the kernel may answer from its caches must
    /// be gone by then.
    #[must_use]
    pub fn valid_until(&self) -> Option<u64> {
        let session = self.session.as_ref().filter(|_| self.phase == Phase::Live)?;
        Some(session.renewed + self.limits.ttl)
    }

    /// When the next [`Input::Tick`] is needed.
    #[must_use]
    pub fn next_deadline(&self) -> Option<u64> {
        let parked = self.parked.values().map(Parked::ends);
        let renewal = (self.has_session() && self.connected).then_some(self.renew_at);
        parked.chain(renewal).chain(self.valid_until()).min()
    }

    /// Whether the mount may use this lease now: cache under it, or buffer changes if it is exclusive.
    #[must_use]
    pub fn may(&self, now: u64, want: &Want) -> bool {
        self.valid_until().is_some_and(|until| now < until) && self.covers(want)
    }

    /// Whether a lease is here, if only until its recall is done: what is buffered has one.
    #[must_use]
    pub fn holds(&self, want: &Want) -> bool {
        self.has(want, |_| true)
    }

    /// The tree is this session's, or these leases are, and nobody wants them back.
    pub(super) fn covers(&self, want: &Want) -> bool {
        self.has(want, |p| p.recall.is_none())
    }

    /// Whether pieces that `which` names cover it, or the tree is one of them.
    fn has(&self, want: &Want, which: impl Fn(&Piece) -> bool) -> bool {
        let by = |ino, want| self.held.get(&ino).is_some_and(|pieces| pieces.cover(want, &which));
        by(want.ino, want) || by(TREE, &Want::TREE)
    }

    pub(super) fn send(&mut self, message: ToLeader) {
        if let Some(session) = self.session.as_ref().filter(|_| self.connected) {
            self.out.push(Output::Send { epoch: session.epoch, message });
        }
    }

    fn opened(&mut self, now: u64, id: SessionId, epoch: Epoch, term: u64, sent: u64) {
        self.session = Some(Session { id, epoch, term, renewed: sent });
        self.phase = Phase::Live;
        self.tree_asked = false;
        self.connect(now, term);
    }

    /// Greet a leader, and ask it for all that requests here wait for.
    fn connect(&mut self, now: u64, term: u64) {
        self.connected = true;
        for parked in self.parked.values_mut() {
            let outage = parked.away.take().map_or(0, |until| now - (until - self.limits.away));
            parked.deadline = parked.deadline.saturating_add(outage);
        }
        let has_session = self.has_session();
        let Some(session) = self.session.as_mut().filter(|_| has_session) else { return };
        if session.term != term {
            session.term = term;
            // A new leader has recalled nothing yet.
            self.recalls.clear();
            self.held.values_mut().flat_map(Pieces::iter_mut).for_each(|piece| piece.recall = None);
        }
        self.send(ToLeader::Hello { sent: now, held: self.all_held() });
        self.renew_at = now + self.limits.renew;
        self.ask_all();
        self.tree_asked = false;
    }

    fn ask_all(&mut self) {
        for request in self.parked.keys().copied().collect::<Vec<_>>() {
            self.ask(request);
        }
    }

    fn disconnect(&mut self, now: u64) {
        self.connected = false;
        let until = now + self.limits.away;
        for parked in self.parked.values_mut() {
            parked.away.get_or_insert(until);
        }
    }

    /// Whether there is a way to the leader.
    #[must_use]
    pub const fn is_connected(&self) -> bool {
        self.connected
    }

    fn ask(&mut self, request: RequestId) {
        if let Some(parked) = self.parked.get(&request).filter(|_| self.phase == Phase::Live) {
            let wants = parked.wants.clone();
            self.send(ToLeader::Ask { request, wants });
        }
    }

    fn message(&mut self, now: u64, message: ToClient) {
        match message {
            ToClient::Renewed { sent, alone } => {
                if let Some(session) = &mut self.session {
                    session.renewed = sent;
                    // Some last for less time than others.
                    let left = (sent + self.limits.ttl).saturating_sub(now);
                    self.renew_at = self.renew_at.min(now + self.limits.pause(left));
                    if self.phase == Phase::Frozen && session.renewed + self.limits.ttl > now {
                        // It held all the time what it holds.
                        self.phase = Phase::Live;
                        self.run_ready(None);
                        self.ask_all();
                    }
                }
                if alone && !self.tree_asked && !self.held.contains_key(&TREE) {
                    self.tree_asked = true;
                    self.send(ToLeader::Ask { request: TREE_REQUEST, wants: Vec::from([Want::TREE]) });
                }
            }
            ToClient::Granted { request, grants, .. } => self.granted(request, &grants),
            ToClient::Recall { id, ino, lane, span } => self.recall(id, ino, lane, span),
            ToClient::Refused { request: TREE_REQUEST } => self.tree_asked = false,
            ToClient::Refused { request } => {
                if self.parked.remove(&request).is_some() {
                    self.out.push(Output::Busy { request });
                }
            }
            ToClient::Gone => self.lose(),
            ToClient::Flush { id } => self.out.push(Output::FlushAll { id }),
        }
    }

    fn granted(&mut self, request: RequestId, grants: &[Want]) {
        let Some(owner) = self.session.as_ref().map(|s| s.id) else { return };
        for want in grants {
            self.held.entry(want.ino).or_default().insert(Piece::new(owner, want, 0), 0);
        }
        self.tree_asked &= request != TREE_REQUEST;
        if self.phase == Phase::Live {
            self.run_ready(Some(request));
        }
    }

    /// Run what has its leases now. The leader waits for none but the one that it has `granted`.
    fn run_ready(&mut self, granted: Option<RequestId>) {
        let ready = self.parked.iter().filter(|(_, parked)| parked.wants.iter().all(|w| self.covers(w)));
        for ready in ready.map(|(&id, _)| id).collect::<Vec<_>>() {
            let Some(parked) = self.parked.remove(&ready) else { continue };
            self.run(ready, parked.wants, parked.holds);
            if Some(ready) != granted {
                self.send(ToLeader::Cancel { request: ready });
            }
        }
    }

    fn begin(&mut self, now: u64, request: RequestId, wants: Vec<Want>, (deadline, holds): (u64, Holds)) {
        if self.phase == Phase::Live && wants.iter().all(|want| self.covers(want)) {
            return self.run(request, wants, holds);
        }
        if self.parked.len() >= self.limits.session_requests {
            return self.out.push(Output::Busy { request });
        }
        let away = (!self.connected).then(|| now + self.limits.away);
        self.parked.insert(request, Parked { wants, deadline, holds, away });
        self.ask(request);
    }

    fn run(&mut self, request: RequestId, wants: Vec<Want>, holds: Holds) {
        self.running.insert(request, Running { wants, holds, lost: false });
        self.out.push(Output::Ready { request });
    }

    fn admit(&mut self, recalls: &[GrantId], ino: Ino, span: Span) {
        if self.phase == Phase::Frozen && !self.resides {
            return;
        }
        let live = self.phase == Phase::Live;
        let free = |p: &Piece| p.recall.is_none_or(|recall| recalls.contains(&recall));
        let mut those = Vec::new();
        for (&request, parked) in self.parked.iter().filter(|(_, parked)| parked.holds.has(span)) {
            let runs = live && parked.wants.iter().all(|want| self.has(want, free));
            let ends = runs || !live || matches!(parked.holds, Holds::Several(_));
            if ends && parked.wants.iter().any(|want| want.ino == ino) {
                those.push((request, runs));
            }
        }
        for (request, runs) in those {
            let Some(Parked { wants, holds, .. }) = self.parked.remove(&request) else { continue };
            if !live {
                self.out.push(Output::TimedOut { request });
                continue;
            }
            self.send(ToLeader::Cancel { request });
            if !runs {
                self.out.push(Output::Busy { request });
                continue;
            }
            self.running.insert(request, Running { wants, holds, lost: false });
            self.out.push(Output::Admitted { request, ino });
        }
    }

    /// Pages of a file that nobody can read before requests are answered.
    #[must_use]
    pub fn pages_held(&self, ino: Ino) -> Vec<Span> {
        let parked = self.parked.values().map(|parked| (&parked.wants, parked.holds));
        let running = self.running.values().map(|running| (&running.wants, running.holds));
        let of_file = parked.chain(running).filter(|(wants, _)| wants.iter().any(|want| want.ino == ino));
        of_file.filter_map(|(_, holds)| holds.unread()).collect()
    }

    fn end(&mut self, request: RequestId) {
        let Some(running) = self.running.remove(&request) else { return };
        if running.lost {
            self.out.push(Output::Lost { request });
            self.drained();
        } else {
            self.advance_all();
        }
    }

    fn pass_time(&mut self, now: u64) {
        if self.phase == Phase::New {
            self.phase = Phase::Opening;
            self.out.push(Output::Open);
        }
        if self.has_session() && self.connected && self.renew_at <= now {
            self.renew_at = now + self.limits.renew;
            self.send(ToLeader::Renew { sent: now });
        }
        let late = self.parked.iter().filter(|(_, parked)| parked.ends() <= now);
        for request in late.map(|(&request, _)| request).collect::<Vec<_>>() {
            self.parked.remove(&request);
            self.out.push(Output::TimedOut { request });
            if self.phase == Phase::Live {
                self.send(ToLeader::Cancel { request });
            }
        }
    }
}
