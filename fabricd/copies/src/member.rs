//! One machine with a copy: what it has, and its part in the record.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::fs;
use std::path::PathBuf;
use std::sync::atomic::AtomicBool;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, SyncSender, channel};
use std::sync::{Arc, Mutex, OnceLock, PoisonError, RwLock, Weak};
use std::thread;
use std::time::{Duration, Instant};

use kos_core::cluster::{Copy, Entry, Event, HEARTBEAT, History, Leader, Record};
use kos_raft::{News, Raft, now};
use kos_types::state_files::SITE;
use kos_types::{Error, Kind, NodeId, Result, lock};
use rocksdb::Options;

use crate::leading::Lead;
use crate::lines::Lines;
use crate::messages::{Answer, Envelope, Message, decode, encode};
use crate::{Network, Tables, anew};

/// Between two looks at the clock.
const TICK: Duration = Duration::from_micros(HEARTBEAT);
/// For a process that lets go of the tables.
pub(crate) const LET_GO: Duration = Duration::from_secs(10);
pub(crate) const PAUSE: Duration = Duration::from_millis(10);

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

pub(crate) struct State {
    pub(crate) copy: Copy,
    pub(crate) leader: Option<Leader>,
    /// The term in which Raft elected this machine.
    pub(crate) elected: Option<u64>,
    pub(crate) leads_since: u64,
    /// When this replica last had everything that another leader had acknowledged.
    pub(crate) followed_at: Option<u64>,
    /// Those who wait for an answer.
    pub(crate) waits: BTreeMap<u64, SyncSender<()>>,
    pub(crate) last_wait: u64,
    /// Machines whose copies were not sure, since this one led last.
    pub(crate) rebooted: BTreeSet<NodeId>,
}

pub(crate) struct Inner {
    pub(crate) own: NodeId,
    pub(crate) dir: PathBuf,
    pub(crate) options: Options,
    pub(crate) network: Arc<dyn Network>,
    raft: OnceLock<Raft>,
    pub(crate) tables: RwLock<Option<Arc<Tables>>>,
    /// Held by whoever changes the tables, and taken before the state.
    pub(crate) changing: Mutex<()>,
    pub(crate) state: Mutex<State>,
    pub(crate) lines: Lines,
    /// Somebody looks for a machine that is to lead in its place.
    pub(crate) looks: AtomicBool,
    /// The previous search found no such machine, although some machine was silent.
    pub(crate) found_no_better: AtomicBool,
    pub(crate) versions: Mutex<crate::upgrade::Versions>,
    roles: Mutex<Sender<Role>>,
}

/// One of the machines; it takes part until this is dropped.
pub struct Member(Arc<Inner>);

impl fmt::Debug for Member {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Member").field("own", &self.0.own).finish_non_exhaustive()
    }
}

struct Links(Weak<Inner>);

impl kos_raft::Links for Links {
    fn ask(&self, node: NodeId, message: Vec<u8>, limit: Duration) -> Result<Vec<u8>> {
        let inner = self.0.upgrade().ok_or_else(|| Error::new(Kind::TimedOut, "this node is stopping"))?;
        match inner.ask(node, Message::Raft(message), &[], limit)?.0 {
            Answer::Raft(answer) => Ok(answer),
            other => Err(unexpected(&other)),
        }
    }
}

pub(crate) fn unexpected(answer: &Answer) -> Error {
    Error::new(Kind::Io, format!("replication: unexpected response: {answer:?}"))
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
                followed_at: None,
                waits: BTreeMap::new(),
                last_wait: 0,
                rebooted: BTreeSet::new(),
            }),
            lines: Lines::new(inner.clone()),
            looks: AtomicBool::new(false),
            found_no_better: AtomicBool::new(false),
            versions: Mutex::default(),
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

    /// Whether this machine's replica is damaged and another machine has one in sync.
    #[must_use]
    pub fn needs_resync(&self) -> bool {
        self.0.needs_resync()
    }

    /// The tables to be changed, in a term in which this machine [leads](Role::Leads).
    #[must_use]
    pub fn lead(&self, term: u64) -> Lead {
        Lead(Arc::clone(&self.0), term)
    }

    /// Whether a machine is known to have been started anew, or to have lost power, since this one led last.
    #[must_use]
    pub fn has_rebooted(&self, node: NodeId) -> bool {
        lock(&self.0.state).rebooted.contains(&node)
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
        fs::read(self.0.dir.join(SITE)).map_err(|e| Error::io("read the cluster's keys and member list", &e))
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
        self.0.close()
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
    // This thread extends the leader's lease.
    kos_types::raise_thread_priority();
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
            if inner.raft().votes_alone() {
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
    pub(crate) fn raft(&self) -> &Raft {
        self.raft.get().expect("it is there from the start on")
    }

    pub(crate) fn tables(&self) -> Result<Arc<Tables>> {
        let tables = self.tables.read().unwrap_or_else(PoisonError::into_inner);
        tables.clone().ok_or_else(|| Error::new(Kind::Busy, "metadata: the replica is being resynced"))
    }

    pub(crate) fn record(&self) -> Option<Arc<Record>> {
        self.raft.get()?.record()
    }

    pub(crate) fn tell(&self, role: Role) {
        // Nobody listens when the process ends.
        _ = lock(&self.roles).send(role);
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
}
