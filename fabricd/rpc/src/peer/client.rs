//! The client of the shard protocol. Each connection serves one caller at a time. Sending and receiving are
//! separate steps, so that one thread can query many nodes in parallel.

mod connecting;
mod responses;
mod transfers;

use std::fmt;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use kos_types::{Class, Error, Kind, NodeId, Pin, Result, Seal, StripeId, detection_time, lock, version};
use rustix::net::{RecvFlags, recv};

use super::fence::{ClusterTerm, RemovalEpochs};
use super::message::TierTraffic;
use super::message::{
    LegacyReplicaRequest, LegacyReplicaState, MOUNT_PROTOCOL, MachinePart, PROTOCOL, PeerAnnouncement,
    Removal, RemovalEpoch, RepairTask, SealedCacheAssignment, ShardName, ShardRequest, ShardResponse,
    ShardStatus, TierMove,
};
use crate::auth::certificate::ANY_NODE_ID;
use crate::auth::identity::Identity;
use crate::auth::tls::TlsConnector;
use crate::discovery::hosts::is_valid_hostname;
use crate::limits::{SHARDS_PER_MESSAGE_MAX, frame_deadline};
use crate::peer::stripe_range::{ShardDigest, StripeRange};
use crate::protocol::message::encode;
use crate::statedir::backups::BackupChunk;
use crate::transport::frame;
use crate::transport::tls_stream::TlsStream;

/// The maximum duration of the TLS handshake, even if the request's own timeout is longer.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);

/// A client for one storage node, with a pool of connections to it.
pub struct ShardClient {
    endpoint: Arc<ShardEndpoint>,
    addr: SocketAddr,
    connector: TlsConnector,
    epochs: RemovalEpochs,
}

/// The part of a client that its pending responses share, so that they can outlive the client.
#[derive(Debug)]
struct ShardEndpoint {
    node: NodeId,
    /// The open connections on which no request is in progress.
    idle: Mutex<Vec<IdleShardConnection>>,
    transport: connecting::TransportChoice,
}

/// An idle connection in the pool.
#[derive(Debug)]
struct IdleShardConnection {
    stream: TlsStream,
    /// The read and write timeout that is currently set on the socket.
    timeout: Duration,
    since: Instant,
}

impl fmt::Debug for ShardClient {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ShardClient")
            .field("node", &self.endpoint.node)
            .field("addr", &self.addr)
            .finish_non_exhaustive()
    }
}

/// A request that has been sent, and whose response has not been read yet.
#[derive(Debug)]
#[must_use = "the response must be read"]
pub struct PendingShardResponse {
    endpoint: Arc<ShardEndpoint>,
    stream: TlsStream,
    timeout: Duration,
    until: Instant,
}

/// A connection for reading sealed (immutable) files from a node's cache. Several chunks can be requested at
/// once, and arrive in request order.
#[derive(Debug)]
pub struct CacheChunkStream<'a> {
    client: &'a ShardClient,
    stream: TlsStream,
}

impl ShardClient {
    /// Creates a client for the storage node at the given address. The server there must present a
    /// certificate with the given node ID.
    ///
    /// # Errors
    /// `Invalid` if `identity` cannot be used for TLS.
    pub fn new(node: NodeId, addr: SocketAddr, identity: &Identity) -> Result<Self> {
        Self::with_protocol(PROTOCOL, node, addr, identity)
    }

    /// Creates a client for the storage node at the given address, without checking the node's ID. The node
    /// must still belong to this cluster.
    ///
    /// # Errors
    /// `Invalid` if `identity` cannot be used for TLS.
    pub fn any_node(addr: SocketAddr, identity: &Identity) -> Result<Self> {
        Self::with_protocol(PROTOCOL, ANY_NODE_ID, addr, identity)
    }

    /// Creates a client for use by a mount. Such a client can only write shards, read shards and ask for the
    /// leader's address.
    ///
    /// # Errors
    /// `Invalid` if `identity` cannot be used for TLS.
    pub(crate) fn for_mount(node: NodeId, addr: SocketAddr, identity: &Identity) -> Result<Self> {
        Self::with_protocol(MOUNT_PROTOCOL, node, addr, identity)
    }

    fn with_protocol(protocol: &[u8], node: NodeId, addr: SocketAddr, identity: &Identity) -> Result<Self> {
        Ok(Self {
            endpoint: Arc::new(ShardEndpoint { node, idle: Mutex::default(), transport: Default::default() }),
            addr,
            connector: TlsConnector::new(identity, protocol, node)?,
            epochs: RemovalEpochs::new(None),
        })
    }

    /// Configures this client for use by the leader. The argument is the leader's cluster ID and term. The
    /// client then adds a fencing token to each request that removes shards. The storage node uses the token
    /// to reject outdated requests.
    #[must_use]
    pub fn with_leader(self, leadership: Option<ClusterTerm>) -> Self {
        Self { epochs: RemovalEpochs::new(leadership), ..self }
    }

    #[must_use]
    pub fn node(&self) -> NodeId {
        self.endpoint.node
    }

    #[must_use]
    pub const fn addr(&self) -> SocketAddr {
        self.addr
    }

    /// Returns an idle connection that the peer has not closed, or opens a new connection.
    fn stream(&self, timeout: Duration) -> Result<TlsStream> {
        let connection = match self.idle_stream() {
            Some(idle) => idle,
            None => {
                let limit = timeout.min(detection_time(HANDSHAKE_TIMEOUT));
                (self.connect(limit)?, limit)
            }
        };
        self.with_timeout(connection, timeout)
    }

    /// Takes an open connection from the pool. Also returns its current timeout.
    fn idle_stream(&self) -> Option<(TlsStream, Duration)> {
        loop {
            let IdleShardConnection { stream, timeout, .. } = lock(&self.endpoint.idle).pop()?;
            let peeked = recv(stream.socket(), &mut [0_u8; 1], RecvFlags::PEEK | RecvFlags::DONTWAIT);
            if peeked.is_err_and(|e| e == rustix::io::Errno::AGAIN)
                && stream.uses_rdma() == self.endpoint.transport.wants_rdma()
            {
                return Some((stream, timeout));
            }
        }
    }

    fn with_timeout(&self, (stream, before): (TlsStream, Duration), timeout: Duration) -> Result<TlsStream> {
        if before != timeout {
            let socket = stream.socket();
            let set = socket.set_read_timeout(Some(timeout));
            let set = set.and_then(|()| socket.set_write_timeout(Some(timeout)));
            set.map_err(|e| self.endpoint.transport_error("send", &e))?;
        }
        Ok(stream)
    }

    /// Sends a request with the payload `data`. The timeout for the response starts now.
    fn send_request(
        &self,
        request: &ShardRequest,
        data: &[&[u8]],
        timeout: Duration,
    ) -> Result<PendingShardResponse> {
        let (message, timeout) = (encode(request)?, detection_time(timeout));
        let until = Instant::now() + timeout;
        let stream = self.stream(timeout)?;
        frame::send_parts(&stream, &message, data).map_err(|e| self.endpoint.transport_error("send", &e))?;
        Ok(PendingShardResponse { endpoint: Arc::clone(&self.endpoint), stream, timeout, until })
    }

    /// Sends a shard for the node to store. `parts` holds the shard's bytes in at most three buffers.
    ///
    /// # Errors
    /// `TimedOut` if the request cannot be sent.
    pub fn put(
        &self,
        shard: ShardName,
        (class, pin): (Class, Pin),
        parts: &[&[u8]],
        timeout: Duration,
    ) -> Result<PendingShardResponse> {
        self.send_request(&ShardRequest::Put { shard, class, pin }, parts, timeout)
    }

    /// Asks the node to make shards durable. The response lists the shards that it does not have.
    ///
    /// # Errors
    /// `TimedOut` if the request cannot be sent.
    pub fn sync(&self, shards: Vec<ShardName>, timeout: Duration) -> Result<PendingShardResponse> {
        self.send_request(&ShardRequest::Sync(shards), &[], timeout)
    }

    /// Requests `len` bytes of a shard. `timeout` limits how long the node may stay silent, not the duration
    /// of the whole transfer. A healthy transfer can be slow, because many reads share the network.
    ///
    /// # Errors
    /// `TimedOut` if the request cannot be sent.
    pub fn read(
        &self,
        shard: ShardName,
        at: u64,
        len: usize,
        timeout: Duration,
    ) -> Result<PendingShardResponse> {
        let len = u32::try_from(len).map_err(|_| Error::new(Kind::Invalid, "read: longer than a shard"))?;
        let pending = self.send_request(&ShardRequest::Read { shard, at, len }, &[], timeout)?;
        Ok(PendingShardResponse { until: frame_deadline(), ..pending })
    }

    /// Deletes shards from the node, using several requests if necessary.
    ///
    /// # Errors
    /// `TimedOut` if the outcome is unknown; `Io` if the deletion fails; `Stale` if this leader is
    /// superseded.
    pub fn free(&self, shards: &[ShardName], timeout: Duration) -> Result<()> {
        shards.chunks(SHARDS_PER_MESSAGE_MAX).try_for_each(|shards| self.send_free(shards, timeout))
    }

    /// Takes shards out of use, but has the node retain their data for `kos rescue`.
    ///
    /// # Errors
    /// `TimedOut`, or the error that the node returns.
    pub fn set_aside(&self, shards: &[ShardName], timeout: Duration) -> Result<()> {
        self.epochs.send(|epoch| self.remove(epoch, Removal::SetAside, shards, timeout))
    }

    /// Ensures that no earlier request to remove shards can still take effect. If such a request may be in
    /// transit, sends an empty removal request with a newer fencing token. The node then rejects all older
    /// tokens.
    ///
    /// # Errors
    /// As [`Self::free`].
    pub fn fence(&self, timeout: Duration) -> Result<()> {
        if self.epochs.needs_fence() { self.send_free(&[], timeout) } else { Ok(()) }
    }

    fn send_free(&self, shards: &[ShardName], timeout: Duration) -> Result<()> {
        self.epochs.send(|epoch| self.remove(epoch, Removal::Free, shards, timeout))
    }

    fn remove(
        &self,
        epoch: Option<RemovalEpoch>,
        how: Removal,
        shards: &[ShardName],
        timeout: Duration,
    ) -> Result<()> {
        self.send_request(&ShardRequest::Remove { epoch, how, shards: shards.to_vec() }, &[], timeout)?.done()
    }

    /// Asks the node to move its shards of `stripes` to the given tier, if any, and to report where they are.
    ///
    /// # Errors
    /// `TimedOut` if the request cannot be sent.
    pub fn move_to_tier(
        &self,
        stripes: Vec<StripeId>,
        to: Option<TierMove>,
        timeout: Duration,
    ) -> Result<PendingShardResponse> {
        self.send_request(&ShardRequest::MoveToTier { stripes, to }, &[], timeout)
    }

    /// Asks the node to verify or rebuild a shard. Read the result with [`PendingShardResponse::repaired`].
    ///
    /// # Errors
    /// `TimedOut` if the node is unreachable.
    pub fn repair(&self, task: RepairTask, timeout: Duration) -> Result<PendingShardResponse> {
        self.send_request(&ShardRequest::Repair(task), &[], timeout)
    }

    /// Lists the unreadable shards on disks that the node is draining.
    ///
    /// # Errors
    /// `TimedOut`.
    pub fn list_unreadable(&self, timeout: Duration) -> Result<Vec<ShardName>> {
        self.send_request(&ShardRequest::ListUnreadable, &[], timeout)?.shards()
    }

    /// Describes the removed shards that the node still keeps for `kos rescue`. The text has one line for
    /// each directory of such shards.
    ///
    /// # Errors
    /// `TimedOut`.
    pub fn list_set_aside(&self, timeout: Duration) -> Result<String> {
        match self.send_request(&ShardRequest::ListSetAside, &[], timeout)?.response(&mut [])? {
            ShardResponse::Text(text) => Ok(text),
            other => Err(unexpected(&other)),
        }
    }

    /// Lists one page of the node's shards, in sorted order. The `after` argument is the last shard of the
    /// previous page, and `max` limits the page size.
    ///
    /// # Errors
    /// `TimedOut`, `Io`.
    pub fn list(&self, after: Option<ShardName>, max: usize, timeout: Duration) -> Result<Vec<ShardName>> {
        // The limit is far below `u32::MAX`, so the cast is safe.
        let max = max.min(SHARDS_PER_MESSAGE_MAX) as u32;
        self.send_request(&ShardRequest::List { after, max }, &[], timeout)?.shards()
    }

    /// Finds the first range from `from` on in which the node has shards, and returns their digest.
    ///
    /// # Errors
    /// `TimedOut`, `Io`.
    pub fn digest(&self, from: StripeRange, timeout: Duration) -> Result<Option<(StripeRange, ShardDigest)>> {
        match self.send_request(&ShardRequest::Digest(from), &[], timeout)?.response(&mut [])? {
            ShardResponse::Digest(found) => Ok(found),
            other => Err(unexpected(&other)),
        }
    }

    /// Tells the node that the node `own` is stopping cleanly.
    ///
    /// # Errors
    /// `TimedOut`.
    pub fn announce_stop(&self, own: NodeId, timeout: Duration) -> Result<()> {
        self.send_request(&ShardRequest::AnnounceStop(own), &[], timeout)?.done()
    }

    /// Asks the node whether the node `other` has announced a stop, and has not started since.
    ///
    /// # Errors
    /// `TimedOut`.
    pub fn has_stopped(&self, other: NodeId, timeout: Duration) -> Result<bool> {
        match self.send_request(&ShardRequest::HasStopped(other), &[], timeout)?.response(&mut [])? {
            ShardResponse::HasStopped(has_stopped) => Ok(has_stopped),
            other => Err(unexpected(&other)),
        }
    }

    /// Returns the node's capacity and health.
    ///
    /// # Errors
    /// `TimedOut`, `Io`.
    pub fn status(&self, timeout: Duration) -> Result<ShardStatus> {
        match self.send_request(&ShardRequest::Status, &[], timeout)?.response(&mut [])? {
            ShardResponse::Status(status) => Ok(status),
            other => Err(unexpected(&other)),
        }
    }

    /// Returns how long the node's oldest unfinished shard write has been running.
    ///
    /// # Errors
    /// `TimedOut`, `Io`.
    pub fn oldest_write_age(&self, timeout: Duration) -> Result<Duration> {
        match self.send_request(&ShardRequest::OldestWriteAge, &[], timeout)?.response(&mut [])? {
            ShardResponse::OldestWriteAge(millis) => Ok(Duration::from_millis(millis.into())),
            other => Err(unexpected(&other)),
        }
    }

    /// Returns the node's counters of reads and spills.
    ///
    /// # Errors
    /// `TimedOut`, `Io`.
    pub fn traffic(&self, timeout: Duration) -> Result<TierTraffic> {
        match self.send_request(&ShardRequest::Traffic, &[], timeout)?.response(&mut [])? {
            ShardResponse::Traffic(traffic) => Ok(traffic),
            other => Err(unexpected(&other)),
        }
    }

    /// Returns the node's kosfs version and commit.
    ///
    /// # Errors
    /// `TimedOut`, `Io`; `Unsupported` if the node's release is too old to run beside this one.
    pub fn version(&self, timeout: Duration) -> Result<String> {
        match self.describe(MachinePart::Version, timeout) {
            Ok(text) => version::check(self.node().name(), &text).map(|()| text),
            // The node is too old to know the request.
            Err(e) if e.kind() == Kind::Invalid => Err(version::too_old(self.node().name())),
            Err(e) => Err(e),
        }
    }

    /// Returns a human-readable description of one part of the node's hardware.
    ///
    /// # Errors
    /// `TimedOut`, `Io`.
    pub fn describe(&self, part: MachinePart, timeout: Duration) -> Result<String> {
        match self.send_request(&ShardRequest::Describe(part), &[], timeout)?.response(&mut [])? {
            ShardResponse::Text(text) => Ok(text),
            other => Err(unexpected(&other)),
        }
    }

    /// Returns the host name of the node's machine.
    ///
    /// # Errors
    /// `TimedOut`, `Io`.
    pub fn hostname(&self, timeout: Duration) -> Result<String> {
        match self.send_request(&ShardRequest::Hostname, &[], timeout)?.response(&mut [])? {
            ShardResponse::Text(name) if is_valid_hostname(&name) => Ok(name),
            other => Err(unexpected(&other)),
        }
    }

    /// Stops or resumes the caching of files in one GPU's memory. The GPU is identified by its minor device
    /// number. If `drains` is true, the node evicts the files and stops caching there.
    ///
    /// # Errors
    /// `TimedOut`, `Io`, or the error that the node returns.
    pub fn drain_gpu(&self, minor: u32, drains: bool, timeout: Duration) -> Result<()> {
        self.send_request(&ShardRequest::DrainGpu { minor, drains }, &[], timeout)?.done()
    }

    /// Tells the node that this machine is the leader and listens on `port`.
    ///
    /// # Errors
    /// `TimedOut`, or the error that the node returns.
    pub fn announce_leader(&self, port: u16, timeout: Duration) -> Result<()> {
        let stream = self.stream(timeout)?;
        let own =
            stream.socket().local_addr().map_err(|e| self.endpoint.transport_error("own address", &e))?;
        self.send_request(&ShardRequest::AnnounceLeader((own.ip(), port).into()), &[], timeout)?.done()
    }

    /// Asks the node for the leader's address.
    pub(crate) fn leader_addr(&self, timeout: Duration) -> Option<SocketAddr> {
        match self.send_request(&ShardRequest::LeaderAddr, &[], timeout).ok()?.response(&mut []) {
            Ok(ShardResponse::Text(addr)) => addr.parse().ok(),
            _ => None,
        }
    }

    /// Asks for the state of the node's legacy metadata replica, which uses the replication protocol that
    /// preceded Raft.
    ///
    /// # Errors
    /// `NotFound` if the node has no such replica; `Unsupported` if the node already uses Raft; `TimedOut`.
    pub fn legacy_replica(&self, timeout: Duration) -> Result<LegacyReplicaState> {
        let request = ShardRequest::LegacyReplica { term: 0, request: LegacyReplicaRequest::Status };
        match self.send_request(&request, &[], timeout)?.response(&mut [])? {
            ShardResponse::LegacyReplica(state) => Ok(state),
            other => Err(unexpected(&other)),
        }
    }

    /// Sends an opaque replication message and payload to the node's metadata replica. Returns the response
    /// and its payload.
    ///
    /// # Errors
    /// `TimedOut`, or the error that the replica returns.
    pub fn call_replica(&self, message: &[u8], data: &[u8], timeout: Duration) -> Result<(Vec<u8>, Vec<u8>)> {
        self.send_request(&ShardRequest::Replica(message.to_vec()), &[data], timeout)?.replica_response()
    }

    /// Sends a replication message on an idle connection. Returns `None` if there is none, or if sending fails.
    pub fn try_send_to_replica(
        &self,
        message: &[u8],
        data: &[u8],
        timeout: Duration,
    ) -> Option<PendingShardResponse> {
        let timeout = detection_time(timeout);
        let stream = self.with_timeout(self.idle_stream()?, timeout).ok()?;
        frame::send_parts(&stream, &encode(&ShardRequest::Replica(message.to_vec())).ok()?, &[data]).ok()?;
        Some(PendingShardResponse {
            endpoint: Arc::clone(&self.endpoint),
            stream,
            timeout,
            until: Instant::now() + timeout,
        })
    }

    /// Exchanges announcements with the node, and returns the node's announcement. An announcement lists the
    /// machine addresses that its sender knows. It also lists the current and earlier IDs of the sender's
    /// cluster.
    ///
    /// # Errors
    /// `TimedOut`; `Unsupported` if the node has no metadata replica.
    pub fn exchange_peers(&self, local: PeerAnnouncement, timeout: Duration) -> Result<PeerAnnouncement> {
        match self.send_request(&ShardRequest::ExchangePeers(local), &[], timeout)?.response(&mut [])? {
            ShardResponse::Peers(remote) => Ok(remote),
            other => Err(unexpected(&other)),
        }
    }

    /// Sends the list of sealed files that the node should cache, or `None` if the list is unchanged. The
    /// response is the cache's status.
    ///
    /// # Errors
    /// `TimedOut` if the request cannot be sent.
    pub fn update_sealed_cache(
        &self,
        files: Option<Vec<SealedCacheAssignment>>,
        timeout: Duration,
    ) -> Result<PendingShardResponse> {
        self.send_request(&ShardRequest::SealedCache(files), &[], timeout)
    }

    /// Opens a connection for pipelined reads from the node's sealed cache. `timeout` is the socket timeout.
    ///
    /// # Errors
    /// `TimedOut` if the node is unreachable.
    pub fn cache_chunks(&self, timeout: Duration) -> Result<CacheChunkStream<'_>> {
        Ok(CacheChunkStream { client: self, stream: self.stream(timeout)? })
    }

    /// Sends the next chunk of a metadata backup for the node to store.
    ///
    /// # Errors
    /// `TimedOut`; `Exists` if the node already has the backup; or the error that the node returns.
    pub fn backup(&self, chunk: BackupChunk, bytes: &[u8], timeout: Duration) -> Result<()> {
        self.send_request(&ShardRequest::Backup(chunk), &[bytes], timeout)?.done()
    }

    /// Closes all connections. Requests in progress fail immediately with `TimedOut`, even if they are still
    /// connecting or sending. Later requests open new connections.
    pub fn close_connections(&self) {
        self.connector.dialer.abort_all();
        lock(&self.endpoint.idle).clear();
    }
}

fn unexpected(response: &ShardResponse) -> Error {
    Error::new(Kind::Io, format!("shards: unexpected answer {response:?}"))
}

impl CacheChunkStream<'_> {
    /// Requests `len` bytes at offset `at` of a cached sealed file.
    ///
    /// # Errors
    /// `TimedOut` if the request cannot be sent.
    pub fn send_request(&self, seal: Seal, at: u64, len: usize) -> Result<()> {
        let len = u32::try_from(len).map_err(|_| Error::new(Kind::Invalid, "read: longer than a piece"))?;
        let message = encode(&ShardRequest::CacheChunk { seal, at, len })?;
        frame::send_parts(&self.stream, &message, &[])
            .map_err(|e| self.client.endpoint.transport_error("send", &e))
    }

    /// Reads the next chunk into `out`, which must have the requested length. Returns the node's checksum of
    /// the chunk.
    ///
    /// # Errors
    /// `TimedOut`, or the error that the node returns.
    pub fn receive(&self, out: &mut [u8]) -> Result<u32> {
        match self.client.endpoint.receive(&self.stream, frame_deadline(), |_| out)? {
            Ok(ShardResponse::CacheChunk(sum)) => Ok(sum),
            Ok(other) => Err(unexpected(&other)),
            Err(refused) => Err(self.client.endpoint.remote_error(refused)),
        }
    }
}
