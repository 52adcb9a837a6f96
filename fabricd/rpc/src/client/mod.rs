//! The RPC client of a mount. It implements the filesystem interface (`Fabric`) by sending requests to the
//! leader.
//!
//! If a connection breaks, the client reconnects and retries the requests that are safe to repeat. A request
//! that depends on leases is sent only in the session that holds those leases.
//!
//! These modules handle connections and recovery:
//!
//! - `pool` provides a connection for each request.
//! - `lease_link` maintains the connection for lease messages.
//! - `proposals` numbers the metadata changes, so that a retried change is never applied twice.
//! - `session` restores the client's open files and locks on a new leader.
//! - `reclaim` gets the locks back after the leader has ended the client's session.
//! - `handoff` passes the session to the mount's next process.
//! - `crash` recovers the session if the mount's process has crashed.
//!
//! These modules avoid round trips to the leader:
//!
//! - `queries` answers requests from the `metadata_cache`, and `prefetch` fills that cache in advance.
//! - `deferred` creates files without waiting for the leader.
//! - `opens` postpones reporting that a file was closed.
//! - `reservations` reserves space for future writes.
//! - `direct_io` reads and writes shards directly on the storage nodes.
//! - `sealed_cache_reader` reads sealed (immutable) files from the local node's cache.

pub(crate) mod borrowed_copies;
mod cache_opens;
mod crash;
mod deferred;
mod deferred_queue;
mod direct_io;
mod direct_node;
mod fabric;
mod handoff;
pub(crate) mod lease_link;
mod lineage;
pub(crate) mod lock_set;
pub(crate) mod metadata_cache;
mod opens;
mod outage;
mod pool;
mod prefetch;
mod proposals;
mod queries;
mod read_batcher;
mod reclaim;
mod reservations;
mod reserved_space;
mod sealed_cache_reader;
mod session;
mod session_state;
mod shard_transfer;
pub(crate) mod shared_cache;
mod siblings;
mod stripe_reader;

use std::collections::HashMap;
use std::fmt;
use std::io::{self, ErrorKind};
use std::os::fd::OwnedFd;
use std::sync::{Condvar, Mutex, OnceLock, Weak};
use std::time::{Duration, Instant};

use kos_types::fabric::CrashJournal;
use kos_types::{Access, Attr, Error, Ino, Kind, LockOutcome, Result, SessionId, Time, lock};

pub use self::handoff::SessionHandoff;
use self::outage::Outage;
use self::pool::{Connection, ConnectionPool};
use self::sealed_cache_reader::SealedCacheReader;

use self::reserved_space::WriteReservations;
use self::session_state::{GrantedSession, OpenFileCount, Proposals, ServerRegistration, new_client_id};
use self::shard_transfer::DirectIo;
use self::siblings::Siblings;
use crate::client::borrowed_copies::BorrowedCopies;
use crate::client::lock_set::LockSet;
use crate::client::shared_cache::SharedMetadataCache;
use crate::discovery::address::Address;
use crate::limits::{CLOSES_PER_REQUEST_MAX, RESPONSE_DEADLINE, TRAILER_BYTES_MAX};
use crate::protocol::leases::LeaseHandler;
use crate::protocol::message::{
    ClientId, ControlInfo, MountOutcome, MountRequest, MountResponse, SessionClaim, decode_with_trailer,
    encode, from_wire,
};
use crate::protocol::trailer::{LeaseGrants, ReadLeaseRequest, RequestTrailer};
use crate::transport::frame;
use crate::transport::stream::Stream;

/// The settings of a client: which server to connect to, and what to tell that server about the mount.
#[derive(Debug, Clone)]
pub struct ClientOptions {
    pub server: Address,
    /// The mount point, which the server shows in its status output.
    pub dir: String,
    /// The mount's source, as shown by mount(8).
    pub source: String,
    /// How long a request waits for an unreachable server.
    pub timeout: Duration,
}

/// A `Fabric` that forwards calls to the leader over a Unix socket or TLS.
pub struct Client {
    options: ClientOptions,
    /// The client's random ID. A new ID is chosen whenever the client requests a new session.
    id: Mutex<ClientId>,
    /// The root directory's creation time, as reported on the first connection. If a later connection reports
    /// another time, the server is serving a different filesystem.
    root_btime: OnceLock<Time>,
    lineage: Mutex<session_state::KnownCluster>,
    /// The current session. The server replaces it if the client was disconnected for too long.
    session: Mutex<Option<GrantedSession>>,
    /// The session in which the mount acquired its leases and locks. Requests that depend on them are not
    /// sent in any other session.
    leased_session: Mutex<Option<SessionId>>,
    /// The last session that the client gave up because one of its locks could not be restored.
    pub(crate) forfeited_session: Mutex<Option<SessionId>>,
    pool: Mutex<ConnectionPool>,
    returned: Condvar,
    outage: Mutex<Outage>,
    /// The open count for each file and access mode, as reported to the server. The client reports these
    /// files again after a failover or a server restart.
    open_files: Mutex<HashMap<(Ino, Access), OpenFileCount>>,
    /// The files that the previous mount process had open, as (inode, access mode, open count).
    inherited_opens: Mutex<Vec<(Ino, Access, u32)>>,
    registration: Mutex<ServerRegistration>,
    registration_done: Condvar,
    /// The locks granted by the server, tracked so that they can be restored after a failover or restart.
    locks: Mutex<LockSet>,
    /// The cached copies of sealed files that this mount holds open for direct reads. They are tracked so
    /// that they can be reported to a new server.
    loans: Mutex<BorrowedCopies>,
    /// The reader for sealed (immutable) files that the storage node on this machine has cached.
    sealed_cache: SealedCacheReader,
    proposals: Mutex<Proposals>,
    /// Connections to storage nodes, for shard I/O that bypasses the leader.
    nodes: DirectIo,
    /// The leader's responses, cached under read leases.
    pub(crate) metadata_cache: SharedMetadataCache,
    /// The space reservations of files with buffered writes.
    reservations: WriteReservations,
    siblings: Siblings,
    deferred: deferred::DeferredCreates,
    journal: OnceLock<Box<dyn CrashJournal>>,
    /// Limits read-ahead to a single leader connection at a time, so that it cannot delay other requests.
    read_ahead_turn: Mutex<()>,
    /// Reports that have not reached the leader yet and must be sent again. Each says that buffered writes
    /// were discarded, or that a request got no response.
    unsent_reports: Mutex<Vec<MountRequest>>,
    cache_opens: Mutex<cache_opens::UnreportedOpens>,
    /// Receives the leases on file contents and directory entries that arrive in responses.
    pub(crate) lease_handler: OnceLock<Weak<dyn LeaseHandler>>,
}

/// The data that accompanies a request and its response.
#[derive(Default)]
struct Attachments<'a> {
    /// The read leases that the request gives up and asks for.
    leases: ReadLeaseRequest,
    /// Receives the response's payload.
    bytes: &'a mut [u8],
    /// Receives a file descriptor that the server passes.
    file: Option<OwnedFd>,
    /// Receives the leases that the leader granted along with the response.
    grants: Option<LeaseGrants>,
    /// Receives the connection's `registration` counter. The caller compares it with the current counter, to
    /// detect that the client has meanwhile sent a new list of its open files to a leader.
    registration: u64,
}

/// How a connection ended in the middle of a request.
enum TransportError {
    /// The request was not sent completely, so the server cannot have executed it.
    Unsent(io::Error),
    /// The request was sent but got no response, so the server may have executed it.
    Unanswered(io::Error),
}

impl fmt::Debug for Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Client").field("options", &self.options).finish_non_exhaustive()
    }
}

fn unreachable_error(why: impl fmt::Display) -> Error {
    Error::new(Kind::Io, why.to_string())
}

fn unexpected(response: &MountResponse) -> Error {
    Error::new(Kind::Io, format!("rpc: unexpected answer {response:?}"))
}

/// Unwraps the expected variant of a response. Any other variant is an error.
macro_rules! answer {
    ($kind:ident, $asked:expr) => {
        match $asked? {
            MountResponse::$kind(held) => Ok(held),
            other => Err(unexpected(&other)),
        }
    };
}
use answer;

impl Client {
    /// Connects to the server, retrying for up to `wait`.
    ///
    /// # Errors
    /// `Io` if the server is unreachable; `NotPermitted` if it rejects this client.
    pub fn connect(options: ClientOptions, wait: Duration) -> Result<Self> {
        let client = Self::new(options, new_client_id()?);
        client.checkout(Instant::now() + wait)?.return_to_pool();
        Ok(client)
    }

    fn new(options: ClientOptions, number: ClientId) -> Self {
        let state = options.server.locator().map(|machine| machine.identity().state());
        Self {
            sealed_cache: SealedCacheReader::new(state),
            options,
            id: Mutex::new(number),
            root_btime: OnceLock::new(),
            lineage: Mutex::default(),
            session: Mutex::default(),
            leased_session: Mutex::default(),
            forfeited_session: Mutex::default(),
            pool: Mutex::default(),
            returned: Condvar::new(),
            outage: Mutex::default(),
            open_files: Mutex::default(),
            inherited_opens: Mutex::default(),
            registration: Mutex::default(),
            registration_done: Condvar::new(),
            locks: Mutex::default(),
            loans: Mutex::default(),
            proposals: Mutex::default(),
            nodes: DirectIo::new(),
            metadata_cache: SharedMetadataCache::default(),
            reservations: WriteReservations::default(),
            siblings: Siblings::new(),
            deferred: deferred::DeferredCreates::default(),
            journal: OnceLock::new(),
            read_ahead_turn: Mutex::default(),
            unsent_reports: Mutex::default(),
            cache_opens: Mutex::default(),
            lease_handler: OnceLock::new(),
        }
    }

    /// The server's control files.
    ///
    /// # Errors
    /// `Io`.
    pub fn control_files(&self) -> Result<Vec<ControlInfo>> {
        answer!(ControlFiles, self.call(&MountRequest::ControlFiles))
    }

    /// Reads a control file.
    ///
    /// # Errors
    /// `NotFound`, `Io`.
    pub fn control(&self, path: &str) -> Result<Vec<u8>> {
        self.bytes(&MountRequest::Control(path.to_owned()))
    }

    /// Writes to a control file.
    ///
    /// # Errors
    /// The error from the control file's handler, or `Io`.
    pub fn write_control(&self, path: &str, bytes: &[u8]) -> Result<()> {
        self.call(&MountRequest::WriteControl(path.to_owned(), bytes.to_vec())).map(drop)
    }

    /// Sends the leader this mount's statistics about filesystem calls. Does not wait if the leader is
    /// unreachable.
    ///
    /// # Errors
    /// `NotPermitted` for guests; `Io`.
    pub fn report_calls(&self, json: Vec<u8>) -> Result<()> {
        self.call_once(&MountRequest::WriteControl(kos_types::calls::REPORT.to_owned(), json)).map(drop)
    }

    /// Lists the control files, without waiting for an unreachable leader. If `reconnects` is true, the
    /// request uses a new connection, whose handshake updates the nodes' addresses and this machine's
    /// certificate.
    ///
    /// # Errors
    /// `Io` if the leader is unreachable.
    pub fn poll_control_files(&self, reconnects: bool) -> Result<Vec<ControlInfo>> {
        if reconnects {
            self.close_connections();
        }
        answer!(ControlFiles, self.call_once(&MountRequest::ControlFiles))
    }

    /// Reads the recent metrics samples in `sys/history`, without waiting for an unreachable leader.
    ///
    /// # Errors
    /// `NotPermitted` for guests; `Io`.
    pub fn history(&self) -> Result<Vec<u8>> {
        answer!(Bytes, self.call_once(&MountRequest::Control(kos_types::calls::HISTORY.to_owned())))
    }

    /// Sends metrics samples to the current leader. An earlier leader collected these samples. The `table`
    /// argument holds them, as read from `sys/history`. Does not wait if the leader is unreachable.
    ///
    /// # Errors
    /// `NotPermitted` for guests; `Invalid` if `table` is
    /// malformed; `Io`.
    pub fn restore_history(&self, table: Vec<u8>) -> Result<()> {
        self.call_once(&MountRequest::WriteControl(kos_types::calls::RESTORE_HISTORY.to_owned(), table))
            .map(drop)
    }

    /// Ends the session after an unmount, so that the leader need not wait for it to expire.
    ///
    /// # Errors
    /// `Io` if the leader is unreachable. The session then expires normally.
    pub fn leave(&self) -> Result<()> {
        // Let a session with deferred creates expire instead, so that the leader remembers which it has applied.
        let claim = self.session().ok().map(|(claim, _)| claim);
        let is_needed = self.deferred().files.iter().any(|file| Some(file.record.claim) == claim);
        let left = if is_needed { Ok(MountResponse::Done) } else { self.call_once(&MountRequest::Leave) };
        self.close_connections();
        left.map(drop)
    }

    /// Sends a request without using the cache, and without waiting for an unreachable server.
    fn call_once(&self, request: &MountRequest) -> Result<MountResponse> {
        self.exchange(request, b"", &mut Attachments::default(), Duration::ZERO)
    }

    fn bytes(&self, request: &MountRequest) -> Result<Vec<u8>> {
        answer!(Bytes, self.call(request))
    }

    fn attributes(&self, request: &MountRequest) -> Result<Attr> {
        answer!(Attr, self.call(request))
    }

    /// Sends a request and returns its response. After a connection failure, retries until the timeout if the
    /// request is safe to repeat.
    fn exchange(
        &self,
        request: &MountRequest,
        data: &[u8],
        out: &mut Attachments<'_>,
        timeout: Duration,
    ) -> Result<MountResponse> {
        let mut sent_in = None;
        let response = self.exchange_in_session(request, data, out, timeout, &mut sent_in);
        match (response, sent_in) {
            (Err(e), Some(fenced)) if e.kind() == Kind::Fenced && request.is_change() => {
                self.resolve_fenced_proposal(request, fenced)
            }
            (response, _) => response,
        }
    }

    /// Builds a request's trailer, the extra data that reports closed files and asks for read leases.
    fn trailer(&self, connection: &Connection, out: &mut Attachments<'_>) -> RequestTrailer {
        out.registration = connection.registration;

        self.metadata_cache.with(|cache, sent| {
            if connection.registration != cache.registration {
                return RequestTrailer { sent, ..RequestTrailer::default() };
            }
            let closes = cache.closes.split_off(cache.closes.len().saturating_sub(CLOSES_PER_REQUEST_MAX));
            RequestTrailer { sent, closes, leases: out.leases.clone() }
        })
    }

    /// Runs the retry loop for one request. The first time that an attempt gets no response, this function
    /// stores that attempt's session in the `sent_in` argument.
    fn exchange_in_session(
        &self,
        request: &MountRequest,
        data: &[u8],
        out: &mut Attachments<'_>,
        timeout: Duration,
        sent_in: &mut Option<SessionClaim>,
    ) -> Result<MountResponse> {
        let mut message = encode(request)?;
        let request_len = message.len();
        if request_len + TRAILER_BYTES_MAX > crate::limits::MESSAGE_BYTES_MAX {
            return Err(Error::new(Kind::TooLarge, "rpc: the request is too long"));
        }
        let until = Instant::now() + timeout;
        loop {
            let lent = self.checkout(until)?;
            let Some(connection @ Connection { stream, claim, id: number, .. }) = &lent.connection else {
                return Err(unreachable_error("a connection without a socket"));
            };
            // Discard a connection that belongs to a previous session. Such a connection can remain if it was
            // in use when the session changed.
            let is_outdated = lock(&self.session).is_none_or(|session| session.claim != *claim)
                || self.metadata_cache.read(|cache, _| cache.registration != connection.registration);
            if is_outdated && Instant::now() < until + RESPONSE_DEADLINE {
                continue;
            }
            // Do not resend a metadata change in a different session. The leader detects duplicates per
            // session, so it could apply the change twice.
            if request.is_change() && sent_in.is_some_and(|first| first != *claim) {
                lent.return_to_pool();
                return Err(Error::new(Kind::Fenced, "the session ended during the request"));
            }
            // Do not send the request if it relies on leases or locks from an earlier session. A reconnect
            // can start a new session before the mount learns that those leases and locks are lost.
            let is_other = || lock(&self.leased_session).is_some_and(|leased| leased != claim.session);
            if request.needs_leases() && (is_other() || lock(&self.locks).is_in_doubt()) {
                lent.return_to_pool();
                // `Waiting` makes the mount retry the lock in its next session.
                if matches!(request, MountRequest::SetLock(..)) {
                    return Ok(MountResponse::LockOutcome(LockOutcome::Waiting));
                }
                return Err(Error::new(Kind::Fenced, "the session and its leases were lost"));
            }
            let (claim, number) = (*claim, *number);
            message.truncate(request_len);
            let trailer = self.trailer(connection, out);
            message.extend(encode(&trailer)?);
            match round_trip(stream, &message, data, out, until) {
                Ok(response) => {
                    lent.return_to_pool();
                    return from_wire(response);
                }
                Err(lost) => {
                    drop(lent);
                    self.mark_broken(number);
                    let RequestTrailer { sent, closes, .. } = trailer;
                    match &lost {
                        TransportError::Unsent(_) => self.requeue_closes(out.registration, closes),
                        TransportError::Unanswered(_) => {
                            self.queue_report(MountRequest::Settle { connection: number, sent, closes })
                        }
                    }
                    let (TransportError::Unsent(e) | TransportError::Unanswered(e)) = &lost;
                    // Do not retry after a timeout: the server may still be executing the request, and the
                    // retry would run concurrently with it.
                    let is_disconnected =
                        matches!(&lost, TransportError::Unanswered(e) if !frame::is_timeout(e));
                    let can_retry = matches!(lost, TransportError::Unsent(_))
                        || is_disconnected && request.is_retryable();
                    if !can_retry {
                        return Err(unreachable_error(format!(
                            "the connection to the daemon was lost ({e}); the request \
                             may or may not have taken effect"
                        )));
                    }
                    if Instant::now() > until {
                        return Err(unreachable_error(format!("the daemon does not answer: {e}")));
                    }
                    if is_disconnected {
                        sent_in.get_or_insert(claim);
                    }
                }
            }
        }
    }
}

/// Sends one request on `stream` and reads its response. A slow leader has time until `until`, and at least the
/// socket's read timeout. If the leader becomes unreachable, [`Client::leader_unreachable`] ends the wait.
fn round_trip(
    stream: &Stream,
    message: &[u8],
    data: &[u8],
    out: &mut Attachments<'_>,
    until: Instant,
) -> std::result::Result<MountOutcome, TransportError> {
    frame::send(stream, message, data).map_err(TransportError::Unsent)?;
    let mut response = Vec::new();
    out.file = None;
    let (sent, mut timeouts) = (Instant::now(), 1);
    let is_awaited = || Instant::now() < until && !kos_types::caller::is_abandoned(sent.elapsed());
    let header = loop {
        match stream.receive_file(&mut response, &mut out.file) {
            Ok(Some(header)) => break header,
            Ok(None) => return Err(TransportError::Unanswered(ErrorKind::UnexpectedEof.into())),
            Err(e) if frame::is_timeout(&e) && (timeouts < kos_types::overload_factor() || is_awaited()) => {
                timeouts += 1;
            }
            Err(e) => return Err(TransportError::Unanswered(e)),
        }
    };
    let broken = |why: String| TransportError::Unanswered(io::Error::new(ErrorKind::InvalidData, why));
    let (outcome, grants): (MountOutcome, _) =
        decode_with_trailer(&response).map_err(|e| broken(e.to_string()))?;
    out.grants = grants;
    let expected = if outcome == Ok(MountResponse::Data) { out.bytes.len() } else { 0 };
    if header.data != expected {
        return Err(broken(format!("received {} bytes, expected {expected}", header.data)));
    }
    frame::read_payload(stream, &mut out.bytes[..expected], || ()).map_err(TransportError::Unanswered)?;
    Ok(outcome)
}
