//! The mount in the leader's own process: its messages go by a queue, and its session ends with the leader. It lasts for as
//! long as nobody else can lead: what it had read would be old then.

use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender};
use std::sync::{Arc, Mutex, Weak};
use std::thread;
use std::time::{Duration, Instant};

use kos_core::lease::{Client, Limits, Site};
use kos_types::lease::{Cache, Epoch, ToClient, ToLeader};
use kos_types::{Error, Result, SessionId, lock};

use crate::{LeaseClient, LeaseServer, Link, Opened, now};

/// The session of this process: no log has it.
const OWN: SessionId = SessionId(0);
const EPOCH: Epoch = Epoch(1);
/// It is renewed unasked.
const LIMITS: Limits = Limits { renew: u64::MAX / 2, ..Limits::DEFAULT };
/// Between renewals.
const RENEW: Duration = Duration::from_millis(500);

/// The way to the server beside it.
struct Queue {
    server: Arc<LeaseServer>,
    term: u64,
    /// What the server says; it says it under its lock.
    inbox: Mutex<Sender<(Epoch, ToClient)>>,
}

impl Link for Queue {
    fn send(&self, epoch: Epoch, message: ToLeader) {
        self.server.receive(OWN, epoch, message);
    }

    fn open(&self) -> Result<Opened> {
        let inbox = lock(&self.inbox).clone();
        self.server.resides(OWN, EPOCH);
        // Its bound is that of what may be asked for and of what is held; nobody listens when it ends.
        self.server.connected(
            OWN,
            Box::new(move |epoch, message| drop(inbox.send((epoch, message)))),
            Site::Here,
        );
        Ok(Opened { session: OWN, epoch: EPOCH, term: self.term })
    }
}

/// Hold leases for the mount in the server's process.
///
/// # Errors
/// `Io` when there are no threads.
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

/// Hand on what the server says, and renew the session for as long as nobody else can lead: then requests fail as they do
/// without a connection.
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
        // As if one had left that lasts for so long.
        client.receive(EPOCH, ToClient::Renewed { sent: until.saturating_sub(LIMITS.ttl), alone: false });
    }
}
