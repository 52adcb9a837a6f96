//! The leader, and each mount's connection to it. Only the test ends a session, so a slow machine changes no outcome.

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock, Weak, mpsc};
use std::thread;
use std::time::Duration;

use kos_core::lease::{LeaseLimits, Locality};
use kos_lease::{LeaseClient, LeaseClientTransport, LeaseServer, OpenedSession, SessionStore};
use kos_types::fabric;
use kos_types::lease::{Epoch, ToClient, ToLeader};
use kos_types::{
    Attr, Dirent, Error, ExtentMap, Fabric, Ino, Kind, Op, Policy, Reply, Result, SessionId, Sharing,
    Snapshot, SpaceUsage, StripeId, lock,
};

use super::{DEADLINE, eventually};
use crate::arena::boot_micros;
use crate::tests::model::ModelFabric;

const TERM: u64 = 1;
/// No timeout of the lease protocol ends a deadlock before the test has noticed it.
const TIMEOUT: u64 = 2 * DEADLINE.as_micros() as u64;
pub(super) const LIMITS: LeaseLimits = LeaseLimits {
    ttl: TIMEOUT,
    recall: TIMEOUT,
    leader_outage: TIMEOUT,
    min_hold: 500,
    ..LeaseLimits::DEFAULT
};

struct NoExpiry;

impl SessionStore for NoExpiry {
    fn fence(&self, session: SessionId) -> Result<Epoch> {
        panic!("session {} has expired or has not answered a recall", session.0)
    }

    fn close(&self, _session: SessionId) -> Result<()> {
        Ok(())
    }
}

#[derive(Default)]
struct Fences {
    /// The number of commands that have changed each file.
    versions: HashMap<Ino, u64>,
    /// The versions at the time of each session's fence.
    at_fence: HashMap<SessionId, HashMap<Ino, u64>>,
}

pub(super) struct Leader {
    pub(super) storage: ModelFabric,
    pub(super) leases: LeaseServer,
    sessions: AtomicU64,
    fences: Mutex<Fences>,
}

impl Leader {
    pub(super) fn start() -> Arc<Self> {
        let leases = LeaseServer::start(TERM, LIMITS, [], Arc::new(NoExpiry)).expect("a lease server");
        leases.listening();
        let (sessions, fences) = (AtomicU64::new(1), Mutex::default());
        Arc::new(Self { storage: ModelFabric::default(), leases, sessions, fences })
    }
}

/// One mount's view of the leader.
pub(super) struct MountFabric {
    leader: Arc<Leader>,
    /// The current session. Its epoch has the same number.
    session: AtomicU64,
    is_cut: AtomicBool,
    /// Held while a message is delivered, so that none arrives after a cut.
    delivery: Mutex<()>,
    inbox: mpsc::Sender<(Epoch, ToClient)>,
    client: OnceLock<Weak<LeaseClient>>,
}

impl MountFabric {
    pub(super) fn connect(leader: &Arc<Leader>) -> Arc<Self> {
        let (inbox, messages) = mpsc::channel();
        let fabric = Arc::new(Self {
            leader: Arc::clone(leader),
            session: AtomicU64::new(0),
            is_cut: AtomicBool::new(false),
            delivery: Mutex::default(),
            inbox,
            client: OnceLock::new(),
        });
        let own = Arc::downgrade(&fabric);
        thread::spawn(move || {
            for (epoch, message) in messages {
                let Some(fabric) = own.upgrade() else { return };
                let (client, _delivering) = (fabric.client.wait().upgrade(), lock(&fabric.delivery));
                let client = client.filter(|_| !fabric.is_cut.load(Ordering::SeqCst));
                client.inspect(|client| client.receive(epoch, message));
            }
        });
        fabric
    }

    pub(super) fn set_client(&self, client: &Arc<LeaseClient>) {
        self.client.set(Arc::downgrade(client)).expect("one client");
    }

    fn client(&self) -> Arc<LeaseClient> {
        self.client.wait().upgrade().expect("a running mount")
    }

    fn session(&self) -> (SessionId, Epoch) {
        let number = self.session.load(Ordering::SeqCst);
        (SessionId(number), Epoch(number))
    }

    fn open_connection(&self, session: SessionId) {
        let inbox = self.inbox.clone();
        // A send fails only after the mount has stopped.
        let outbox = Box::new(move |epoch, message| drop(inbox.send((epoch, message))));
        self.leader.leases.connected(session, outbox, Locality::Standalone);
        self.leader.leases.set_flush_support(session);
    }

    /// Cuts the mount off, and makes it believe that its session has expired.
    pub(super) fn cut(&self) {
        eventually("the machine has been up for a session's lifetime", || boot_micros() > LIMITS.ttl);
        let _delivering = lock(&self.delivery);
        self.is_cut.store(true, Ordering::SeqCst);
        self.client().receive(self.session().1, ToClient::Renewed { sent: 0, alone: false });
        self.client().disconnected();
    }

    /// Ends an outage in which the session has survived.
    pub(super) fn reconnect(&self) {
        self.is_cut.store(false, Ordering::SeqCst);
        self.open_connection(self.session().0);
        self.client().connected(TERM);
    }

    /// Gives the leases of a mount that is cut off to the other mounts.
    pub(super) fn fence(&self) {
        let (session, mut fences) = (self.session().0, lock(&self.leader.fences));
        let versions = fences.versions.clone();
        fences.at_fence.insert(session, versions);
        drop(fences);
        self.leader.leases.closed(session);
    }

    /// Ends the outage of a fenced mount, and waits until the mount has asked for its next session.
    pub(super) fn return_after_fence(&self) {
        let lost = self.session();
        self.is_cut.store(false, Ordering::SeqCst);
        self.client().receive(lost.1, ToClient::SessionEnded);
        eventually("the cleanup after a lost session has ended", || self.session() != lost);
    }

    /// Returns the storage once the leader is reachable.
    fn remote(&self) -> &ModelFabric {
        while self.is_cut.load(Ordering::SeqCst) {
            thread::sleep(Duration::from_millis(1));
        }
        &self.leader.storage
    }
}

impl LeaseClientTransport for MountFabric {
    fn send(&self, epoch: Epoch, message: ToLeader) {
        if !self.is_cut.load(Ordering::SeqCst) {
            self.leader.leases.receive(SessionId(epoch.0), epoch, message);
        }
    }

    fn open(&self) -> Result<OpenedSession> {
        let number = self.leader.sessions.fetch_add(1, Ordering::SeqCst);
        let (session, epoch) = (SessionId(number), Epoch(number));
        self.leader.leases.opened(session, epoch);
        self.open_connection(session);
        self.session.store(number, Ordering::SeqCst);
        Ok(OpenedSession { session, epoch, term: TERM })
    }
}

impl Fabric for MountFabric {
    fn propose(&self, op: Op) -> Result<Reply> {
        let (session, storage) = (self.session().0, self.remote());
        let mut fences = lock(&self.leader.fences);
        if fences.at_fence.contains_key(&session) {
            return Err(Error::new(Kind::Fenced, "model: the session was fenced"));
        }
        if let Op::Commit { ino, .. } | Op::SetAttr { ino, .. } = op {
            *fences.versions.entry(ino).or_default() += 1;
        }
        storage.propose(op)
    }

    fn sync(&self) -> Result<()> {
        self.remote().sync()
    }

    fn usage(&self) -> Result<SpaceUsage> {
        self.leader.storage.usage()
    }

    fn is_unchanged_since(&self, fenced: SessionId, ino: Ino) -> Result<bool> {
        let fences = lock(&self.leader.fences);
        Ok(fences.at_fence[&fenced].get(&ino) == fences.versions.get(&ino))
    }

    fn shared(&self) -> bool {
        true
    }
}

/// Implements methods by calling those of the leader's storage. They stand for answers that a real mount has cached, so
/// they also work during an outage.
macro_rules! cached {
    ($(fn $name:ident($($argument:ident: $type:ty),*) -> $result:ty;)*) => {
        $(fn $name(&self, $($argument: $type),*) -> $result {
            self.leader.storage.$name($($argument),*)
        })*
    };
}

impl fabric::Files for MountFabric {
    cached! {
        fn lookup(parent: Ino, name: &[u8]) -> Result<Attr>;
        fn attr(ino: Ino) -> Result<Attr>;
        fn parent(dir: Ino) -> Result<Ino>;
        fn list(dir: Ino, after: u64, max: usize) -> Result<Vec<Dirent>>;
        fn readlink(ino: Ino) -> Result<Vec<u8>>;
        fn xattr(ino: Ino, name: &[u8]) -> Result<Vec<u8>>;
        fn xattrs(ino: Ino) -> Result<Vec<Vec<u8>>>;
        fn policy(ino: Ino) -> Result<Policy>;
        fn sharing(ino: Ino) -> Result<Sharing>;
        fn snapshots() -> Result<Vec<Snapshot>>;
    }

    fn extents(&self, ino: Ino, off: u64, len: u64) -> Result<ExtentMap> {
        self.remote().extents(ino, off, len)
    }
}

impl fabric::Stripes for MountFabric {
    cached! {
        fn reserve(ino: Ino, bytes: u64, grows: u64) -> Result<()>;
        fn release(ino: Ino, bytes: u64) -> ();
    }

    fn write_stripe(&self, policy: Policy, data: &[u8]) -> Result<StripeId> {
        self.remote().write_stripe(policy, data)
    }

    fn read_stripe(&self, stripe: StripeId, at: u64, out: &mut [u8]) -> Result<()> {
        self.remote().read_stripe(stripe, at, out)
    }
}

impl fabric::Locks for MountFabric {
    fn suspend_session(&self) -> Option<SessionId> {
        Some(self.session().0)
    }
}

impl fabric::Jobs for MountFabric {}

impl fabric::SealedCacheAccess for MountFabric {}
