//! One machine with a copy: it does what the others ask of that, and what follows where it leads.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicBool;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, SyncSender, channel, sync_channel};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError, RwLock, Weak};
use std::thread;
use std::time::{Duration, Instant};

use kos_core::cluster::{
    Ask, At, Copy, Effect, Entry, Event, GONE, HEARTBEAT, Has, History, Leader, Line, MISSED, Record,
    Replaced, Request, Task, place,
};
use kos_raft::{News, Raft, now};
use kos_types::{Error, Kind, NodeId, Result, lock, whole_file};
use rocksdb::{Options, WriteBatch};

use crate::lines::{Job, Lines};
use crate::messages::{Answer, Envelope, Message, decode, encode, unpack};
use crate::{Network, Tables, anew};

/// Says since which start of the machine the copy has all that it should: a power cut may take what was in memory.
const SURE: &str = "sure-since";
/// In its place where everything was on disk at the end.
const ENDED: &[u8] = b"ended\n";
/// What else a leader needs, as the last one said it.
const KEPT: &str = "site";
/// Between two looks at the clock.
const TICK: Duration = Duration::from_micros(HEARTBEAT);
/// For a process that lets go of the tables.
const LET_GO: Duration = Duration::from_secs(10);
const PAUSE: Duration = Duration::from_millis(10);

/// What a machine begins with.
pub struct Config {
    /// Its number.
    pub own: NodeId,
    /// Where its copy is, and what belongs to that.
    pub dir: PathBuf,
    /// How RocksDB opens the tables. It is to keep its log for a while.
    pub options: Options,
    /// The way to other machines.
    pub network: Arc<dyn Network>,
    /// The cluster begins with the tables that are there, which may be from before there was a history.
    pub begins: bool,
}

impl fmt::Debug for Config {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Config").field("own", &self.own).field("dir", &self.dir).finish_non_exhaustive()
    }
}

/// What this machine is, each time that it changes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Role {
    /// Programs may come: it leads, and its copy has everything.
    Leads {
        /// Of [`Member::lead`].
        term: u64,
        /// Terms since that of the last change.
        terms: u64,
        /// What was not synced may be gone.
        is_lossy: bool,
    },
    /// Another machine does, or will.
    Follows,
    /// This process can take no part any more; another one may.
    Failed(String),
}

/// Somebody who waits for an answer.
type Wait = SyncSender<()>;

pub(crate) struct State {
    pub(crate) copy: Copy,
    leader: Option<Leader>,
    /// The term in which Raft elected this machine.
    elected: Option<u64>,
    leads_since: u64,
    waits: BTreeMap<u64, Wait>,
    last_wait: u64,
}

pub(crate) struct Inner {
    pub(crate) own: NodeId,
    pub(crate) dir: PathBuf,
    options: Options,
    pub(crate) network: Arc<dyn Network>,
    raft: OnceLock<Raft>,
    tables: RwLock<Option<Arc<Tables>>>,
    /// Held by whoever changes the tables, and taken before the state.
    changing: Mutex<()>,
    state: Mutex<State>,
    pub(crate) lines: Lines,
    /// Somebody looks for a machine that is to lead in its place.
    pub(crate) looks: AtomicBool,
    roles: Mutex<Sender<Role>>,
}

/// One of the machines; it takes part until this is dropped.
pub struct Member(Arc<Inner>);

impl fmt::Debug for Member {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Member").field("own", &self.0.own).finish_non_exhaustive()
    }
}

/// What a machine does while it leads: refused once its term is over, also when it leads again.
pub struct Lead(Arc<Inner>, u64);

impl fmt::Debug for Lead {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Lead").field("own", &self.0.own).field("term", &self.1).finish()
    }
}

impl Lead {
    /// The tables.
    ///
    /// # Errors
    /// `Busy` while they are made anew.
    pub fn tables(&self) -> Result<Arc<Tables>> {
        self.0.tables()
    }

    /// Which machines have what.
    #[must_use]
    pub fn record(&self) -> Option<Arc<Record>> {
        self.0.record()
    }

    /// Change the tables: `write` does so with this very batch.
    ///
    /// # Errors
    /// `Io` where another machine leads; that of `write`.
    pub fn write(&self, batch: WriteBatch, write: impl FnOnce(WriteBatch) -> Result<()>) -> Result<()> {
        self.0.write(self.1, batch, write)
    }

    /// Wait until all that the tables show may be shown: other machines go on with it when this one is gone. With `on_disk` also
    /// when all are.
    ///
    /// # Errors
    /// `Io` where another machine leads, or may: nobody is to be shown it. `TimedOut`.
    pub fn settle(&self, on_disk: bool, limit: Duration) -> Result<()> {
        self.0.settle(self.1, on_disk, limit)
    }

    /// For how long this machine can answer at once what all others have, too.
    #[must_use]
    pub fn answers_for(&self) -> Duration {
        let left = lock(&self.0.state).leader_of(self.1).map_or(0, |leader| leader.answers_for(now()));
        Duration::from_micros(left)
    }
}

impl State {
    /// That of a term, which may be over.
    fn leader_of(&mut self, term: u64) -> Option<&mut Leader> {
        self.leader.as_mut().filter(|leader| leader.term() == term)
    }
}

fn replaced() -> Error {
    Error::new(Kind::Io, "metadata: another machine leads")
}

fn boot() -> Result<Vec<u8>> {
    fs::read("/proc/sys/kernel/random/boot_id")
        .map_err(|e| Error::io("metadata: this start of the machine", &e))
}

fn write(dir: &Path, name: &str, bytes: &[u8]) -> Result<()> {
    whole_file::write(dir, name, bytes).map_err(|e| Error::io(name, &e))
}

struct Links(Weak<Inner>);

impl kos_raft::Links for Links {
    fn ask(&self, node: NodeId, message: Vec<u8>, limit: Duration) -> Result<Vec<u8>> {
        let inner = self.0.upgrade().ok_or_else(|| Error::new(Kind::TimedOut, "this machine ends"))?;
        match inner.ask(node, Message::Raft(message), &[], limit)?.0 {
            Answer::Raft(answer) => Ok(answer),
            other => Err(unexpected(&other)),
        }
    }
}

pub(crate) fn unexpected(answer: &Answer) -> Error {
    Error::new(Kind::Io, format!("copy: an unexpected answer: {answer:?}"))
}

impl Member {
    /// Go on with what is there. Tables from before there was a history are of use only where they begin one: see [`Self::begin`].
    ///
    /// # Errors
    /// `Io`; `Unsupported` for the record of a later version.
    pub fn start(config: Config) -> Result<(Self, Receiver<Role>)> {
        let Config { own, dir, options, network, begins } = config;
        let tables = Tables::open(&anew::tables(&dir)?, &options)?;
        let (roles, told) = channel();
        let inner = Arc::new_cyclic(|inner: &Weak<Inner>| Inner {
            own,
            options,
            network,
            raft: OnceLock::new(),
            tables: RwLock::new(Some(Arc::new(tables))),
            changing: Mutex::default(),
            state: Mutex::new(State {
                copy: Copy::new(History::default(), 0, true),
                leader: None,
                elected: None,
                leads_since: 0,
                waits: BTreeMap::new(),
                last_wait: 0,
            }),
            lines: Lines::new(inner.clone()),
            looks: AtomicBool::new(false),
            roles: Mutex::new(roles),
            dir,
        });
        let (tell, news) = channel();
        let links = Arc::new(Links(Arc::downgrade(&inner)));
        let raft = Raft::start(&inner.dir, own, links, tell)?;
        inner.open_copy(&raft, begins)?;
        _ = inner.raft.set(raft);
        let own = Arc::downgrade(&inner);
        let run = move || run(&own, &news);
        thread::Builder::new()
            .name("copies".into())
            .spawn(run)
            .map_err(|e| Error::io("metadata: thread", &e))?;
        Ok((Self(inner), told))
    }

    /// Begin a cluster with this record and with the tables that are here.
    ///
    /// # Errors
    /// `Exists` where there is one already; `Io`.
    pub fn begin(&self, record: &Record) -> Result<()> {
        self.0.raft().begin(record)
    }

    /// What all machines agree on, as far as this one knows.
    #[must_use]
    pub fn record(&self) -> Option<Arc<Record>> {
        self.0.raft().record()
    }

    /// Who elects the leader now: more than half of these have to be there.
    #[must_use]
    pub fn voters(&self) -> BTreeSet<NodeId> {
        self.0.raft().voters()
    }

    /// Have the record changed; answers the number of a machine that it lets in.
    ///
    /// # Errors
    /// Why it changes nothing; `TimedOut`: it may be changed, or not.
    pub fn propose(&self, entry: &Entry, limit: Duration) -> Result<Option<NodeId>> {
        self.0.raft().propose(entry, limit)
    }

    /// Do what another machine asks by its [`Network`].
    ///
    /// # Errors
    /// `NotPermitted` for one of another cluster; `Io`: that it answers with.
    pub fn hear(&self, message: &[u8], data: &[u8]) -> Result<(Vec<u8>, Vec<u8>)> {
        let (answer, data) = self.0.hear(decode(message)?, data)?;
        Ok((encode(&answer)?, data))
    }

    /// The tables, for whoever leads.
    ///
    /// # Errors
    /// `Busy` while they are made anew.
    pub fn tables(&self) -> Result<Arc<Tables>> {
        self.0.tables()
    }

    /// The tables to be changed, in a term in which this machine [leads](Role::Leads).
    #[must_use]
    pub fn lead(&self, term: u64) -> Lead {
        Lead(Arc::clone(&self.0), term)
    }

    /// What a leader needs beside the tables: those with copies keep it. Who has it already is not told again.
    pub fn keep(&self, bytes: &[u8]) {
        self.0.lines.keep(bytes, &self.record().map(|record| record.copies.clone()).unwrap_or_default());
    }

    /// The same, and wait until those in sync have it.
    pub fn keep_now(&self, bytes: &[u8], limit: Duration) {
        let until = Instant::now() + limit;
        let mut others = self.record().map(|record| record.in_sync.clone()).unwrap_or_default();
        others.remove(&self.0.own);
        while !self.0.lines.have_kept(bytes, &others) && Instant::now() < until {
            self.keep(bytes);
            thread::sleep(PAUSE);
        }
    }

    /// Whether another machine has been told that by this one: without it a copy cannot lead.
    #[must_use]
    pub fn is_kept_by(&self, node: NodeId) -> bool {
        self.0.lines.keeps(node)
    }

    /// What a leader needs beside the tables, as the last one said it.
    ///
    /// # Errors
    /// `Io`.
    pub fn kept(&self) -> Result<Vec<u8>> {
        fs::read(self.0.dir.join(KEPT)).map_err(|e| Error::io("metadata: what belongs to it", &e))
    }

    /// This process is about to end: have others go on without it, and one of them lead.
    pub fn part(&self, limit: Duration) {
        let until = Instant::now() + limit;
        lock(&self.0.state).copy.end();
        let is_awaited = || {
            let leads = lock(&self.0.state).leader.is_some();
            let waits = |record: Arc<Record>| {
                let is_last = record.in_sync.len() < 2;
                // The one that is left is to vote alone.
                let votes = || !record.in_sync.contains(&self.0.own) && self.voters().contains(&self.0.own);
                is_last && votes() || !is_last && (leads || record.in_sync.contains(&self.0.own))
            };
            self.record().is_some_and(waits)
        };
        while is_awaited() && Instant::now() < until {
            thread::sleep(PAUSE);
        }
    }

    /// End with nothing left to replay.
    ///
    /// # Errors
    /// `Io`.
    pub fn close(self) -> Result<()> {
        let _nothing_changes = lock(&self.0.changing);
        self.0.tables()?.end()?;
        write(&self.0.dir, SURE, ENDED)
    }
}

impl Drop for Member {
    fn drop(&mut self) {
        // Whoever leads is to hear no more of it.
        self.0.lines.end();
    }
}

/// Hear what happens to the record, and look at the clock.
fn run(inner: &Weak<Inner>, news: &Receiver<News>) {
    let (mut ticked, mut is_odd) = (Instant::now(), false);
    loop {
        let heard = news.recv_timeout(TICK.saturating_sub(ticked.elapsed()));
        let Some(inner) = inner.upgrade() else { return };
        match heard {
            Ok(news) => inner.news(news),
            Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => return,
        }
        if ticked.elapsed() >= TICK {
            ticked = Instant::now();
            is_odd = !is_odd;
            if inner.raft().voters() == BTreeSet::from([inner.own]) {
                inner.lead(Event::Heard(now()));
            }
            inner.lead(Event::Tick);
            if is_odd {
                inner.look_after();
            }
        }
    }
}

impl Inner {
    fn raft(&self) -> &Raft {
        self.raft.get().expect("it is there from the start on")
    }

    pub(crate) fn tables(&self) -> Result<Arc<Tables>> {
        let tables = self.tables.read().unwrap_or_else(PoisonError::into_inner);
        tables.clone().ok_or_else(|| Error::new(Kind::Busy, "metadata: the copy is being made anew"))
    }

    pub(crate) fn record(&self) -> Option<Arc<Record>> {
        self.raft.get()?.record()
    }

    fn tell(&self, role: Role) {
        // Nobody listens when the process ends.
        _ = lock(&self.roles).send(role);
    }

    /// See what the tables have.
    fn open_copy(&self, raft: &Raft, begins: bool) -> Result<()> {
        let tables = self.tables()?;
        let since = fs::read(self.dir.join(SURE)).unwrap_or_default();
        let boot = boot()?;
        let (is_known, history) = match tables.history()? {
            Some(history) => (true, history),
            None if begins => (true, History::default().then(At { term: 0, number: tables.last() })),
            None => (false, History::default()),
        };
        if !is_known {
            drop(tables);
            *self.tables.write().unwrap_or_else(PoisonError::into_inner) = None;
            anew::set_aside(&self.dir)?;
            let next = Tables::open(&anew::tables(&self.dir)?, &self.options)?;
            *self.tables.write().unwrap_or_else(PoisonError::into_inner) = Some(Arc::new(next));
        } else if history.last().number > 0 {
            anew::forget_old(&self.dir)?;
        }
        // An empty one never had anything.
        let is_sure = since == boot || since == ENDED || history.last().number == 0;
        if is_sure && since != boot {
            write(&self.dir, SURE, &boot)?;
        }
        let term = raft.record().map_or(0, |record| record.term(raft.term()));
        lock(&self.state).copy = Copy::new(history, term, is_sure);
        Ok(())
    }

    /// Ask another machine.
    pub(crate) fn ask(
        &self,
        node: NodeId,
        message: Message,
        data: &[u8],
        limit: Duration,
    ) -> Result<(Answer, Vec<u8>)> {
        let cluster = self.record().map_or(0, |record| record.id);
        let envelope = encode(&Envelope { cluster, from: self.own, message })?;
        let (answer, data) = self.network.ask(node, &envelope, data, limit)?;
        Ok((decode(&answer)?, data))
    }

    fn hear(&self, envelope: Envelope, data: &[u8]) -> Result<(Answer, Vec<u8>)> {
        let Envelope { cluster, from, message } = envelope;
        if self.record().is_some_and(|record| cluster != 0 && record.id != cluster) {
            return Err(Error::new(Kind::NotPermitted, "copy: the cluster went on without that machine"));
        }
        let answer = match message {
            Message::Raft(message) => Answer::Raft(self.raft().hear(&message)?),
            Message::Ask { term, request } => match self.act(term, request, data, from)? {
                Ok(has) => Answer::Has(has),
                Err(replaced) => Answer::Replaced(replaced.0),
            },
            Message::Fetch(after) => {
                let (next, has) = {
                    let state = lock(&self.state);
                    (state.copy.next_for(after, u64::MAX), state.copy.has())
                };
                let Request::Add { after, mut last, settled } = next else {
                    return Ok((Answer::Next(next, has), Vec::new()));
                };
                let (data, upto) = self.tables()?.after(after.number, last.number)?;
                if upto == after.number && last != after {
                    self.cut_log(after.number);
                    let whole = Request::Replace(lock(&self.state).copy.history().clone());
                    return Ok((Answer::Next(whole, has), Vec::new()));
                }
                last.number = upto;
                return Ok((Answer::Next(Request::Add { after, last, settled }, has), data));
            }
            Message::Files => {
                self.tables()?.copy_to(&anew::make_room_to_give(&self.dir)?)?;
                Answer::Files(anew::given(&self.dir)?)
            }
            Message::Piece { name, at } => return Ok((Answer::Done, anew::piece(&self.dir, &name, at)?)),
            Message::Keep => {
                write(&self.dir, KEPT, data)?;
                Answer::Done
            }
            Message::Reaches(nodes) => Answer::Reached(self.reaches(&nodes)),
        };
        Ok((answer, Vec::new()))
    }

    /// The log does not reach back to what follows this change.
    pub(crate) fn cut_log(&self, after: u64) {
        lock(&self.state).copy.cut_log(after + 2);
    }

    /// Do what a leader asks of the copy; one that is made anew is taken from `source`.
    pub(crate) fn act(
        &self,
        term: u64,
        mut request: Request,
        data: &[u8],
        source: NodeId,
    ) -> Result<std::result::Result<Has, Replaced>> {
        let _one: Option<MutexGuard<'_, ()>> = (request != Request::Sync).then(|| lock(&self.changing));
        let mut done = None;
        loop {
            let next = {
                let mut state = lock(&self.state);
                match state.copy.next(term, &request, done) {
                    Err(replaced) => return Ok(Err(replaced)),
                    Ok(None) => return Ok(Ok(state.copy.has())),
                    Ok(Some(task)) => task,
                }
            };
            match (next, &request) {
                (Task::Write, Request::Add { last, .. }) => {
                    self.tables()?.add(&unpack(data)?, last.number)?
                }
                (Task::WriteBeside, _) => request = Request::Replace(self.fetch(source)?),
                (Task::Exchange, _) => self.exchange()?,
                (Task::Sync(upto), _) => self.tables()?.sync(upto.number)?,
                (Task::Note, _) => write(&self.dir, SURE, &boot()?)?,
                (Task::Write, _) => return Err(Error::new(Kind::Invalid, "copy: changes of no request")),
            }
            done = Some(next);
        }
    }

    /// Write the files of another copy beside the own one; answers what that has.
    fn fetch(&self, source: NodeId) -> Result<History> {
        let files = match self.ask(source, Message::Files, &[], LET_GO)?.0 {
            Answer::Files(files) => files,
            other => return Err(unexpected(&other)),
        };
        let fetch = |name: &str, at| {
            let message = Message::Piece { name: name.to_owned(), at };
            self.ask(source, message, &[], LET_GO).map(|(_, piece)| piece)
        };
        let new = anew::write(&self.dir, &files, fetch)?;
        // Opened once, it is as it will be.
        let tables = Tables::open(&new, &self.options)?;
        tables.sync(tables.last())?;
        tables.history()?.ok_or_else(|| Error::new(Kind::Io, "copy: it has no history"))
    }

    /// Have those take the place of the own ones.
    fn exchange(&self) -> Result<()> {
        let old = self.tables.write().unwrap_or_else(PoisonError::into_inner).take();
        let until = Instant::now() + LET_GO;
        let mut old = old.ok_or_else(|| Error::new(Kind::Busy, "metadata: the copy is being made anew"))?;
        // Whoever led here lets go of them soon.
        loop {
            match Arc::try_unwrap(old) {
                Ok(tables) => {
                    drop(tables);
                    break;
                }
                Err(shared) if Instant::now() < until => old = shared,
                Err(shared) => {
                    *self.tables.write().unwrap_or_else(PoisonError::into_inner) = Some(shared);
                    return Err(Error::new(Kind::Busy, "metadata: the old copy is in use"));
                }
            }
            thread::sleep(PAUSE);
        }
        let exchanged = anew::exchange(&self.dir);
        // Where that failed the old ones are there still, or the new ones.
        let tables = Tables::open(&anew::tables(&self.dir)?, &self.options)?;
        *self.tables.write().unwrap_or_else(PoisonError::into_inner) = Some(Arc::new(tables));
        exchanged
    }

    /// Tell the leader here, if there is one, and do what it says.
    pub(crate) fn lead(&self, event: Event) {
        self.lead_in(&mut lock(&self.state), event);
    }

    fn lead_in(&self, state: &mut State, event: Event) {
        let Some(leader) = &mut state.leader else { return };
        let effects = leader.step(now(), &state.copy, event);
        let term = leader.term();
        for effect in effects {
            match effect {
                Effect::Send(node, request) => self.lines.send(node, Job::Ask { term, request }),
                Effect::Fetch(node, after) => self.lines.send(node, Job::Fetch { term, after }),
                Effect::Answer(id) => {
                    if let Some(wait) = state.waits.remove(&id) {
                        // It may have given up.
                        _ = wait.send(());
                    }
                }
                Effect::Propose(entry) => self.propose(&entry),
                Effect::Begin { terms, is_lossy } => {
                    self.lines.send(self.own, Job::Begin { term, terms, is_lossy });
                }
                Effect::Confirm => self.raft().confirm(),
                Effect::HandOver(node) => self.raft().hand_over(node),
            }
        }
    }

    fn propose(&self, entry: &Entry) {
        if let Err(e) = self.raft().propose_here(entry) {
            kos_types::log!("kos-copies: {e}");
        }
    }

    /// The first change of a term says what was before it.
    pub(crate) fn take_lead(&self, term: u64, terms: u64, is_lossy: bool) {
        let history = lock(&self.state).copy.history().clone();
        let begun = Tables::term_begins(&history, term).and_then(|batch| {
            let tables = self.tables()?;
            self.write(term, batch, |batch| {
                tables.db().write(batch).map_err(|e| Error::new(Kind::Io, format!("metadata: write: {e}")))
            })
        });
        match begun {
            Ok(()) => self.tell(Role::Leads { term, terms, is_lossy }),
            Err(e) => {
                kos_types::log!("kos-copies: to lead: {e}");
                // Another one does, as soon as somebody can.
                lock(&self.state).copy.end();
            }
        }
    }

    /// Wait until this machine takes changes, or leads no more: it may be about to hand over.
    fn begin_change(&self, term: u64, count: u64) -> Result<(MutexGuard<'_, ()>, Request, u64)> {
        let until = Instant::now() + LET_GO;
        loop {
            // Who makes the copy anew for the next leader has that lock, and waits for those who still use the old one.
            lock(&self.state).leader_of(term).ok_or_else(replaced)?;
            let one = lock(&self.changing);
            {
                let State { leader, copy, .. } = &mut *lock(&self.state);
                let leader = leader.as_mut().filter(|leader| leader.term() == term).ok_or_else(replaced)?;
                if let Some(request) = leader.change(now(), copy, count) {
                    return Ok((one, request, copy.has().last.number));
                }
            }
            drop(one);
            if Instant::now() > until {
                return Err(Error::new(Kind::TimedOut, "metadata: no machine takes changes"));
            }
            thread::sleep(PAUSE);
        }
    }

    fn write(
        &self,
        term: u64,
        batch: WriteBatch,
        write: impl FnOnce(WriteBatch) -> Result<()>,
    ) -> Result<()> {
        let count = batch.len() as u64;
        if count == 0 {
            return write(batch);
        }
        let (tables, bytes) = (self.tables()?, batch.data().to_vec());
        let (_one, request, after) = self.begin_change(term, count)?;
        let written = write(batch);
        let last = tables.last();
        let mut state = lock(&self.state);
        if written.is_ok() && last == after + count {
            tables.keep(after, bytes);
            // Another one may lead by now; then it finds this change here.
            _ = state.copy.next(term, &request, Some(Task::Write));
            let has = state.copy.has();
            self.lead_in(&mut state, Event::Has(self.own, Line::Changes, has));
            return Ok(());
        }
        if last == after {
            self.lead_in(&mut state, Event::Silent(self.own, Line::Changes));
            return written;
        }
        // Nobody knows what the copy has.
        state.copy.end();
        self.lead_in(&mut state, Event::Tick);
        drop(state);
        self.tell(Role::Failed("a change was written in part".to_owned()));
        written.and_then(|()| Err(Error::new(Kind::Io, "metadata: a change has another number")))
    }

    fn settle(&self, term: u64, on_disk: bool, limit: Duration) -> Result<()> {
        let (tell, told) = sync_channel(1);
        let id = {
            let mut state = lock(&self.state);
            if !state.leader_of(term).is_some_and(|leader| leader.has_begun()) {
                return Err(replaced());
            }
            state.last_wait += 1;
            let (id, shows) = (state.last_wait, state.copy.has().last.number);
            state.waits.insert(id, tell);
            self.lead_in(&mut state, Event::Ask(Ask { id, shows, on_disk, machine: 0, sent: now() }));
            id
        };
        match told.recv_timeout(limit) {
            Ok(()) => Ok(()),
            Err(RecvTimeoutError::Disconnected) => Err(replaced()),
            Err(RecvTimeoutError::Timeout) => {
                let mut state = lock(&self.state);
                state.waits.remove(&id);
                self.lead_in(&mut state, Event::Forget(id));
                Err(Error::new(Kind::TimedOut, "metadata: too few of the machines that have a copy answer"))
            }
        }
    }

    fn news(&self, news: News) {
        match news {
            News::Elected(raft) => {
                let Some(record) = self.record() else { return };
                self.elected(record.term(raft));
            }
            News::Deposed => self.depose(&mut lock(&self.state)),
            News::Heard(sent) => self.lead(Event::Heard(sent)),
            News::Record(entry, record) => self.learn(entry, &record),
            News::Failed(why) => self.tell(Role::Failed(why)),
        }
    }

    fn elected(&self, term: u64) {
        {
            let mut state = lock(&self.state);
            (state.elected, state.leads_since) = (Some(term), now());
        }
        self.propose(&Entry::Leads { term, node: self.own });
    }

    fn depose(&self, state: &mut State) {
        state.elected = None;
        // Who waits is told so by that.
        state.waits.clear();
        if state.leader.take().is_some() {
            self.tell(Role::Follows);
        }
    }

    /// An entry is in force.
    fn learn(&self, entry: Option<Entry>, record: &Record) {
        let mut state = lock(&self.state);
        let is_own =
            |state: &State, term: u64| state.leader.as_ref().is_some_and(|leader| leader.term() == term);
        let is_decided = matches!(entry, Some(Entry::InSync { term, .. }) if is_own(&state, term));
        if let Some(Entry::Leads { term, node }) = entry {
            let elected = state.elected;
            if elected.is_none_or(|own| own <= term) {
                self.depose(&mut state);
            }
            if node == self.own && elected == Some(term) {
                (state.elected, state.leader) = (elected, Some(Leader::new(node, term, now())));
            }
        }
        let (copies, in_sync) = (record.copies.clone(), record.in_sync.clone());
        self.lead_in(&mut state, Event::Record { copies, in_sync, is_decided });
        drop(state);
        // Where the cluster has just begun nobody knew the term before.
        if entry.is_none()
            && let Some(raft) = self.raft.get().and_then(Raft::elected)
        {
            self.elected(record.term(raft));
        }
    }

    /// A leader looks after who has copies, and who votes.
    fn look_after(&self) {
        let Some(record) = self.record() else { return };
        let (term, since) = {
            let state = lock(&self.state);
            let Some(leader) = state.leader.as_ref().filter(|leader| leader.has_begun()) else { return };
            (leader.term(), state.leads_since)
        };
        let (raft, now) = (self.raft(), now());
        let heard = raft.heard();
        let all: BTreeSet<NodeId> = record.there().map(|(node, _)| node).collect();
        let silent_for = |time: u64| {
            let last = |node: &NodeId| heard.get(node).copied().unwrap_or(0).max(since);
            let silent = all.iter().filter(|node| **node != self.own && now > last(node) + time);
            silent.copied().collect::<BTreeSet<_>>()
        };
        if let Err(e) = self.look_for_better(&all, &silent_for(MISSED)) {
            kos_types::log!("kos-copies: {e}");
        }
        let (copies, voters) = (place::copies(&record, &silent_for(GONE)), place::voters(&record));
        if copies != record.copies {
            self.propose(&Entry::Copies { term, nodes: copies });
        }
        raft.have_vote(&voters, &all);
    }
}
