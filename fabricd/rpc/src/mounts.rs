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

use kos_types::fabric::Files as _;
use kos_types::lease::ClientClock;
use kos_types::{Error, Kind, NodeId, ROOT, Result, lock};

use crate::answer::answer;
use crate::frame;
use crate::greeting::{self, Greeting, Speech};
use crate::host::{Host, Numbered, Peer};
use crate::leases;
use crate::limits::{ABOUT_BYTES_MAX, FRAME_DEADLINE, LENT_FILES_MAX, LOCKS_TOLD_MAX, SMALL_BYTES_MAX};
use crate::line::Line;
use crate::members::Cluster;
use crate::message::{
    Answer, Claim, ClientId, Hello, Outcome, Request, Welcome, decode, decode_request, encode,
};
use crate::rights::Guest;
use crate::server::{Caller, Shared};
use crate::stream::Stream;

/// How long a reconnect waits for a request that is still running on the broken connection. After that, the
/// client is told to retry later.
const LOST_LIMIT: Duration = Duration::from_secs(2);
const LOST_PAUSE: Duration = Duration::from_millis(2);

/// The sessions and connections of all connected mounts.
pub(crate) struct Mounts<S> {
    sessions: Mutex<HashMap<ClientId, Weak<S>>>,
    gates: Mutex<HashMap<(ClientId, u64), Arc<Gate>>>,
}

impl<S> Default for Mounts<S> {
    fn default() -> Self {
        Self { sessions: Mutex::default(), gates: Mutex::default() }
    }
}

/// Fences a connection. Once the client reports the connection as broken, the gate is shut, so that requests
/// delayed in the network cannot take effect.
pub(crate) struct Gate {
    is_open: Mutex<bool>,
    stream: Stream,
}

impl Gate {
    /// Runs `act`, or returns `None` if the gate is shut. The gate cannot be shut while `act` runs.
    pub(crate) fn pass<R>(&self, act: impl FnOnce() -> R) -> Option<R> {
        let is_open = lock(&self.is_open);
        is_open.then(act)
    }

    fn shut(&self) -> Result<()> {
        let until = Instant::now() + LOST_LIMIT;
        loop {
            match self.is_open.try_lock() {
                Ok(mut is_open) => *is_open = false,
                Err(TryLockError::Poisoned(poisoned)) => *poisoned.into_inner() = false,
                Err(TryLockError::WouldBlock) if Instant::now() < until => {
                    thread::sleep(LOST_PAUSE);
                    continue;
                }
                Err(TryLockError::WouldBlock) => {
                    return Err(Error::new(
                        Kind::Busy,
                        "a request from a broken connection is still running",
                    ));
                }
            }
            // The socket may already be closed.
            drop(self.stream.shutdown(std::net::Shutdown::Both));
            return Ok(());
        }
    }
}

/// Keeps a connection's gate registered until this guard is dropped.
struct Entered<'a, S> {
    mounts: &'a Mounts<S>,
    key: (ClientId, u64),
    gate: Arc<Gate>,
}

impl<S> Drop for Entered<'_, S> {
    fn drop(&mut self) {
        lock(&self.mounts.gates).remove(&self.key);
    }
}

impl<S> Mounts<S> {
    /// Registers a new connection, after fencing the connections that its client reports as broken.
    fn enter(&self, hello: &Hello, stream: &Stream) -> Result<Entered<'_, S>> {
        for &number in &hello.lost {
            let lost = lock(&self.gates).get(&(hello.client, number)).cloned();
            lost.map_or(Ok(()), |gate| gate.shut())?;
        }
        let (key, gate) =
            ((hello.client, hello.number), Gate { is_open: Mutex::new(true), stream: stream.clone() });
        let gate = Arc::new(gate);
        lock(&self.gates).insert(key, Arc::clone(&gate));
        Ok(Entered { mounts: self, key, gate })
    }
}

impl<H: Host> Shared<H> {
    /// Returns the client's session, opening or resuming it if necessary. The flag is true if the client had
    /// no other connection.
    fn session(
        &self,
        hello: Hello,
        (caller, stream): (Caller, &Stream),
        guest: Option<&Guest>,
    ) -> Result<(Arc<H::Session>, bool)> {
        if hello.dir.len() + hello.source.len() > ABOUT_BYTES_MAX {
            return Err(Error::new(Kind::Invalid, "hello: the mount point and source names are too long"));
        }
        if hello.locks.len() > LOCKS_TOLD_MAX {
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
            Caller::Process(pid) => (pid, None),
            Caller::Machine(addr) => (0, Some(addr)),
        };
        let Hello { dir, source, lent, locks, claim, .. } = hello;
        // Session IDs can be guessed, so a guest must prove that it owns the session.
        let claim =
            claim.filter(|&(claim, proof)| guest.is_none_or(|guest| self.prove(claim, guest) == proof));
        let rights = guest.map(|guest| guest.rights.clone());
        let node = stream.node();
        let peer = Peer { pid, addr, node, dir, source, lent, locks, rights };
        let session = self.host.join(&peer, claim.map(|(claim, _)| claim))?;
        sessions.insert(hello.client, Arc::downgrade(&session));
        Ok((session, true))
    }

    /// Returns the IDs and addresses of the nodes in the member list.
    fn nodes(&self) -> Vec<(NodeId, SocketAddr)> {
        let cluster = self.remote.as_ref().and_then(|remote| Cluster::of(&remote.state).ok());
        let members = cluster.into_iter().flat_map(|cluster| cluster.members);
        members.map(|member| (NodeId(member.id), member.addr)).collect()
    }

    /// Computes the unforgeable token that binds a session to a guest's certificate.
    fn prove(&self, claim: Claim, guest: &Guest) -> u128 {
        let words = [&claim.session.0.to_le_bytes()[..], &guest.name].concat();
        let hash = blake3::keyed_hash(&self.secret, &words);
        hash.as_bytes().first_chunk().map_or(0, |bytes| u128::from_le_bytes(*bytes))
    }
}

fn welcome(stream: &Stream, answer: std::result::Result<Welcome, &Error>) -> io::Result<()> {
    let answer = answer.map_err(|e| (e.kind(), e.to_string()));
    greeting::send(stream, Speech::Mount)?;
    frame::send(stream, &encode(&answer).map_err(io::Error::other)?, b"")
}

/// Sends the reason for a rejection to the client, and returns that reason as an error.
pub(crate) fn refuse(stream: &Stream, why: &Error) -> io::Result<()> {
    welcome(stream, Err(why))?;
    Err(io::Error::other(why.clone()))
}

/// Reads a connection's preamble, and serves the mount or job agent until it disconnects.
pub(crate) fn converse<H: Host>(
    shared: &Shared<H>,
    stream: &Stream,
    caller: Caller,
    guest: Option<&Guest>,
) -> io::Result<()> {
    let mut message = Vec::new();
    match greeting::receive(stream, Instant::now() + FRAME_DEADLINE) {
        Ok(Greeting::Known(Speech::Mount)) => {}
        Ok(Greeting::Known(Speech::Work)) if guest.is_some() => {
            return refuse(stream, &Error::new(Kind::NotPermitted, "guests cannot run jobs"));
        }
        Ok(Greeting::Known(Speech::Work)) => {
            greeting::send(stream, Speech::Work)?;
            return shared.host.work(&Line::new(stream.clone())).map_err(io::Error::other);
        }
        Ok(Greeting::Other(how)) => {
            greeting::send(stream, Speech::Mount)?;
            // An incompatible mount reconnects for every request, so report it only once.
            let first = shared.is_new_stranger(caller);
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

/// Whether the result of a change may be returned, which requires that this server is still the leader. Local
/// mounts are exempt if no failover is possible.
fn may_answer<H: Host>(host: &H, stream: &Stream, clock: Option<ClientClock>) -> bool {
    !stream.is_remote() && !host.is_elected() || host.leads() && clock.is_none_or(|clock| host.led_at(clock))
}

/// Whether the result of a read may be returned. Local mounts skip the check if no failover is possible.
fn may_show<H: Host>(host: &H, stream: &Stream, clock: Option<ClientClock>) -> bool {
    !stream.is_remote() && !host.is_elected() || host.may_show(clock)
}

/// Completes a mount's handshake, and serves its requests until the connection closes.
fn serve_mount<H: Host>(
    shared: &Shared<H>,
    stream: &Stream,
    hello: Hello,
    (caller, guest): (Caller, Option<&Guest>),
) -> io::Result<()> {
    let entered = match shared.mounts.enter(&hello, stream) {
        Ok(entered) => entered,
        Err(e) => return refuse(stream, &e),
    };
    // Derive a non-zero clock ID from the random client ID. 0 identifies the leader's own clock, which local
    // mounts share.
    let client = hello.client.0 as u64 | 1;
    let clock =
        |sent: Option<u64>| sent.filter(|_| stream.is_remote()).map(|sent| ClientClock { client, sent });
    let joined = shared.session(hello, (caller, stream), guest).and_then(|(session, fresh)| {
        let (term, claim, born) = (session.term(), session.claim(), session.attr(ROOT)?.btime);
        let proof = guest.map_or(0, |guest| shared.prove(claim, guest));
        let nodes = if guest.is_none() && stream.is_remote() { shared.nodes() } else { Vec::new() };
        Ok((Welcome { fresh, kept: session.kept(), term, claim, proof, born, nodes }, session))
    });
    let session = match joined {
        Ok((words, session)) => {
            welcome(stream, Ok(words))?;
            session
        }
        Err(e) => return refuse(stream, &e),
    };
    let (mut message, mut small) = (Vec::new(), Vec::new());
    loop {
        let header = match frame::receive(stream, &mut message) {
            Ok(Some(header)) => header,
            Ok(None) => return Ok(()),
            // The connection is idle. Free its buffer and keep waiting.
            Err(e) if frame::is_late(&e) => {
                message = Vec::new();
                continue;
            }
            Err(e) => return Err(e),
        };
        let decoded = decode_request(&message);
        let sent = clock(decoded.as_ref().ok().and_then(|(_, sent)| *sent));
        let request = decoded.map(|(request, _)| request);
        let mut large = None;
        let data = if header.data.max(request.as_ref().map_or(0, Request::reads)) > SMALL_BYTES_MAX {
            &mut **large.insert(shared.buffers.lend().map_err(io::Error::other)?)
        } else {
            &mut small
        };
        data.resize(header.data, 0);
        frame::fill(stream, &mut *data, Instant::now() + FRAME_DEADLINE)?;
        if request == Ok(Request::Leases) {
            frame::send(stream, &encode(&Outcome::Ok(Answer::Done)).map_err(io::Error::other)?, b"")?;
            let may_answer = |sent| may_answer(&shared.host, stream, clock(sent));
            return leases::serve(&*session, stream, &entered.gate, &may_answer);
        }
        let op = request.as_ref().ok().and_then(Request::op);
        let (mut copy, changes) = (None, op.is_some());
        let is_over = Cell::new(false);
        let goes_on = || {
            is_over.set(shared.stopping.load(Ordering::SeqCst) || !may_answer(&shared.host, stream, None));
            !is_over.get()
        };
        // Recall leases outside the gate to avoid a deadlock: the recall may wait for this same client, whose
        // reconnect waits for the gate.
        let prepared = op.map(|op| session.prepare(op, &goes_on)).transpose();
        if is_over.get() {
            // Close the connection without a response, so that the client retries with the next leader.
            return Ok(());
        }
        let answer = request.and_then(|request| {
            let _prepared = prepared?;
            let acts = request.acts();
            let run = || answer(&shared.host, &*session, request, data, &mut copy);
            if !acts {
                return run();
            }
            let gone = || Error::new(Kind::Io, "the client has abandoned this connection");
            entered.gate.pass(run).ok_or_else(gone)?
        });
        // Only a `Data` response has a payload.
        if answer != Ok(Answer::Data) {
            data.clear();
        }
        let may_know = if changes {
            may_answer(&shared.host, stream, sent)
        } else {
            may_show(&shared.host, stream, sent)
        };
        if !may_know {
            return Err(io::Error::new(ErrorKind::TimedOut, "the leader cannot reach a quorum"));
        }
        let outcome: Outcome = answer.map_err(|e| (e.kind(), e.to_string()));
        let message = encode(&outcome).map_err(io::Error::other)?;
        stream.send_file(&message, data, copy.as_ref().map(File::as_fd))?;
    }
}
