//! The running replica of one machine: its database, its Raft node, and the thread that handles Raft events
//! and timers.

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

/// The interval between timer ticks of the replication thread.
const TICK: Duration = Duration::from_micros(HEARTBEAT);
/// The timeout for waits around a change of leader or a resync, such as for other threads to release the
/// database.
pub(crate) const LET_GO: Duration = Duration::from_secs(10);
pub(crate) const PAUSE: Duration = Duration::from_millis(10);

/// The settings with which a replica starts.
pub struct Config {
    /// This machine's node ID.
    pub own: NodeId,
    /// The directory that holds the replica's database, the Raft state and related files.
    pub dir: PathBuf,
    /// The RocksDB options. They must retain the write-ahead log for a while, because lagging replicas catch
    /// up from it.
    pub options: Options,
    /// The transport to the other machines.
    pub network: Arc<dyn Network>,
    /// True if this machine bootstraps the cluster. Its existing database then becomes the first replica,
    /// even if it has no replication history.
    pub begins: bool,
}

impl fmt::Debug for Config {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Config").field("own", &self.own).field("dir", &self.dir).finish_non_exhaustive()
    }
}

/// This machine's role in replication. Each change is sent on the channel that `Member::start` returns.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Role {
    /// This machine is the leader and its replica has caught up, so it can serve clients.
    Leads {
        /// The term to pass to [`Member::lead`].
        term: u64,
        /// The number of terms that have passed since the term of the replica's last change.
        terms: u64,
        /// True if acknowledged changes that were not synced to disk may have been lost.
        is_lossy: bool,
    },
    /// Another machine is the leader, or is about to be elected.
    Follows,
    /// Replication has failed for the given reason, and cannot continue until the process restarts.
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
    /// Channels that wake the threads waiting for replication, keyed by wait ID.
    pub(crate) waits: BTreeMap<u64, SyncSender<()>>,
    pub(crate) last_wait: u64,
    /// Machines whose replicas may have lost unsynced changes in a reboot. Cleared when this machine's
    /// leadership ends.
    pub(crate) rebooted: BTreeSet<NodeId>,
}

pub(crate) struct Inner {
    pub(crate) own: NodeId,
    pub(crate) dir: PathBuf,
    pub(crate) options: Options,
    pub(crate) network: Arc<dyn Network>,
    raft: OnceLock<Raft>,
    pub(crate) tables: RwLock<Option<Arc<Tables>>>,
    /// Serializes writes to the database. Must be locked before `state`.
    pub(crate) changing: Mutex<()>,
    pub(crate) state: Mutex<State>,
    pub(crate) lines: Lines,
    /// True while a thread searches for a better-connected machine to take over the leadership.
    pub(crate) looks: AtomicBool,
    /// True if a machine was unreachable, but the previous search found no better-connected leader.
    pub(crate) found_no_better: AtomicBool,
    pub(crate) versions: Mutex<crate::upgrade::Versions>,
    roles: Mutex<Sender<Role>>,
}

/// This machine's metadata replica. It takes part in replication and elections until it is dropped.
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
    /// Opens the replica and its Raft state, and starts replication. Also returns a channel of role changes.
    /// A database without a replication history is used only if `Config::begins` is set.
    ///
    /// # Errors
    /// `Io`, or `Unsupported` if the cluster state was written by a later version.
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

    /// Bootstraps a new cluster with the given initial state and this machine's database.
    ///
    /// # Errors
    /// `Exists` if this machine already belongs to a cluster, or `Io`.
    pub fn begin(&self, record: &Record) -> Result<()> {
        self.0.raft().begin(record)
    }

    /// Returns the latest cluster state that this machine has applied, if any.
    #[must_use]
    pub fn record(&self) -> Option<Arc<Record>> {
        self.0.raft().record()
    }

    /// Returns the current Raft voters. Electing a leader requires a majority of them.
    #[must_use]
    pub fn voters(&self) -> BTreeSet<NodeId> {
        self.0.raft().voters()
    }

    /// Proposes a change to the cluster state and waits for the commit. If the entry admits a machine,
    /// returns that machine's node ID.
    ///
    /// # Errors
    /// The reason why the entry was rejected, or `TimedOut`, in which case the entry may still be committed.
    pub fn propose(&self, entry: &Entry, limit: Duration) -> Result<Option<NodeId>> {
        self.0.raft().propose(entry, limit)
    }

    /// Handles a message that a peer sent through its [`Network`]. Returns the encoded response and its
    /// payload.
    ///
    /// # Errors
    /// `NotPermitted` if the sender belongs to another cluster, or `Io`. The caller returns the error to the
    /// sender.
    pub fn hear(&self, message: &[u8], data: &[u8]) -> Result<(Vec<u8>, Vec<u8>)> {
        let (answer, data) = self.0.hear(decode(message)?, data)?;
        Ok((encode(&answer)?, data))
    }

    /// Returns the local replica's database.
    ///
    /// # Errors
    /// `Busy` while a resync replaces the database.
    pub fn tables(&self) -> Result<Arc<Tables>> {
        self.0.tables()
    }

    /// Whether this machine's replica is damaged and another machine has one in sync.
    #[must_use]
    pub fn needs_resync(&self) -> bool {
        self.0.needs_resync()
    }

    /// Returns the handle for writing metadata in `term`, which [`Role::Leads`] has announced.
    #[must_use]
    pub fn lead(&self, term: u64) -> Lead {
        Lead(Arc::clone(&self.0), term)
    }

    /// Whether `node` is known to have rebooted or lost power since this machine's previous leadership ended.
    #[must_use]
    pub fn has_rebooted(&self, node: NodeId) -> bool {
        lock(&self.0.state).rebooted.contains(&node)
    }

    /// Sends the cluster files (keys and member list), which any future leader needs, to the replicas that
    /// lack this version. Does not wait.
    pub fn keep(&self, bytes: &[u8]) {
        self.0.lines.keep(bytes, &self.record().map(|record| record.copies.clone()).unwrap_or_default());
    }

    /// Sends the cluster files to the replicas, and waits up to `limit` until all in-sync replicas have them.
    pub fn keep_now(&self, bytes: &[u8], limit: Duration) {
        let until = Instant::now() + limit;
        let mut others = self.record().map(|record| record.in_sync.clone()).unwrap_or_default();
        others.remove(&self.0.own);
        while !self.0.lines.have_kept(bytes, &others) && Instant::now() < until {
            self.keep(bytes);
            thread::sleep(PAUSE);
        }
    }

    /// Whether this machine has delivered the cluster files to `node`. A machine cannot lead without them.
    #[must_use]
    pub fn is_kept_by(&self, node: NodeId) -> bool {
        self.0.lines.keeps(node)
    }

    /// Reads the cluster files (keys and member list) that a leader last sent to this machine.
    ///
    /// # Errors
    /// `Io`.
    pub fn kept(&self) -> Result<Vec<u8>> {
        fs::read(self.0.dir.join(SITE)).map_err(|e| Error::io("read the cluster's keys and member list", &e))
    }

    /// Prepares for shutdown: leaves the in-sync set and, on the leader, transfers the leadership. Waits up
    /// to `limit` until the cluster no longer depends on this machine.
    pub fn part(&self, limit: Duration) {
        let until = Instant::now() + limit;
        lock(&self.0.state).copy.end();
        let is_awaited = || {
            let leads = lock(&self.0.state).leader.is_some();
            let waits = |record: Arc<Record>| {
                let is_last = record.in_sync.len() < 2;
                // If only one other replica remains, wait until this machine has lost its vote, so that the
                // other has a quorum alone.
                let votes = || !record.in_sync.contains(&self.0.own) && self.voters().contains(&self.0.own);
                is_last && votes() || !is_last && (leads || record.in_sync.contains(&self.0.own))
            };
            self.record().is_some_and(waits)
        };
        while is_awaited() && Instant::now() < until {
            thread::sleep(PAUSE);
        }
    }

    /// Flushes and closes the replica, so that the next start has no log to replay.
    ///
    /// # Errors
    /// `Io`.
    pub fn close(self) -> Result<()> {
        self.0.close()
    }
}

impl Drop for Member {
    fn drop(&mut self) {
        // Close the request queues, so that their threads exit and stop reporting to the leader.
        self.0.lines.end();
    }
}

/// The replication thread: handles Raft events and timer ticks until the replica is dropped.
fn run(inner: &Weak<Inner>, news: &Receiver<News>) {
    // This thread renews the leader's lease, so it must not be starved on a busy machine.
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
        self.raft.get().expect("Raft is set at startup")
    }

    pub(crate) fn tables(&self) -> Result<Arc<Tables>> {
        let tables = self.tables.read().unwrap_or_else(PoisonError::into_inner);
        tables.clone().ok_or_else(|| Error::new(Kind::Busy, "metadata: the replica is being resynced"))
    }

    pub(crate) fn record(&self) -> Option<Arc<Record>> {
        self.raft.get()?.record()
    }

    pub(crate) fn tell(&self, role: Role) {
        // The receiver may already be gone during shutdown.
        _ = lock(&self.roles).send(role);
    }

    /// Sends a message and its payload to `node`, and waits up to `limit` for the response.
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
