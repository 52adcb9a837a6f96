//! Tests of the lease client and server with real threads and clocks. Simulated mounts cache and increment
//! shared counters under leases.

use std::collections::{BTreeMap, HashMap};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::{self, Sender};
use std::sync::{Arc, Mutex, OnceLock};
use std::thread;
use std::time::{Duration, Instant};

use kos_core::lease::{LeaseLimits, Locality, MountLeaseState};
use kos_lease::{LeaseClient, LeaseClientTransport, LeaseServer, OpenedSession, SessionStore};
use kos_types::lease::{
    Epoch, GrantId, HeldPages, Lane, LeaseGuard, LeaseSpec, LeasedCache, Leases, Mode, Span, TREE, ToClient,
    ToLeader,
};
use kos_types::{Ino, Result, SessionId};

/// Shorter timeouts than in production, so that a disconnected session expires quickly.
const SHORT: LeaseLimits =
    LeaseLimits { ttl: 1_000_000, margin: 200_000, renew: 200_000, ..LeaseLimits::DEFAULT };
/// A timeout far longer than any operation in these tests should take.
const TIMEOUT: Duration = Duration::from_secs(30);
const COUNTERS: u64 = 3;

/// A fake backend that stores the sessions and the committed counter values.
#[derive(Default)]
struct FakeBackend {
    epochs: Mutex<BTreeMap<SessionId, Epoch>>,
    values: Mutex<HashMap<Ino, u64>>,
    fences: AtomicU64,
    lacks_quorum: AtomicBool,
}

impl SessionStore for FakeBackend {
    fn fence(&self, session: SessionId) -> Result<Epoch> {
        self.fences.fetch_add(1, Ordering::SeqCst);
        let mut epochs = self.epochs.lock().expect("epochs");
        let epoch = epochs.get_mut(&session).expect("a known session");
        epoch.0 += 1;
        Ok(*epoch)
    }

    fn close(&self, _session: SessionId) -> Result<()> {
        Ok(())
    }

    fn leads_for(&self) -> Duration {
        if self.lacks_quorum.load(Ordering::SeqCst) { Duration::ZERO } else { Duration::MAX }
    }
}

/// A counter in a mount's memory.
#[derive(Default, Clone, Copy)]
struct Cached {
    value: u64,
    /// The number of increments that are not committed yet.
    added: u64,
}

struct Mount {
    fabric: Arc<FakeBackend>,
    server: Arc<LeaseServer>,
    client: OnceLock<Arc<LeaseClient>>,
    cells: Mutex<HashMap<Ino, Cached>>,
    /// Simulates a network partition: no messages are sent or received.
    is_partitioned: AtomicBool,
    up: Mutex<Sender<(SessionId, Epoch, ToLeader)>>,
    session: Mutex<Option<SessionId>>,
    discarded: AtomicU64,
    /// While this is true, cache invalidations block. This imitates the kernel, which cannot invalidate a
    /// page while it is being read.
    stuck: AtomicBool,
    /// The recall that caused the latest invalidation.
    recall: Mutex<Option<GrantId>>,
}

/// Adapts a simulated mount to the cache and transport traits of the lease client.
struct MountAdapter(Arc<Mount>);

impl Mount {
    fn start(fabric: &Arc<FakeBackend>, server: &Arc<LeaseServer>, limits: LeaseLimits) -> Arc<Self> {
        let (up, arrived) = mpsc::channel();
        let mount = Arc::new(Self {
            fabric: Arc::clone(fabric),
            server: Arc::clone(server),
            client: OnceLock::new(),
            cells: Mutex::default(),
            is_partitioned: AtomicBool::new(false),
            up: Mutex::new(up),
            session: Mutex::default(),
            discarded: AtomicU64::new(0),
            stuck: AtomicBool::new(false),
            recall: Mutex::default(),
        });
        let server = Arc::clone(server);
        thread::spawn(move || {
            for (session, epoch, message) in arrived {
                server.receive(session, epoch, message);
            }
        });
        let side = Arc::new(MountAdapter(Arc::clone(&mount)));
        let (cache, link): (Arc<dyn LeasedCache>, Arc<dyn LeaseClientTransport>) =
            (Arc::clone(&side) as _, side);
        let client =
            Arc::new(LeaseClient::start(MountLeaseState::new(limits), cache, link).expect("threads"));
        assert!(mount.client.set(client).is_ok());
        mount
    }

    fn client(&self) -> Arc<LeaseClient> {
        loop {
            // Wait until `Mount::start` has stored the lease client in `self.client`. The client's background
            // thread can call this function before then, when it opens its first session.
            match self.client.get() {
                Some(client) => return Arc::clone(client),
                None => thread::sleep(Duration::from_millis(1)),
            }
        }
    }

    /// Runs `work` under a lease on a counter, and waits for the result. Returns `None` if the lease was lost
    /// meanwhile.
    fn with_lease<R: Send + 'static>(
        self: &Arc<Self>,
        ino: Ino,
        mode: Mode,
        work: impl FnOnce(&Self) -> R + Send + 'static,
    ) -> Option<R> {
        let (done, result) = mpsc::channel();
        let own = Arc::clone(self);
        let run = move |held: Result<Box<dyn LeaseGuard>>| {
            let held = held.expect("granted in time");
            assert_eq!(held.admitted().is_some(), own.stuck.load(Ordering::SeqCst));
            let result = work(&own);
            done.send(held.end().then_some(result)).expect("the caller is waiting");
        };
        self.client().with_leases(
            &[LeaseSpec::data(ino, 0, u64::MAX, mode)],
            HeldPages::Pages(Span::ALL),
            TIMEOUT,
            Box::new(run),
        );
        result.recv_timeout(2 * TIMEOUT).expect("it ends")
    }

    fn read(&self, ino: Ino) -> u64 {
        let mut cells = self.cells.lock().expect("cells");
        let committed = || self.fabric.values.lock().expect("values").get(&ino).copied().unwrap_or(0);
        cells.entry(ino).or_insert_with(|| Cached { value: committed(), added: 0 }).value
    }

    fn add(&self, ino: Ino) -> u64 {
        self.read(ino);
        let mut cells = self.cells.lock().expect("cells");
        let cell = cells.get_mut(&ino).expect("just read");
        cell.value += 1;
        cell.added += 1;
        cell.value
    }

    fn dirty(&self, ino: Ino) -> Option<Cached> {
        self.cells.lock().expect("cells").get(&ino).copied().filter(|cell| cell.added > 0)
    }

    /// Commits a counter, unless the session has been fenced.
    fn commit(&self, ino: Ino) {
        // Read the session ID before the counter's value. In the opposite order, a value from a lost session
        // could be committed under the ID of the next session.
        let Some(session) = *self.session.lock().expect("session") else { return };
        while self.is_partitioned.load(Ordering::SeqCst) {
            thread::sleep(Duration::from_millis(5));
        }
        let (epochs, mut cells) =
            (self.fabric.epochs.lock().expect("epochs"), self.cells.lock().expect("cells"));
        if let Some(cell) = cells.get_mut(&ino).filter(|cell| cell.added > 0 && epochs[&session] == Epoch(1))
        {
            let old = self.fabric.values.lock().expect("values").insert(ino, cell.value).unwrap_or(0);
            assert!(old < cell.value, "{old} is not older than {}", cell.value);
            cell.added = 0;
        }
    }

    /// Ends the simulated partition and reconnects.
    fn heal(self: &Arc<Self>) {
        self.client().disconnected();
        self.is_partitioned.store(false, Ordering::SeqCst);
        let session = *self.session.lock().expect("session");
        if let Some(session) = session {
            self.connect(session);
            self.client().connected(1);
        }
    }

    fn connect(self: &Arc<Self>, session: SessionId) {
        let (down, arrives) = mpsc::channel();
        let own = Arc::downgrade(self);
        thread::spawn(move || {
            for (epoch, message) in arrives {
                let Some(mount) = own.upgrade().filter(|mount| !mount.is_partitioned.load(Ordering::SeqCst))
                else {
                    // Drop this message and all later messages. A TCP connection likewise delivers nothing
                    // after a lost message.
                    return;
                };
                mount.client().receive(epoch, message);
            }
        });
        self.server.connected(
            session,
            Box::new(move |epoch, message| {
                // Messages sent on a closed connection are dropped.
                let _ = down.send((epoch, message));
            }),
            Locality::Standalone,
        );
    }
}

impl LeasedCache for MountAdapter {
    fn needs_whole_file_lease(&self, _ino: Ino) -> bool {
        false
    }

    fn flush(&self, ino: Ino, _lane: Lane, _span: Span) {
        let all: Vec<Ino> = self.0.cells.lock().expect("cells").keys().copied().collect();
        all.into_iter().filter(|&one| ino == TREE || one == ino).for_each(|ino| self.0.commit(ino));
    }

    fn invalidate(&self, recall: GrantId, ino: Ino, lane: Lane, span: Span, mode: Mode) {
        *self.0.recall.lock().expect("recall") = Some(recall);
        while self.0.stuck.load(Ordering::SeqCst) {
            thread::sleep(Duration::from_millis(1));
        }
        if mode == Mode::Exclusive {
            // Flush again, because requests that were allowed to run during the recall may have buffered more
            // writes.
            self.flush(ino, lane, span);
        }
        self.0.cells.lock().expect("cells").retain(|&one, cell| cell.added > 0 || ino != TREE && one != ino);
    }

    fn freeze(&self) {
        self.0.cells.lock().expect("cells").retain(|_, cell| cell.added > 0);
    }

    fn abandon(&self) {
        let lost: Vec<_> =
            self.0.cells.lock().expect("cells").drain().filter(|cell| cell.1.added > 0).collect();
        self.0.discarded.fetch_add(lost.iter().map(|cell| cell.1.added).sum(), Ordering::SeqCst);
    }
}

impl LeaseClientTransport for MountAdapter {
    fn send(&self, epoch: Epoch, message: ToLeader) {
        let session = *self.0.session.lock().expect("session");
        if let Some(session) = session.filter(|_| !self.0.is_partitioned.load(Ordering::SeqCst)) {
            self.0.up.lock().expect("up").send((session, epoch, message)).expect("the leader listens");
        }
    }

    fn open(&self) -> Result<OpenedSession> {
        while self.0.is_partitioned.load(Ordering::SeqCst) {
            thread::sleep(Duration::from_millis(5));
        }
        if let Some(old) = self.0.session.lock().expect("session").take() {
            self.0.server.closed(old);
        }
        let session = {
            let mut epochs = self.0.fabric.epochs.lock().expect("epochs");
            let session = SessionId(epochs.len() as u64 + 1);
            epochs.insert(session, Epoch(1));
            session
        };
        self.0.server.opened(session, Epoch(1));
        self.0.connect(session);
        *self.0.session.lock().expect("session") = Some(session);
        Ok(OpenedSession { session, epoch: Epoch(1), term: 1 })
    }
}

fn cluster(mounts: usize, limits: LeaseLimits) -> (Arc<FakeBackend>, Vec<Arc<Mount>>) {
    let fabric = Arc::new(FakeBackend::default());
    let server =
        LeaseServer::start(1, limits, None, Arc::clone(&fabric) as Arc<dyn SessionStore>).expect("a thread");
    let server = Arc::new(server);
    let mounts = (0..mounts).map(|_| Mount::start(&fabric, &server, limits)).collect();
    (fabric, mounts)
}

/// Returns the sum of the committed counters. It first reads every counter on every mount, which forces the
/// mounts to commit their buffered increments.
fn committed_sum(fabric: &FakeBackend, mounts: &[Arc<Mount>]) -> u64 {
    for mount in mounts {
        for ino in (1..=COUNTERS).map(Ino) {
            let read = mount.with_lease(ino, Mode::Shared, move |mount| mount.read(ino));
            assert!(read.is_some(), "a session was lost");
        }
    }
    fabric.values.lock().expect("values").values().sum()
}

#[test]
fn shared_counters_lose_no_updates_and_are_never_stale() {
    const EACH: u64 = 300;
    let (fabric, mounts) = cluster(3, LeaseLimits::DEFAULT);
    let seen: Arc<Vec<AtomicU64>> = Arc::new((0..=COUNTERS).map(|_| AtomicU64::new(0)).collect());
    thread::scope(|scope| {
        for (nth, mount) in mounts.iter().enumerate() {
            for thread in 0..2 {
                let seen = Arc::clone(&seen);
                scope.spawn(move || {
                    for step in 0..EACH {
                        let ino = Ino(1 + (step * 7 + nth as u64 + thread) % COUNTERS);
                        let seen = &seen[ino.0 as usize];
                        let before = seen.load(Ordering::SeqCst);
                        let found = if step % 3 == 0 {
                            mount.with_lease(ino, Mode::Shared, move |mount| mount.read(ino)).expect("kept")
                        } else {
                            mount.with_lease(ino, Mode::Exclusive, move |mount| mount.add(ino)).expect("kept")
                                - 1
                        };
                        assert!(found >= before, "counter {ino:?} was {before} and is {found}");
                        seen.fetch_max(found, Ordering::SeqCst);
                    }
                });
            }
        }
    });
    assert_eq!(committed_sum(&fabric, &mounts), 3 * 2 * EACH * 2 / 3);
    assert_eq!(fabric.fences.load(Ordering::SeqCst), 0);
}

#[test]
fn partitioned_mount_is_fenced_and_recovers() {
    let (fabric, mounts) = cluster(2, SHORT);
    let mut added = 0;
    let mut add = |mount: &Arc<Mount>, times: u64| {
        for _ in 0..times {
            // Ignore the result, because the increment may be discarded. That happens if the session expires,
            // which is possible on a busy machine even without a partition.
            mount.with_lease(Ino(1), Mode::Exclusive, |mount| mount.add(Ino(1)));
            added += 1;
        }
    };
    add(&mounts[1], 3);
    add(&mounts[0], 5);
    // Partition mount 0 while it has uncommitted increments.
    mounts[0].is_partitioned.store(true, Ordering::SeqCst);
    add(&mounts[1], 10);
    assert!(fabric.fences.load(Ordering::SeqCst) > 0);
    mounts[0].heal();
    add(&mounts[0], 10);
    let settled = committed_sum(&fabric, &mounts);
    let discarded: u64 = mounts.iter().map(|mount| mount.discarded.load(Ordering::SeqCst)).sum();
    assert!(discarded >= 5);
    assert_eq!(settled, added - discarded);
}

#[test]
fn write_admitted_during_recall_is_visible_to_next_holder() {
    const INO: Ino = Ino(1);
    let (_fabric, mounts) = cluster(2, LeaseLimits::DEFAULT);
    let add = |mount: &Mount| mount.add(INO);
    // The first mount to connect may hold a lease on the whole filesystem. Make the leader recall that lease
    // now, so that the recall does not disturb the rest of the test.
    assert_eq!(mounts[1].with_lease(Ino(2), Mode::Exclusive, |mount| mount.add(Ino(2))), Some(1));
    assert_eq!(mounts[0].with_lease(INO, Mode::Exclusive, add), Some(1));
    mounts[0].stuck.store(true, Ordering::SeqCst);
    thread::scope(|scope| {
        let recaller = scope.spawn(|| mounts[1].with_lease(INO, Mode::Exclusive, add));
        // Wait until the recall has flushed mount 0's increment. The invalidation that follows stays blocked.
        let committed = || mounts[0].dirty(INO).is_none();
        while !committed() {
            thread::sleep(Duration::from_millis(1));
        }
        let late = scope.spawn(|| mounts[0].with_lease(INO, Mode::Exclusive, add));
        let start = Instant::now();
        let recall = || *mounts[0].recall.lock().expect("recall");
        while mounts[0].client().admit(&Vec::from_iter(recall()), INO, Span::ALL) == 0 {
            assert!(start.elapsed() < TIMEOUT, "no request was admitted");
            thread::sleep(Duration::from_millis(1));
        }
        assert_eq!(late.join().expect("no panic"), Some(2));
        assert!(!recaller.is_finished(), "the lease is not given back yet");
        mounts[0].stuck.store(false, Ordering::SeqCst);
        assert_eq!(recaller.join().expect("no panic"), Some(3));
    });
}

#[test]
fn recall_all_commits_buffered_writes() {
    let (fabric, mounts) = cluster(3, LeaseLimits::DEFAULT);
    for (mount, ino) in mounts.iter().zip([1, 2, 3].map(Ino)) {
        assert_eq!(mount.with_lease(ino, Mode::Exclusive, move |mount| mount.add(ino)), Some(1));
    }
    mounts[0].server.recall_all(false, TIMEOUT).expect("the mounts respond");
    assert_eq!(fabric.values.lock().expect("values").values().sum::<u64>(), 3);
    // The mounts can still acquire leases after the recall.
    assert_eq!(mounts[0].with_lease(Ino(1), Mode::Exclusive, |mount| mount.add(Ino(1))), Some(2));
    mounts[1].server.recall_all(true, TIMEOUT).expect("the mounts respond");
    assert_eq!(fabric.values.lock().expect("values").values().sum::<u64>(), 4);
}

/// On a new leader, `recall_all` must wait for the previous leader's sessions to reconnect. Until then, the
/// leader does not know which of them have buffered writes.
#[test]
fn recall_all_waits_for_sessions_to_reconnect() {
    let fabric = Arc::new(FakeBackend::default());
    fabric.epochs.lock().expect("epochs").insert(SessionId(7), Epoch(1));
    let log = Arc::clone(&fabric) as Arc<dyn SessionStore>;
    let server = Arc::new(LeaseServer::start(2, SHORT, [(SessionId(7), Epoch(1))], log).expect("a thread"));
    let (sender, receiver) = mpsc::channel();
    server.connected(
        SessionId(7),
        Box::new(move |_, message| sender.send(message).expect("the test listens")),
        Locality::Standalone,
    );
    let send = |message| server.receive(SessionId(7), Epoch(1), message);
    thread::scope(|scope| {
        let all = scope.spawn(|| server.recall_all(false, TIMEOUT));
        thread::sleep(Duration::from_millis(50));
        assert!(!all.is_finished(), "the session may have buffered writes");
        send(ToLeader::Hello { sent: 0, held: vec![LeaseSpec::attr(Ino(1), Mode::Exclusive)] });
        let recall = receiver.iter().find_map(|message| match message {
            ToClient::Recall { id, .. } => Some(id),
            _ => None,
        });
        assert!(!all.is_finished());
        send(ToLeader::Ack { recall: recall.expect("a recall"), seq: 0 });
        all.join().expect("no panic").expect("over");
    });
    // Session 7 never reconnects to the new server, so the server must fence it (cut it off).
    let log = Arc::clone(&fabric) as Arc<dyn SessionStore>;
    let server = LeaseServer::start(3, SHORT, [(SessionId(7), Epoch(1))], log).expect("a thread");
    server.recall_all(false, TIMEOUT).expect("over");
    assert!(fabric.fences.load(Ordering::SeqCst) > 0);
}

/// A leader that has been replaced must stop waiting for recalls, so that it can become a follower of the new
/// leader without delay.
#[test]
fn recall_all_on_superseded_leader_fails_without_waiting() {
    let fabric = Arc::new(FakeBackend::default());
    fabric.lacks_quorum.store(true, Ordering::SeqCst);
    let server = LeaseServer::start(1, SHORT, [(SessionId(7), Epoch(1))], fabric).expect("a thread");
    thread::scope(|scope| {
        let all = scope.spawn(|| server.recall_all(false, TIMEOUT));
        server.mark_superseded();
        let refused = all.join().expect("no panic").expect_err("no session has responded");
        assert!(refused.to_string().contains("another machine leads"), "{refused}");
    });
}

/// A leader that is cut off from the network must not let sessions expire. The mounts may be healthy, and
/// merely unable to reach the leader.
#[test]
fn partitioned_leader_fences_no_sessions() {
    let fabric = Arc::new(FakeBackend::default());
    let session = (SessionId(1), Epoch(1));
    fabric.epochs.lock().expect("epochs").insert(session.0, session.1);
    fabric.lacks_quorum.store(true, Ordering::SeqCst);
    let log: Arc<dyn SessionStore> = Arc::clone(&fabric) as _;
    let server = LeaseServer::start(1, SHORT, [session], log).expect("starts");
    thread::sleep(Duration::from_secs(2));
    assert_eq!(fabric.fences.load(Ordering::SeqCst), 0);
    fabric.lacks_quorum.store(false, Ordering::SeqCst);
    let until = Instant::now() + TIMEOUT;
    while fabric.fences.load(Ordering::SeqCst) == 0 {
        assert!(Instant::now() < until, "the expired session was not fenced");
        thread::sleep(Duration::from_millis(10));
    }
    drop(server);
}

#[test]
fn busy_file_is_recalled_and_fenced_like_any_other() {
    const BUSY: u64 = 500;
    let (fabric, mounts) = cluster(2, SHORT);
    let add = |mount: &Arc<Mount>| {
        (0..BUSY).for_each(|_| _ = mount.with_lease(Ino(1), Mode::Exclusive, |mount| mount.add(Ino(1))))
    };
    [0, 1, 0].into_iter().for_each(|turn| add(&mounts[turn]));
    mounts[0].is_partitioned.store(true, Ordering::SeqCst);
    add(&mounts[1]);
    mounts[0].heal();
    add(&mounts[0]);
    let settled = committed_sum(&fabric, &mounts);
    let discarded: u64 = mounts.iter().map(|mount| mount.discarded.load(Ordering::SeqCst)).sum();
    assert!(discarded > 0);
    assert_eq!(settled, 5 * BUSY - discarded);
}
