//! Who uses one fabric: the mount of this process and those behind the socket. It holds what dies
//! with them: which files they have open, their locks and their leases.
//!
//! While the mount of this process is alone it needs no leases. Whoever joins waits until that has given back
//! what it has without them.

mod border;
mod changes;
mod fabric;
mod fenced_opens;
mod file_locks;
mod joining;
mod lease_log;
mod lent_copies;
mod losses;
mod numbered;
mod reclaim;
mod seals;
mod silent_mounts;
mod unnamed_files;

use std::collections::{BTreeMap, HashMap, HashSet};
use std::fmt;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError, RwLock, RwLockReadGuard};
use std::thread;
use std::time::{Duration, Instant};

use kos_lease::{LeaseClient, LeaseServer};
use kos_rpc::limits::MOUNTS_MAX;
use kos_types::fabric::Stripes as _;
use kos_types::lease::{Cache, Epoch};
use kos_types::{
    Access, Error, Fabric, FailureTimeout, Ino, Kind, NodeId, Op, Origin, Reply, Result, SessionId,
    detection_time, lock,
};

use kos_core::lease::Limits;

use self::border::Border;
use self::fenced_opens::FencedOpens;
use self::file_locks::Locks;
use self::lease_log::LeaseLog;
use self::lent_copies::LentCopies;
use self::losses::Losses;
use self::silent_mounts::SilentMounts;
use self::unnamed_files::UnnamedFiles;
use crate::node::Node;

/// Between looks whether a mount is gone.
const PAUSE: Duration = Duration::from_millis(2);
/// For all mounts to write out what they have buffered: more than any may take to answer a recall.
const PATIENCE: Duration = Duration::from_secs(30);
/// The same before the next daemon: a mount that does not answer is given up by then, and the supervisor still waits.
const HOLD_LIMIT: Duration = Duration::from_secs(15);
/// A logged session waits so long for a client whose connections have gone, or that has not come
/// since the daemon's start: longer than any `timeout=` lets a request wait.
pub const KEPT: Duration = Duration::from_secs(3660);
/// So long mounts of an earlier daemon are waited for before others are given locks: one that lives is back sooner.
const LOCKS_AWAITED: Duration = Duration::from_secs(5);
/// Logged sessions that wait for their clients; more, and the longest away end early.
const KEPT_MAX: usize = MOUNTS_MAX + 256;

/// What stat shows of one that joined.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Who {
    /// Its process, on this machine.
    pub pid: u32,
    /// Its address, where it is another machine.
    pub addr: Option<SocketAddr>,
    /// The node of that machine, if it has one.
    pub node: Option<NodeId>,
    /// Where it is mounted.
    pub dir: String,
    /// From where.
    pub source: String,
}

/// What the mount in this process does when others come.
pub struct Local {
    /// Write out what is buffered, and return when nothing older is answered from memory.
    /// [`Fabric::shared`] holds already.
    pub write_back: Box<dyn Fn() -> Result<()> + Send + Sync>,
    /// Only write it out.
    pub flush: Box<dyn Fn() -> Result<()> + Send + Sync>,
}

impl fmt::Debug for Local {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Local").finish_non_exhaustive()
    }
}

#[derive(Default)]
struct Table {
    last: u64,
    /// The mount of this process is not among them.
    others: BTreeMap<u64, Who>,
    /// The cluster version of each mount that has stated one.
    versions: BTreeMap<u64, u32>,
    /// How often each session has an inode open.
    opens: HashMap<Ino, BTreeMap<u64, Opens>>,
    /// Without a name, and dropped when nobody has it open.
    orphans: HashSet<Ino>,
    /// The same, of soon after this daemon began: mounts of an earlier one have yet to open them again.
    left: Vec<Ino>,
    /// Until then one that was given up may come back, and open what was deleted meanwhile.
    awaited_until: Option<Instant>,
    fenced_opens: FencedOpens,
    loans: LentCopies,
    silent: SilentMounts,
    losses: Losses,
    logged: BTreeMap<SessionId, Logged>,
}

/// How often one session has an inode open.
#[derive(Default)]
struct Opens {
    reads: u32,
    writes: u32,
}

impl Opens {
    const fn of(&mut self, access: Access) -> &mut u32 {
        match access {
            Access::Read => &mut self.reads,
            Access::Write => &mut self.writes,
        }
    }
}

/// A session in the log.
struct Logged {
    /// Those that joined with it and are there.
    users: u32,
    /// Without users it ends then.
    until: Instant,
    ended: bool,
    /// Its mount may return and ask for the outcome of its last commands, so it is kept although it has ended.
    is_fenced: bool,
    /// An earlier daemon may have lent it copies, and it has not come back yet to say which.
    awaited: bool,
    /// Files without a name that only its mount had open when it went.
    left: UnnamedFiles,
}

impl Table {
    /// Whether a mount of an earlier daemon has not come back yet, and may.
    fn awaits(&self) -> bool {
        self.logged.values().any(|logged| logged.awaited && !logged.ended)
    }
}

impl Logged {
    const fn new(until: Instant, ended: bool, awaited: bool) -> Self {
        Self { users: 0, until, ended, is_fenced: false, awaited, left: UnnamedFiles::new() }
    }
}

/// The sessions of mounts on other machines. A broken connection says nothing of these: they last until they leave, or are
/// fenced.
type FarSessions = Arc<Mutex<HashMap<SessionId, Arc<Session>>>>;

/// The sessions of one fabric.
pub struct Sessions {
    node: Arc<Node>,
    table: Arc<Mutex<Table>>,
    others: AtomicUsize,
    /// Mounts that have said that they go, and have connections still.
    leaving: AtomicUsize,
    leases: Arc<LeaseServer>,
    /// Leases are needed: others are there, may come back with theirs, or may lead.
    shared: AtomicBool,
    /// One joins at a time: the first one changes what all do.
    joining: Mutex<()>,
    local: Mutex<Option<Arc<Local>>>,
    locks: Arc<Locks>,
    far: FarSessions,
    since: Instant,
    /// A mount of this machine still has what a process before it wrote and locked.
    resumes: AtomicBool,
    /// Mounts of an earlier daemon may come back.
    had_mounts: bool,
}

impl fmt::Debug for Sessions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Sessions").finish_non_exhaustive()
    }
}

/// The fabric as one mount has it; what the mount held goes when this is dropped.
pub struct Session {
    sessions: Arc<Sessions>,
    number: u64,
    /// As whom it proposes; the mount in this process as the node itself.
    origin: Origin,
    /// The mount is on another machine.
    is_far: bool,
    leaving: AtomicBool,
    /// Nothing was unsealed since an earlier daemon lent it copies.
    kept: bool,
    /// What was set aside for what another process has buffered.
    reserved: Mutex<HashMap<Ino, u64>>,
    /// What another process has made without a name and not opened yet.
    made: Mutex<HashSet<Ino>>,
    /// Nothing is noted for it any more.
    ended: RwLock<bool>,
    /// Of a guest: how far it is let in.
    border: Option<Border>,
}

impl fmt::Debug for Session {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Session").field("number", &self.number).finish_non_exhaustive()
    }
}

impl Sessions {
    /// Nobody has joined yet; sessions of an earlier daemon wait for their clients.
    ///
    /// # Errors
    /// `Io`.
    pub fn new(node: Arc<Node>) -> Result<Arc<Self>> {
        let until = Instant::now() + KEPT;
        let logged = node.sessions()?;
        let living = logged.iter().filter(|(.., ended)| !ended);
        let living: Vec<_> = living.map(|&(id, epoch, _)| (id, Epoch(epoch))).collect();
        let had_mounts = !living.is_empty();
        let logged = logged.into_iter();
        let logged = logged
            .map(|(id, epoch, ended)| {
                (id, Logged { is_fenced: epoch > 1, ..Logged::new(until, ended, !ended) })
            })
            .collect();
        let table = Arc::new(Mutex::new(Table { logged, left: node.unnamed.clone(), ..Table::default() }));
        let far = FarSessions::default();
        let locks = Arc::new(Locks::new());
        let log = Arc::new(LeaseLog {
            node: Arc::clone(&node),
            table: Arc::clone(&table),
            far: Arc::clone(&far),
            locks: Arc::clone(&locks),
        });
        let leases =
            LeaseServer::start(node.term(), Limits::of_leader(FailureTimeout::current()), living, log)?;
        let sessions = Arc::new(Self {
            node,
            table,
            others: AtomicUsize::new(0),
            leaving: AtomicUsize::new(0),
            leases: Arc::new(leases),
            shared: AtomicBool::new(had_mounts),
            joining: Mutex::default(),
            local: Mutex::default(),
            locks,
            far,
            since: Instant::now(),
            resumes: AtomicBool::new(false),
            had_mounts,
        });
        let weak = Arc::downgrade(&sessions);
        let flush = move || weak.upgrade().map_or(Ok(()), |sessions| sessions.flush_here_too());
        sessions.node.flush_before_snapshots(Box::new(flush));
        Ok(sessions)
    }

    /// Those of mounts on this machine that last no longer than it leads.
    #[must_use]
    pub fn beside(&self) -> Vec<SessionId> {
        self.leases.beside()
    }

    /// The machine is gone on which these were beside the last leader.
    pub fn are_silent(&self, sessions: Vec<SessionId>) {
        self.leases.are_silent(sessions);
    }

    /// Mounts of an earlier daemon can come back from now on, and have time to.
    pub fn listening(&self) {
        self.leases.listening();
    }

    /// Whether this machine's mount still has what a process before it wrote and locked: others get no leases and locks until it
    /// has committed that.
    pub fn resumes(&self, resumes: bool) {
        self.resumes.store(resumes, Ordering::SeqCst);
        self.leases.resumes(resumes);
    }

    /// What [`Self::resumes`] said last.
    #[must_use]
    pub fn is_resuming(&self) -> bool {
        self.resumes.load(Ordering::SeqCst)
    }

    /// The session of the mount in this process.
    #[must_use]
    pub fn embed(self: &Arc<Self>) -> Arc<Session> {
        Arc::new(self.session(self.number(), Origin::default(), false))
    }

    fn session(self: &Arc<Self>, number: u64, origin: Origin, kept: bool) -> Session {
        Session {
            sessions: Arc::clone(self),
            number,
            origin,
            is_far: false,
            leaving: AtomicBool::new(false),
            kept,
            reserved: Mutex::default(),
            made: Mutex::default(),
            ended: RwLock::new(false),
            border: None,
        }
    }

    /// Leases for that mount.
    ///
    /// # Errors
    /// `Io`.
    pub fn lease(&self, cache: Arc<dyn Cache>) -> Result<Arc<LeaseClient>> {
        kos_lease::reside(&self.leases, self.node.term(), cache)
    }

    /// Have all mounts commit what they have buffered.
    ///
    /// # Errors
    /// `TimedOut`.
    pub fn flush_all(&self) -> Result<()> {
        if self.shared.load(Ordering::SeqCst) { self.leases.recall_all(false, PATIENCE) } else { Ok(()) }
    }

    /// The same, and the mount of this process without a lease.
    fn flush_here_too(&self) -> Result<()> {
        let local = lock(&self.local).clone();
        let (all, own) = (self.flush_all(), local.map_or(Ok(()), |local| (local.flush)()));
        all.and(own)
    }

    /// Have all mounts commit what they have buffered, and the others buffer nothing more: what their programs write waits for the
    /// next daemon, or fails where that does not let them in.
    ///
    /// # Errors
    /// `TimedOut`.
    pub fn hold(&self) -> Result<()> {
        if !self.shared.load(Ordering::SeqCst) {
            return Ok(());
        }
        self.leases.hold();
        self.leases.recall_all(false, HOLD_LIMIT)
    }

    /// Have the others give back all they hold; from now on they get nothing.
    ///
    /// # Errors
    /// `TimedOut`.
    pub fn retire(&self) -> Result<()> {
        self.leases.recall_all(true, PATIENCE)
    }

    /// Another machine leads: nobody waits here for what mounts give back.
    pub fn give_up(&self) {
        self.leases.give_up();
    }

    /// Wait for mounts that are about to be gone: the next leader would wait for each.
    pub fn await_leaving(&self, limit: Duration) {
        let until = Instant::now() + limit;
        while self.leaving.load(Ordering::SeqCst) > 0 && Instant::now() < until {
            thread::sleep(PAUSE);
        }
    }

    /// Those on other machines go on with the next daemon.
    pub fn let_go(&self) {
        let far = std::mem::take(&mut *lock(&self.far));
        drop(far);
    }

    /// What that mount does when others come; without one there is nothing to do.
    pub fn set_local(&self, local: Option<Local>) {
        *lock(&self.local) = local.map(Arc::new);
    }

    /// Those that joined and are there.
    #[must_use]
    pub fn others(&self) -> Vec<Who> {
        lock(&self.table).others.values().cloned().collect()
    }

    /// Those on other machines that did not answer, and have not come back.
    #[must_use]
    pub fn silent(&self) -> Vec<Who> {
        lock(&self.table).silent.list()
    }

    /// Whether a mount of this node's machine was given up in the last `time`, and has lost what it had buffered.
    #[must_use]
    pub fn has_lost(&self, node: NodeId, time: Duration) -> bool {
        let table = lock(&self.table);
        let is_mounted = table.others.values().any(|who| who.node == Some(node));
        table.losses.any(node, is_mounted, (time, Instant::now()))
    }

    fn number(&self) -> u64 {
        let mut table = lock(&self.table);
        table.last += 1;
        table.last
    }

    /// Drop an inode without a name as soon as nobody has it open.
    fn reap(&self, ino: Ino, now: Instant) -> Result<Reply> {
        // Held to the end: an open that comes meanwhile finds it gone.
        let mut table = lock(&self.table);
        if self.is_kept(&mut table, ino, now) { Ok(Reply::Done) } else { self.node.propose(Op::Reap { ino }) }
    }

    /// Whether a mount may still come back with locks that an earlier daemon gave it.
    fn awaits_locks(&self) -> bool {
        self.is_resuming()
            || self.since.elapsed() < detection_time(LOCKS_AWAITED) && lock(&self.table).awaits()
    }

    /// One open less of a session, or none left of it.
    fn close(&self, session: u64, ino: Ino, access: Option<Access>) {
        let table = &mut *lock(&self.table);
        let Some(opens) = table.opens.get_mut(&ino) else { return };
        if let Some(own) = opens.get_mut(&session) {
            match access {
                Some(access) => *own.of(access) = own.of(access).saturating_sub(1),
                None => *own = Opens::default(),
            }
            if own.reads + own.writes == 0 {
                opens.remove(&session);
                table.loans.closed(session, ino);
            }
        }
        if opens.is_empty() {
            table.opens.remove(&ino);
            if !table.orphans.remove(&ino) || table.fenced_opens.spare(ino) {
                return;
            }
            if table.awaited_until.is_some_and(|until| Instant::now() < until) {
                table.left.push(ino);
            } else if let Err(e) = self.node.propose(Op::Reap { ino }) {
                kos_types::log!("fabricd: cannot free inode {}: {e}; the next start frees it", ino.0);
            }
        }
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        self.end();
    }
}

impl Session {
    /// Holds its end up while something is noted that goes with it.
    fn living(&self) -> Result<RwLockReadGuard<'_, bool>> {
        let ended = self.ended.read().unwrap_or_else(PoisonError::into_inner);
        if *ended { Err(Error::new(Kind::Fenced, "the mount's session has ended")) } else { Ok(ended) }
    }

    /// Give back all that the mount held.
    fn end(&self) {
        if std::mem::replace(&mut *self.ended.write().unwrap_or_else(PoisonError::into_inner), true) {
            return;
        }
        let held: Vec<Ino> = {
            let mut table = lock(&self.sessions.table);
            table.others.remove(&self.number);
            table.versions.remove(&self.number);
            table.loans.forget(self.number);
            if let Some(logged) = table.logged.get_mut(&self.origin.session) {
                logged.users -= 1;
                logged.until = Instant::now() + if self.is_leaving() { Duration::ZERO } else { KEPT };
            }
            let own = table.opens.iter().filter(|(_, sessions)| sessions.contains_key(&self.number));
            own.map(|(&ino, _)| ino).collect()
        };
        self.leave_unnamed(&held);
        self.sessions.locks.end(self.number);
        for (ino, bytes) in lock(&self.reserved).drain() {
            self.sessions.node.release(ino, bytes);
        }
        for ino in held {
            self.sessions.close(self.number, ino, None);
        }
        if self.is_remote() {
            self.sessions.others.fetch_sub(1, Ordering::SeqCst);
        }
        if self.is_leaving() {
            if let Err(e) = self.sessions.expire(Instant::now()) {
                kos_types::log!("fabricd: cannot close session {}: {e}; retrying", self.origin.session.0);
            }
            self.sessions.leaving.fetch_sub(1, Ordering::SeqCst);
        }
    }

    const fn holder(&self) -> file_locks::Holder {
        (self.number, self.origin.session)
    }

    fn has_open(&self, ino: Ino) -> bool {
        lock(&self.sessions.table).opens.get(&ino).is_some_and(|opens| opens.contains_key(&self.number))
    }

    /// The node of the machine that the mount is on.
    fn node(&self) -> Option<NodeId> {
        if self.is_far {
            return lock(&self.sessions.table).others.get(&self.number)?.node;
        }
        Some(NodeId::FIRST)
    }

    fn is_leaving(&self) -> bool {
        self.leaving.load(Ordering::Relaxed)
    }

    fn is_remote(&self) -> bool {
        self.origin.session != SessionId::default()
    }
}
