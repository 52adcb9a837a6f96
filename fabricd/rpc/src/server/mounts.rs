//! The server side of a mount's connections: the handshake and the request loop.

use std::cell::Cell;
use std::collections::HashMap;
use std::fs::File;
use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::os::fd::AsFd;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, TryLockError, Weak};
use std::thread;
use std::time::{Duration, Instant};

use kos_types::crash_guard::{self, CrashGuard};
use kos_types::fabric::Files as _;
use kos_types::lease::ClientClock;
use kos_types::version::{CLUSTER_VERSION_MIN, too_old};
use kos_types::{Access, Cache, Fabric, Ino};
use kos_types::{Error, Kind, NodeId, ROOT, Result, lock};

use crate::auth::rights::Guest;
use crate::limits::CONNECTIONS_MAX;
use crate::limits::{
    LENT_FILES_MAX, LOCKS_PER_MESSAGE_MAX, MOUNT_INFO_BYTES_MAX, SMALL_BYTES_MAX, frame_deadline,
};
use crate::protocol::agent_connection::AgentConnection;
use crate::protocol::message::{
    ClientId, Hello, MountOutcome, MountRequest, MountResponse, SessionClaim, Welcome, decode,
    decode_with_trailer, encode, to_wire,
};
use crate::protocol::trailer::RequestTrailer;
use crate::server::backend::{ClientSession, MountPeer, RpcBackend};
use crate::server::dispatch::dispatch_request;
use crate::server::open_ledger::{OpenLedger, open_mode, opened_by};
use crate::server::trailer::PendingGrants;
use crate::server::{ConnectionOrigin, RpcServerShared, lease_connection};
use crate::statedir::members::MemberList;
use crate::transport::frame;
use crate::transport::preamble::{self, ClientProtocol, Preamble};
use crate::transport::stream::Stream;

/// How long the server delays a reconnecting client while a request from its old connection is still running.
/// After that, the client is told to retry later.
const GATE_SHUT_TIMEOUT: Duration = Duration::from_secs(2);
const GATE_POLL_INTERVAL: Duration = Duration::from_millis(2);

/// The sessions and connections of all connected mounts.
pub(crate) struct ConnectedMounts<S> {
    sessions: Mutex<HashMap<ClientId, Weak<S>>>,
    gates: Mutex<HashMap<(ClientId, u64), Arc<ConnectionGate>>>,
    /// For each recent connection, records which files its last request opened or closed. An entry must
    /// outlive its connection, because the client reports an unanswered request (with `Settle`) only after
    /// the connection has broken.
    ledgers: Cache<(ClientId, u64), Arc<ConnectionOpens<S>>>,
}

/// Tracks which files a connection's last request opened or closed. If the response is lost, `ledger` decides
/// which files must be closed in `session`.
struct ConnectionOpens<S> {
    session: Weak<S>,
    ledger: Mutex<OpenLedger>,
}

impl<S: ClientSession> ConnectionOpens<S> {
    fn update(&self, decide: impl FnOnce(&mut OpenLedger) -> Vec<(Ino, Access)>) {
        let closes = decide(&mut lock(&self.ledger));
        if let Some(session) = self.session.upgrade() {
            closes.into_iter().for_each(|(ino, access)| session.close(ino, access));
        }
    }
}

impl<S> Default for ConnectedMounts<S> {
    fn default() -> Self {
        Self { sessions: Mutex::default(), gates: Mutex::default(), ledgers: Cache::new(CONNECTIONS_MAX) }
    }
}

/// Controls whether a connection's requests may still take effect. The server shuts this gate when the client
/// reports the connection as broken. That stops any requests that were delayed in the network.
pub(crate) struct ConnectionGate {
    is_open: Mutex<bool>,
    stream: Stream,
}

impl ConnectionGate {
    /// Runs the callback if this connection is still enabled, and otherwise returns `None`. The server
    /// disables a connection when the client reports it as broken. Disabling waits for a running callback to
    /// finish.
    pub(crate) fn run_if_open<R>(&self, act: impl FnOnce() -> R) -> Option<R> {
        let is_open = lock(&self.is_open);
        is_open.then(act)
    }

    fn shut(&self) -> Result<()> {
        let until = Instant::now() + GATE_SHUT_TIMEOUT;
        loop {
            match self.is_open.try_lock() {
                Ok(mut is_open) => *is_open = false,
                Err(TryLockError::Poisoned(poisoned)) => *poisoned.into_inner() = false,
                Err(TryLockError::WouldBlock) if Instant::now() < until => {
                    thread::sleep(GATE_POLL_INTERVAL);
                    continue;
                }
                Err(TryLockError::WouldBlock) => {
                    return Err(Error::new(
                        Kind::Busy,
                        "a request from a broken connection is still running",
                    ));
                }
            }
            // Ignore an error, because the socket may already be closed.
            drop(self.stream.shutdown(std::net::Shutdown::Both));
            return Ok(());
        }
    }
}

/// A guard that keeps a connection in the server's table of connections. Dropping the guard removes the
/// entry. The server uses the table to find and disable a connection that a client reports as broken.
struct GateRegistration<'a, S> {
    mounts: &'a ConnectedMounts<S>,
    key: (ClientId, u64),
    gate: Arc<ConnectionGate>,
}

impl<S> Drop for GateRegistration<'_, S> {
    fn drop(&mut self) {
        lock(&self.mounts.gates).remove(&self.key);
    }
}

impl<S> ConnectedMounts<S> {
    /// Registers a client's new connection. The client's `Hello` message lists its broken connections. Those
    /// are disabled first, so that no delayed request on them can take effect.
    fn register(&self, hello: &Hello, stream: &Stream) -> Result<GateRegistration<'_, S>> {
        for &number in &hello.broken_connections {
            let lost = lock(&self.gates).get(&(hello.client, number)).cloned();
            lost.map_or(Ok(()), |gate| gate.shut())?;
        }
        let (key, gate) = (
            (hello.client, hello.connection_id),
            ConnectionGate { is_open: Mutex::new(true), stream: stream.clone() },
        );
        let gate = Arc::new(gate);
        lock(&self.gates).insert(key, Arc::clone(&gate));
        Ok(GateRegistration { mounts: self, key, gate })
    }
}

impl<H: RpcBackend> RpcServerShared<H> {
    /// Returns the client's session, opening or resuming it if necessary. The flag is true if the client had
    /// no other connection.
    fn session(
        &self,
        hello: Hello,
        (caller, stream): (ConnectionOrigin, &Stream),
        guest: Option<&Guest>,
    ) -> Result<(Arc<H::Session>, bool)> {
        if hello.dir.len() + hello.source.len() > MOUNT_INFO_BYTES_MAX {
            return Err(Error::new(Kind::Invalid, "hello: the mount point and source names are too long"));
        }
        if hello.locks.len() > LOCKS_PER_MESSAGE_MAX {
            return Err(Error::new(Kind::Invalid, "hello: too many locks in one message"));
        }
        if hello.lent.len() > LENT_FILES_MAX {
            return Err(Error::new(Kind::Invalid, "hello: too many cached copies in one message"));
        }
        let mut sessions = lock(&self.mounts.sessions);
        sessions.retain(|_, session| session.strong_count() > 0);
        if let Some(session) = sessions.get(&hello.client).and_then(Weak::upgrade) {
            return Ok((session, false));
        }
        let (pid, addr) = match caller {
            ConnectionOrigin::Process(pid) => (pid, None),
            ConnectionOrigin::Machine(addr) => (0, Some(addr)),
        };
        let Hello { dir, source, lent, locks, claim, .. } = hello;
        // Session IDs can be guessed, so a guest must prove that it owns the session.
        let claim = claim
            .filter(|&(claim, proof)| guest.is_none_or(|guest| self.session_proof(claim, guest) == proof));
        let rights = guest.map(|guest| guest.rights.clone());
        let node = stream.node();
        let peer = MountPeer { pid, addr, node, dir, source, lent, locks, rights };
        let session = self.backend.open_session(&peer, claim.map(|(claim, _)| claim))?;
        sessions.insert(hello.client, Arc::downgrade(&session));
        Ok((session, true))
    }

    /// Opens or resumes a mount's session, and builds the response to its `Hello` message.
    fn admit_mount(
        &self,
        hello: Hello,
        (caller, stream): (ConnectionOrigin, &Stream),
        guest: Option<&Guest>,
    ) -> Result<(Welcome, Arc<H::Session>)> {
        let (session, fresh) = self.session(hello, (caller, stream), guest)?;
        let (term, claim, root_btime) = (session.term(), session.claim(), session.attr(ROOT)?.btime);
        let proof = guest.map_or(0, |guest| self.session_proof(claim, guest));
        let nodes = if guest.is_none() && stream.is_remote() { self.nodes() } else { Vec::new() };
        let was_resumed = session.was_resumed();
        session.record_activity();
        Ok((Welcome { fresh, was_resumed, term, claim, proof, root_btime, nodes }, session))
    }

    /// Returns the IDs and addresses of the nodes in the member list.
    fn nodes(&self) -> Vec<(NodeId, SocketAddr)> {
        let cluster = self.remote.as_ref().and_then(|remote| MemberList::load(&remote.state).ok());
        let members = cluster.into_iter().flat_map(|cluster| cluster.members);
        members.map(|member| (NodeId(member.id), member.addr)).collect()
    }

    /// Computes the token with which a guest (a machine with restricted access) proves that it owns a
    /// session. The token is a keyed hash of the session ID and the guest's certificate fingerprint, so it
    /// cannot be forged.
    fn session_proof(&self, claim: SessionClaim, guest: &Guest) -> u128 {
        let words = [&claim.session.0.to_le_bytes()[..], &guest.fingerprint].concat();
        let hash = blake3::keyed_hash(&self.secret, &words);
        hash.as_bytes().first_chunk().map_or(0, |bytes| u128::from_le_bytes(*bytes))
    }
}

fn welcome(stream: &Stream, answer: std::result::Result<Welcome, &Error>) -> io::Result<()> {
    let answer = answer.map_err(|e| (e.kind(), e.to_string()));
    preamble::send(stream, ClientProtocol::Mount)?;
    frame::send(stream, &encode(&answer).map_err(io::Error::other)?, b"")
}

/// Sends the reason for a rejection to the client, and returns that reason as an error.
pub(crate) fn refuse(stream: &Stream, why: &Error) -> io::Result<()> {
    welcome(stream, Err(why))?;
    Err(io::Error::other(why.clone()))
}

/// Reads a connection's preamble, and serves the mount or job agent until it disconnects.
pub(crate) fn serve_connection<H: RpcBackend>(
    shared: &RpcServerShared<H>,
    stream: &Stream,
    caller: ConnectionOrigin,
    guest: Option<&Guest>,
) -> io::Result<()> {
    let mut message = Vec::new();
    match preamble::receive(stream, frame_deadline()) {
        Ok(Preamble::Compatible(ClientProtocol::Mount)) => {}
        Ok(Preamble::Compatible(ClientProtocol::Agent)) if guest.is_some() => {
            return refuse(stream, &Error::new(Kind::NotPermitted, "guests cannot run jobs"));
        }
        Ok(Preamble::Compatible(ClientProtocol::Agent)) => {
            preamble::send(stream, ClientProtocol::Agent)?;
            return shared
                .backend
                .serve_agent(&AgentConnection::new(stream.clone()))
                .map_err(io::Error::other);
        }
        Ok(Preamble::Incompatible(how)) => {
            preamble::send(stream, ClientProtocol::Mount)?;
            // An incompatible mount reconnects for every request, so report it only once.
            let first = shared.record_incompatible_peer(caller);
            return if first { Err(io::Error::new(ErrorKind::InvalidData, how)) } else { Ok(()) };
        }
        // The peer closed without sending anything, so it was only probing whether the server is up.
        Err(e) if e.kind() == ErrorKind::UnexpectedEof => return Ok(()),
        Err(e) => return Err(e),
    }
    let Some(_) = frame::receive(stream, &mut message)? else { return Ok(()) };
    match decode(&message) {
        Ok(hello) => serve_mount(shared, stream, hello, (caller, guest)),
        Err(e) => refuse(stream, &e),
    }
}

/// Whether the server may send a client the result of a change. The server must still be the leader. The
/// check is skipped for a local mount if no other machine could take over as leader.
fn may_acknowledge<H: RpcBackend>(host: &H, stream: &Stream, clock: Option<ClientClock>) -> bool {
    !stream.is_remote() && !host.can_fail_over()
        || host.is_leader() && clock.is_none_or(|clock| host.was_leader_at(clock))
}

/// Whether the result of a read may be returned. Local mounts skip the check if no failover is possible.
fn may_serve_read<H: RpcBackend>(host: &H, stream: &Stream, clock: Option<ClientClock>) -> bool {
    !stream.is_remote() && !host.can_fail_over() || host.may_serve_read(clock)
}

/// Waits for a connection's next request. Returns `None` if the client has closed the connection.
fn await_request(stream: &Stream, message: &mut Vec<u8>) -> io::Result<Option<frame::FrameHeader>> {
    loop {
        match frame::receive(stream, message) {
            // The connection is idle. Free its buffer and keep waiting.
            Err(e) if frame::is_timeout(&e) => *message = Vec::new(),
            received => return received,
        }
    }
}

/// Completes a mount's handshake, and serves its requests until the connection closes.
fn serve_mount<H: RpcBackend>(
    shared: &RpcServerShared<H>,
    stream: &Stream,
    hello: Hello,
    (caller, guest): (ConnectionOrigin, Option<&Guest>),
) -> io::Result<()> {
    let registration = match shared.mounts.register(&hello, stream) {
        Ok(registration) => registration,
        Err(e) => return refuse(stream, &e),
    };
    // Derive the ID under which the leader tracks this client's clock. Set the lowest bit, so that the ID is
    // never 0. ID 0 stands for the leader's own clock, which local mounts use.
    let client = hello.client.0 as u64 | 1;
    let clock =
        |sent: Option<u64>| sent.filter(|_| stream.is_remote()).map(|sent| ClientClock { client, sent });
    let session = match shared.admit_mount(hello, (caller, stream), guest) {
        Ok((greeting, session)) => welcome(stream, Ok(greeting)).map(|()| session)?,
        Err(e) => return refuse(stream, &e),
    };
    let opens = Arc::new(ConnectionOpens { session: Arc::downgrade(&session), ledger: Mutex::default() });
    shared.mounts.ledgers.insert(registration.key, Arc::clone(&opens));
    let (mut message, mut small, mut version) = (Vec::new(), Vec::new(), 1);
    loop {
        let Some(header) = await_request(stream, &mut message)? else { return Ok(()) };
        session.record_activity();
        let (request, trailer) = decode_with_trailer::<MountRequest, RequestTrailer>(&message)
            .map_or_else(|e| (Err(e), None), |(request, trailer)| (Ok(request), trailer));
        let sent = clock(trailer.as_ref().map(|trailer| trailer.sent));
        let mut large = None;
        let data = if header.data.max(request.as_ref().map_or(0, MountRequest::response_payload_len))
            > SMALL_BYTES_MAX
        {
            &mut **large.insert(shared.buffers.acquire().map_err(io::Error::other)?)
        } else {
            &mut small
        };
        data.resize(header.data, 0);
        frame::read_payload(stream, &mut *data, || session.record_progress())?;
        if let Ok(MountRequest::Version(stated)) = request {
            version = stated;
        }
        if request == Ok(MountRequest::Leases) {
            if version < CLUSTER_VERSION_MIN {
                // The mount tries again at once, and each refusal is logged.
                thread::sleep(Duration::from_secs(2));
                return refuse(stream, &too_old("this mount"));
            }
            session.set_client_version(version);
            frame::send(
                stream,
                &encode(&MountOutcome::Ok(MountResponse::Done)).map_err(io::Error::other)?,
                b"",
            )?;
            let may_answer = |sent| may_acknowledge(&shared.backend, stream, clock(sent));
            return lease_connection::serve(&*session, stream, &registration.gate, &may_answer);
        }
        let ops = request.as_ref().map_or(&[][..], MountRequest::ops);
        let (mut cached_file, is_change) = (None, !ops.is_empty());
        let trailer = trailer.unwrap_or_default();
        opens.update(|ledger| ledger.received(trailer.sent, trailer.closes));
        if let Ok(MountRequest::Settle { connection, sent, closes }) = &request
            && let Some(broken) = shared.mounts.ledgers.get((registration.key.0, *connection))
        {
            broken.update(|ledger| ledger.settle(*sent, closes.clone()));
        }
        let mode = request.as_ref().ok().and_then(open_mode);
        let grants = PendingGrants::begin(&*session, trailer.leases, is_change);
        let is_aborted = Cell::new(false);
        let should_continue = || {
            is_aborted.set(
                shared.stopping.load(Ordering::SeqCst) || !may_acknowledge(&shared.backend, stream, None),
            );
            !is_aborted.get()
        };
        // Recall leases before `run_if_open` takes this connection's mutex. The opposite order could
        // deadlock. The recall may wait for this client to reconnect, and the reconnect needs the same mutex
        // to disable the old connection.
        let prepared = is_change.then(|| session.prepare(ops, &should_continue)).transpose();
        if is_aborted.get() {
            // Close the connection without a response, so that the client retries with the next leader.
            return Ok(());
        }
        let answer = request.and_then(|request| {
            let _prepared = prepared?;
            let _guard = guard_query(&*session, caller, &request)?;
            let has_side_effects = request.has_side_effects();
            let run = || dispatch_request(&shared.backend, &*session, request, data, &mut cached_file);
            if !has_side_effects {
                return run();
            }
            let gone = || Error::new(Kind::Io, "the client has abandoned this connection");
            registration.gate.run_if_open(run).ok_or_else(gone)?
        });
        let grants = grants.finish(&*session, answer.as_ref().ok());
        opens.update(|ledger| ledger.answered(opened_by(mode, answer.as_ref().ok(), grants.as_ref())));

        // Only a `Data` response has a payload.
        if answer != Ok(MountResponse::Data) {
            data.clear();
        }
        let may_respond = if is_change {
            may_acknowledge(&shared.backend, stream, sent)
        } else {
            may_serve_read(&shared.backend, stream, sent)
        };
        if !may_respond {
            return Err(io::Error::new(ErrorKind::TimedOut, "the leader cannot reach a quorum"));
        }
        let outcome = to_wire(answer);
        let message = grants
            .map_or_else(|| encode(&outcome), |grants| encode(&(&outcome, grants)))
            .map_err(io::Error::other)?;
        stream.send_file(&message, data, cached_file.as_ref().map(File::as_fd))?;
    }
}

/// Blames a crash on `request` until the guard is dropped. Fails if the request has crashed a daemon before.
fn guard_query(
    session: &impl Fabric,
    caller: ConnectionOrigin,
    request: &MountRequest,
) -> Result<Option<CrashGuard>> {
    let Some(suspect) = request.suspect() else { return Ok(None) };
    suspect
        .check()
        .inspect_err(|e| session.report("crash", &format!("a request from the mount of {caller}: {e}")))?;
    Ok(Some(crash_guard::enter(suspect)))
}
