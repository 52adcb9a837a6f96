//! The serving end: a thread for each connection, bounded in number, memory and time.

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

/// Between tries to accept when the process has no file left for a connection.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);
/// Between looks whether the last requests have ended.
const STOP_PAUSE: Duration = Duration::from_millis(2);

/// Who is at the other end of a connection.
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

/// What all connections of a server have in common.
pub(crate) struct Shared<H: Host> {
    pub(crate) host: H,
    pub(crate) mounts: Mounts<H::Session>,
    pub(crate) buffers: Buffers,
    /// For machines that want to join.
    pub(crate) remote: Option<Remote>,
    /// By it guests prove that a session is theirs.
    pub(crate) secret: [u8; 32],
    pub(crate) stopping: Arc<AtomicBool>,
    connections: Mutex<Vec<(OwnedFd, JoinHandle<()>)>>,
    connections_max: usize,
    /// Those of other builds that the log has named.
    strangers: Mutex<BTreeSet<(Option<IpAddr>, u32)>>,
}

/// How other machines are let in.
pub struct Remote {
    /// The state directory of the leader of a cluster.
    pub state: PathBuf,
    /// What mounts that code stripes themselves bring here, and read.
    pub shelf: Arc<dyn Shelf>,
    /// Called when another node belongs to it, as the file there says.
    pub has_new_node: Box<dyn Fn() + Send + Sync>,
}

/// Where other machines come in.
#[derive(Debug)]
pub enum Entrance {
    /// A port of its own.
    Port(TcpListener),
    /// That of the node in this process.
    Lobby(Arc<Lobby>),
}

enum Listener {
    Local(UnixListener),
    Remote(TcpListener, Arc<ServerConfig>),
}

/// Somebody who has connected and said nothing yet.
enum Incoming {
    Local(UnixStream),
    Remote(TcpStream, SocketAddr, Arc<ServerConfig>),
    /// He has greeted.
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

/// Serve `host` at the socket `path`, in the place of whatever is there: the caller knows that no
/// other server lives. Only root and the caller's own user are let in; by `remote` also members of the cluster on other
/// machines are. At most `connections_max` are served at once.
///
/// # Errors
/// `Io` when the socket cannot be made; `Invalid` where the state has no certificates.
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
    /// Answer what has been asked, let nobody ask more, and take the socket away.
    ///
    /// # Errors
    /// `TimedOut` when a request does not end.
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
            // Wakes the acceptor.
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
            // Whoever finds nobody here looks for the leader elsewhere.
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

/// Through its machine's port. Who greets there slowly does not hold up its end.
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

/// Let a connection in, or have it told why not.
fn admit<H: Host>(shared: &Arc<Shared<H>>, incoming: Incoming) -> Result<()> {
    let failed = |e: io::Error| Error::io("connection", &e);
    let (caller, for_stop) = incoming.caller().map_err(failed)?;
    // The list holds threads to their very end, so that none outlives a stop.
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
            // A look whether somebody listens.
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
    /// Who it is, and a handle by which its connection is ended.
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

    /// A mount speaks for all users, so a user's own process may not.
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

/// Tells the other end, also after a panic: the server's list holds the socket open for longer.
struct Closing<'a>(&'a Stream);

impl Drop for Closing<'_> {
    fn drop(&mut self) {
        // It may have closed first.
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
    /// Whether somebody who speaks otherwise has not been met yet, as far as is remembered.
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

    /// Ask every connection to end after its present request, and wait for that.
    fn end_connections(&self) -> Result<()> {
        let until = Instant::now() + ANSWER_DEADLINE;
        for (socket, thread) in lock(&self.connections).drain(..) {
            // What has been sent is still read. It may have ended by itself.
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
