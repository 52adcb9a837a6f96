//! The client of the shard protocol. Each connection carries one request at a time. Sending and receiving are
//! separate steps, so that one thread can query many nodes in parallel.

use std::fmt;
use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use kos_types::{Class, Error, Kind, NodeId, Pin, Result, Seal, detection_time, lock};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::net::{RecvFlags, recv};

use super::fence::{Epochs, Leadership};
use super::message::{
    Here, MOUNT_PROTOCOL, MachinePart, NearFile, NearStatus, PROTOCOL, Removal, RemovalEpoch, ShardAnswer,
    ShardName, ShardOutcome, ShardRequest, ShardStatus, TablesRequest, TablesState,
};
use crate::backups::BackupPiece;
use crate::frame::{self, is_late};
use crate::hosts::is_host;
use crate::limits::{FRAME_DEADLINE, SHARD_CONNECTIONS_IDLE, SHARDS_NAMED_MAX};
use crate::message::{decode, encode};
use crate::tls::{ANYBODY, Caller, Identity};
use crate::tls_stream::TlsStream;

/// The TCP connect timeout. It allows for one lost packet.
const CONNECT_LIMIT: Duration = Duration::from_secs(2);
/// The maximum duration of the TLS handshake, even if the request's own timeout is longer.
const GREETING_LIMIT: Duration = Duration::from_secs(5);

/// A client for one storage node, with a pool of connections to it.
pub struct ShardClient {
    node: NodeId,
    addr: SocketAddr,
    caller: Caller,
    idle: Mutex<Vec<Idle>>,
    epochs: Epochs,
}

/// An idle connection in the pool.
struct Idle {
    stream: TlsStream,
    /// The read and write timeout that is currently set on the socket.
    patience: Duration,
    since: Instant,
}

impl fmt::Debug for ShardClient {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ShardClient")
            .field("node", &self.node)
            .field("addr", &self.addr)
            .finish_non_exhaustive()
    }
}

/// A request that has been sent, and whose response has not been read yet.
#[derive(Debug)]
#[must_use = "the response must be read"]
pub struct Asked<'a> {
    client: &'a ShardClient,
    stream: TlsStream,
    patience: Duration,
    until: Instant,
}

/// A connection for pipelined reads from a node's sealed cache. Several chunks can be requested at once, and
/// arrive in request order.
#[derive(Debug)]
pub struct Pieces<'a> {
    client: &'a ShardClient,
    stream: TlsStream,
}

impl ShardClient {
    /// Creates a client for the node at `addr`, whose certificate must match `node`.
    ///
    /// # Errors
    /// `Invalid` if `identity` cannot be used for TLS.
    pub fn new(node: NodeId, addr: SocketAddr, identity: &Identity) -> Result<Self> {
        Self::speaking(PROTOCOL, node, addr, identity)
    }

    /// Creates a client that accepts any node of the cluster at `addr`.
    ///
    /// # Errors
    /// `Invalid` if `identity` cannot be used for TLS.
    pub fn anybody(addr: SocketAddr, identity: &Identity) -> Result<Self> {
        Self::speaking(PROTOCOL, ANYBODY, addr, identity)
    }

    /// Creates a client that uses the restricted protocol for mounts, which can only write shards, read
    /// shards and ask for the leader.
    ///
    /// # Errors
    /// `Invalid` if `identity` cannot be used for TLS.
    pub(crate) fn for_mount(node: NodeId, addr: SocketAddr, identity: &Identity) -> Result<Self> {
        Self::speaking(MOUNT_PROTOCOL, node, addr, identity)
    }

    fn speaking(protocol: &[u8], node: NodeId, addr: SocketAddr, identity: &Identity) -> Result<Self> {
        Ok(Self {
            node,
            addr,
            caller: Caller::new(identity, protocol, node)?,
            idle: Mutex::default(),
            epochs: Epochs::new(None),
        })
    }

    /// Sets the sending leader's cluster and term, so that requests to remove shards carry a fencing token.
    #[must_use]
    pub fn of_leader(self, leadership: Option<Leadership>) -> Self {
        Self { epochs: Epochs::new(leadership), ..self }
    }

    #[must_use]
    pub const fn node(&self) -> NodeId {
        self.node
    }

    #[must_use]
    pub const fn addr(&self) -> SocketAddr {
        self.addr
    }

    /// Converts a transport error to `TimedOut`, because an unreachable node may still have its shards.
    fn lost(&self, step: &str, e: &io::Error) -> Error {
        Error::new(Kind::TimedOut, format!("node {}: {step}: {e}", self.node.0))
    }

    /// Converts an error response from the node, adding the node's ID to the message.
    fn refused(&self, (kind, step): (Kind, String)) -> Error {
        Error::new(kind, format!("node {}: {step}", self.node.0))
    }

    /// Reads a response. `room` receives the payload's length and returns the buffer for it. After an error,
    /// the connection must not be reused.
    fn hear<'o>(
        &self,
        stream: &TlsStream,
        until: Instant,
        room: impl FnOnce(usize) -> &'o mut [u8],
    ) -> Result<ShardOutcome> {
        let mut message = Vec::new();
        let header = frame::receive(stream, &mut message)
            .and_then(|header| header.ok_or_else(|| ErrorKind::UnexpectedEof.into()))
            .map_err(|e| if is_late(&e) { self.lost("no answer", &e) } else { self.lost("answer", &e) })?;
        let outcome: ShardOutcome = decode(&message)?;
        let has_bytes =
            matches!(outcome, Ok(ShardAnswer::Data | ShardAnswer::Piece(_) | ShardAnswer::Member(_)));
        let out = if has_bytes { room(header.data) } else { &mut [] };
        if header.data != out.len() {
            return Err(Error::new(Kind::Io, "shards: the response has the wrong length"));
        }
        if header.data > 0 {
            frame::fill(stream, out, until).map_err(|e| self.lost("answer", &e))?;
        }
        Ok(outcome)
    }

    /// Returns an idle connection that the peer has not closed, or opens a new connection.
    fn stream(&self, patience: Duration) -> Result<TlsStream> {
        let (stream, before) = loop {
            let idle = lock(&self.idle).pop();
            let Some(Idle { stream, patience: before, .. }) = idle else {
                let limit = patience.min(detection_time(GREETING_LIMIT));
                let called = self.caller.call(self.addr, limit.min(detection_time(CONNECT_LIMIT)), limit);
                break (called.map_err(|e| self.lost("connect", &e))?, limit);
            };
            let looked = recv(stream.socket(), &mut [0_u8; 1], RecvFlags::PEEK | RecvFlags::DONTWAIT);
            if looked.is_err_and(|e| e == rustix::io::Errno::AGAIN) {
                break (stream, before);
            }
        };
        if before != patience {
            let socket = stream.socket();
            let set = socket.set_read_timeout(Some(patience));
            let set = set.and_then(|()| socket.set_write_timeout(Some(patience)));
            set.map_err(|e| self.lost("send", &e))?;
        }
        Ok(stream)
    }

    /// Sends a request with the payload `data`. The timeout for the response starts now.
    fn ask(&self, request: &ShardRequest, data: &[&[u8]], patience: Duration) -> Result<Asked<'_>> {
        let (message, patience) = (encode(request)?, detection_time(patience));
        let until = Instant::now() + patience;
        let stream = self.stream(patience)?;
        frame::send_parts(&stream, &message, data).map_err(|e| self.lost("send", &e))?;
        Ok(Asked { client: self, stream, patience, until })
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
        patience: Duration,
    ) -> Result<Asked<'_>> {
        self.ask(&ShardRequest::Put { shard, class, pin }, parts, patience)
    }

    /// Asks the node to make shards durable. The response lists the shards that it does not have.
    ///
    /// # Errors
    /// `TimedOut` if the request cannot be sent.
    pub fn sync(&self, shards: Vec<ShardName>, patience: Duration) -> Result<Asked<'_>> {
        self.ask(&ShardRequest::Sync(shards), &[], patience)
    }

    /// Requests `len` bytes of a shard. `patience` limits only how long the node may send nothing. The whole
    /// transfer may take longer, because many reads share the network.
    ///
    /// # Errors
    /// `TimedOut` if the request cannot be sent.
    pub fn read(&self, shard: ShardName, at: u64, len: usize, patience: Duration) -> Result<Asked<'_>> {
        let len = u32::try_from(len).map_err(|_| Error::new(Kind::Invalid, "read: longer than a shard"))?;
        let asked = self.ask(&ShardRequest::Read { shard, at, len }, &[], patience)?;
        Ok(Asked { until: Instant::now() + FRAME_DEADLINE, ..asked })
    }

    /// Requests a shard's header and checksum table, which total [`super::server::SUMS_BYTES`].
    ///
    /// # Errors
    /// `TimedOut` if the request cannot be sent.
    pub(crate) fn sums(&self, shard: ShardName, patience: Duration) -> Result<Asked<'_>> {
        self.ask(&ShardRequest::Sums(shard), &[], patience)
    }

    /// Deletes shards from the node, using several requests if necessary.
    ///
    /// # Errors
    /// `TimedOut` if the outcome is unknown; `Io` if the deletion fails; `Stale` if this leader is
    /// superseded.
    pub fn free(&self, shards: &[ShardName], patience: Duration) -> Result<()> {
        shards.chunks(SHARDS_NAMED_MAX).try_for_each(|shards| self.send_free(shards, patience))
    }

    /// Takes shards out of use, but has the node retain their data for `kos rescue`.
    ///
    /// # Errors
    /// `TimedOut`, or the error that the node returns.
    pub fn set_aside(&self, shards: &[ShardName], patience: Duration) -> Result<()> {
        self.epochs.send(|epoch| self.remove(epoch, Removal::SetAside, shards, patience))
    }

    /// Makes sure that no delayed request removes a shard from the node after this call.
    ///
    /// # Errors
    /// As [`Self::free`].
    pub fn fence(&self, patience: Duration) -> Result<()> {
        if self.epochs.needs_fence() { self.send_free(&[], patience) } else { Ok(()) }
    }

    fn send_free(&self, shards: &[ShardName], patience: Duration) -> Result<()> {
        self.epochs.send(|epoch| match self.remove(epoch, Removal::Free, shards, patience) {
            // Release 0.1.0 rejects `Remove` requests, so fall back to the unfenced `Free`.
            Err(e) if e.kind() == Kind::Invalid => {
                self.ask(&ShardRequest::Free(shards.to_vec()), &[], patience)?.done()
            }
            removed => removed,
        })
    }

    fn remove(
        &self,
        epoch: Option<RemovalEpoch>,
        how: Removal,
        shards: &[ShardName],
        patience: Duration,
    ) -> Result<()> {
        self.ask(&ShardRequest::Remove { epoch, how, shards: shards.to_vec() }, &[], patience)?.done()
    }

    /// Lists the unreadable shards on disks that the node is draining.
    ///
    /// # Errors
    /// `TimedOut`; `Invalid` from release 0.1.0.
    pub fn list_unreadable(&self, patience: Duration) -> Result<Vec<ShardName>> {
        self.ask(&ShardRequest::ListUnreadable, &[], patience)?.shards()
    }

    /// Describes the shards that the node retains for `kos rescue`, with one line for each directory.
    ///
    /// # Errors
    /// `TimedOut`; `Invalid` from release 0.1.0.
    pub fn list_set_aside(&self, patience: Duration) -> Result<String> {
        match self.ask(&ShardRequest::ListSetAside, &[], patience)?.answer(&mut [])? {
            ShardAnswer::Text(text) => Ok(text),
            other => Err(unexpected(&other)),
        }
    }

    /// Lists up to `max` of the node's shards in sorted order, starting after the shard `after`.
    ///
    /// # Errors
    /// `TimedOut`, `Io`.
    pub fn list(&self, after: Option<ShardName>, max: usize, patience: Duration) -> Result<Vec<ShardName>> {
        // The limit is far below `u32::MAX`, so the cast is safe.
        let max = max.min(SHARDS_NAMED_MAX) as u32;
        self.ask(&ShardRequest::List { after, max }, &[], patience)?.shards()
    }

    /// Returns the node's capacity and health.
    ///
    /// # Errors
    /// `TimedOut`, `Io`.
    pub fn status(&self, patience: Duration) -> Result<ShardStatus> {
        match self.ask(&ShardRequest::Status, &[], patience)?.answer(&mut [])? {
            ShardAnswer::Status(status) => Ok(status),
            other => Err(unexpected(&other)),
        }
    }

    /// Returns how long the node's oldest unfinished shard write has been running.
    ///
    /// # Errors
    /// `TimedOut`, `Io`, or a rejection from an older version.
    pub fn owed(&self, patience: Duration) -> Result<Duration> {
        match self.ask(&ShardRequest::Owed, &[], patience)?.answer(&mut [])? {
            ShardAnswer::Owed(millis) => Ok(Duration::from_millis(millis.into())),
            other => Err(unexpected(&other)),
        }
    }

    /// Returns a human-readable description of one part of the node's hardware.
    ///
    /// # Errors
    /// `TimedOut`, `Io`.
    pub fn describe(&self, part: MachinePart, patience: Duration) -> Result<String> {
        match self.ask(&ShardRequest::Describe(part), &[], patience)?.answer(&mut [])? {
            ShardAnswer::Text(text) => Ok(text),
            other => Err(unexpected(&other)),
        }
    }

    /// Returns the host name of the node's machine.
    ///
    /// # Errors
    /// `TimedOut`, `Io`, or a rejection from an older version.
    pub fn host(&self, patience: Duration) -> Result<String> {
        match self.ask(&ShardRequest::Host, &[], patience)?.answer(&mut [])? {
            ShardAnswer::Text(name) if is_host(&name) => Ok(name),
            other => Err(unexpected(&other)),
        }
    }

    /// Drains the GPU with this minor device number, or puts it back into use if `drains` is false.
    ///
    /// # Errors
    /// `TimedOut`, `Io`, or the error that the node returns.
    pub fn drain_gpu(&self, minor: u32, drains: bool, patience: Duration) -> Result<()> {
        self.ask(&ShardRequest::DrainGpu { minor, drains }, &[], patience)?.done()
    }

    /// Tells the node that this machine is the leader and listens on `port`.
    ///
    /// # Errors
    /// `TimedOut`, or the error that the node returns.
    pub fn lead(&self, port: u16, patience: Duration) -> Result<()> {
        let stream = self.stream(patience)?;
        let own = stream.socket().local_addr().map_err(|e| self.lost("own address", &e))?;
        self.ask(&ShardRequest::Follow((own.ip(), port).into()), &[], patience)?.done()
    }

    /// Asks the node for the leader's address.
    pub(crate) fn first(&self, patience: Duration) -> Option<SocketAddr> {
        match self.ask(&ShardRequest::First, &[], patience).ok()?.answer(&mut []) {
            Ok(ShardAnswer::Text(addr)) => addr.parse().ok(),
            _ => None,
        }
    }

    /// Asks how far the node's pre-Raft metadata replica has come.
    ///
    /// # Errors
    /// `NotFound` if the node has no such replica; `Unsupported` if it is a Raft member; `TimedOut`.
    pub fn legacy_replica(&self, timeout: Duration) -> Result<TablesState> {
        let request = ShardRequest::Tables { life: 0, request: TablesRequest::Look };
        match self.ask(&request, &[], timeout)?.answer(&mut [])? {
            ShardAnswer::Tables(state) => Ok(state),
            other => Err(unexpected(&other)),
        }
    }

    /// Sends an opaque replication message and payload to the node's metadata replica. Returns the response
    /// and its payload.
    ///
    /// # Errors
    /// `TimedOut`, or the error that the replica returns.
    pub fn member(&self, message: &[u8], data: &[u8], patience: Duration) -> Result<(Vec<u8>, Vec<u8>)> {
        let mut with = Vec::new();
        let asked = self.ask(&ShardRequest::Member(message.to_vec()), &[data], patience)?;
        let room = &mut with;
        let answer = asked.answer_in(move |len| {
            room.resize(len, 0);
            room
        });
        match answer? {
            ShardAnswer::Member(answer) => Ok((answer, with)),
            other => Err(unexpected(&other)),
        }
    }

    /// Exchanges cluster IDs and known machine addresses with the node.
    ///
    /// # Errors
    /// `TimedOut`; `Unsupported` if the node has no metadata replica.
    pub fn meet(&self, here: Here, patience: Duration) -> Result<Here> {
        match self.ask(&ShardRequest::Meet(here), &[], patience)?.answer(&mut [])? {
            ShardAnswer::Met(there) => Ok(there),
            other => Err(unexpected(&other)),
        }
    }

    /// Sends the list of sealed files that the node should cache, or `None` if the list is unchanged. The
    /// response is the cache's status.
    ///
    /// # Errors
    /// `TimedOut` if the request cannot be sent.
    pub fn near(&self, files: Option<Vec<NearFile>>, patience: Duration) -> Result<Asked<'_>> {
        self.ask(&ShardRequest::Near(files), &[], patience)
    }

    /// Opens a connection for pipelined reads from the node's sealed cache. `patience` is the socket timeout.
    ///
    /// # Errors
    /// `TimedOut` if the node is unreachable.
    pub fn pieces(&self, patience: Duration) -> Result<Pieces<'_>> {
        Ok(Pieces { client: self, stream: self.stream(patience)? })
    }

    /// Sends the next chunk of a metadata backup for the node to store.
    ///
    /// # Errors
    /// `TimedOut`; `Exists` if the node already has the backup; or the error that the node returns, including
    /// a rejection from an older version.
    pub fn backup(&self, piece: BackupPiece, bytes: &[u8], patience: Duration) -> Result<()> {
        self.ask(&ShardRequest::Backup(piece), &[bytes], patience)?.done()
    }

    /// Closes all idle connections, which may be stale after the node was down.
    pub fn hang_up(&self) {
        lock(&self.idle).clear();
    }

    /// Closes the connections that have been idle for at least `age`.
    pub(crate) fn tidy(&self, age: Duration) {
        lock(&self.idle).retain(|idle| idle.since.elapsed() < age);
    }
}

fn unexpected(answer: &ShardAnswer) -> Error {
    Error::new(Kind::Io, format!("shards: unexpected answer {answer:?}"))
}

impl Pieces<'_> {
    /// Requests `len` bytes at offset `at` of a cached sealed file.
    ///
    /// # Errors
    /// `TimedOut` if the request cannot be sent.
    pub fn ask(&self, seal: Seal, at: u64, len: usize) -> Result<()> {
        let len = u32::try_from(len).map_err(|_| Error::new(Kind::Invalid, "read: longer than a piece"))?;
        let message = encode(&ShardRequest::Piece { seal, at, len })?;
        frame::send_parts(&self.stream, &message, &[]).map_err(|e| self.client.lost("send", &e))
    }

    /// Reads the next chunk into `out`, which must have the requested length. Returns the node's checksum of
    /// the chunk.
    ///
    /// # Errors
    /// `TimedOut`, or the error that the node returns.
    pub fn hear(&self, out: &mut [u8]) -> Result<u32> {
        match self.client.hear(&self.stream, Instant::now() + FRAME_DEADLINE, |_| out)? {
            Ok(ShardAnswer::Piece(sum)) => Ok(sum),
            Ok(other) => Err(unexpected(&other)),
            Err(refused) => Err(self.client.refused(refused)),
        }
    }
}

impl Asked<'_> {
    /// Waits up to `time`, and returns true if the response has started to arrive or the connection has
    /// closed.
    #[must_use]
    pub fn wait(&self, time: Duration) -> bool {
        let socket = self.stream.socket();
        let time = Timespec { tv_sec: time.as_secs().cast_signed(), tv_nsec: time.subsec_nanos().into() };
        // Treat an interrupted poll like an early timeout.
        poll(&mut [PollFd::new(socket, PollFlags::IN)], Some(&time)).is_ok_and(|ready| ready > 0)
    }

    /// Reads the response, with its payload into `out`. The connection returns to the pool unless reading
    /// fails.
    fn answer(self, out: &mut [u8]) -> Result<ShardAnswer> {
        self.answer_in(|_| out)
    }

    /// Reads a response whose payload length is not known in advance. `room` receives the length and returns
    /// the buffer.
    fn answer_in<'o>(self, room: impl FnOnce(usize) -> &'o mut [u8]) -> Result<ShardAnswer> {
        let client = self.client;
        let outcome = client.hear(&self.stream, self.until, room)?;
        let mut idle = lock(&client.idle);
        if idle.len() < SHARD_CONNECTIONS_IDLE {
            idle.push(Idle { stream: self.stream, patience: self.patience, since: Instant::now() });
        }
        drop(idle);
        outcome.map_err(|refused| client.refused(refused))
    }

    /// Waits for the node to acknowledge the request.
    ///
    /// # Errors
    /// `TimedOut`, or the error that the node returns.
    pub fn done(self) -> Result<()> {
        // Use the deadline set at send time, so that several requests to a stalled node time out together
        // rather than one after another.
        while !self.wait(self.until.saturating_duration_since(Instant::now())) {
            if Instant::now() >= self.until {
                return Err(self.client.lost("no answer", &ErrorKind::TimedOut.into()));
            }
        }
        match self.answer(&mut [])? {
            ShardAnswer::Done => Ok(()),
            other => Err(unexpected(&other)),
        }
    }

    /// Reads the requested data into `out`, which must have the requested length.
    ///
    /// # Errors
    /// `TimedOut`, or the error that the node returns.
    pub fn bytes(self, out: &mut [u8]) -> Result<()> {
        match self.answer(out)? {
            ShardAnswer::Data => Ok(()),
            other => Err(unexpected(&other)),
        }
    }

    /// Reads a response that contains a list of shards.
    ///
    /// # Errors
    /// `TimedOut`, or the error that the node returns.
    pub fn shards(self) -> Result<Vec<ShardName>> {
        match self.answer(&mut [])? {
            ShardAnswer::Shards(shards) => Ok(shards),
            other => Err(unexpected(&other)),
        }
    }
    /// Reads a response that contains the status of the node's sealed cache.
    ///
    /// # Errors
    /// `TimedOut`, or the error that the node returns.
    pub fn near(self) -> Result<NearStatus> {
        match self.answer(&mut [])? {
            ShardAnswer::Near(status) => Ok(status),
            other => Err(unexpected(&other)),
        }
    }
}
