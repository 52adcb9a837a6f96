//! The server of the shard protocol, with one thread per connection.

use std::fmt;
use std::io::{self, ErrorKind};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use kos_code::shard::{self, HEADER_BYTES};
use kos_types::limits::{BLOCK_BYTES, STRIPE_BYTES_MAX};
use kos_types::{Class, Error, Kind, NodeId, Pin, Result, Seal, StripeId, lock};
use rustix::net::shutdown;

use super::fence::RemovalFence;
use super::message::TierTraffic;
use super::message::{
    LegacyReplicaRequest, LegacyReplicaState, MOUNT_PROTOCOL, MachinePart, PROTOCOL, PeerAnnouncement,
    Removal, RemovalEpoch, RepairReport, RepairTask, SealedCacheAssignment, SealedCacheStatus, ShardName,
    ShardOutcome, ShardRequest, ShardResponse, ShardStatus, TierBytes, TierMove,
};
use super::transport_requests;
use crate::auth::certificate::{PeerRole, has_role, is_node};
use crate::auth::identity::Identity;
use crate::auth::tls::ServerConfig;
use crate::discovery::hosts::local_hostname;
use crate::discovery::leader_redirect;
use crate::limits::{
    BATCHED_READ_BYTES_MAX, DATA_BYTES_MAX, FRAME_DEADLINE, SHARD_CONNECTIONS_MAX,
    SHARD_CONNECTIONS_RESERVED, SHARDS_PER_MESSAGE_MAX, SMALL_BYTES_MAX, frame_deadline,
};
use crate::peer::stripe_range::{ShardDigest, StripeRange};
use crate::protocol::message::{decode, encode};
use crate::server::listener_dispatch::ListenerDispatch;
use crate::statedir::backups::BackupChunk;
use crate::transport::frame::{self, is_timeout};
use crate::transport::tls_stream::TlsStream;

/// The delay after a failed accept, for example when the process is out of file descriptors.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// The payload size of a response to [`ShardRequest::Checksums`]. The payload is the shard header plus one
/// block of checksums. One block is enough even for the largest shard.
pub(crate) const CHECKSUMS_BYTES: usize = HEADER_BYTES + BLOCK_BYTES;
const _: () = assert!(shard::table_len(STRIPE_BYTES_MAX) == BLOCK_BYTES);

/// The shard operations that mounts may call directly. The methods are called from many threads.
pub trait ShardIo: Send + Sync + 'static {
    /// Stores a shard, replacing any existing version.
    ///
    /// # Errors
    /// `NoSpace`, `Io`.
    fn put(&self, shard: ShardName, storage: (Class, Pin), bytes: &[u8]) -> Result<()>;

    /// Fills `out` with a shard's bytes, starting at offset `at`.
    ///
    /// # Errors
    /// `NotFound` if the node does not have the shard; `Io`.
    fn read(&self, shard: ShardName, at: u64, out: &mut [u8]) -> Result<()>;

    /// Called for each request of a mount, so that background work can give way to it.
    fn note_mount_request(&self) {}

    /// Returns the last leader address that was announced to this node.
    fn leader_addr(&self) -> Option<SocketAddr> {
        None
    }
}

/// The operations that a storage node offers only to other nodes, such as syncing and deleting shards.
pub trait ShardStore: ShardIo {
    /// Makes shards durable, and returns the shards that this node does not have.
    ///
    /// # Errors
    /// `Io` or `TimedOut`, after which none of the shards can be assumed durable.
    fn sync(&self, shards: &[ShardName]) -> Result<Vec<ShardName>>;

    /// Deletes shards. Shards that do not exist are ignored.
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

    /// Checks that the sender of a request may remove shards. The `epoch` argument is the request's fencing
    /// token, which names the sender's cluster and leader term.
    ///
    /// # Errors
    /// `Stale` if the sender belongs to another cluster or to an earlier term.
    fn check_leader(&self, epoch: RemovalEpoch) -> Result<()>;

    /// Moves this node's shards of `stripes` to the given tier, if any. Returns where each stripe's shards
    /// are then.
    ///
    /// # Errors
    /// `Unsupported`, `NoSpace` or `Io`. Some shards may have moved.
    fn move_to_tier(&self, _stripes: &[StripeId], _to: Option<TierMove>) -> Result<Vec<TierBytes>> {
        Err(Error::new(Kind::Unsupported, "this node has no storage tiers"))
    }

    /// Verifies or rebuilds a shard.
    ///
    /// # Errors
    /// If a shard is missing, damaged or unreachable, or the new shard cannot be stored.
    fn repair(&self, _task: RepairTask) -> Result<RepairReport> {
        Err(Error::new(Kind::Unsupported, "this node cannot repair shards"))
    }

    /// Lists the unreadable shards on disks that are being drained.
    fn list_unreadable(&self) -> Vec<ShardName> {
        Vec::new()
    }

    /// Describes the removed shards that this node still keeps for `kos rescue`. Returns one line for each
    /// directory of such shards.
    fn list_set_aside(&self) -> Vec<String> {
        Vec::new()
    }

    /// Lists one page of shards, in sorted order. The `after` argument is the last shard of the previous
    /// page, and `max` limits the page size.
    ///
    /// # Errors
    /// `Io`.
    fn list(&self, after: Option<ShardName>, max: usize) -> Result<Vec<ShardName>>;

    /// Finds the first range from `from` on in which this node has shards, and returns the digest of those that
    /// [`Self::list`] would return.
    ///
    /// # Errors
    /// `Unsupported` or `Io`.
    fn digest(&self, _from: StripeRange) -> Result<Option<(StripeRange, ShardDigest)>> {
        Err(Error::new(Kind::Unsupported, "this node has no digests"))
    }

    /// Records that another node is stopping cleanly.
    fn note_stop(&self, _node: NodeId) {}

    /// Whether another node has announced a stop, and has not started since.
    fn has_stopped(&self, _node: NodeId) -> bool {
        false
    }

    /// Returns the node's capacity and health.
    ///
    /// # Errors
    /// `Io`.
    fn status(&self) -> Result<ShardStatus>;

    /// Returns how long the oldest unfinished shard write has been running, or zero if there is none.
    fn oldest_write_age(&self) -> Duration;

    /// Returns the node's counters of reads and spills.
    fn traffic(&self) -> TierTraffic;

    /// Returns a human-readable description of one part of the machine.
    fn describe(&self, part: MachinePart) -> String;

    /// Stops or resumes the caching of files in a GPU's memory. If `drains` is true, evicts all files from
    /// that GPU and stops caching there.
    ///
    /// # Errors
    /// If the GPU's state cannot be changed.
    fn drain_gpu(&self, minor: u32, drains: bool) -> Result<()>;

    /// Returns the state of the node's legacy (pre-Raft) metadata replica. A machine requests this before it
    /// converts the cluster to Raft.
    ///
    /// # Errors
    /// `NotFound` if the node has no such replica; `Unsupported` if the node already uses Raft; `Io`.
    fn legacy_replica(&self) -> Result<LegacyReplicaState>;

    /// Passes a message and payload from another machine to the local metadata replica. Returns the response
    /// and its payload.
    ///
    /// # Errors
    /// `Unsupported` if the node has no replica, or the error that the replica returns.
    fn handle_replica_message(&self, message: &[u8], data: &[u8]) -> Result<(Vec<u8>, Vec<u8>)>;

    /// Handles another machine's announcement, and returns this machine's own. An announcement lists the
    /// current and earlier IDs of the sender's cluster, and the machine addresses that the sender knows.
    ///
    /// # Errors
    /// `Unsupported` if the node has no metadata replica.
    fn exchange_peers(&self, remote: &PeerAnnouncement) -> Result<PeerAnnouncement>;

    /// Records the leader's current address.
    ///
    /// # Errors
    /// `Io`.
    fn set_leader_addr(&self, leader_addr: SocketAddr) -> Result<()>;

    /// Sets the exact list of sealed files to cache; `None` keeps the current list. Returns the cache's
    /// status.
    ///
    /// # Errors
    /// `Unsupported` if the node has no space for a cache; `Stale` if `files` is `None` but no list has
    /// arrived since startup; `Io`.
    fn update_sealed_cache(&self, files: Option<Vec<SealedCacheAssignment>>) -> Result<SealedCacheStatus>;

    /// Fills `out` from offset `at` of a cached sealed file, and returns the data's checksum.
    ///
    /// # Errors
    /// `NotFound` if the range is not cached; `Io` if it is corrupted.
    fn read_cache_chunk(&self, seal: Seal, at: u64, out: &mut [u8]) -> Result<u32>;

    /// Stores the next chunk of a metadata backup.
    ///
    /// # Errors
    /// `Exists` if the node already has the backup; `NoSpace`; `Io`.
    fn backup(&self, chunk: BackupChunk, bytes: &[u8]) -> Result<()>;
}

struct ShardServerShared<H> {
    store: Arc<H>,
    fence: RemovalFence,
    listener: TcpListener,
    config: Arc<ServerConfig>,
    dispatch: Arc<ListenerDispatch>,
    stopping: AtomicBool,
    connections: Mutex<Vec<(TcpStream, JoinHandle<()>)>>,
}

/// A running shard server, which stops when dropped.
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

/// Starts a shard server with the given TLS credentials.
///
/// If this process is also the leader, its metadata server shares the shard server's port. The shard server
/// accepts all connections on that port. It uses the `dispatch` argument to forward the connections that are
/// meant for the metadata server.
///
/// # Errors
/// `Invalid` if `identity` cannot be used for TLS; `Io`.
pub fn serve_shards<H: ShardStore>(
    listener: TcpListener,
    identity: &Identity,
    store: Arc<H>,
    dispatch: Arc<ListenerDispatch>,
) -> Result<ShardServer> {
    let failed = |e: io::Error| Error::io("listen", &e);
    let addr = listener.local_addr().map_err(failed)?;
    let config = identity.server_config(&[PROTOCOL, MOUNT_PROTOCOL])?;
    let (stopping, connections) = (AtomicBool::new(false), Mutex::default());
    let shared = Arc::new(ShardServerShared {
        store,
        fence: RemovalFence::default(),
        listener,
        config,
        dispatch,
        stopping,
        connections,
    });
    let accepting = Arc::clone(&shared);
    let acceptor = thread::Builder::new().name("shards-accept".into());
    let acceptor = acceptor.spawn(move || accept(&accepting)).map_err(failed)?;
    let stop = Box::new(move || shared.stop());
    Ok(ShardServer { addr, stop, acceptor: Some(acceptor) })
}

impl ShardServer {
    /// Returns the address on which the server listens.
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

impl<H> ShardServerShared<H> {
    /// Stops accepting connections, and closes each existing connection after its current request.
    fn stop(&self) {
        self.stopping.store(true, Ordering::SeqCst);
        // Shutting down the listener wakes the accept thread, even if the machine's address has changed. An
        // error means that the thread has already stopped.
        _ = shutdown(&self.listener, rustix::net::Shutdown::Both);
        let connections = std::mem::take(&mut *lock(&self.connections));
        for (stream, thread) in connections {
            // Ignore an error, because the peer may already have closed the connection.
            drop(stream.shutdown(Shutdown::Read));
            if thread.join().is_err() {
                kos_types::log!("kos-rpc: the thread of a shard connection panicked");
            }
        }
    }
}

fn accept<H: ShardStore>(shared: &Arc<ShardServerShared<H>>) {
    while !shared.stopping.load(Ordering::SeqCst) {
        let admitted = shared.listener.accept().and_then(|(stream, peer)| admit(shared, stream, peer));
        if let Err(e) = admitted
            && e.kind() != ErrorKind::Interrupted
            && !shared.stopping.load(Ordering::SeqCst)
        {
            kos_types::log!("kos-rpc: a shard connection failed: {e}");
            thread::sleep(ACCEPT_RETRY_DELAY);
        }
    }
}

fn admit<H: ShardStore>(
    shared: &Arc<ShardServerShared<H>>,
    stream: TcpStream,
    peer: SocketAddr,
) -> io::Result<()> {
    let mut connections = lock(&shared.connections);
    connections.retain(|(_, thread)| !thread.is_finished());
    if shared.stopping.load(Ordering::SeqCst) || connections.len() >= SHARD_CONNECTIONS_MAX {
        // The server is stopping or has too many connections, so close the new one. The client then tries
        // another node.
        return Ok(());
    }
    let (for_stop, for_end, own) = (stream.try_clone()?, stream.try_clone()?, Arc::clone(shared));
    let run = move || {
        match serve_connection(&own, stream, peer) {
            Ok(ConnectionOutcome::PassedToLeader) => return,
            Ok(ConnectionOutcome::Finished) => {}
            Err(e) => kos_types::log!("kos-rpc: shards: the connection of {peer} ended: {e}"),
        }
        // Shut the socket down explicitly. Dropping it would not close the connection, because the connection
        // list holds a duplicate. Ignore an error, because the peer may already have disconnected.
        drop(for_end.shutdown(Shutdown::Both));
    };
    connections.push((for_stop, thread::Builder::new().name("shards".into()).spawn(run)?));
    Ok(())
}

/// Whether a connection has ended, or was handed to the metadata server in this process.
enum ConnectionOutcome {
    Finished,
    /// The metadata server in this process has taken over the connection, so the socket must stay open.
    PassedToLeader,
}

/// Serves a connection until it closes. A connection that is meant for the leader is instead handed to the
/// metadata server in this process.
fn serve_connection<H: ShardStore>(
    shared: &ShardServerShared<H>,
    stream: TcpStream,
    peer: SocketAddr,
) -> io::Result<ConnectionOutcome> {
    match leader_redirect::serve_if_requested(&stream, || shared.store.leader_addr()) {
        Ok(false) => {}
        Err(e) if e.kind() != ErrorKind::ConnectionReset => return Err(e),
        _ => return Ok(ConnectionOutcome::Finished),
    }
    let leader = shared.dispatch.active_leader();
    let config = leader.as_ref().map_or(&shared.config, |leader| &leader.config);
    let stream = match TlsStream::accept(stream, config, FRAME_DEADLINE) {
        // The peer was only probing whether the server is up.
        Err(e) if matches!(e.kind(), ErrorKind::UnexpectedEof | ErrorKind::ConnectionReset) => {
            return Ok(ConnectionOutcome::Finished);
        }
        // The client asked for a protocol that only the leader serves. There is nothing to report: the failed
        // handshake tells the client that this node is not the leader.
        Err(e) if e.kind() == ErrorKind::NotConnected => return Ok(ConnectionOutcome::Finished),
        other => other?,
    };
    if let Some(leader) = leader.filter(|leader| leader.handles(&stream)) {
        leader.leader.accept(stream, peer);
        return Ok(ConnectionOutcome::PassedToLeader);
    }
    serve_established(shared, &stream).map(|()| ConnectionOutcome::Finished)
}

fn serve_established<H: ShardStore>(shared: &ShardServerShared<H>, stream: &TlsStream) -> io::Result<()> {
    if stream.peer().is_none() {
        return Err(io::Error::new(
            ErrorKind::PermissionDenied,
            "the caller has no certificate of this cluster",
        ));
    }
    if stream.protocol() == MOUNT_PROTOCOL {
        // Refuse a mount if only the connection slots reserved for nodes are left. The mount then does its
        // I/O through the leader instead.
        let is_full = lock(&shared.connections).len() > SHARD_CONNECTIONS_MAX - SHARD_CONNECTIONS_RESERVED;
        return if is_full { Ok(()) } else { serve_mount(stream, &*shared.store) };
    }
    if !is_node(stream.peer().as_deref()) {
        return Err(io::Error::new(
            ErrorKind::PermissionDenied,
            "the caller's certificate is not a node certificate",
        ));
    }
    serve_requests(stream, false, |request, data, len| {
        handle_node_request(&*shared.store, &shared.fence, request, data, len)
    })
}

/// Serves a mount's direct shard requests until the connection closes.
pub(crate) fn serve_mount<S: ShardIo + ?Sized>(stream: &TlsStream, shard_io: &S) -> io::Result<()> {
    let is_guest = has_role(stream.peer().as_deref(), PeerRole::Guest);
    serve_requests(stream, !is_guest, |request, data, len| {
        if is_guest && request != ShardRequest::LeaderAddr {
            return Err(Error::new(Kind::NotPermitted, "guests cannot access shards directly"));
        }
        // Never let a mount overwrite a shard. This protects existing data in case a stripe ID is ever
        // allocated twice.
        if let ShardRequest::Put { shard, .. } = request
            && shard_io.read(shard, 0, &mut [0]).map_err(|e| e.kind()) != Err(Kind::NotFound)
        {
            return Err(Error::new(Kind::InUse, "put: the shard already exists"));
        }
        shard_io.note_mount_request();
        handle_mount_request(shard_io, request, data, len)
    })
}

/// Serves requests one at a time, until the peer disconnects or sends a malformed frame.
fn serve_requests(
    stream: &TlsStream,
    mut may_use_rdma: bool,
    answer: impl Fn(ShardRequest, &mut AlignedShardBuffer, usize) -> Result<(ShardResponse, usize)>,
) -> io::Result<()> {
    let (mut message, mut data, mut responses) = (Vec::new(), AlignedShardBuffer::default(), Vec::new());
    loop {
        let header = match frame::receive(stream, &mut message) {
            Ok(Some(header)) => header,
            Ok(None) => return Ok(()),
            Err(e) if is_timeout(&e) => continue,
            // These errors are normal when the peer was killed.
            Err(e) if matches!(e.kind(), ErrorKind::UnexpectedEof | ErrorKind::ConnectionReset) => {
                return Ok(());
            }
            Err(e) => return Err(e),
        };
        frame::read_payload(stream, data.head(header.data), || ())?;
        if std::mem::take(&mut may_use_rdma) && transport_requests::negotiate(stream, &message)? {
            continue;
        }
        let answer = decode(&message).and_then(|request| answer(request, &mut data, header.data));
        let len = if let Ok((_, len)) = answer { len } else { 0 };
        let outcome: ShardOutcome =
            answer.map(|(answer, _)| answer).map_err(|e| (e.kind(), e.step().to_owned()));
        frame::append(&mut responses, &encode(&outcome).map_err(io::Error::other)?, len)?;
        let mut payload = data.head(len);
        if len <= BATCHED_READ_BYTES_MAX {
            responses.extend_from_slice(payload);
            payload = &mut [];
        }
        // Small responses to requests that arrived together are sent together.
        if !payload.is_empty() || responses.len() >= SMALL_BYTES_MAX || !stream.has_plaintext() {
            stream.send_in_place(&responses, payload, frame_deadline())?;
            responses.clear();
        }
    }
}

/// A buffer for shard data. It is reused, because zeroing a new buffer costs as much as filling it. It is
/// page-aligned, because some CPUs copy slowly to unaligned addresses.
#[derive(Default)]
pub(crate) struct AlignedShardBuffer(Vec<u8>);

impl AlignedShardBuffer {
    /// Returns a page-aligned slice of `len` bytes, which may still contain earlier data.
    fn head(&mut self, len: usize) -> &mut [u8] {
        if self.0.len() < len + BLOCK_BYTES {
            self.0 = vec![0; len + BLOCK_BYTES];
        }
        let page = self.0.as_ptr().align_offset(BLOCK_BYTES);
        &mut self.0[page..page + len]
    }
}

/// Executes one of the requests that mounts are allowed to make.
///
/// On entry, the first `len` bytes of `data` hold the request's payload. On return, `data` holds the
/// response's payload. Returns the response and the length of that payload.
fn handle_mount_request<S: ShardIo + ?Sized>(
    shard_io: &S,
    request: ShardRequest,
    data: &mut AlignedShardBuffer,
    len: usize,
) -> Result<(ShardResponse, usize)> {
    match request {
        ShardRequest::Put { shard, class, pin } => {
            shard_io.put(shard, (class, pin), data.head(len)).map(|()| (ShardResponse::Done, 0))
        }
        ShardRequest::Read { shard, at, len } => {
            let len = len as usize;
            if len > DATA_BYTES_MAX {
                return Err(Error::new(Kind::Invalid, "read: longer than a shard"));
            }
            shard_io.read(shard, at, data.head(len))?;
            Ok((ShardResponse::Data, len))
        }
        ShardRequest::Zeros(len) if len as usize > DATA_BYTES_MAX => {
            Err(Error::new(Kind::Invalid, "read: longer than a shard"))
        }
        ShardRequest::Zeros(len) => {
            data.head(len as usize).fill(0);
            Ok((ShardResponse::Data, len as usize))
        }
        ShardRequest::Checksums(name) => {
            let (header, checksums) = data.head(CHECKSUMS_BYTES).split_at_mut(HEADER_BYTES);
            shard_io.read(name, 0, header)?;
            let at = HEADER_BYTES as u64 + shard::decode_header(header)?.payload_len;
            shard_io.read(name, at, checksums)?;
            Ok((ShardResponse::Data, CHECKSUMS_BYTES))
        }
        ShardRequest::LeaderAddr => {
            let leader_addr = shard_io.leader_addr().ok_or_else(|| {
                Error::new(Kind::NotFound, "this node does not know the address of the leader")
            })?;
            Ok((ShardResponse::Text(leader_addr.to_string()), 0))
        }
        _ => Err(Error::new(Kind::NotPermitted, "only a node of this cluster may make this request")),
    }
}

/// Like `handle_mount_request`, but also executes the requests that only nodes may make.
fn handle_node_request<H: ShardStore>(
    store: &H,
    fence: &RemovalFence,
    request: ShardRequest,
    data: &mut AlignedShardBuffer,
    len: usize,
) -> Result<(ShardResponse, usize)> {
    let answer = match request {
        ShardRequest::Sync(shards) => ShardResponse::Shards(store.sync(&shards)?),
        ShardRequest::Free(_) => return Err(kos_types::version::too_old("the leader")),
        ShardRequest::Remove { epoch, how, shards } => {
            let remove = || match how {
                _ if shards.is_empty() => Ok(()),
                Removal::Free => store.free(&shards),
                Removal::SetAside => store.set_aside(&shards),
            };
            match epoch {
                Some(epoch) => store.check_leader(epoch).and_then(|()| fence.run(epoch, remove))?,
                None => remove()?,
            }
            ShardResponse::Done
        }
        ShardRequest::MoveToTier { stripes, .. } if stripes.len() > SHARDS_PER_MESSAGE_MAX => {
            return Err(Error::new(Kind::TooLarge, "move: too many stripes in one request"));
        }
        ShardRequest::MoveToTier { stripes, to } => {
            ShardResponse::TierBytes(store.move_to_tier(&stripes, to)?)
        }
        ShardRequest::Repair(task) => ShardResponse::Repaired(store.repair(task)?),
        ShardRequest::ListUnreadable => ShardResponse::Shards(store.list_unreadable()),
        ShardRequest::ListSetAside => ShardResponse::Text(store.list_set_aside().join("\n")),
        ShardRequest::List { after, max } => {
            ShardResponse::Shards(store.list(after, (max as usize).min(SHARDS_PER_MESSAGE_MAX))?)
        }
        ShardRequest::Digest(from) => ShardResponse::Digest(store.digest(from)?),
        ShardRequest::AnnounceStop(node) => {
            store.note_stop(node);
            ShardResponse::Done
        }
        ShardRequest::HasStopped(node) => ShardResponse::HasStopped(store.has_stopped(node)),
        ShardRequest::Status => ShardResponse::Status(store.status()?),
        ShardRequest::Traffic => ShardResponse::Traffic(store.traffic()),
        ShardRequest::OldestWriteAge => {
            ShardResponse::OldestWriteAge(store.oldest_write_age().as_millis().try_into().unwrap_or(u32::MAX))
        }
        ShardRequest::Describe(part) => ShardResponse::Text(store.describe(part)),
        ShardRequest::Hostname => ShardResponse::Text(local_hostname()),
        ShardRequest::DrainGpu { minor, drains } => {
            store.drain_gpu(minor, drains)?;
            ShardResponse::Done
        }
        ShardRequest::LegacyReplica { request: LegacyReplicaRequest::Status, .. } => {
            ShardResponse::LegacyReplica(store.legacy_replica()?)
        }
        ShardRequest::LegacyReplica { .. } | ShardRequest::Changes(_) => {
            return Err(Error::new(
                Kind::Unsupported,
                "this node replicates only with Raft; upgrade the leader",
            ));
        }
        ShardRequest::AnnounceLeader(leader_addr) => {
            store.set_leader_addr(leader_addr)?;
            ShardResponse::Done
        }
        ShardRequest::Replica(message) => {
            let (answer, payload) = store.handle_replica_message(&message, data.head(len))?;
            data.head(payload.len()).copy_from_slice(&payload);
            return Ok((ShardResponse::Replica(answer), payload.len()));
        }
        ShardRequest::ExchangePeers(remote) => ShardResponse::Peers(store.exchange_peers(&remote)?),
        ShardRequest::Backup(chunk) => {
            store.backup(chunk, data.head(len))?;
            ShardResponse::Done
        }
        ShardRequest::SealedCache(files) => ShardResponse::SealedCache(store.update_sealed_cache(files)?),
        ShardRequest::CacheChunk { seal, at, len } => {
            let len = len as usize;
            if len > DATA_BYTES_MAX {
                return Err(Error::new(Kind::Invalid, "read: longer than a piece"));
            }
            return Ok((ShardResponse::CacheChunk(store.read_cache_chunk(seal, at, data.head(len))?), len));
        }
        request => return handle_mount_request(store, request, data, len),
    };
    Ok((answer, 0))
}
