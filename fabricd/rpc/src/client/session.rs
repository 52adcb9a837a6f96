//! Connection setup and session management. A server may have no record of this client, for example after a
//! failover. The client then sends the server its open files and locks.

use std::io;
use std::sync::PoisonError;
use std::thread;
use std::time::{Duration, Instant};

use kos_types::{Error, Kind, LockOutcome, Result, lock};

use super::session_state::{GrantedSession, ServerRegistration, new_client_id};
use super::{Attachments, Client, Connection, TransportError, round_trip, unreachable_error};
use crate::limits::{LOCKS_PER_MESSAGE_MAX, MOUNT_VERSION, RESPONSE_DEADLINE};
use crate::protocol::connect::open;
use crate::protocol::leases::unexpected_lease_response;
use crate::protocol::message::{
    ClientId, Hello, MountRequest, MountResponse, SessionClaim, Welcome, decode, encode,
};
use crate::transport::connect_error::ConnectError;
use crate::transport::frame;
use crate::transport::preamble::ClientProtocol;
use crate::transport::stream::Stream;

/// The delay between connection attempts.
const CONNECT_RETRY_DELAY: Duration = Duration::from_millis(50);
/// A client's first connection to a server sends the list of open files. This is how long the client's other
/// connections wait for that transfer to start.
const RESTORE_START_TIMEOUT: Duration = Duration::from_millis(200);

impl Client {
    /// Returns the current session and the leader's term.
    ///
    /// # Errors
    /// `Io` if the client has no session.
    pub fn session(&self) -> Result<(SessionClaim, u64)> {
        let session = lock(&self.session).map(|session| (session.claim, session.term));
        session.ok_or_else(|| unreachable_error("no session"))
    }

    /// Returns the current session and the leader's term. Also records that the mount's leases belong to this
    /// session from now on. The caller must hold no leases from an earlier session.
    ///
    /// # Errors
    /// `Io` if the client has no session.
    pub fn lease_session(&self) -> Result<(SessionClaim, u64)> {
        let (claim, term) = self.session()?;
        *lock(&self.leased_session) = Some(claim.session);
        self.save_session();
        Ok((claim, term))
    }

    /// Abandons the current session, with its leases and locks, and opens a new session.
    ///
    /// # Errors
    /// `Io` if the server is unreachable.
    pub fn replace_session(&self) -> Result<()> {
        *lock(&self.id) = new_client_id()?;
        *lock(&self.session) = None;
        self.close_connections();
        self.checkout(Instant::now())?.return_to_pool();
        Ok(())
    }

    /// Opens a connection and switches it to the lease protocol.
    pub(crate) fn connect_for_leases(&self) -> std::result::Result<Connection, ConnectError> {
        let attempt = Instant::now();
        let connection = self.connect_once().inspect_err(|_| self.leader_unreachable(attempt))?;
        self.leader_reached();
        lock(&self.pool).lease_connection = connection.id;
        // Each lease connection states its version, because an upgrade or a rollback changes the version in
        // the middle of a session.
        self.send_version(&connection.stream, connection.term)?;
        let request = encode(&MountRequest::Leases).map_err(ConnectError::Permanent)?;
        match round_trip(&connection.stream, &request, b"", &mut Attachments::default(), Instant::now()) {
            Ok(Ok(MountResponse::Done)) => Ok(connection),
            Ok(other) => Err(ConnectError::Permanent(unexpected_lease_response(&other))),
            Err(TransportError::Unsent(e) | TransportError::Unanswered(e)) => {
                Err(ConnectError::Temporary(e.to_string()))
            }
        }
    }

    pub(super) fn connect_until(&self, until: Instant) -> Result<Connection> {
        loop {
            match self.connect_once() {
                Ok(connection) => return Ok(connection),
                Err(ConnectError::Permanent(e)) => return Err(e),
                Err(ConnectError::NoServer(why) | ConnectError::Temporary(why))
                    if Instant::now() + CONNECT_RETRY_DELAY > until || self.should_give_up() =>
                {
                    let server = &self.options.server;
                    return Err(unreachable_error(format!(
                        "no daemon answers at {server} ({why}); start it with `kos up`"
                    )));
                }
                Err(ConnectError::NoServer(_) | ConnectError::Temporary(_)) => {
                    thread::sleep(CONNECT_RETRY_DELAY)
                }
            }
        }
    }

    fn connect_once(&self) -> std::result::Result<Connection, ConnectError> {
        let temporary = |e: io::Error| ConnectError::Temporary(e.to_string());
        let client_id = *lock(&self.id);
        let (number, lost) = {
            let mut pool = lock(&self.pool);
            pool.last_id += 1;
            (pool.last_id, pool.broken.clone())
        };
        let hello = Hello {
            client: client_id,
            connection_id: number,
            broken_connections: lost.clone(),
            claim: lock(&self.session).map(|session| (session.claim, session.proof)),
            lent: lock(&self.loans).all(),
            locks: lock(&self.locks).all().into_iter().take(LOCKS_PER_MESSAGE_MAX).collect(),
            dir: self.options.dir.clone(),
            source: self.options.source.clone(),
        };
        let (stream, sent) = open(&self.options.server, (ClientProtocol::Mount, &hello), RESPONSE_DEADLINE)?;
        let mut message = Vec::new();
        let welcome = match frame::receive(&stream, &mut message) {
            Ok(Some(_)) => decode::<std::result::Result<Welcome, (Kind, String)>>(&message)
                .map_err(ConnectError::Permanent)?,
            Ok(None) => return Err(ConnectError::Temporary("the server closed the connection".to_owned())),
            Err(e) => return Err(temporary(e)),
        };
        let welcome = welcome.map_err(|(kind, why)| ConnectError::from_rejection(kind, why))?;
        sent.map_err(temporary)?;
        lock(&self.pool).broken.retain(|number| !lost.contains(number));
        if *self.root_btime.get_or_init(|| welcome.root_btime) != welcome.root_btime {
            let why = "the server now serves a different filesystem; unmount and mount again";
            return Err(ConnectError::Permanent(Error::new(Kind::Io, why)));
        }
        self.check_lineage(&stream, welcome.term)?;
        {
            // Fail if the client ID has changed during the handshake. A new ID means that another thread has
            // abandoned the session, so this connection must not use it.
            let number = lock(&self.id);
            if *number != client_id {
                return Err(ConnectError::Temporary("the session was abandoned".to_owned()));
            }
            let Welcome { claim, proof, term, .. } = welcome;
            let before = lock(&self.session).replace(GrantedSession { claim, proof, term });
            if before.is_some_and(|before| before.claim.session != claim.session) {
                lock(&self.locks).suspend(None);
            }
            if before.is_some_and(|before| before.term != term) {
                lock(&self.pool).end_in_flight(|other| other != term);
                // The leader has changed, so disable the metadata cache now. A new leader that runs an older
                // release applies changes without waiting for this client to drop its cache. The lease
                // connection will also notice the failover, but that could be too late.
                self.metadata_cache.with(|cache, now| cache.connected(now, false));
            }
        }
        if let Some(locator) = self.options.server.locator() {
            locator.set_nodes(welcome.nodes);
        }
        if !welcome.was_resumed {
            lock(&self.loans).invalidate_other_terms(welcome.term);
        }
        self.ensure_registered(&stream, (client_id, welcome.term), welcome.fresh)?;
        let (claim, term) = (welcome.claim, welcome.term);
        if lock(&self.registration).version_term != Some(term) {
            self.send_version(&stream, term)?;
        }
        Ok(Connection {
            stream,
            claim,
            term,
            id: number,
            grants_read_leases: welcome.proof == 0,
            registration: self.metadata_cache.read(|cache, _| cache.registration),
            idle_since: Instant::now(),
        })
    }

    /// Sends this client's protocol version.
    fn send_version(&self, stream: &Stream, term: u64) -> std::result::Result<(), ConnectError> {
        let request = encode(&MountRequest::Version(MOUNT_VERSION)).map_err(ConnectError::Permanent)?;
        match round_trip(stream, &request, b"", &mut Attachments::default(), Instant::now()) {
            Ok(Ok(_)) => {
                lock(&self.registration).version_term = Some(term);
                Ok(())
            }
            Ok(Err((_, why))) => Err(ConnectError::Temporary(why)),
            Err(TransportError::Unsent(e) | TransportError::Unanswered(e)) => {
                Err(ConnectError::Temporary(e.to_string()))
            }
        }
    }

    /// Ensures that the server knows this client's open files and locks. The client's first connection to the
    /// server sends them, and its other connections wait for that.
    ///
    /// If the transfer fails or never starts, the client picks a new client ID. The server then sees the next
    /// connection as the first one, so the transfer is tried again.
    fn ensure_registered(
        &self,
        stream: &Stream,
        server: (ClientId, u64),
        is_first: bool,
    ) -> std::result::Result<(), ConnectError> {
        let done = if is_first {
            lock(&self.registration).is_restoring = true;
            let done = self.send_version(stream, server.1).and_then(|()| {
                self.restore_opens(stream)
                    .and_then(|()| self.restore_locks(stream, server.0))
                    .map_err(ConnectError::Temporary)
            });
            let mut registration = lock(&self.registration);
            registration.is_restoring = false;
            if done.is_ok() {
                registration.server = Some(server);
            }
            drop(registration);
            self.registration_done.notify_all();
            done
        } else {
            let lacks = |registration: &ServerRegistration| {
                registration.server != Some(server) || registration.is_restoring
            };
            let wait = |registration, limit, is_awaited: &dyn Fn(&ServerRegistration) -> bool| {
                let waited = self
                    .registration_done
                    .wait_timeout_while(registration, limit, |registration| is_awaited(registration));
                waited.unwrap_or_else(PoisonError::into_inner).0
            };
            // Wait briefly for the client's first connection to start sending the open files and locks. Then
            // wait for it to finish.
            let registration = wait(lock(&self.registration), RESTORE_START_TIMEOUT, &lacks);
            let registration =
                wait(registration, RESPONSE_DEADLINE, &|registration| registration.is_restoring);
            if lacks(&registration) {
                Err(ConnectError::Temporary(
                    "the list of open files has not been sent to the server yet".to_owned(),
                ))
            } else {
                Ok(())
            }
        };
        if done.is_err() {
            let mut number = lock(&self.id);
            if *number == server.0 {
                *number = new_client_id().map_err(ConnectError::Permanent)?;
            }
        }
        done
    }

    /// Registers this client's open files with a server that does not know them.
    fn restore_opens(&self, stream: &Stream) -> std::result::Result<(), String> {
        let open_files: Vec<_> = {
            let open_files = lock(&self.open_files);
            // Discard the queued closes and the opens that no program uses. The server will learn only of the
            // files that programs have open, so it has nothing else to close.
            self.metadata_cache.with(|cache, _| {
                cache.registration += 1;
                cache.sealed.forget_opens();
                cache.take_unused_opens()
            });
            open_files.iter().map(|(&of, open)| (of, open.count)).collect()
        };
        for ((ino, access), times) in open_files {
            let request = encode(&MountRequest::Open(ino, access, times)).map_err(|e| e.to_string())?;
            match round_trip(stream, &request, b"", &mut Attachments::default(), Instant::now()) {
                // Record the file's current sealed (immutable) version. Since the previous session, the file
                // may have been made writable, and perhaps sealed again.
                Ok(Ok(MountResponse::Opened(_, seal))) => {
                    lock(&self.open_files).entry((ino, access)).and_modify(|open| open.seal = seal);
                    lock(&self.loans).reopened(ino, seal);
                }
                // Ignore an error response. If the file was deleted, the next operation on it will fail.
                Ok(_) => {}
                Err(TransportError::Unsent(e) | TransportError::Unanswered(e)) => return Err(e.to_string()),
            }
        }
        Ok(())
    }

    /// Registers this client's locks with a server that does not know them. Abandons the session if the
    /// server refuses any lock.
    fn restore_locks(&self, stream: &Stream, client_id: ClientId) -> std::result::Result<(), String> {
        // Hold the mutex until all file locks are restored. Otherwise a program could unlock a range, and
        // this loop would then lock it again.
        let mut locks = lock(&self.locks);
        locks.restorations += 1;
        for (ino, held) in locks.all() {
            let request = encode(&MountRequest::RestoreLock(ino, held)).map_err(|e| e.to_string())?;
            match round_trip(stream, &request, b"", &mut Attachments::default(), Instant::now()) {
                Ok(Ok(MountResponse::LockOutcome(LockOutcome::Granted))) => {}
                Ok(refusal) => {
                    drop(locks);
                    kos_types::log!("kos-rpc: cannot restore a lock on inode {}: {refusal:?}", ino.0);
                    self.forfeit_session(client_id).map_err(|e| e.to_string())?;
                    return Err("a lock could not be restored".to_owned());
                }
                Err(TransportError::Unsent(e) | TransportError::Unanswered(e)) => return Err(e.to_string()),
            }
        }
        Ok(())
    }

    /// Abandons the current session. The client stops relying on its locks, and its next connection opens a
    /// new session. The mount then recovers as if the leader had ended the session, and reports lost locks to
    /// the programs that held them.
    ///
    /// Does nothing if `client_id` is no longer the client's ID.
    fn forfeit_session(&self, client_id: ClientId) -> Result<()> {
        let mut id = lock(&self.id);
        if *id == client_id {
            *id = new_client_id()?;
            lock(&self.locks).suspend(None);
            let session = lock(&self.session).take();
            *lock(&self.forfeited_session) = session.map(|session| session.claim.session);
        }
        Ok(())
    }
}
