//! Leases for the embedded mount, which runs inside the leader's process. Lease messages pass through an
//! in-memory queue.
//!
//! The mount's session is valid only while this machine is certain to be the leader. A leader on another
//! machine could change files without recalling this mount's leases.

use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender};
use std::sync::{Arc, Mutex, Weak};
use std::thread;
use std::time::{Duration, Instant};

use kos_core::lease::{LeaseLimits, Locality, MountLeaseState};
use kos_types::lease::{Epoch, LeasedCache, ToClient, ToLeader};
use kos_types::{Error, Result, SessionId, lock};

use crate::{LeaseClient, LeaseClientTransport, LeaseServer, OpenedSession, now};

/// The session ID of the mount that runs inside the leader's process. This session is not recorded in the
/// metadata.
const IN_PROCESS_SESSION: SessionId = SessionId(0);
const EPOCH: Epoch = Epoch(1);
/// The lease limits for the mount that runs inside the daemon. They turn off the lease client's own session
/// renewals, by setting the field `renew` to a practically infinite interval. The function `deliver` renews
/// the session instead.
const LIMITS: LeaseLimits = LeaseLimits { renew: u64::MAX / 2, ..LeaseLimits::DEFAULT };
/// The interval between session renewals.
const RENEW_INTERVAL: Duration = Duration::from_millis(500);

/// The transport to a lease server in the same process.
struct InProcessTransport {
    server: Arc<LeaseServer>,
    term: u64,
    /// The queue of messages from the lease server to the mount. Another thread delivers them. The mount
    /// cannot handle them directly, because the server holds its own mutex while it sends.
    inbox: Mutex<Sender<(Epoch, ToClient)>>,
}

impl LeaseClientTransport for InProcessTransport {
    fn send(&self, epoch: Epoch, message: ToLeader) {
        self.server.receive(IN_PROCESS_SESSION, epoch, message);
    }

    fn open(&self) -> Result<OpenedSession> {
        let inbox = lock(&self.inbox).clone();
        self.server.register_in_process(IN_PROCESS_SESSION, EPOCH);
        // Make the server put its messages into the queue. The queue needs no size limit, because its length
        // is bounded by the number of leases that the mount holds or has requested. Ignore send errors,
        // because they occur only after the lease client has stopped.
        self.server.connected(
            IN_PROCESS_SESSION,
            Box::new(move |epoch, message| drop(inbox.send((epoch, message)))),
            Locality::Standalone,
        );
        Ok(OpenedSession { session: IN_PROCESS_SESSION, epoch: EPOCH, term: self.term })
    }
}

/// Starts a lease client for a mount in the same process as `server`.
///
/// # Errors
/// `Io` if a thread cannot be started.
pub fn start_in_process_client(
    server: &Arc<LeaseServer>,
    term: u64,
    cache: Arc<dyn LeasedCache>,
) -> Result<Arc<LeaseClient>> {
    let (inbox, messages) = mpsc::channel();
    let queue = InProcessTransport { server: Arc::clone(server), term, inbox: Mutex::new(inbox) };
    let client = Arc::new(LeaseClient::start(MountLeaseState::new(LIMITS), cache, Arc::new(queue))?);
    let (own, server) = (Arc::downgrade(&client), Arc::clone(server));
    thread::Builder::new()
        .name("lease-queue".into())
        .spawn(move || deliver(&own, &server, term, &messages))
        .map_err(|e| Error::io("leases: thread", &e))?;
    Ok(client)
}

/// Forwards the lease server's messages to the lease client. Also keeps renewing the client's session while
/// this machine is certain to be the leader. Whenever the leadership is in doubt, the client is told that it
/// is disconnected.
fn deliver(
    client: &Weak<LeaseClient>,
    server: &LeaseServer,
    term: u64,
    messages: &Receiver<(Epoch, ToClient)>,
) {
    let (mut was_leader, mut due) = (true, Instant::now());
    loop {
        let message = messages.recv_timeout(due.saturating_duration_since(Instant::now()));
        let Some(client) = client.upgrade() else { return };
        match message {
            Ok((epoch, message)) => client.receive(epoch, message),
            Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => return,
        }
        if Instant::now() < due {
            continue;
        }
        due = Instant::now() + RENEW_INTERVAL;
        let until = server.leads_until();
        let is_leader = until > now();
        match (was_leader, is_leader) {
            (true, false) => client.disconnected(),
            (false, true) => client.connected(term),
            _ => {}
        }
        was_leader = is_leader;
        // Renew the session by faking the leader's response. The session must expire by the time that another
        // machine could become the leader. The variable `until` holds that time. The client computes the
        // expiry as `sent + ttl`, so set `sent` to `until - ttl`.
        client.receive(EPOCH, ToClient::Renewed { sent: until.saturating_sub(LIMITS.ttl), alone: false });
    }
}
