//! The leader's RPC server. Each connection has its own thread, and the number of connections, their memory
//! and their waits are bounded.

use std::collections::BTreeSet;
use std::fmt;
use std::io::{self, ErrorKind};
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream};
use std::os::fd::OwnedFd;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use kos_types::{Error, Kind, Result, lock};
use rustix::net::{Shutdown, shutdown, sockopt::socket_peercred};

use crate::authority;
use crate::buffers::Buffers;
use crate::host::Host;
use crate::joining;
use crate::limits::{ANSWER_DEADLINE, CONNECTIONS_REFUSED_MAX, FRAME_DEADLINE, STRANGERS_MAX};
use crate::lobby::{self, Lobby};
use crate::machine;
use crate::mounts::{Mounts, converse, refuse};
use crate::rights::Guest;
use crate::shards::message::MOUNT_PROTOCOL;
use crate::shards::server::{Shelf, serve_mount};
use crate::socket;
use crate::stream::Stream;
use crate::tls::{Identity, ServerConfig};
use crate::tls_stream::TlsStream;

/// The delay after a failed accept, for example when the process is out of file descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);
/// How often a stopping server checks whether the remaining requests have finished.
const STOP_PAUSE: Duration = Duration::from_millis(2);

/// The peer of a connection: a local process ID or a network address.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Caller {
    Process(u32),
    Machine(SocketAddr),
}

impl fmt::Display for Caller {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Process(pid) => write!(f, "process {pid}"),
            Self::Machine(addr) => write!(f, "{addr}"),
        }
    }
}

/// The server state that all connection threads share.
pub(crate) struct Shared<H: Host> {
    pub(crate) host: H,
    pub(crate) mounts: Mounts<H::Session>,
    pub(crate) buffers: Buffers,
    /// The configuration for network clients, or `None` if only the Unix socket is served.
    pub(crate) remote: Option<Remote>,
    /// The key for the tokens with which guests prove that they own a session.
    pub(crate) secret: [u8; 32],
    pub(crate) stopping: Arc<AtomicBool>,
    connections: Mutex<Vec<(OwnedFd, JoinHandle<()>)>>,
    connections_max: usize,
    /// The peers with an incompatible version that have already been logged.
    strangers: Mutex<BTreeSet<(Option<IpAddr>, u32)>>,
}

/// The configuration that a server needs to accept connections from other machines.
pub struct Remote {
    /// The leader's data directory, which holds the certificates and the member list.
    pub state: PathBuf,
    /// The local shard storage, for mounts that read and write shards directly.
    pub shelf: Arc<dyn Shelf>,
    /// Called after a node was added to the member list or changed its address.
    pub has_new_node: Box<dyn Fn() + Send + Sync>,
}

/// How the server receives network connections.
#[derive(Debug)]
pub enum Entrance {
    /// The server listens on its own TCP port.
    Port(TcpListener),
    /// The server shares the port of the shard server in this process.
    Lobby(Arc<Lobby>),
}

enum Listener {
    Local(UnixListener),
    Remote(TcpListener, Arc<ServerConfig>),
}

/// An accepted connection from which no application data has been read yet.
enum Incoming {
    Local(UnixStream),
    Remote(TcpStream, SocketAddr, Arc<ServerConfig>),
    /// A connection from the shared port, whose TLS handshake is already complete.
    Greeted(Box<TlsStream>, SocketAddr),
}

/// A listening server; it stops when this is dropped.
pub struct Server {
    path: PathBuf,
    stopping: Arc<AtomicBool>,
    end_connections: Box<dyn Fn() -> Result<()> + Send + Sync>,
    doors: Vec<(Arc<Listener>, JoinHandle<()>)>,
    lobby: Option<Arc<Lobby>>,
}

impl fmt::Debug for Remote {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Remote").field("state", &self.state).finish_non_exhaustive()
    }
}

impl fmt::Debug for Server {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Server").field("path", &self.path).finish_non_exhaustive()
    }
}

/// Serves `host` on the Unix socket `path`, with at most `connections_max` concurrent connections. An
/// existing socket is replaced, so the caller must ensure that no other server is running. Only root and the
/// server's own user may use the socket. With `remote`, the cluster's other machines can also connect over
/// TLS.
///
/// # Errors
/// `Io` if the socket cannot be created; `Invalid` if the data directory has no certificates.
pub fn serve<H: Host>(
    path: &Path,
    remote: Option<(Entrance, Remote)>,
    connections_max: usize,
    host: H,
) -> Result<Server> {
    let failed = |e: io::Error| Error::io(&format!("cannot listen at {}", path.display()), &e);
    let (listener, path) = socket::listen(path).map_err(failed)?;
    let mut listeners = vec![Listener::Local(listener)];
    let mut secret = [0; 32];
    let mut lobby = None;
    let remote = match remote {
        Some((entrance, remote)) => {
            secret =
                authority::secret(&remote.state, "kosfs 2026-12-20 sessions of guests").map_err(failed)?;
            let identity = Identity::of(&remote.state)?;
            match entrance {
                Entrance::Port(listener) => {
                    let all = [machine::PROTOCOL, joining::PROTOCOL, MOUNT_PROTOCOL];
                    listeners.push(Listener::Remote(listener, identity.server_for_all(&all)?));
                }
                Entrance::Lobby(own) => {
                    lobby = Some((own, identity.server_for_all(&lobby::PROTOCOLS)?));
                }
            }
            Some(remote)
        }
        None => None,
    };
    let stopping = Arc::new(AtomicBool::new(false));
    let shared = Arc::new(Shared {
        host,
        mounts: Mounts::default(),
        buffers: Buffers::default(),
        remote,
        secret,
        stopping: Arc::clone(&stopping),
        connections: Mutex::default(),
        connections_max,
        strangers: Mutex::default(),
    });
    let open = |listener: Listener| {
        let listener = Arc::new(listener);
        let (accepting, accepts) = (Arc::clone(&shared), Arc::clone(&listener));
        let acceptor = thread::Builder::new().name("rpc-accept".into());
        Ok((listener, acceptor.spawn(move || accept(&accepting, &accepts))?))
    };
    let doors = listeners.into_iter().map(open).collect::<io::Result<_>>().map_err(failed)?;
    let lobby = lobby.map(|(lobby, config)| {
        lobby.set(Some(lobby::Open { config, leader: Arc::new(Entering(Arc::downgrade(&shared))) }));
        lobby
    });
    let end_connections = Box::new(move || shared.end_connections());
    Ok(Server { path, stopping, end_connections, doors, lobby })
}

impl Server {
    /// Removes the socket, stops accepting requests, and waits for the running requests to finish.
    ///
    /// # Errors
    /// `TimedOut` if a request does not finish in time.
    pub fn stop(mut self) -> Result<()> {
        self.end()
    }

    fn end(&mut self) -> Result<()> {
        if self.doors.is_empty() {
            return Ok(());
        }
        let removed = std::fs::remove_file(&self.path);
        self.stopping.store(true, Ordering::SeqCst);
        if let Some(lobby) = self.lobby.take() {
            lobby.set(None);
        }
        for (listener, acceptor) in self.doors.drain(..) {
            // Shutting down the listener wakes the thread that is blocked in accept.
            let woken = match &*listener {
                Listener::Local(listener) => shutdown(listener, Shutdown::Both),
                Listener::Remote(listener, _) => shutdown(listener, Shutdown::Both),
            };
            woken.map_err(|e| Error::io("stop listening", &e.into()))?;
            if acceptor.join().is_err() {
                return Err(Error::new(Kind::Io, "stop listening: the acceptor panicked"));
            }
        }
        (self.end_connections)()?;
        removed.map_err(|e| Error::io("remove the socket", &e))
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        if let Err(e) = self.end() {
            kos_types::log!("kos-rpc: {e}");
        }
    }
}

impl Listener {
    fn accept(&self) -> io::Result<Incoming> {
        Ok(match self {
            Self::Local(listener) => Incoming::Local(listener.accept()?.0),
            Self::Remote(listener, config) => {
                let (stream, addr) = listener.accept()?;
                Incoming::Remote(stream, addr, Arc::clone(config))
            }
        })
    }
}

fn accept<H: Host>(shared: &Arc<Shared<H>>, listener: &Listener) {
    loop {
        let incoming = loop {
            match listener.accept() {
                Ok(incoming) => break incoming,
                Err(_) if shared.stopping.load(Ordering::SeqCst) => return,
                Err(e) if e.kind() == ErrorKind::Interrupted => {}
                Err(e) => {
                    kos_types::log!("kos-rpc: cannot accept a connection: {e}; retrying");
                    thread::sleep(ACCEPT_PAUSE);
                }
            }
        };
        if shared.stopping.load(Ordering::SeqCst) {
            return;
        }
        if matches!(incoming, Incoming::Remote(..)) && !shared.host.leads() {
            // Close the connection, so that the client searches for the current leader.
            continue;
        }
        enter(shared, incoming);
    }
}

fn enter<H: Host>(shared: &Arc<Shared<H>>, incoming: Incoming) {
    if let Err(e) = admit(shared, incoming) {
        kos_types::log!("kos-rpc: a connection was refused: {e}");
    }
}

/// Receives connections from the node's shared port. The reference is weak, so that a slow TLS handshake
/// cannot delay the server's shutdown.
struct Entering<H: Host>(Weak<Shared<H>>);

impl<H: Host> lobby::Leads for Entering<H> {
    fn leads(&self) -> bool {
        self.0.upgrade().is_some_and(|shared| shared.host.leads())
    }

    fn admit(&self, stream: TlsStream, peer: SocketAddr) {
        if let Some(shared) = self.0.upgrade() {
            enter(&shared, Incoming::Greeted(Box::new(stream), peer));
        }
    }
}

/// Starts a thread that serves a new connection, or that sends the reason for rejecting it.
fn admit<H: Host>(shared: &Arc<Shared<H>>, incoming: Incoming) -> Result<()> {
    let failed = |e: io::Error| Error::io("connection", &e);
    let (caller, for_stop) = incoming.caller().map_err(failed)?;
    // Threads stay in this list until they have finished, so that stopping the server can wait for all of
    // them.
    let mut connections = lock(&shared.connections);
    if shared.stopping.load(Ordering::SeqCst) {
        return Ok(());
    }
    connections.retain(|(_, thread)| !thread.is_finished());
    let max = shared.connections_max;
    if connections.len() >= max + CONNECTIONS_REFUSED_MAX {
        return Err(Error::new(
            Kind::Busy,
            format!("{caller}: too many connections; closed without a response"),
        ));
    }
    let refused = incoming.refusal().or_else(|| {
        let busy = || Error::new(Kind::Busy, format!("all {max} connections are in use"));
        (connections.len() >= max).then(busy)
    });
    let own = Arc::clone(shared);
    let run = move || {
        let ended = match (incoming.greet(), refused) {
            // The peer was only probing whether the server is up.
            (Err(e), _) if matches!(e.kind(), ErrorKind::UnexpectedEof | ErrorKind::ConnectionReset) => {
                Ok(())
            }
            (Err(e), _) => Err(e),
            (Ok(stream), refused) => {
                let _closing = Closing(&stream);
                refused.map_or_else(|| talk(&own, &stream, caller), |why| refuse(&stream, &why))
            }
        };
        if let Err(e) = ended {
            kos_types::log!("kos-rpc: the connection of {caller} ended: {e}");
        }
    };
    let thread = thread::Builder::new().name("rpc".into()).spawn(run).map_err(failed)?;
    connections.push((for_stop, thread));
    Ok(())
}

impl Incoming {
    /// Returns the peer, and a duplicate of the socket with which the server can shut the connection down.
    fn caller(&self) -> io::Result<(Caller, OwnedFd)> {
        Ok(match self {
            Self::Local(stream) => {
                let pid = socket_peercred(stream)?.pid.as_raw_nonzero().get().unsigned_abs();
                (Caller::Process(pid), stream.try_clone()?.into())
            }
            Self::Remote(stream, addr, _) => (Caller::Machine(*addr), stream.try_clone()?.into()),
            Self::Greeted(stream, addr) => (Caller::Machine(*addr), stream.socket().try_clone()?.into()),
        })
    }

    /// Returns an error if a local peer is neither root nor the server's user. A mount acts on behalf of all
    /// users, so ordinary users must not connect.
    fn refusal(&self) -> Option<Error> {
        let Self::Local(stream) = self else { return None };
        let uid = socket_peercred(stream).ok()?.uid;
        let known = uid.is_root() || uid == rustix::process::geteuid();
        (!known).then(|| Error::new(Kind::NotPermitted, format!("uid {} is not root", uid.as_raw())))
    }

    fn greet(self) -> io::Result<Stream> {
        match self {
            Self::Local(stream) => {
                stream.set_read_timeout(Some(FRAME_DEADLINE))?;
                stream.set_write_timeout(Some(FRAME_DEADLINE))?;
                Ok(Stream::Local(Arc::new(stream)))
            }
            Self::Remote(stream, _, config) => {
                let stream = TlsStream::accept(stream, &config, FRAME_DEADLINE)?;
                Ok(Stream::Remote(Arc::new(stream)))
            }
            Self::Greeted(stream, _) => Ok(Stream::Remote(Arc::from(stream))),
        }
    }
}

/// Shuts a connection down when dropped, even after a panic. Closing the stream is not enough, because the
/// server's connection list holds a duplicate of the socket.
struct Closing<'a>(&'a Stream);

impl Drop for Closing<'_> {
    fn drop(&mut self) {
        // The peer may already have closed the connection.
        drop(self.0.shutdown(std::net::Shutdown::Both));
    }
}

fn talk<H: Host>(shared: &Shared<H>, stream: &Stream, caller: Caller) -> io::Result<()> {
    match (stream, &shared.remote) {
        (Stream::Remote(tls), Some(remote)) if tls.protocol() == joining::PROTOCOL => {
            joining::serve(tls, &remote.state, &remote.has_new_node)
        }
        (Stream::Remote(tls), _) if tls.peer().is_none() => {
            let why = Error::new(
                Kind::NotPermitted,
                "the caller has no certificate of this cluster; run `kos join` on its machine",
            );
            refuse(stream, &why)
        }
        (Stream::Remote(tls), Some(remote)) if tls.protocol() == MOUNT_PROTOCOL => {
            serve_mount(tls, &*remote.shelf)
        }
        (Stream::Remote(tls), Some(remote)) => match Guest::of(&remote.state, tls.peer().as_deref()) {
            Ok(guest) => converse(shared, stream, caller, guest.as_ref()),
            Err(why) => refuse(stream, &why),
        },
        _ => converse(shared, stream, caller, None),
    }
}

impl<H: Host> Shared<H> {
    /// Records a peer with an incompatible version. Returns true if it was not seen recently, and so should
    /// be logged.
    pub(crate) fn is_new_stranger(&self, caller: Caller) -> bool {
        let mut strangers = lock(&self.strangers);
        if strangers.len() >= STRANGERS_MAX {
            strangers.clear();
        }
        strangers.insert(match caller {
            Caller::Process(pid) => (None, pid),
            Caller::Machine(addr) => (Some(addr.ip()), 0),
        })
    }

    /// Closes every connection after its current request, and waits for the connection threads to finish.
    fn end_connections(&self) -> Result<()> {
        let until = Instant::now() + ANSWER_DEADLINE;
        for (socket, thread) in lock(&self.connections).drain(..) {
            // Requests that have already arrived can still be read. An error means that the connection is
            // already closed.
            _ = shutdown(&socket, Shutdown::Read);
            while !thread.is_finished() {
                if Instant::now() > until {
                    return Err(Error::new(
                        Kind::TimedOut,
                        "cannot stop the server: a request is still running",
                    ));
                }
                thread::sleep(STOP_PAUSE);
            }
        }
        Ok(())
    }
}
