//! The leader's state for each mount: its open files, file locks, leases and space reservations. `Sessions`
//! holds the state of all mounts, and a `Session` serves the requests of one mount.
//!
//! These terms describe mounts:
//! - The *embedded* mount runs inside this process.
//! - A *client* mount runs in another process. On this machine, it connects over the Unix socket.
//! - A *remote* mount is a client mount that connects over the network.
//! - A *guest* is a mount with restricted rights.
//!
//! The metadata stores only the session ids of client mounts. All other state is in memory. After a restart
//! or failover, mounts therefore report their open files, locks and leases again.
//!
//! Invariants:
//! - The embedded mount works without leases only while it is the only mount. A joining mount waits until the
//!   embedded mount has written back its cached data. See the `joining` module.
//! - The read leases on an inode are recalled before the inode changes. See the `invalidation` module.
//! - An unlinked file is kept while any mount has it open or is expected to reopen it. See the
//!   `unnamed_files` and `fenced_opens` modules.
//! - Every request of a guest is checked against the guest's access rights. See the `guest_scope` module.

mod cache_dirs;
mod cache_loans;
mod client_session;
mod deferred_creates;
mod fabric;
mod fenced_opens;
mod file_locks;
mod grants;
mod guest_scope;
mod invalidation;
mod joining;
mod lease_log;
mod mount_description;
mod reclaim;
mod restarts;
mod retention;
mod sealed_dirs;
mod seals;
mod tree_removal;
mod unnamed_files;
mod unreachable_mounts;
mod upstreams;

use std::collections::{BTreeMap, HashMap, HashSet};
use std::fmt;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError, RwLock, RwLockReadGuard};
use std::thread;
use std::time::{Duration, Instant};

use kos_lease::{LeaseClient, LeaseServer};
use kos_types::fabric::Stripes as _;
use kos_types::lease::{Epoch, LeasedCache};
use kos_types::sizing::Sizing;
use kos_types::{
    Access, Error, Fabric, FailureTimeout, Ino, Kind, NodeId, Op, Origin, Reply, Result, SessionId, lock,
};

use kos_core::lease::LeaseLimits;

use self::cache_loans::CacheLoans;
use self::fenced_opens::FencedOpens;
use self::file_locks::FileLockManager;
use self::guest_scope::GuestScope;
use self::lease_log::LeaseLog;
pub use self::mount_description::MountDescription;
pub use self::retention::SESSION_RETENTION;
use self::unnamed_files::UnnamedFiles;
use self::unreachable_mounts::UnreachableMounts;
use crate::node::MetadataServer;

/// Polling interval while waiting for unmounting clients to disconnect.
const POLL_INTERVAL: Duration = Duration::from_millis(2);
/// How long to wait for all mounts to flush their buffered writes. The flush works by recalling their leases,
/// so this is longer than any mount's deadline for answering a recall.
const RECALL_TIMEOUT: Duration = Duration::from_secs(30);
/// How long the leader waits for a mount to report that it has closed a file. After that time, the leader
/// refuses a request that needs the file to be closed.
const CLOSE_WAIT: Duration = Duration::from_millis(250);

/// Timeout for flushing all mounts before the daemon is replaced. It is long enough for an unresponsive mount
/// to be fenced, and shorter than the supervisor's timeout.
const QUIESCE_TIMEOUT: Duration = Duration::from_secs(15);

/// Returns how long the leader waits for recalled leases. The wait grows during an overload, because the
/// leader then also takes longer to fence an unresponsive mount.
fn recall_timeout() -> Duration {
    RECALL_TIMEOUT * kos_types::overload_factor()
}

/// Waits briefly until the callback `is_open` returns false, and returns whether it did. A mount reports a
/// close with a short delay, so a file that counts as open may have been closed already.
fn await_close(is_open: impl Fn() -> bool) -> bool {
    let started = Instant::now();
    while is_open() {
        if started.elapsed() > CLOSE_WAIT * kos_types::overload_factor() {
            return false;
        }
        thread::sleep(POLL_INTERVAL);
    }
    true
}

/// Callbacks into the embedded mount, which runs inside this process.
pub struct EmbeddedMountHooks {
    /// Makes the daemon's own mount flush its buffered writes and invalidate its cached data.
    ///
    /// While that mount is the only one, it caches data without leases. This becomes unsafe when another
    /// mount joins. The callback runs at that point, after [`Fabric::shared`] has become true.
    pub write_back: Box<dyn Fn() -> Result<()> + Send + Sync>,
    /// Flushes buffered writes without invalidating any cache.
    pub flush: Box<dyn Fn() -> Result<()> + Send + Sync>,
}

impl fmt::Debug for EmbeddedMountHooks {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("EmbeddedMountHooks").finish_non_exhaustive()
    }
}

#[derive(Default)]
struct SessionTable {
    last_number: u64,
    /// The connected client mounts, by `Session::number`.
    client_mounts: BTreeMap<u64, MountDescription>,
    /// The newest protocol version that each mount supports, if the mount has reported it.
    versions: BTreeMap<u64, u32>,
    /// For each inode, how many times each session has it open. The inner map's key is the session number.
    opens: HashMap<Ino, BTreeMap<u64, OpenCounts>>,
    /// Unlinked inodes that are still open. They are freed at the last close.
    orphans: HashSet<Ino>,
    /// The sealed files that count as open because a mount has their directory open, by session number and
    /// directory. See the `sealed_dirs` module.
    implied_opens: HashMap<(u64, Ino), HashSet<Ino>>,
    /// Unlinked inodes that are waiting to be freed. They are kept for now because a mount may reopen them
    /// when it reconnects after a restart or a fence.
    deferred_orphans: Vec<Ino>,
    /// Until this time no unlinked inode is freed, because a fenced or rejoining mount may reopen it.
    retain_orphans_until: Option<Instant>,
    fenced_opens: FencedOpens,
    /// The crashed sessions whose mounts are restarting, each with the time at which the leader stops waiting.
    restarts: BTreeMap<SessionId, Instant>,
    loans: CacheLoans,
    unreachable_mounts: UnreachableMounts,
    persisted: BTreeMap<SessionId, PersistedSession>,
}

/// The number of times that one session has an inode open in each access mode.
#[derive(Default)]
struct OpenCounts {
    reads: u32,
    writes: u32,
    executes: u32,
}

impl OpenCounts {
    const fn of(&mut self, access: Access) -> &mut u32 {
        match access {
            Access::Read => &mut self.reads,
            Access::Write => &mut self.writes,
            Access::Execute => &mut self.executes,
        }
    }
}

/// The in-memory state of a session that is recorded in the metadata.
struct PersistedSession {
    /// The number of live `Session` objects that have joined with this session id.
    users: u32,
    /// The mount's ID in the lock table. All `Session` objects with this session id share the ID.
    lock_holder: u64,
    /// When the session expires. A session does not expire while any `Session` object still uses it.
    expires_at: Instant,
    ended: bool,
    /// True if the session was fenced (revoked by the leader). A fenced session is kept even after it has
    /// ended. Its mount may reconnect and ask whether its last commands were applied.
    is_fenced: bool,
    /// True while this daemon waits for the session's mount to reconnect after a restart or failover. Until
    /// then, the daemon does not know which file locks and cached copies the mount holds.
    awaited: bool,
    /// Unlinked files that the session's mount had open when it disconnected.
    orphans: UnnamedFiles,
}

impl SessionTable {
    /// Prevents unlinked inodes from being freed for at least `time`.
    fn retain_orphans_for(&mut self, time: Duration) {
        self.retain_orphans_until = self.retain_orphans_until.max(Some(Instant::now() + time));
    }

    /// Whether the leader is still waiting for any mount to reconnect after a restart or failover.
    fn awaits_reconnects(&self) -> bool {
        self.persisted.values().any(|persisted| persisted.awaited && !persisted.ended)
    }
}

impl PersistedSession {
    const fn new(until: Instant, ended: bool, awaited: bool) -> Self {
        Self {
            users: 0,
            lock_holder: 0,
            expires_at: until,
            ended,
            is_fenced: false,
            awaited,
            orphans: UnnamedFiles::new(),
        }
    }
}

/// Holds a reference to each remote mount's session, so that the session outlives its connections. A broken
/// network connection does not prove that a mount has stopped. The reference is dropped when the mount is
/// unmounted or fenced.
type RemoteSessions = Arc<Mutex<HashMap<SessionId, Arc<Session>>>>;

/// The sessions of all mounts that this leader serves.
pub struct Sessions {
    node: Arc<MetadataServer>,
    table: Arc<Mutex<SessionTable>>,
    client_mounts: AtomicUsize,
    /// The number of mounts that have announced their unmount but are still connected.
    leaving: AtomicUsize,
    leases: Arc<LeaseServer>,
    /// Whether mounts must hold leases in order to cache data. True in any of these cases:
    /// - A client mount is connected.
    /// - A disconnected client mount may return with its leases.
    /// - A failover to another leader is possible.
    shared: AtomicBool,
    /// Lets only one mount join at a time. This is needed because the first mount to join makes the node
    /// start using leases.
    joining: Mutex<()>,
    embedded: Mutex<Option<Arc<EmbeddedMountHooks>>>,
    locks: Arc<FileLockManager>,
    remote: RemoteSessions,
    /// True while this machine's mount is recovering after its process was restarted. During recovery, the
    /// new process restores the old process's buffered writes and file locks.
    resumes: AtomicBool,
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
    /// The mount's ID in the lock table. If a mount reconnects while its earlier `Session` still exists, the
    /// new `Session` uses the same ID, so that the mount keeps its locks.
    lock_holder: u64,
    /// When the lease server was last told that this mount is alive, in units of `ACTIVITY_INTERVAL`.
    last_active_interval: AtomicU64,
    /// Identifies this mount as the author of its metadata changes. It holds the session id and the session's
    /// epoch. The mount inside this process uses the default value, so its changes count as the server's own.
    origin: Origin,
    /// The mount is on another machine.
    is_remote_mount: bool,
    leaving: AtomicBool,
    /// True if the mount has resumed this session after a restart or failover.
    ///
    /// Such a mount may keep using its cached copies of sealed (immutable) files. A file must be unsealed
    /// before it can change, and the leader refuses all unsealing while it waits for a mount to reconnect.
    was_resumed: bool,
    /// The storage space reserved for a client mount's buffered writes, in bytes per inode. The space is
    /// released when the session ends.
    reserved: Mutex<HashMap<Ino, u64>>,
    /// True if the leader has set space aside for this mount's small writes.
    has_credit: AtomicBool,
    /// The inodes that a client mount has unlinked or created without a name, and has not freed yet.
    unfreed: Mutex<HashSet<Ino>>,
    /// Whether the session has ended. An ended session cannot open files, take locks or reserve space.
    ended: RwLock<bool>,
    /// The access restrictions, if the mount is a guest.
    guest_scope: Option<GuestScope>,
}

impl fmt::Debug for Session {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Session").field("number", &self.number).finish_non_exhaustive()
    }
}

impl Sessions {
    /// Starts the lease server, and loads the sessions that are recorded in the metadata. These sessions are
    /// kept so that their mounts can reconnect.
    ///
    /// # Errors
    /// `Io`.
    pub fn new(node: Arc<MetadataServer>) -> Result<Arc<Self>> {
        let until = Instant::now() + SESSION_RETENTION;
        let persisted = node.sessions()?;
        let living = persisted.iter().filter(|(.., ended)| !ended);
        let living: Vec<_> = living.map(|&(id, epoch, _)| (id, Epoch(epoch))).collect();
        let had_mounts = !living.is_empty();
        // An earlier leader may have fenced some mounts. This leader does not know which files they had open.
        // To be safe, assume that each of these mounts has every unlinked file open.
        let mut fenced_opens = FencedOpens::default();
        for &(id, ..) in persisted.iter().filter(|&&(_, epoch, ended)| ended && epoch > 1) {
            fenced_opens.add(id, None, node.unnamed.iter().copied().collect(), Instant::now());
        }
        let persisted = persisted.into_iter();
        let persisted = persisted
            .map(|(id, epoch, ended)| {
                (id, PersistedSession { is_fenced: epoch > 1, ..PersistedSession::new(until, ended, !ended) })
            })
            .collect();
        let table = Arc::new(Mutex::new(SessionTable {
            persisted,
            fenced_opens,
            deferred_orphans: node.unnamed.clone(),
            ..SessionTable::default()
        }));
        let remote = RemoteSessions::default();
        let locks = Arc::new(FileLockManager::new());
        let log = Arc::new(LeaseLog {
            node: Arc::clone(&node),
            table: Arc::clone(&table),
            remote: Arc::clone(&remote),
            locks: Arc::clone(&locks),
        });
        let leases = LeaseServer::start(
            node.term(),
            LeaseLimits {
                session_leases: Sizing::local().session_leases,
                read_leased_inodes: 8 * Sizing::local().session_leases,
                ..LeaseLimits::for_leader(FailureTimeout::current())
            },
            living,
            log,
        )?;
        let sessions = Arc::new(Self {
            node,
            table,
            client_mounts: AtomicUsize::new(0),
            leaving: AtomicUsize::new(0),
            leases: Arc::new(leases),
            shared: AtomicBool::new(had_mounts),
            joining: Mutex::default(),
            embedded: Mutex::default(),
            locks,
            remote,
            resumes: AtomicBool::new(false),
        });
        let weak = Arc::downgrade(&sessions);
        let flush = move || weak.upgrade().map_or(Ok(()), |sessions| sessions.flush_all_and_embedded());
        sessions.node.flush_before_snapshots(Box::new(flush));
        Ok(sessions)
    }

    /// Returns the sessions of the mounts that run on the leader's own machine. The leases of these mounts
    /// end when the machine stops being the leader.
    #[must_use]
    pub fn colocated(&self) -> Vec<SessionId> {
        self.leases.colocated_sessions()
    }

    /// Tells the lease server that the mounts of these sessions are unreachable. They ran on the previous
    /// leader's machine, which no longer responds.
    pub fn mark_unreachable(&self, sessions: Vec<SessionId>) {
        self.leases.mark_unreachable(sessions);
    }

    /// Starts the reconnect timeout for the mounts that were connected before the restart or failover. Call
    /// this once the daemon accepts connections.
    ///
    /// This also starts the eviction from cache directories.
    pub fn listening(self: &Arc<Self>) {
        self.leases.listening();
        self.enable_eviction();
    }

    /// Sets whether this machine's mount is recovering after its process was restarted. During recovery, the
    /// mount restores its buffered writes and file locks. Other mounts get no leases or locks until it has
    /// finished.
    pub fn resumes(&self, resumes: bool) {
        self.resumes.store(resumes, Ordering::SeqCst);
        self.leases.set_resuming(resumes);
    }

    /// Whether this machine's mount is still recovering its buffered writes and file locks after a process
    /// restart.
    #[must_use]
    pub fn is_resuming(&self) -> bool {
        self.resumes.load(Ordering::SeqCst)
    }

    /// Creates the session for the embedded mount.
    #[must_use]
    pub fn embedded_session(self: &Arc<Self>) -> Arc<Session> {
        Arc::new(self.session(self.next_number(), Origin::default(), false))
    }

    fn session(self: &Arc<Self>, number: u64, origin: Origin, was_resumed: bool) -> Session {
        Session {
            sessions: Arc::clone(self),
            number,
            lock_holder: number,
            last_active_interval: AtomicU64::new(u64::MAX),
            origin,
            is_remote_mount: false,
            leaving: AtomicBool::new(false),
            was_resumed,
            reserved: Mutex::default(),
            has_credit: AtomicBool::new(false),
            unfreed: Mutex::default(),
            ended: RwLock::new(false),
            guest_scope: None,
        }
    }

    /// Creates the lease client for the embedded mount.
    ///
    /// # Errors
    /// `Io`.
    pub fn lease(&self, cache: Arc<dyn LeasedCache>) -> Result<Arc<LeaseClient>> {
        kos_lease::start_in_process_client(&self.leases, self.node.term(), cache)
    }

    /// Makes mounts commit their buffered writes, by recalling their leases. Does nothing if leases are not
    /// in use.
    ///
    /// # Errors
    /// `TimedOut`.
    pub fn flush_all(&self) -> Result<()> {
        if self.shared.load(Ordering::SeqCst) {
            self.leases.recall_all(false, recall_timeout())
        } else {
            Ok(())
        }
    }

    /// Makes all mounts commit their buffered writes, including the daemon's own (embedded) mount.
    /// `flush_all` alone works by recalling leases, so it misses that mount when leases are not in use.
    fn flush_all_and_embedded(&self) -> Result<()> {
        let local = lock(&self.embedded).clone();
        let (all, own) = (self.flush_all(), local.map_or(Ok(()), |local| (local.flush)()));
        all.and(own)
    }

    /// Prepares for replacing this daemon with a new one. Flushes the client mounts, and stops granting them
    /// leases. Any further write on such a mount blocks until the new daemon is running. The write fails if
    /// the new daemon rejects the mount.
    ///
    /// # Errors
    /// `TimedOut`.
    pub fn quiesce(&self) -> Result<()> {
        if !self.shared.load(Ordering::SeqCst) {
            return Ok(());
        }
        self.leases.stop_granting();
        self.leases.recall_all(false, QUIESCE_TIMEOUT)
    }

    /// Prepares for shutdown: recalls all leases of client mounts, and stops granting them leases.
    ///
    /// # Errors
    /// `TimedOut`.
    pub fn retire(&self) -> Result<()> {
        self.leases.recall_all(true, recall_timeout())
    }

    /// Stops waiting for mounts to return recalled leases. Call this when another machine has become the
    /// leader.
    pub fn abandon_recalls(&self) {
        self.leases.mark_superseded();
    }

    /// Waits up to `limit` for unmounting clients to close their sessions. The next leader would otherwise
    /// wait for each of them to reconnect.
    pub fn await_leaving(&self, limit: Duration) {
        let until = Instant::now() + limit;
        while self.leaving.load(Ordering::SeqCst) > 0 && Instant::now() < until {
            thread::sleep(POLL_INTERVAL);
        }
    }

    /// Drops the in-memory state of the client mounts, whose connections `stop_server` must close. Their persisted
    /// sessions remain, so they can resume with the next daemon.
    pub fn detach_clients<R>(&self, stop_server: impl FnOnce() -> R) -> R {
        if self.client_mounts.load(Ordering::SeqCst) > 0 {
            // This daemon is about to forget which files those mounts have open, so it must free no unlinked file.
            lock(&self.table).retain_orphans_for(SESSION_RETENTION);
        }
        let stopped = stop_server();
        let remote = std::mem::take(&mut *lock(&self.remote));
        drop(remote);
        stopped
    }

    /// Registers the callbacks of the embedded mount, or removes them with `None`.
    pub fn set_embedded_hooks(&self, local: Option<EmbeddedMountHooks>) {
        *lock(&self.embedded) = local.map(Arc::new);
    }

    /// Returns the connected client mounts.
    #[must_use]
    pub fn client_mounts(&self) -> Vec<MountDescription> {
        lock(&self.table).client_mounts.values().cloned().collect()
    }

    /// Returns the remote mounts that were fenced for being unreachable and have not returned.
    #[must_use]
    pub fn unreachable_mounts(&self) -> Vec<MountDescription> {
        lock(&self.table).unreachable_mounts.list()
    }

    fn next_number(&self) -> u64 {
        let mut table = lock(&self.table);
        table.last_number += 1;
        table.last_number
    }

    /// Frees an unlinked inode. If a mount still has the inode open, it is freed later instead.
    fn reap(&self, ino: Ino, now: Instant) -> Result<Reply> {
        // Hold the lock until the inode is freed, so that a concurrent open cannot succeed in between.
        let mut table = lock(&self.table);
        if self.defer_reap(&mut table, ino, now) {
            Ok(Reply::Done)
        } else {
            self.node.propose(Op::Reap { ino })
        }
    }

    /// Whether the grace period after a restart or failover is still running. During this period the leader
    /// grants no new locks and frees no unlinked files, so that mounts can restore their locks and open
    /// files.
    ///
    /// The period lasts until every session of the previous leader has reported its leases or expired. A
    /// mount reports its leases only after it has restored its locks and open files.
    fn in_grace_period(&self) -> bool {
        self.leases.is_recovering()
    }

    /// Records that a session has closed `ino`. `access` is the mode of the handle that was closed, and
    /// `None` closes all of the session's handles for the file. The last close of an unlinked inode frees the
    /// inode.
    fn close(&self, session: u64, ino: Ino, access: Option<Access>) {
        let table = &mut *lock(&self.table);
        self.close_one(table, session, ino, access);
        if table.opens.get(&ino).is_none_or(|opens| !opens.contains_key(&session)) {
            for file in table.implied_opens.remove(&(session, ino)).unwrap_or_default() {
                self.close_one(table, session, file, Some(Access::Read));
            }
        }
    }

    fn close_one(&self, table: &mut SessionTable, session: u64, ino: Ino, access: Option<Access>) {
        let Some(opens) = table.opens.get_mut(&ino) else { return };
        if let Some(own) = opens.get_mut(&session) {
            match access {
                Some(access) => *own.of(access) = own.of(access).saturating_sub(1),
                None => *own = OpenCounts::default(),
            }
            if own.reads + own.writes + own.executes == 0 {
                opens.remove(&session);
                table.loans.closed(session, ino);
            }
        }
        if opens.is_empty() {
            table.opens.remove(&ino);
            if !table.orphans.remove(&ino) || table.fenced_opens.defer_deletion(ino) {
                return;
            }
            if self.retains_orphans(table, Instant::now()) {
                table.deferred_orphans.push(ino);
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
    fn alive_guard(&self) -> Result<RwLockReadGuard<'_, bool>> {
        let ended = self.ended.read().unwrap_or_else(PoisonError::into_inner);
        if *ended { Err(Error::new(Kind::Fenced, "the mount's session has ended")) } else { Ok(ended) }
    }

    /// Ends the session. Releases the mount's open files, locks and space reservations. Also records that the
    /// mount no longer uses any cached copies of sealed files.
    fn end(&self) {
        if std::mem::replace(&mut *self.ended.write().unwrap_or_else(PoisonError::into_inner), true) {
            return;
        }
        let held: Vec<Ino> = {
            let mut table = lock(&self.sessions.table);
            table.client_mounts.remove(&self.number);
            table.versions.remove(&self.number);
            table.loans.forget(self.number);
            if let Some(persisted) = table.persisted.get_mut(&self.origin.session) {
                persisted.users -= 1;
                persisted.expires_at =
                    Instant::now() + if self.is_leaving() { Duration::ZERO } else { SESSION_RETENTION };
            }
            let has_rejoined = table
                .persisted
                .get(&self.origin.session)
                .is_some_and(|persisted| persisted.users > 0 && !persisted.is_fenced);
            let is_restarting = table.restarts.contains_key(&self.origin.session);
            if !has_rejoined && !is_restarting || self.is_leaving() {
                self.sessions.locks.end(self.lock_holder);
            }
            let own = table.opens.iter().filter(|(_, sessions)| sessions.contains_key(&self.number));
            own.map(|(&ino, _)| ino).collect()
        };
        self.queue_orphans(&held);
        if self.has_credit.load(Ordering::Relaxed) {
            self.sessions.node.set_session_credit(false);
        }
        for (ino, bytes) in lock(&self.reserved).drain() {
            self.sessions.node.release(ino, bytes);
        }
        for ino in held {
            self.sessions.close(self.number, ino, None);
        }
        if self.is_client_mount() {
            self.sessions.client_mounts.fetch_sub(1, Ordering::SeqCst);
        }
        if self.is_leaving() {
            if let Err(e) = self.sessions.expire(Instant::now()) {
                kos_types::log!("fabricd: cannot close session {}: {e}; retrying", self.origin.session.0);
            }
            self.sessions.leaving.fetch_sub(1, Ordering::SeqCst);
        }
    }

    const fn holder(&self) -> file_locks::LockingMount {
        (self.lock_holder, self.origin.session)
    }

    /// Fails with `InUse` (ETXTBSY) if the file is running as a program on another mount. The kernel itself
    /// makes this check for programs on the same mount.
    fn check_not_running(&self, ino: Ino) -> Result<()> {
        let is_running = || {
            let table = lock(&self.sessions.table);
            table
                .opens
                .get(&ino)
                .into_iter()
                .flatten()
                .any(|(&session, opens)| session != self.number && opens.executes > 0)
        };
        if await_close(is_running) {
            Ok(())
        } else {
            Err(Error::new(Kind::InUse, "the file is running as a program on another mount"))
        }
    }

    fn has_open(&self, ino: Ino) -> bool {
        lock(&self.sessions.table).opens.get(&ino).is_some_and(|opens| opens.contains_key(&self.number))
    }

    /// Returns the ID of the node that runs on the same machine as this mount.
    fn node(&self) -> Option<NodeId> {
        if self.is_remote_mount {
            return lock(&self.sessions.table).client_mounts.get(&self.number)?.node;
        }
        Some(NodeId::FIRST)
    }

    fn is_leaving(&self) -> bool {
        self.leaving.load(Ordering::Relaxed)
    }

    fn is_client_mount(&self) -> bool {
        self.origin.session != SessionId::default()
    }
}
