//! The connection of a client that carries leases: both ends speak at any time.

use std::fmt;
use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use kos_types::lease::{Epoch, ToClient, ToLeader};
use kos_types::{Error, Kind, Result, SessionId, detection_time, lock};

use crate::client::{Client, Connection, Refused};
use crate::duplex::{Outgoing, Silence, read_all, write_all};
use crate::host::Numbered;
use crate::message::Claim;
use crate::mounts::Gate;
use crate::stream::Stream;

/// Where the server's words to a client go: called in order, and never waits.
pub type LeaseOutbox = Box<dyn FnMut(Epoch, ToClient) + Send>;

/// Between tries to connect.
const PAUSE: Duration = Duration::from_millis(20);
/// A leader on another machine that says nothing for so long is asked over another connection, before the session's time is
/// over: it answers each renewal.
const SILENCE: Duration = Duration::from_secs(2);

/// Between looks for spare opens that are to be closed, and after a close that failed.
const CLOSER_PAUSE: Duration = Duration::from_millis(200);

/// What hears of leases at the client.
pub trait LeaseEnd: Send + Sync + 'static {
    /// There is a new connection of this session, to the leader of `term`. Without interest in it, it is
    /// closed.
    fn connected(&self, session: SessionId, term: u64) -> bool;

    /// The leader said something over the connection of this session.
    fn received(&self, session: SessionId, epoch: Epoch, message: ToClient);

    /// It is gone.
    fn disconnected(&self);

    /// Nobody listens at the socket: there is no leader now.
    fn leaderless(&self);
}

/// Serve a client's connection of leases to its end. `may_answer` gets the client's clock if a message carries it.
pub(crate) fn serve<S: Numbered>(
    session: &S,
    stream: &Stream,
    gate: &Gate,
    may_answer: &dyn Fn(Option<u64>) -> bool,
) -> io::Result<()> {
    // This thread and its writer carry the session's renewals.
    kos_types::raise_thread_priority();
    let (outgoing, waiting) = Outgoing::new(stream);
    let outgoing = Arc::new(outgoing);
    let outbox = Arc::clone(&outgoing);
    session.lease_begin(Box::new(move |epoch, message: ToClient| outbox.push((epoch, message))));
    thread::scope(|scope| {
        let writer = thread::Builder::new().name("rpc-leases".into());
        let writer = writer.spawn_scoped(scope, move || write_all(stream, &waiting))?;
        let hear = |(epoch, message): (Epoch, ToLeader)| {
            if may_answer(message.sent()) {
                _ = gate.pass(|| session.lease_message(epoch, message));
            } else {
                // It may be closed already.
                drop(stream.shutdown(std::net::Shutdown::Both));
            }
        };
        let read = read_all(stream, Silence::Allowed, hear);
        outgoing.close();
        drop(writer.join());
        read
    })
}

/// The present connection, and its session.
type Present = (SessionId, Arc<Outgoing<(Epoch, ToLeader)>>);

struct Shared {
    client: Arc<Client>,
    outgoing: Mutex<Option<Present>>,
    stopping: AtomicBool,
}

/// A client's connection of leases: made again whenever it is lost, until this is dropped.
pub struct LeaseLink {
    shared: Arc<Shared>,
    threads: Mutex<Vec<JoinHandle<()>>>,
}

impl fmt::Debug for LeaseLink {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LeaseLink").finish_non_exhaustive()
    }
}

impl LeaseLink {
    /// Not connected before [`Self::start`].
    #[must_use]
    pub fn new(client: Arc<Client>) -> Self {
        let shared = Shared { client, outgoing: Mutex::default(), stopping: AtomicBool::new(false) };
        Self { shared: Arc::new(shared), threads: Mutex::default() }
    }

    /// Connect, and tell `end` what comes.
    ///
    /// # Errors
    /// `Io` when there is no thread.
    pub fn start(&self, end: Arc<dyn LeaseEnd>) -> Result<()> {
        self.spawn("lease-link", move |shared| shared.run(&*end))?;
        self.spawn("spare-opens", Shared::close_spares)
    }

    fn spawn(&self, name: &str, run: impl FnOnce(&Shared) + Send + 'static) -> Result<()> {
        let shared = Arc::clone(&self.shared);
        let thread = thread::Builder::new().name(name.into()).spawn(move || run(&shared));
        lock(&self.threads).push(thread.map_err(|e| Error::io("cannot start the lease thread", &e))?);
        Ok(())
    }

    /// When the session is over unless it is renewed, in microseconds of CLOCK_BOOTTIME; 0 without one. So long the client answers
    /// from what it keeps. A hello ends all keeps, so of a new session this is said after it.
    pub fn valid_until(&self, micros: u64) {
        self.shared.client.keeping.with(|kept, _| kept.lasts_until(micros));
    }

    /// Say something for a session over the present connection; lost without one of that session.
    pub fn send(&self, session: SessionId, epoch: Epoch, message: ToLeader) {
        let outgoing = lock(&self.shared.outgoing);
        if let Some((_, outgoing)) = outgoing.as_ref().filter(|(of, _)| *of == session) {
            outgoing.push((epoch, message));
        }
    }

    /// Close the present connection; the next is of the session that the client has then.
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

impl Shared {
    fn run(&self, end: &dyn LeaseEnd) {
        kos_types::raise_thread_priority();
        while !self.stopping.load(Ordering::SeqCst) {
            match self.client.connect_for_leases() {
                Ok(connection) => {
                    if let Err(e) = self.converse(&connection, end) {
                        kos_types::log!("kos-rpc: the lease connection closed: {e}");
                    }
                    self.client.lose(connection.number);
                    end.disconnected();
                }
                Err(Refused::Nobody(_)) => {
                    end.disconnected();
                    end.leaderless();
                }
                // The client's own requests say so.
                Err(Refused::ForNow(_) | Refused::ForGood(_)) => end.disconnected(),
            }
            thread::sleep(PAUSE);
        }
    }

    /// Not by who hears the recall: all connections may be taken by changes that wait for the next one.
    fn close_spares(&self) {
        while !self.stopping.load(Ordering::SeqCst) {
            let Some(ino) = self.client.keeping.next_closable(CLOSER_PAUSE) else { continue };
            if let Err(e) = self.client.close_spare(ino) {
                kos_types::log!("kos-rpc: inode {} may count as open until the session ends: {e}", ino.0);
                thread::sleep(CLOSER_PAUSE);
            }
        }
    }

    fn converse(&self, connection: &Connection, end: &dyn LeaseEnd) -> io::Result<()> {
        let Connection { stream, claim: Claim { session, epoch }, term, .. } = connection;
        let (session, term) = (*session, *term);
        let (outgoing, waiting) = Outgoing::new(stream);
        let outgoing = Arc::new(outgoing);
        if stream.is_remote() {
            stream.set_read_timeout(Some(detection_time(SILENCE)))?;
        }
        thread::scope(|scope| {
            let writer = thread::Builder::new().name("lease-send".into());
            let writer = writer.spawn_scoped(scope, move || write_all(stream, &waiting))?;
            *lock(&self.outgoing) = Some((session, Arc::clone(&outgoing)));
            let read = if end.connected(session, term) {
                let silence = if stream.is_remote() { Silence::Deadly } else { Silence::Allowed };
                self.client.keeping.connected(Some((Arc::clone(&outgoing), Epoch(*epoch))));
                read_all(stream, silence, |(epoch, message)| {
                    if !self.client.keeping.with(|kept, _| kept.hears(&message)) {
                        self.client.tidy();
                        end.received(session, epoch, message);
                    }
                })
            } else {
                Ok(())
            };
            self.client.keeping.connected(None);
            *lock(&self.outgoing) = None;
            outgoing.close();
            drop(writer.join());
            read
        })
    }
}

/// What the client answers instead of a connection for leases.
pub(crate) fn refused(answer: &impl fmt::Debug) -> Error {
    Error::new(Kind::Io, format!("leases: unexpected answer {answer:?}"))
}
