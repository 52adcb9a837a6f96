//! The mount's leases: what holds them, and the connection to who grants them.

use std::mem;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use kos_core::lease::{self, Limits};
use kos_lease::{LeaseClient, Link, Opened};
use kos_rpc::{Client, LeaseEnd, LeaseLink};
use kos_types::lease::{Cache, Epoch, Holdings, ToClient, ToLeader};
use kos_types::{Result, SessionId, lock};

/// The way to the daemon.
struct Socket {
    client: Arc<Client>,
    link: LeaseLink,
    current: Mutex<Current>,
}

/// The session that was opened last: words of an earlier one's connection are not for it.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Current {
    /// None: the one that the client has is taken next.
    None,
    /// The one that the client has is to be left: it may have locks that the mount takes to be lost.
    Lost,
    Open(SessionId),
}

impl Link for Socket {
    fn send(&self, epoch: Epoch, message: ToLeader) {
        if let Current::Open(session) = *lock(&self.current) {
            self.link.send(session, epoch, message);
        }
    }

    fn open(&self) -> Result<Opened> {
        if mem::replace(&mut *lock(&self.current), Current::None) != Current::None {
            if let Err(e) = self.client.leave() {
                kos_types::log!("mount.kosfs: cannot close the lost session, which will expire instead: {e}");
            }
            self.client.renew_session()?;
            self.link.reconnect();
        }
        let (claim, term) = self.client.lease_session()?;
        *lock(&self.current) = Current::Open(claim.session);
        Ok(Opened { session: claim.session, epoch: Epoch(claim.epoch), term })
    }

    fn valid_until(&self, micros: u64) {
        self.link.valid_until(micros);
    }
}

/// What hears of the connection.
struct End {
    holder: Weak<LeaseClient>,
    socket: Arc<Socket>,
}

impl End {
    /// If the words are for the present session.
    fn holder(&self, session: SessionId) -> Option<Arc<LeaseClient>> {
        self.holder.upgrade().filter(|_| *lock(&self.socket.current) == Current::Open(session))
    }
}

impl LeaseEnd for End {
    fn connected(&self, session: SessionId, term: u64) -> bool {
        let present = *lock(&self.socket.current);
        // It ended while nobody could say so. Sessions are numbered in order.
        if matches!(present, Current::Open(present) if present < session) {
            self.holder.upgrade().iter().for_each(|holder| holder.replaced());
        }
        self.holder(session).inspect(|holder| holder.connected(term)).is_some()
    }

    fn received(&self, session: SessionId, epoch: Epoch, message: ToClient) {
        if let Some(holder) = self.holder(session) {
            holder.receive(epoch, message);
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

/// Of which session the kernel's caches and the buffers are, as a process begins.
pub(crate) enum Start {
    /// Of none, or of one for which the leader waits.
    Anew,
    /// Of one that is lost.
    AfterLoss,
    /// Of this one, which goes on.
    With(Holdings),
}

/// Hold leases for `cache`. Requests wait `away` for a daemon that does not listen.
///
/// # Errors
/// `Io` when there are no threads.
pub(crate) fn hold(
    client: &Arc<Client>,
    away: Duration,
    cache: Arc<dyn Cache>,
    start: Start,
) -> Result<Arc<LeaseClient>> {
    let away = u64::try_from(away.as_micros()).unwrap_or(u64::MAX);
    let limits = Limits { away, ..Limits::DEFAULT };
    let link = LeaseLink::new(Arc::clone(client));
    let (current, leases) = match start {
        Start::Anew => (Current::None, lease::Client::new(limits)),
        Start::AfterLoss => (Current::Lost, lease::Client::after_loss(limits)),
        Start::With(holdings) => (Current::Open(holdings.session), lease::Client::going_on(limits, holdings)),
    };
    let socket = Arc::new(Socket { client: Arc::clone(client), link, current: Mutex::new(current) });
    let holder = Arc::new(LeaseClient::start(leases, cache, Arc::clone(&socket) as _)?);
    let end = End { holder: Arc::downgrade(&holder), socket: Arc::clone(&socket) };
    socket.link.start(Arc::new(end))?;
    Ok(holder)
}
