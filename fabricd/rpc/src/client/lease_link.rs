//! The client's end of the connection that carries lease messages. A background thread receives the leader's
//! messages, and reconnects if the connection breaks.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::Duration;
use std::{fmt, io, thread};

use kos_types::lease::{Epoch, ToLeader};
use kos_types::{Error, Result, SessionId, detection_time, lock};

use crate::client::Client;
use crate::client::pool::Connection;
use crate::protocol::leases::LeaseHandler;
use crate::protocol::message::SessionClaim;
use crate::transport::connect_error::ConnectError;
use crate::transport::duplex::{IdlePolicy, SendQueue, read_all, write_all};

/// The delay between connection attempts.
const RECONNECT_DELAY: Duration = Duration::from_millis(20);
/// If a remote leader sends nothing for this long, the client reconnects. The timeout is short enough that
/// the client's session is still valid by then. A healthy leader is never silent for this long, because it
/// responds to every session renewal.
const IDLE_TIMEOUT: Duration = Duration::from_secs(2);

/// The client postpones telling the leader about some closed files. A background thread checks at this
/// interval whether such a report is due. The thread also waits this long after a failed report.
const DEFERRED_CLOSE_INTERVAL: Duration = Duration::from_millis(200);

/// The session and send queue of the current lease connection.
type ActiveLeaseConnection = (SessionId, Arc<SendQueue<(Epoch, ToLeader)>>);

struct LeaseLinkShared {
    client: Arc<Client>,
    outgoing: Mutex<Option<ActiveLeaseConnection>>,
    stopping: AtomicBool,
}

/// A client's lease connection, which reconnects automatically until it is dropped.
pub struct LeaseLink {
    shared: Arc<LeaseLinkShared>,
    threads: Mutex<Vec<JoinHandle<()>>>,
}

impl fmt::Debug for LeaseLink {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LeaseLink").finish_non_exhaustive()
    }
}

impl LeaseLink {
    /// Creates the link without connecting. Call [`Self::start`] to connect.
    #[must_use]
    pub fn new(client: Arc<Client>) -> Self {
        let shared = LeaseLinkShared { client, outgoing: Mutex::default(), stopping: AtomicBool::new(false) };
        Self { shared: Arc::new(shared), threads: Mutex::default() }
    }

    /// Starts the threads that maintain the connection and report its events to `handler`.
    ///
    /// # Errors
    /// `Io` if a thread cannot be started.
    pub fn start(&self, handler: Arc<dyn LeaseHandler>) -> Result<()> {
        self.shared.client.lease_handler.get_or_init(|| Arc::downgrade(&handler));
        self.spawn("lease-link", move |shared| shared.run(&*handler))?;
        self.spawn("new-files", LeaseLinkShared::send_deferred_creates)?;
        self.spawn("spare-opens", LeaseLinkShared::send_deferred_reports)
    }

    fn spawn(&self, name: &str, run: impl FnOnce(&LeaseLinkShared) + Send + 'static) -> Result<()> {
        let shared = Arc::clone(&self.shared);
        let thread = thread::Builder::new().name(name.into()).spawn(move || run(&shared));
        lock(&self.threads).push(thread.map_err(|e| Error::io("cannot start the lease thread", &e))?);
        Ok(())
    }

    /// Sets the session's expiry time, in microseconds of CLOCK_BOOTTIME. The metadata cache may be used
    /// until then. 0 means that there is no session.
    ///
    /// For a new session, first send the `Hello` lease message, and only then call this function to enable
    /// the cache. `Hello` ends all of the client's read leases, so anything cached earlier would be
    /// unprotected.
    pub fn valid_until(&self, micros: u64) {
        self.shared.client.metadata_cache.with(|cache, _| cache.set_valid_until(micros));
    }

    /// Sends a lease message for the given session. The message is dropped if there is no connection, or if
    /// the connection belongs to another session.
    pub fn send(&self, session: SessionId, epoch: Epoch, message: ToLeader) {
        let outgoing = lock(&self.shared.outgoing);
        if let Some((_, outgoing)) = outgoing.as_ref().filter(|(of, _)| *of == session) {
            outgoing.push((epoch, message));
        }
    }

    /// Closes the current connection, so that the link reconnects with the client's latest session.
    pub fn reconnect(&self) {
        if let Some((_, outgoing)) = &*lock(&self.shared.outgoing) {
            outgoing.close();
        }
    }
}

impl Drop for LeaseLink {
    fn drop(&mut self) {
        self.shared.stopping.store(true, Ordering::SeqCst);
        self.reconnect();
        for thread in lock(&self.threads).drain(..) {
            if thread.join().is_err() {
                kos_types::log!("kos-rpc: a lease thread panicked");
            }
        }
    }
}

impl LeaseLinkShared {
    fn run(&self, handler: &dyn LeaseHandler) {
        kos_types::raise_thread_priority();
        while !self.stopping.load(Ordering::SeqCst) {
            match self.client.connect_for_leases() {
                // An unused connection does not count as broken. That would close the client's other
                // connections too, and a recovering mount would register its open files again and again.
                Ok(_) if !handler.has_session() => handler.disconnected(),
                Ok(connection) => {
                    if let Err(e) = self.run_connection(&connection, handler) {
                        kos_types::log!("kos-rpc: the lease connection closed: {e}");
                    }
                    self.client.mark_broken(connection.id);
                    handler.disconnected();
                }
                Err(ConnectError::NoServer(_)) => {
                    handler.disconnected();
                    handler.leaderless();
                }
                // The error is not logged here, because the client's regular requests report it.
                Err(ConnectError::Temporary(_) | ConnectError::Permanent(_)) => handler.disconnected(),
            }
            thread::sleep(RECONNECT_DELAY);
        }
    }

    /// Sends the deferred creates that no other request has taken along in time.
    fn send_deferred_creates(&self) {
        while !self.stopping.load(Ordering::SeqCst) {
            // After an error the files stay queued. A program that waits for them gets the error itself.
            if self.client.send_overdue().is_err() {
                thread::sleep(DEFERRED_CLOSE_INTERVAL);
            }
        }
    }

    /// Sends the postponed reports of closed files and discarded buffers to the leader.
    ///
    /// This needs its own thread. On the thread that handles lease recalls, it could deadlock:
    ///
    /// - A report needs a free connection.
    /// - All connections may be busy with metadata changes.
    /// - Those changes may be waiting for a lease recall to be handled.
    fn send_deferred_reports(&self) {
        while !self.stopping.load(Ordering::SeqCst) {
            if crate::transport::progress::take_slow_send() {
                // The leader does not see shards that go to other nodes. If it rejects the report or is unreachable,
                // the transfer's next step causes another report.
                drop(self.client.call_once(&crate::protocol::message::MountRequest::Progress));
            }
            self.client.resend_reports();
            self.client.report_cache_opens();
            self.client.report_sealed_opens();
            if self.client.metadata_cache.await_overdue_closes(DEFERRED_CLOSE_INTERVAL)
                && let Err(e) = self.client.report_closes()
            {
                kos_types::log!("kos-rpc: cannot report closed files yet: {e}");
                thread::sleep(DEFERRED_CLOSE_INTERVAL);
            }
        }
    }

    fn run_connection(&self, connection: &Connection, handler: &dyn LeaseHandler) -> io::Result<()> {
        let Connection { stream, claim: SessionClaim { session, epoch }, term, .. } = connection;
        let (session, term) = (*session, *term);
        let (outgoing, waiting) = SendQueue::new(stream);
        let outgoing = Arc::new(outgoing);
        if stream.is_remote() {
            stream.set_read_timeout(Some(detection_time(IDLE_TIMEOUT)))?;
        }
        thread::scope(|scope| {
            let writer = thread::Builder::new().name("lease-send".into());
            let writer = writer.spawn_scoped(scope, move || write_all(stream, &waiting))?;
            *lock(&self.outgoing) = Some((session, Arc::clone(&outgoing)));
            let read = if handler.connected(session, term) {
                let idle_policy =
                    if stream.is_remote() { IdlePolicy::Disconnect } else { IdlePolicy::Allowed };
                let channel = (Arc::clone(&outgoing), Epoch(*epoch));
                self.client.metadata_cache.connected(connection.grants_read_leases.then_some(channel));
                read_all(stream, idle_policy, |(epoch, message)| {
                    if *lock(&self.client.forfeited_session) == Some(session) {
                        // Close the lease connection. The link then reconnects, and reports the new session
                        // to the handler.
                        outgoing.close();
                    } else if !connection.grants_read_leases
                        || !self.client.metadata_cache.with(|cache, _| cache.handle_message(&message))
                    {
                        // Without read leases, the cache cannot send on this connection, so the handler gets every
                        // message. After an upgrade, it acknowledges the previous process's read lease recalls.
                        self.client.close_idle_connections();
                        handler.received(session, epoch, message);
                    }
                })
            } else {
                Ok(())
            };
            self.client.metadata_cache.connected(None);
            *lock(&self.outgoing) = None;
            outgoing.close();
            drop(writer.join());
            read
        })
    }
}
