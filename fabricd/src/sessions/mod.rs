//! The leader's state for each mount: its open files, file locks, leases and space reservations.
//!
//! `Sessions` holds the state of all mounts, and a `Session` is one mount's view of the filesystem. The
//! *embedded* mount runs inside this process; *external* mounts connect over the Unix socket or, if they are
//! *remote*, over the network. The session ids of external mounts are persisted in the metadata. The other
//! state is in memory, and mounts report their open files, locks and leases again after a restart or
//! failover.
//!
//! Invariants:
//! - The embedded mount works without leases only while it is the only mount. A joining mount waits until the
//!   embedded mount has written back its cached data (`joining`).
//! - Read leases are recalled before a change invalidates them (`changes`).
//! - An unlinked file is freed only when no mount has it open or is still expected to reopen it
//!   (`unnamed_files`, `fenced_opens`).
//! - Every request of a guest is checked against its scope (`border`).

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

/// Polling interval while waiting for unmounting clients to disconnect.
const PAUSE: Duration = Duration::from_millis(2);
/// Timeout for all mounts to flush their buffered writes. It exceeds the time that any mount has to respond
/// to a lease recall.
const PATIENCE: Duration = Duration::from_secs(30);
/// Timeout for flushing all mounts before the daemon is replaced. It is long enough for an unresponsive mount
/// to be fenced, and shorter than the supervisor's timeout.
const HOLD_LIMIT: Duration = Duration::from_secs(15);
/// How long a session is retained after its client has disconnected, or after the daemon has started without
/// it. This exceeds the largest value of the mount option `timeout=`.
pub const KEPT: Duration = Duration::from_secs(3660);
/// The grace period after startup in which returning mounts restore their file locks and no new locks are
/// granted. A healthy mount reconnects sooner.
const LOCKS_AWAITED: Duration = Duration::from_secs(5);
/// Maximum number of sessions that are retained for disconnected clients. Beyond it, the sessions that have
/// been disconnected longest end early.
const KEPT_MAX: usize = MOUNTS_MAX + 256;

/// Describes a connected mount, for status output.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Who {
    /// The mount's process id, if it is on this machine.
    pub pid: u32,
    /// The mount's network address, if it is on another machine.
    pub addr: Option<SocketAddr>,
    /// The node on the mount's machine, if there is one.
    pub node: Option<NodeId>,
    /// The mount point.
    pub dir: String,
    /// The source argument with which the filesystem was mounted.
    pub source: String,
}

/// Callbacks into the mount that runs inside this process.
pub struct Local {
    /// Flushes buffered writes and invalidates the data that was cached without leases. Called when another
    /// mount joins, after [`Fabric::shared`] has become true.
    pub write_back: Box<dyn Fn() -> Result<()> + Send + Sync>,
    /// Flushes buffered writes without invalidating any cache.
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
    /// The connected mounts by session number, excluding the mount in this process.
    others: BTreeMap<u64, Who>,
    /// The cluster version of each mount that has stated one.
    versions: BTreeMap<u64, u32>,
    /// The open counts of each inode, by session number.
    opens: HashMap<Ino, BTreeMap<u64, Opens>>,
    /// Unlinked inodes that are still open. They are freed at the last close.
    orphans: HashSet<Ino>,
    /// Unlinked inodes that are not freed yet, because a mount may still reopen them after a restart or a
    /// fence.
    left: Vec<Ino>,
    /// Until this time no unlinked inode is freed, because a fenced mount may return and reopen it.
    awaited_until: Option<Instant>,
    fenced_opens: FencedOpens,
    loans: LentCopies,
    silent: SilentMounts,
    losses: Losses,
    logged: BTreeMap<SessionId, Logged>,
}

/// The number of times that one session has an inode open for reading and for writing.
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

/// The in-memory state of a session that is recorded in the metadata.
struct Logged {
    /// The number of live `Session` objects that have joined with this session id.
    users: u32,
    /// When the session expires if it has no users.
    until: Instant,
    ended: bool,
    /// The session was fenced. It is retained even after it has ended, because its mount may return and ask
    /// for the outcome of its last commands.
    is_fenced: bool,
    /// The session dates from an earlier daemon, and its mount has not yet reconnected to report the locks
    /// and cached copies that it holds.
    awaited: bool,
    /// Unlinked files that the session's mount had open when it disconnected.
    left: UnnamedFiles,
}

impl Table {
    /// Whether any mount of an earlier daemon is still expected to reconnect.
    fn awaits(&self) -> bool {
        self.logged.values().any(|logged| logged.awaited && !logged.ended)
    }
}

impl Logged {
    const fn new(until: Instant, ended: bool, awaited: bool) -> Self {
        Self { users: 0, until, ended, is_fenced: false, awaited, left: UnnamedFiles::new() }
    }
}

/// Keeps the sessions of remote mounts alive. A broken network connection does not prove that a mount is
/// gone, so its session lasts until it leaves or is fenced.
type FarSessions = Arc<Mutex<HashMap<SessionId, Arc<Session>>>>;

/// The sessions of all mounts that this leader serves.
pub struct Sessions {
    node: Arc<Node>,
    table: Arc<Mutex<Table>>,
    others: AtomicUsize,
    /// The number of mounts that have announced their unmount but are still connected.
    leaving: AtomicUsize,
    leases: Arc<LeaseServer>,
    /// Whether mounts need leases: external mounts are connected or may return with leases, or a failover is
    /// possible.
    shared: AtomicBool,
    /// Serializes joins, because the first join switches the node to using leases.
    joining: Mutex<()>,
    local: Mutex<Option<Arc<Local>>>,
    locks: Arc<Locks>,
    far: FarSessions,
    since: Instant,
    /// This machine's mount has inherited buffered writes and locks from its previous process, and is still
    /// restoring them.
    resumes: AtomicBool,
    /// Sessions of an earlier daemon were open at startup, so their mounts may reconnect.
    had_mounts: bool,
}

impl fmt::Debug for Sessions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Sessions").finish_non_exhaustive()
    }
}

/// One mount's access to the filesystem. Dropping it releases the mount's open files, locks and reservations.
pub struct Session {
    sessions: Arc<Sessions>,
    number: u64,
    /// The identity under which the session proposes changes. The mount in this process uses the node's own
    /// identity.
    origin: Origin,
    /// The mount is on another machine.
    is_far: bool,
    leaving: AtomicBool,
    /// True if the mount resumed this session after a restart or failover, before any file could be unsealed.
    /// Its cached copies are then still valid.
    kept: bool,
    /// The bytes reserved for an external mount's buffered writes, by inode. They are released when the
    /// session ends.
    reserved: Mutex<HashMap<Ino, u64>>,
    /// Unnamed (`O_TMPFILE`) files that an external mount has created but not yet opened.
    made: Mutex<HashSet<Ino>>,
    /// Whether the session has ended. After that, it cannot acquire opens, locks or reservations.
    ended: RwLock<bool>,
    /// The access restrictions, if the mount is a guest.
    border: Option<Border>,
}

impl fmt::Debug for Session {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Session").field("number", &self.number).finish_non_exhaustive()
    }
}

impl Sessions {
    /// Starts the lease server and loads the persisted sessions, which then wait for their mounts to
    /// reconnect.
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

    /// Returns the sessions of mounts on the leader's machine whose leases are valid only while this machine
    /// is the leader.
    #[must_use]
    pub fn beside(&self) -> Vec<SessionId> {
        self.leases.beside()
    }

    /// Tells the lease server that `sessions` were colocated with the previous leader, whose machine is now
    /// unreachable.
    pub fn are_silent(&self, sessions: Vec<SessionId>) {
        self.leases.are_silent(sessions);
    }

    /// Starts the time in which the mounts of an earlier daemon must reconnect. Call this once the daemon
    /// accepts connections.
    pub fn listening(&self) {
        self.leases.listening();
    }

    /// Sets whether this machine's mount is still restoring the buffered writes and locks of its previous
    /// process. Until it has finished, other mounts get no leases or locks.
    pub fn resumes(&self, resumes: bool) {
        self.resumes.store(resumes, Ordering::SeqCst);
        self.leases.resumes(resumes);
    }

    /// Whether this machine's mount is still restoring the buffered writes and locks of its previous process.
    #[must_use]
    pub fn is_resuming(&self) -> bool {
        self.resumes.load(Ordering::SeqCst)
    }

    /// Creates the session for the mount in this process.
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

    /// Creates the lease client for the mount in this process.
    ///
    /// # Errors
    /// `Io`.
    pub fn lease(&self, cache: Arc<dyn Cache>) -> Result<Arc<LeaseClient>> {
        kos_lease::reside(&self.leases, self.node.term(), cache)
    }

    /// Makes all mounts that use leases commit their buffered writes.
    ///
    /// # Errors
    /// `TimedOut`.
    pub fn flush_all(&self) -> Result<()> {
        if self.shared.load(Ordering::SeqCst) { self.leases.recall_all(false, PATIENCE) } else { Ok(()) }
    }

    /// Flushes all mounts, including the mount in this process when it is working without leases.
    fn flush_here_too(&self) -> Result<()> {
        let local = lock(&self.local).clone();
        let (all, own) = (self.flush_all(), local.map_or(Ok(()), |local| (local.flush)()));
        all.and(own)
    }

    /// Prepares for replacing the daemon: flushes all mounts and stops external mounts from buffering more.
    /// Their writes then wait for the next daemon, and fail if it does not admit them.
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

    /// Prepares for shutdown: recalls all leases of external mounts and grants them no new ones.
    ///
    /// # Errors
    /// `TimedOut`.
    pub fn retire(&self) -> Result<()> {
        self.leases.recall_all(true, PATIENCE)
    }

    /// Stops waiting for lease recalls, because another machine has become the leader.
    pub fn give_up(&self) {
        self.leases.give_up();
    }

    /// Waits up to `limit` for unmounting clients to close their sessions. The next leader would otherwise
    /// wait for each of them to reconnect.
    pub fn await_leaving(&self, limit: Duration) {
        let until = Instant::now() + limit;
        while self.leaving.load(Ordering::SeqCst) > 0 && Instant::now() < until {
            thread::sleep(PAUSE);
        }
    }

    /// Drops the in-memory state of remote mounts. Their persisted sessions remain, so they can resume with
    /// the next daemon.
    pub fn let_go(&self) {
        let far = std::mem::take(&mut *lock(&self.far));
        drop(far);
    }

    /// Registers the callbacks of the mount in this process, or removes them with `None`.
    pub fn set_local(&self, local: Option<Local>) {
        *lock(&self.local) = local.map(Arc::new);
    }

    /// Returns the connected mounts, excluding the mount in this process.
    #[must_use]
    pub fn others(&self) -> Vec<Who> {
        lock(&self.table).others.values().cloned().collect()
    }

    /// Returns the remote mounts that were fenced for being unreachable and have not returned.
    #[must_use]
    pub fn silent(&self) -> Vec<Who> {
        lock(&self.table).silent.list()
    }

    /// Whether a mount on the machine of `node` was fenced within the last `time`, and may therefore have
    /// lost buffered writes.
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

    /// Frees an unlinked inode, or defers that until no mount has it open.
    fn reap(&self, ino: Ino, now: Instant) -> Result<Reply> {
        // Hold the lock until the inode is freed, so that a concurrent open cannot succeed in between.
        let mut table = lock(&self.table);
        if self.is_kept(&mut table, ino, now) { Ok(Reply::Done) } else { self.node.propose(Op::Reap { ino }) }
    }

    /// Whether new lock requests must wait, because a mount may still return with locks that an earlier
    /// daemon granted.
    fn awaits_locks(&self) -> bool {
        self.is_resuming()
            || self.since.elapsed() < detection_time(LOCKS_AWAITED) && lock(&self.table).awaits()
    }

    /// Closes one of a session's opens of `ino`, or all of them if `access` is `None`. The last close of an
    /// unlinked inode frees it.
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
    /// Returns a guard that keeps the session from ending while the caller registers a resource for it. Fails
    /// with `Fenced` if the session has already ended.
    fn living(&self) -> Result<RwLockReadGuard<'_, bool>> {
        let ended = self.ended.read().unwrap_or_else(PoisonError::into_inner);
        if *ended { Err(Error::new(Kind::Fenced, "the mount's session has ended")) } else { Ok(ended) }
    }

    /// Releases the mount's open files, locks, reservations and borrowed cached copies.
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
