//! Connects the mount's `LeaseClient` to the leader. The `LeaseClient` asks the leader for leases, which are
//! permissions to cache data or buffer writes.

use std::mem;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use kos_core::lease::{self, LeaseLimits};
use kos_lease::{LeaseClient, LeaseClientTransport, OpenedSession};
use kos_rpc::{Client, LeaseHandler, LeaseLink};
use kos_types::lease::LeaseOffer;
use kos_types::lease::{Epoch, LeaseHandoff, LeasedCache, ToClient, ToLeader};
use kos_types::{Result, SessionId, lock};

/// The transport through which the lease client opens sessions and sends messages to the leader.
struct LeaseTransport {
    client: Arc<Client>,
    link: LeaseLink,
    current: Mutex<CurrentSession>,
}

/// The lease client's current session. Messages for any other session are ignored.
#[derive(Clone, Copy, PartialEq, Eq)]
enum CurrentSession {
    /// No session is in use for leases yet. The mount's RPC connection already has a session with the leader,
    /// and that session will be used.
    None,
    /// The mount has lost its session, so the RPC client must open a new one. The mount already treats its
    /// file locks as lost. It must not reuse the old session, because the leader may still list those locks
    /// under that session.
    Lost,
    Open(SessionId),
}

impl LeaseClientTransport for LeaseTransport {
    fn send(&self, epoch: Epoch, message: ToLeader) {
        if let CurrentSession::Open(session) = *lock(&self.current) {
            self.link.send(session, epoch, message);
        }
    }

    fn open(&self) -> Result<OpenedSession> {
        if mem::replace(&mut *lock(&self.current), CurrentSession::None) != CurrentSession::None {
            if let Err(e) = self.client.leave() {
                kos_types::log!("mount.kosfs: cannot close the lost session, which will expire instead: {e}");
            }
            self.client.replace_session()?;
            self.link.reconnect();
        }
        let (claim, term) = self.client.lease_session()?;
        *lock(&self.current) = CurrentSession::Open(claim.session);
        Ok(OpenedSession { session: claim.session, epoch: Epoch(claim.epoch), term })
    }

    fn valid_until(&self, micros: u64) {
        self.link.valid_until(micros);
    }
}

/// Forwards messages and events from the lease connection to the lease client.
struct LeaseReceiver {
    holder: Weak<LeaseClient>,
    socket: Arc<LeaseTransport>,
}

impl LeaseReceiver {
    /// Returns the lease client if `session` is the current session.
    fn holder(&self, session: SessionId) -> Option<Arc<LeaseClient>> {
        self.holder.upgrade().filter(|_| *lock(&self.socket.current) == CurrentSession::Open(session))
    }
}

impl LeaseHandler for LeaseReceiver {
    fn has_session(&self) -> bool {
        matches!(*lock(&self.socket.current), CurrentSession::Open(_))
    }

    fn connected(&self, session: SessionId, term: u64) -> bool {
        let present = *lock(&self.socket.current);
        // Check whether the old session ended while the mount was disconnected, and if so, tell the lease
        // client. Session IDs only increase. A higher ID on the new connection therefore means that the old
        // session was replaced.
        if matches!(present, CurrentSession::Open(present) if present < session) {
            self.holder.upgrade().iter().for_each(|holder| holder.session_replaced());
        }
        self.holder(session).inspect(|holder| holder.connected(term)).is_some()
    }

    fn received(&self, session: SessionId, epoch: Epoch, message: ToClient) {
        if let Some(holder) = self.holder(session) {
            holder.receive(epoch, message);
        }
    }

    fn offered(&self, offer: LeaseOffer) {
        if let Some(holder) = self.holder(offer.session) {
            holder.accept_offer(offer);
        }
    }

    fn disconnected(&self) {
        if let Some(holder) = self.holder.upgrade() {
            holder.disconnected();
        }
    }

    fn leaderless(&self) {
        if let Some(holder) = self.holder.upgrade() {
            holder.leaderless();
        }
    }
}

/// The state of a mount's leases when its process starts. A lease is the leader's permission to cache data or
/// buffer writes. A process that takes over an existing mount inherits kernel caches and write buffers, and
/// must know whether they are still valid.
pub(crate) enum InitialLeases {
    /// The mount has no stale cached data. There are two such cases:
    /// - The mount is new.
    /// - This process is taking over a mount that the daemon used to serve, and the leader is still waiting
    ///   for the takeover. No other mount can change files while the leader waits.
    Fresh,
    /// The previous mount process lost its session with the leader, and its leases with it. The caches and
    /// write buffers that this process inherits may therefore be stale.
    AfterLoss,
    /// The previous mount process crashed. This process reclaims its locks and buffered writes in a new
    /// session.
    AfterCrash(SessionId),
    /// This process continues the previous process's session with the leader, and inherits these leases.
    Resumed(LeaseHandoff),
}

/// Starts the lease client that manages the leases for `cache`. `leader_wait` is how long requests wait for
/// an unreachable leader.
///
/// # Errors
/// `Io` if a thread cannot be started.
pub(crate) fn start_client(
    client: &Arc<Client>,
    leader_wait: Duration,
    cache: Arc<dyn LeasedCache>,
    start: InitialLeases,
) -> Result<Arc<LeaseClient>> {
    let leader_wait = u64::try_from(leader_wait.as_micros()).unwrap_or(u64::MAX);
    let limits = LeaseLimits { leader_outage: leader_wait, ..LeaseLimits::DEFAULT };
    let link = LeaseLink::new(Arc::clone(client));
    let (current, leases) = match start {
        InitialLeases::Fresh => (CurrentSession::None, lease::MountLeaseState::new(limits)),
        InitialLeases::AfterLoss => (CurrentSession::Lost, lease::MountLeaseState::after_loss(limits)),
        InitialLeases::AfterCrash(_) => (CurrentSession::None, lease::MountLeaseState::after_loss(limits)),
        InitialLeases::Resumed(holdings) => {
            (CurrentSession::Open(holdings.session), lease::MountLeaseState::resume(limits, holdings))
        }
    };
    let socket = Arc::new(LeaseTransport { client: Arc::clone(client), link, current: Mutex::new(current) });
    let holder = Arc::new(LeaseClient::start(leases, cache, Arc::clone(&socket) as _)?);
    let end = LeaseReceiver { holder: Arc::downgrade(&holder), socket: Arc::clone(&socket) };
    socket.link.start(Arc::new(end))?;
    Ok(holder)
}
