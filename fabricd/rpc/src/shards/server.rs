//! The end that keeps shards for other nodes: a thread for each of their connections.

use std::fmt;
use std::io::{self, ErrorKind};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use kos_code::shard::{self, HEADER_BYTES};
use kos_types::limits::{BLOCK_BYTES, STRIPE_BYTES_MAX};
use kos_types::{Class, Error, Kind, Pin, Result, Seal, lock};
use rustix::net::shutdown;

use super::fence::Fence;
use super::message::{
    Here, MOUNT_PROTOCOL, MachinePart, NearFile, NearStatus, PROTOCOL, Removal, RemovalEpoch, ShardAnswer,
    ShardName, ShardOutcome, ShardRequest, ShardStatus, TablesRequest, TablesState,
};
use crate::backups::BackupPiece;
use crate::frame::{self, is_late};
use crate::hosts::own_host;
use crate::limits::{
    DATA_BYTES_MAX, FRAME_DEADLINE, SHARD_CONNECTIONS_KEPT, SHARD_CONNECTIONS_MAX, SHARDS_NAMED_MAX,
};
use crate::lobby::Lobby;
use crate::message::{decode, encode};
use crate::signpost;
use crate::tls::{Identity, ServerConfig, Who, is_a, is_node};
use crate::tls_stream::TlsStream;

/// After an accept that failed, as for want of open files.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// What [`ShardRequest::Sums`] is answered: as a stripe is bounded, the checksums of a shard fit one block.
pub(crate) const SUMS_BYTES: usize = HEADER_BYTES + BLOCK_BYTES;
const _: () = assert!(shard::table_len(STRIPE_BYTES_MAX) == BLOCK_BYTES);

/// Who keeps shards that mounts code and read. Calls come from many threads.
pub trait Shelf: Send + Sync + 'static {
    /// Keep the bytes of a shard, in the place of an older one.
    ///
    /// # Errors
    /// `NoSpace`, `Io`.
    fn put(&self, shard: ShardName, kept: (Class, Pin), bytes: &[u8]) -> Result<()>;

    /// Fill `out` with the bytes of a shard from `at` on.
    ///
    /// # Errors
    /// `NotFound` when it is not there; `Io`.
    fn read(&self, shard: ShardName, at: u64, out: &mut [u8]) -> Result<()>;

    /// Where the leader is, as far as this one was told.
    fn first(&self) -> Option<SocketAddr> {
        None
    }
}

/// Who keeps them for other nodes too, which also free them.
pub trait ShardHost: Shelf {
    /// Have these survive a power cut; answers those that are not there.
    ///
    /// # Errors
    /// `Io`, `TimedOut`: none of them may.
    fn sync(&self, shards: &[ShardName]) -> Result<Vec<ShardName>>;

    /// Give these up; harmless where one is not there.
    ///
    /// # Errors
    /// `Io`.
    fn free(&self, shards: &[ShardName]) -> Result<()>;

    /// Removes these shards from use, but keeps their bytes for `kos rescue`.
    ///
    /// # Errors
    /// `Unsupported`, `NoSpace` or `Io`: the shards stay in use.
    fn set_aside(&self, _shards: &[ShardName]) -> Result<()> {
        Err(Error::new(Kind::Unsupported, "this node cannot set shards aside"))
    }

    /// Checks that the sender of an epoch may remove shards.
    ///
    /// # Errors
    /// `Stale` if the sender belongs to another cluster or to an earlier term.
    fn check_leader(&self, epoch: RemovalEpoch) -> Result<()>;

    /// Lists the unreadable shards on disks that are being drained.
    fn list_unreadable(&self) -> Vec<ShardName> {
        Vec::new()
    }

    /// Describes the set-aside data, one line for each directory.
    fn list_set_aside(&self) -> Vec<String> {
        Vec::new()
    }

    /// At most `max` after one, in order.
    ///
    /// # Errors
    /// `Io`.
    fn list(&self, after: Option<ShardName>, max: usize) -> Result<Vec<ShardName>>;

    /// How it is.
    ///
    /// # Errors
    /// `Io`.
    fn status(&self) -> Result<ShardStatus>;

    /// For how long it has been at the oldest shard that it is to keep; zero without one.
    fn owed(&self) -> Duration;

    /// What the machine is like.
    fn describe(&self, part: MachinePart) -> String;

    /// Have the machine let go of what lies in a GPU's memory, and take nothing there; or have it take something again.
    ///
    /// # Errors
    /// Why it does not.
    fn drain_gpu(&self, minor: u32, drains: bool) -> Result<()>;

    /// Do something to the copy of the first node's tables; `data` came with it. `life` is the first node's number.
    ///
    /// # Errors
    /// `NotFound` where there is none; `NotPermitted` where another first node has gone on; `Io`.
    fn tables(&self, life: u64, request: &TablesRequest, data: &[u8]) -> Result<TablesState>;

    /// What the copy of the first node's tables was told behind a change, in the form in which it came, as much as one answer
    /// takes; nothing where nobody can tell.
    ///
    /// # Errors
    /// `Io` where there is more than can be told.
    fn changes(&self, after: u64) -> Result<Vec<u8>>;

    /// Hear what another machine with a copy of the metadata says, and what comes with it; answers both.
    ///
    /// # Errors
    /// `Unsupported` where there is no copy; as it says.
    fn member(&self, message: &[u8], data: &[u8]) -> Result<(Vec<u8>, Vec<u8>)>;

    /// Another machine says that it is there; answers the same of this one.
    ///
    /// # Errors
    /// `Unsupported` where there is no copy of the metadata.
    fn meet(&self, there: &Here) -> Result<Here>;

    /// Note where the leader is now.
    ///
    /// # Errors
    /// `Io`.
    fn follow(&self, first: SocketAddr) -> Result<()>;

    /// Have copies of these sealed files and of no others, if that has changed. Answers what is there.
    ///
    /// # Errors
    /// `Unsupported` where there is no room for any; `Stale` when nothing has changed and it was told nothing since its start;
    /// `Io`.
    fn near(&self, files: Option<Vec<NearFile>>) -> Result<NearStatus>;

    /// Fill `out` with the bytes of such a copy from `at` on. Answers their checksum.
    ///
    /// # Errors
    /// `NotFound` when they are not there; `Io` when they are damaged.
    fn piece(&self, seal: Seal, at: u64, out: &mut [u8]) -> Result<u32>;

    /// Keep the next bytes of a backup of the metadata.
    ///
    /// # Errors
    /// `Exists` where it is there; `NoSpace`; `Io`.
    fn backup(&self, piece: BackupPiece, bytes: &[u8]) -> Result<()>;
}

struct Shared<H> {
    host: Arc<H>,
    fence: Fence,
    listener: TcpListener,
    config: Arc<ServerConfig>,
    lobby: Arc<Lobby>,
    stopping: AtomicBool,
    connections: Mutex<Vec<(TcpStream, JoinHandle<()>)>>,
}

/// A server of shards; it ends when it is dropped.
pub struct ShardServer {
    addr: SocketAddr,
    stop: Box<dyn Fn() + Send + Sync>,
    acceptor: Option<JoinHandle<()>>,
}

impl fmt::Debug for ShardServer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ShardServer").field("addr", &self.addr).finish_non_exhaustive()
    }
}

/// Keep shards for the other nodes of the cluster that `identity` belongs to. A leader in this process finds those who want it in
/// the `lobby`.
///
/// # Errors
/// `Invalid` where it belongs to none; `Io`.
pub fn serve_shards<H: ShardHost>(
    listener: TcpListener,
    identity: &Identity,
    host: Arc<H>,
    lobby: Arc<Lobby>,
) -> Result<ShardServer> {
    let failed = |e: io::Error| Error::io("listen", &e);
    let addr = listener.local_addr().map_err(failed)?;
    let config = identity.server(&[PROTOCOL, MOUNT_PROTOCOL])?;
    let (stopping, connections) = (AtomicBool::new(false), Mutex::default());
    let shared =
        Arc::new(Shared { host, fence: Fence::default(), listener, config, lobby, stopping, connections });
    let accepting = Arc::clone(&shared);
    let acceptor = thread::Builder::new().name("shards-accept".into());
    let acceptor = acceptor.spawn(move || accept(&accepting)).map_err(failed)?;
    let stop = Box::new(move || shared.stop());
    Ok(ShardServer { addr, stop, acceptor: Some(acceptor) })
}

impl ShardServer {
    /// Where it listens.
    #[must_use]
    pub const fn addr(&self) -> SocketAddr {
        self.addr
    }
}

impl Drop for ShardServer {
    fn drop(&mut self) {
        (self.stop)();
        if self.acceptor.take().is_some_and(|thread| thread.join().is_err()) {
            kos_types::log!("kos-rpc: the thread that accepts shard connections panicked");
        }
    }
}

impl<H> Shared<H> {
    /// Let nobody in any more, and end all connections once their requests are done.
    fn stop(&self) {
        self.stopping.store(true, Ordering::SeqCst);
        // Wakes the acceptor, also where the machine has another address by now; when it fails, that one has ended.
        _ = shutdown(&self.listener, rustix::net::Shutdown::Both);
        let connections = std::mem::take(&mut *lock(&self.connections));
        for (stream, thread) in connections {
            // It may have closed first.
            drop(stream.shutdown(Shutdown::Read));
            if thread.join().is_err() {
                kos_types::log!("kos-rpc: the thread of a shard connection panicked");
            }
        }
    }
}

fn accept<H: ShardHost>(shared: &Arc<Shared<H>>) {
    while !shared.stopping.load(Ordering::SeqCst) {
        let admitted = shared.listener.accept().and_then(|(stream, peer)| admit(shared, stream, peer));
        if let Err(e) = admitted
            && e.kind() != ErrorKind::Interrupted
            && !shared.stopping.load(Ordering::SeqCst)
        {
            kos_types::log!("kos-rpc: a shard connection failed: {e}");
            thread::sleep(ACCEPT_PAUSE);
        }
    }
}

fn admit<H: ShardHost>(shared: &Arc<Shared<H>>, stream: TcpStream, peer: SocketAddr) -> io::Result<()> {
    let mut connections = lock(&shared.connections);
    connections.retain(|(_, thread)| !thread.is_finished());
    if shared.stopping.load(Ordering::SeqCst) || connections.len() >= SHARD_CONNECTIONS_MAX {
        // Whoever asks finds it closed, and another node.
        return Ok(());
    }
    let (for_stop, for_end, own) = (stream.try_clone()?, stream.try_clone()?, Arc::clone(shared));
    let run = move || {
        match converse(&own, stream, peer) {
            Ok(Ended::Elsewhere) => return,
            Ok(Ended::Here) => {}
            Err(e) => kos_types::log!("kos-rpc: shards: the connection of {peer} ended: {e}"),
        }
        // The list holds it open for longer. The other end may have closed first.
        drop(for_end.shutdown(Shutdown::Both));
    };
    connections.push((for_stop, thread::Builder::new().name("shards".into()).spawn(run)?));
    Ok(())
}

/// Who is done with a connection.
enum Ended {
    Here,
    /// It goes on with the leader.
    Elsewhere,
}

/// Serve a connection to its end.
fn converse<H: ShardHost>(shared: &Shared<H>, stream: TcpStream, peer: SocketAddr) -> io::Result<Ended> {
    match signpost::answer(&stream, || shared.host.first()) {
        Ok(false) => {}
        Err(e) if e.kind() != ErrorKind::ConnectionReset => return Err(e),
        _ => return Ok(Ended::Here),
    }
    let leader = shared.lobby.open();
    let config = leader.as_ref().map_or(&shared.config, |leader| &leader.config);
    let stream = match TlsStream::accept(stream, config, FRAME_DEADLINE) {
        // A look whether somebody listens.
        Err(e) if matches!(e.kind(), ErrorKind::UnexpectedEof | ErrorKind::ConnectionReset) => {
            return Ok(Ended::Here);
        }
        // He looks for the leader, and hears that it is elsewhere.
        Err(e) if e.kind() == ErrorKind::NotConnected => return Ok(Ended::Here),
        other => other?,
    };
    if let Some(leader) = leader.filter(|leader| leader.takes(&stream)) {
        leader.leader.admit(stream, peer);
        return Ok(Ended::Elsewhere);
    }
    serve_greeted(shared, &stream).map(|()| Ended::Here)
}

fn serve_greeted<H: ShardHost>(shared: &Shared<H>, stream: &TlsStream) -> io::Result<()> {
    if stream.peer().is_none() {
        return Err(io::Error::new(
            ErrorKind::PermissionDenied,
            "the caller has no certificate of this cluster",
        ));
    }
    if stream.protocol() == MOUNT_PROTOCOL {
        // Whoever asks finds it closed, and goes through the leader.
        let is_full = lock(&shared.connections).len() > SHARD_CONNECTIONS_MAX - SHARD_CONNECTIONS_KEPT;
        return if is_full { Ok(()) } else { serve_mount(stream, &*shared.host) };
    }
    if !is_node(stream.peer().as_deref()) {
        return Err(io::Error::new(
            ErrorKind::PermissionDenied,
            "the caller's certificate is not a node certificate",
        ));
    }
    answer_all(stream, |request, data, len| answer_node(&*shared.host, &shared.fence, request, data, len))
}

/// Answer what a mount asks of who keeps shards.
pub(crate) fn serve_mount<S: Shelf + ?Sized>(stream: &TlsStream, shelf: &S) -> io::Result<()> {
    let is_guest = is_a(stream.peer().as_deref(), Who::Guest);
    answer_all(stream, |request, data, len| {
        if is_guest && request != ShardRequest::First {
            return Err(Error::new(Kind::NotPermitted, "guests cannot access shards directly"));
        }
        // A number that was given out twice must not cost what has it.
        if let ShardRequest::Put { shard, .. } = request
            && shelf.read(shard, 0, &mut [0]).map_err(|e| e.kind()) != Err(Kind::NotFound)
        {
            return Err(Error::new(Kind::InUse, "put: the shard already exists"));
        }
        answer_mount(shelf, request, data, len)
    })
}

/// Answer one request after the other, until the other end closes or says nothing of sense.
fn answer_all(
    stream: &TlsStream,
    answer: impl Fn(ShardRequest, &mut Room, usize) -> Result<(ShardAnswer, usize)>,
) -> io::Result<()> {
    let (mut message, mut data) = (Vec::new(), Room::default());
    loop {
        let header = match frame::receive(stream, &mut message) {
            Ok(Some(header)) => header,
            Ok(None) => return Ok(()),
            Err(e) if is_late(&e) => continue,
            // As a killed node leaves it.
            Err(e) if matches!(e.kind(), ErrorKind::UnexpectedEof | ErrorKind::ConnectionReset) => {
                return Ok(());
            }
            Err(e) => return Err(e),
        };
        frame::fill(stream, data.head(header.data), Instant::now() + FRAME_DEADLINE)?;
        let answer = decode(&message).and_then(|request| answer(request, &mut data, header.data));
        let len = if let Ok((_, len)) = answer { len } else { 0 };
        let outcome: ShardOutcome =
            answer.map(|(answer, _)| answer).map_err(|e| (e.kind(), e.step().to_owned()));
        frame::send(stream, &encode(&outcome).map_err(io::Error::other)?, data.head(len))?;
    }
}

/// Room for the bytes of a shard, which is used again: to clear it costs as much as to fill it. They begin at a page, as
/// some processors copy slowly to where an allocator puts them.
#[derive(Default)]
pub(crate) struct Room(Vec<u8>);

impl Room {
    /// The first `len` bytes, whatever is in them.
    fn head(&mut self, len: usize) -> &mut [u8] {
        if self.0.len() < len + BLOCK_BYTES {
            self.0 = vec![0; len + BLOCK_BYTES];
        }
        let page = self.0.as_ptr().align_offset(BLOCK_BYTES);
        &mut self.0[page..page + len]
    }
}

/// What is asked comes with the first `len` bytes of `data`. Answers how many there go with the answer.
fn answer_mount<S: Shelf + ?Sized>(
    shelf: &S,
    request: ShardRequest,
    data: &mut Room,
    len: usize,
) -> Result<(ShardAnswer, usize)> {
    match request {
        ShardRequest::Put { shard, class, pin } => {
            shelf.put(shard, (class, pin), data.head(len)).map(|()| (ShardAnswer::Done, 0))
        }
        ShardRequest::Read { shard, at, len } => {
            let len = len as usize;
            if len > DATA_BYTES_MAX {
                return Err(Error::new(Kind::Invalid, "read: longer than a shard"));
            }
            shelf.read(shard, at, data.head(len))?;
            Ok((ShardAnswer::Data, len))
        }
        ShardRequest::Sums(name) => {
            let (before, behind) = data.head(SUMS_BYTES).split_at_mut(HEADER_BYTES);
            shelf.read(name, 0, before)?;
            let at = HEADER_BYTES as u64 + shard::decode_header(before)?.payload_len;
            shelf.read(name, at, behind)?;
            Ok((ShardAnswer::Data, SUMS_BYTES))
        }
        ShardRequest::First => {
            let first = shelf.first().ok_or_else(|| {
                Error::new(Kind::NotFound, "this node does not know the address of the leader")
            })?;
            Ok((ShardAnswer::Text(first.to_string()), 0))
        }
        _ => Err(Error::new(Kind::NotPermitted, "only a node of this cluster may make this request")),
    }
}

/// The same for a node.
fn answer_node<H: ShardHost>(
    host: &H,
    fence: &Fence,
    request: ShardRequest,
    data: &mut Room,
    len: usize,
) -> Result<(ShardAnswer, usize)> {
    let answer = match request {
        ShardRequest::Sync(shards) => ShardAnswer::Shards(host.sync(&shards)?),
        ShardRequest::Free(shards) => {
            host.free(&shards)?;
            ShardAnswer::Done
        }
        ShardRequest::Remove { epoch, how, shards } => {
            let remove = || match how {
                _ if shards.is_empty() => Ok(()),
                Removal::Free => host.free(&shards),
                Removal::SetAside => host.set_aside(&shards),
            };
            match epoch {
                Some(epoch) => host.check_leader(epoch).and_then(|()| fence.run(epoch, remove))?,
                None => remove()?,
            }
            ShardAnswer::Done
        }
        ShardRequest::ListUnreadable => ShardAnswer::Shards(host.list_unreadable()),
        ShardRequest::ListSetAside => ShardAnswer::Text(host.list_set_aside().join("\n")),
        ShardRequest::List { after, max } => {
            ShardAnswer::Shards(host.list(after, (max as usize).min(SHARDS_NAMED_MAX))?)
        }
        ShardRequest::Status => ShardAnswer::Status(host.status()?),
        ShardRequest::Owed => ShardAnswer::Owed(host.owed().as_millis().try_into().unwrap_or(u32::MAX)),
        ShardRequest::Changes(after) => {
            let changes = host.changes(after)?;
            data.head(changes.len()).copy_from_slice(&changes);
            return Ok((ShardAnswer::Data, changes.len()));
        }
        ShardRequest::Describe(part) => ShardAnswer::Text(host.describe(part)),
        ShardRequest::Host => ShardAnswer::Text(own_host()),
        ShardRequest::DrainGpu { minor, drains } => {
            host.drain_gpu(minor, drains)?;
            ShardAnswer::Done
        }
        ShardRequest::Tables { life, request } => {
            ShardAnswer::Tables(host.tables(life, &request, data.head(len))?)
        }
        ShardRequest::Follow(first) => {
            host.follow(first)?;
            ShardAnswer::Done
        }
        ShardRequest::Member(message) => {
            let (answer, with) = host.member(&message, data.head(len))?;
            data.head(with.len()).copy_from_slice(&with);
            return Ok((ShardAnswer::Member(answer), with.len()));
        }
        ShardRequest::Meet(there) => ShardAnswer::Met(host.meet(&there)?),
        ShardRequest::Backup(piece) => {
            host.backup(piece, data.head(len))?;
            ShardAnswer::Done
        }
        ShardRequest::Near(files) => ShardAnswer::Near(host.near(files)?),
        ShardRequest::Piece { seal, at, len } => {
            let len = len as usize;
            if len > DATA_BYTES_MAX {
                return Err(Error::new(Kind::Invalid, "read: longer than a piece"));
            }
            return Ok((ShardAnswer::Piece(host.piece(seal, at, data.head(len))?), len));
        }
        request => return answer_mount(host, request, data, len),
    };
    Ok((answer, 0))
}
