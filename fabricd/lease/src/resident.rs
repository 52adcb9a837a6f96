//! Leases for the mount that runs inside the leader's process.
//!
//! Messages pass through an in-memory queue. The session is valid only while no other machine can become the
//! leader, because the mount's caches could be stale after that.

use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender};
use std::sync::{Arc, Mutex, Weak};
use std::thread;
use std::time::{Duration, Instant};

use kos_core::lease::{Client, Limits, Site};
use kos_types::lease::{Cache, Epoch, ToClient, ToLeader};
use kos_types::{Error, Result, SessionId, lock};

use crate::{LeaseClient, LeaseServer, Link, Opened, now};

/// The session of the in-process mount, which is not recorded in the metadata.
const OWN: SessionId = SessionId(0);
const EPOCH: Epoch = Epoch(1);
/// Disables the client's own renewals, because `deliver` renews the session.
const LIMITS: Limits = Limits { renew: u64::MAX / 2, ..Limits::DEFAULT };
/// The interval between session renewals.
const RENEW: Duration = Duration::from_millis(500);

/// The transport to a lease server in the same process.
struct Queue {
    server: Arc<LeaseServer>,
    term: u64,
    /// Messages from the server. They are queued because the server sends them while it holds its mutex.
    inbox: Mutex<Sender<(Epoch, ToClient)>>,
}

impl Link for Queue {
    fn send(&self, epoch: Epoch, message: ToLeader) {
        self.server.receive(OWN, epoch, message);
    }

    fn open(&self) -> Result<Opened> {
        let inbox = lock(&self.inbox).clone();
        self.server.resides(OWN, EPOCH);
        // The number of requested and held leases bounds the queue's length. A send fails only after the
        // client has stopped.
        self.server.connected(
            OWN,
            Box::new(move |epoch, message| drop(inbox.send((epoch, message)))),
            Site::Here,
        );
        Ok(Opened { session: OWN, epoch: EPOCH, term: self.term })
    }
}

/// Starts a lease client for a mount in the same process as `server`.
///
/// # Errors
/// `Io` if a thread cannot be started.
pub fn reside(server: &Arc<LeaseServer>, term: u64, cache: Arc<dyn Cache>) -> Result<Arc<LeaseClient>> {
    let (inbox, messages) = mpsc::channel();
    let queue = Queue { server: Arc::clone(server), term, inbox: Mutex::new(inbox) };
    let client = Arc::new(LeaseClient::start(Client::beside_leader(LIMITS), cache, Arc::new(queue))?);
    let (own, server) = (Arc::downgrade(&client), Arc::clone(server));
    thread::Builder::new()
        .name("lease-queue".into())
        .spawn(move || deliver(&own, &server, term, &messages))
        .map_err(|e| Error::io("leases: thread", &e))?;
    Ok(client)
}

/// Forwards the server's messages to the client, and renews the session while no other machine can become the
/// leader. Once leadership is uncertain, the client behaves as if disconnected.
fn deliver(
    client: &Weak<LeaseClient>,
    server: &LeaseServer,
    term: u64,
    messages: &Receiver<(Epoch, ToClient)>,
) {
    let (mut led, mut due) = (true, Instant::now());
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
        due = Instant::now() + RENEW;
        let until = server.leads_until();
        let leads = until > now();
        match (led, leads) {
            (true, false) => client.disconnected(),
            (false, true) => client.connected(term),
            _ => {}
        }
        led = leads;
        // Simulate a renewal whose send time makes the session expire together with the leader's lease.
        client.receive(EPOCH, ToClient::Renewed { sent: until.saturating_sub(LIMITS.ttl), alone: false });
    }
}
