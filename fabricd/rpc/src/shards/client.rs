//! The asking end: one node as others see it. A connection carries one request at a time, so that many nodes are asked
//! by sending to each and then hearing each, without a thread for any.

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

/// For a node to take a connection: one packet may be lost.
const CONNECT_LIMIT: Duration = Duration::from_secs(2);
/// For it to say who it is, however long it may take for an answer.
const GREETING_LIMIT: Duration = Duration::from_secs(5);

/// A node that keeps shards.
pub struct ShardClient {
    node: NodeId,
    addr: SocketAddr,
    caller: Caller,
    idle: Mutex<Vec<Idle>>,
    epochs: Epochs,
}

/// A connection that nobody uses.
struct Idle {
    stream: TlsStream,
    /// How long a read or write of it may wait.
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

/// A request whose answer is still to come.
#[derive(Debug)]
#[must_use = "the answer is to be heard"]
pub struct Asked<'a> {
    client: &'a ShardClient,
    stream: TlsStream,
    patience: Duration,
    until: Instant,
}

/// Pieces of a node's copies of sealed files, asked for on one connection: they come in the order in which they were asked for,
/// and nothing waits between two of them.
#[derive(Debug)]
pub struct Pieces<'a> {
    client: &'a ShardClient,
    stream: TlsStream,
}

impl ShardClient {
    /// The node at an address, which must prove that it is that one.
    ///
    /// # Errors
    /// `Invalid` where `identity` is no node's.
    pub fn new(node: NodeId, addr: SocketAddr, identity: &Identity) -> Result<Self> {
        Self::speaking(PROTOCOL, node, addr, identity)
    }

    /// Whichever node is at an address.
    ///
    /// # Errors
    /// `Invalid` where `identity` is no node's.
    pub fn anybody(addr: SocketAddr, identity: &Identity) -> Result<Self> {
        Self::speaking(PROTOCOL, ANYBODY, addr, identity)
    }

    /// The same for a mount, which may less.
    ///
    /// # Errors
    /// `Invalid` where `identity` is no member's.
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

    /// Makes this the client of an elected leader, whose requests to remove shards are fenced.
    #[must_use]
    pub fn of_leader(self, leadership: Option<Leadership>) -> Self {
        Self { epochs: Epochs::new(leadership), ..self }
    }

    /// Which it is.
    #[must_use]
    pub const fn node(&self) -> NodeId {
        self.node
    }

    /// Where it listens.
    #[must_use]
    pub const fn addr(&self) -> SocketAddr {
        self.addr
    }

    /// What went wrong on the way: whoever does not answer may still have what it has.
    fn lost(&self, step: &str, e: &io::Error) -> Error {
        Error::new(Kind::TimedOut, format!("node {}: {step}: {e}", self.node.0))
    }

    /// The node's own word.
    fn refused(&self, (kind, step): (Kind, String)) -> Error {
        Error::new(kind, format!("node {}: {step}", self.node.0))
    }

    /// Hear an answer, with room for as many bytes as come with it. After an error the connection is of no use.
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

    /// A connection that nobody uses and that the other end has not closed, or a new one.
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

    /// Send a request and the bytes that follow it; its answer is waited for as long as `patience` from now on.
    fn ask(&self, request: &ShardRequest, data: &[&[u8]], patience: Duration) -> Result<Asked<'_>> {
        let (message, patience) = (encode(request)?, detection_time(patience));
        let until = Instant::now() + patience;
        let stream = self.stream(patience)?;
        frame::send_parts(&stream, &message, data).map_err(|e| self.lost("send", &e))?;
        Ok(Asked { client: self, stream, patience, until })
    }

    /// Have it keep a shard, whose bytes are in at most three parts.
    ///
    /// # Errors
    /// `TimedOut` when it does not take it.
    pub fn put(
        &self,
        shard: ShardName,
        (class, pin): (Class, Pin),
        parts: &[&[u8]],
        patience: Duration,
    ) -> Result<Asked<'_>> {
        self.ask(&ShardRequest::Put { shard, class, pin }, parts, patience)
    }

    /// Have shards survive a power cut.
    ///
    /// # Errors
    /// `TimedOut` when it does not hear.
    pub fn sync(&self, shards: Vec<ShardName>, patience: Duration) -> Result<Asked<'_>> {
        self.ask(&ShardRequest::Sync(shards), &[], patience)
    }

    /// Ask for `len` bytes of a shard. Its node may say nothing for as long as `patience`; many such answers share the way, and
    /// each takes its time.
    ///
    /// # Errors
    /// `TimedOut` when it does not hear.
    pub fn read(&self, shard: ShardName, at: u64, len: usize, patience: Duration) -> Result<Asked<'_>> {
        let len = u32::try_from(len).map_err(|_| Error::new(Kind::Invalid, "read: longer than a shard"))?;
        let asked = self.ask(&ShardRequest::Read { shard, at, len }, &[], patience)?;
        Ok(Asked { until: Instant::now() + FRAME_DEADLINE, ..asked })
    }

    /// Ask for the [`super::server::SUMS_BYTES`] before and behind the bytes of a shard.
    ///
    /// # Errors
    /// `TimedOut` when it does not hear.
    pub(crate) fn sums(&self, shard: ShardName, patience: Duration) -> Result<Asked<'_>> {
        self.ask(&ShardRequest::Sums(shard), &[], patience)
    }

    /// Give shards up, any number.
    ///
    /// # Errors
    /// `TimedOut`: it may have them still. `Io` when it cannot. `Stale` if this leader is superseded.
    pub fn free(&self, shards: &[ShardName], patience: Duration) -> Result<()> {
        shards.chunks(SHARDS_NAMED_MAX).try_for_each(|shards| self.send_free(shards, patience))
    }

    /// Has the node keep these shards for `kos rescue` only.
    ///
    /// # Errors
    /// `TimedOut`; the node's error.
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
            // Release 0.1.0 has no epochs.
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

    /// Describes the node's set-aside data, one line for each directory.
    ///
    /// # Errors
    /// `TimedOut`; `Invalid` from release 0.1.0.
    pub fn list_set_aside(&self, patience: Duration) -> Result<String> {
        match self.ask(&ShardRequest::ListSetAside, &[], patience)?.answer(&mut [])? {
            ShardAnswer::Text(text) => Ok(text),
            other => Err(unexpected(&other)),
        }
    }

    /// At most `max` of the shards that it has after one, in order.
    ///
    /// # Errors
    /// `TimedOut`, `Io`.
    pub fn list(&self, after: Option<ShardName>, max: usize, patience: Duration) -> Result<Vec<ShardName>> {
        // The most is far below.
        let max = max.min(SHARDS_NAMED_MAX) as u32;
        self.ask(&ShardRequest::List { after, max }, &[], patience)?.shards()
    }

    /// How it is.
    ///
    /// # Errors
    /// `TimedOut`, `Io`.
    pub fn status(&self, patience: Duration) -> Result<ShardStatus> {
        match self.ask(&ShardRequest::Status, &[], patience)?.answer(&mut [])? {
            ShardAnswer::Status(status) => Ok(status),
            other => Err(unexpected(&other)),
        }
    }

    /// For how long it has been at the oldest shard that it is to keep.
    ///
    /// # Errors
    /// `TimedOut`, `Io`; as the node says, where it is of an earlier build.
    pub fn owed(&self, patience: Duration) -> Result<Duration> {
        match self.ask(&ShardRequest::Owed, &[], patience)?.answer(&mut [])? {
            ShardAnswer::Owed(millis) => Ok(Duration::from_millis(millis.into())),
            other => Err(unexpected(&other)),
        }
    }

    /// What its machine is like.
    ///
    /// # Errors
    /// `TimedOut`, `Io`.
    pub fn describe(&self, part: MachinePart, patience: Duration) -> Result<String> {
        match self.ask(&ShardRequest::Describe(part), &[], patience)?.answer(&mut [])? {
            ShardAnswer::Text(text) => Ok(text),
            other => Err(unexpected(&other)),
        }
    }

    /// What its machine is called.
    ///
    /// # Errors
    /// `TimedOut`, `Io`; as the node says, where it is of an earlier build.
    pub fn host(&self, patience: Duration) -> Result<String> {
        match self.ask(&ShardRequest::Host, &[], patience)?.answer(&mut [])? {
            ShardAnswer::Text(name) if is_host(&name) => Ok(name),
            other => Err(unexpected(&other)),
        }
    }

    /// Have its machine let a GPU go, or take something there again.
    ///
    /// # Errors
    /// `TimedOut`, `Io`; as the machine says.
    pub fn drain_gpu(&self, minor: u32, drains: bool, patience: Duration) -> Result<()> {
        self.ask(&ShardRequest::DrainGpu { minor, drains }, &[], patience)?.done()
    }

    /// Tell it that this is the leader, which listens at `port` for other machines.
    ///
    /// # Errors
    /// `TimedOut`; as the node says.
    pub fn lead(&self, port: u16, patience: Duration) -> Result<()> {
        let stream = self.stream(patience)?;
        let own = stream.socket().local_addr().map_err(|e| self.lost("own address", &e))?;
        self.ask(&ShardRequest::Follow((own.ip(), port).into()), &[], patience)?.done()
    }

    /// Where it was told that the leader is.
    pub(crate) fn first(&self, patience: Duration) -> Option<SocketAddr> {
        match self.ask(&ShardRequest::First, &[], patience).ok()?.answer(&mut []) {
            Ok(ShardAnswer::Text(addr)) => addr.parse().ok(),
            _ => None,
        }
    }

    /// Ask for something of its copy of the first node's tables; `data` is what follows.
    ///
    /// # Errors
    /// `TimedOut`; `NotPermitted` where another machine has gone on as the leader; as the node says.
    pub fn tables(
        &self,
        life: u64,
        request: TablesRequest,
        data: &[u8],
        patience: Duration,
    ) -> Result<TablesState> {
        match self.ask(&ShardRequest::Tables { life, request }, &[data], patience)?.answer(&mut [])? {
            ShardAnswer::Tables(state) => Ok(state),
            other => Err(unexpected(&other)),
        }
    }

    /// What its copy of the first node's tables was told behind a change, by its own count.
    ///
    /// # Errors
    /// `TimedOut`; as the node says.
    pub fn changes(&self, after: u64, patience: Duration) -> Result<Vec<u8>> {
        let mut changes = Vec::new();
        let asked = self.ask(&ShardRequest::Changes(after), &[], patience)?;
        let room = &mut changes;
        let answer = asked.answer_in(move |len| {
            room.resize(len, 0);
            room
        });
        match answer? {
            ShardAnswer::Data => Ok(changes),
            other => Err(unexpected(&other)),
        }
    }

    /// Have its copy of the metadata hear something, and what comes with that; answers both.
    ///
    /// # Errors
    /// `TimedOut`; as it says.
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

    /// Say that this machine is there; answers the same of the node.
    ///
    /// # Errors
    /// `TimedOut`; `Unsupported` where it has no copy of the metadata.
    pub fn meet(&self, here: Here, patience: Duration) -> Result<Here> {
        match self.ask(&ShardRequest::Meet(here), &[], patience)?.answer(&mut [])? {
            ShardAnswer::Met(there) => Ok(there),
            other => Err(unexpected(&other)),
        }
    }

    /// Say which copies of sealed files it is to have, if that has changed.
    ///
    /// # Errors
    /// `TimedOut` when it does not hear.
    pub fn near(&self, files: Option<Vec<NearFile>>, patience: Duration) -> Result<Asked<'_>> {
        self.ask(&ShardRequest::Near(files), &[], patience)
    }

    /// Begin to ask for pieces of its copies. It may say nothing for as long as `patience`.
    ///
    /// # Errors
    /// `TimedOut` when it does not hear.
    pub fn pieces(&self, patience: Duration) -> Result<Pieces<'_>> {
        Ok(Pieces { client: self, stream: self.stream(patience)? })
    }

    /// Have it keep the next bytes of a backup of the metadata.
    ///
    /// # Errors
    /// `TimedOut`; `Exists` where it has that one; as the node says, also where it is of an earlier build.
    pub fn backup(&self, piece: BackupPiece, bytes: &[u8], patience: Duration) -> Result<()> {
        self.ask(&ShardRequest::Backup(piece), &[bytes], patience)?.done()
    }

    /// Forget connections: the node was away.
    pub fn hang_up(&self) {
        lock(&self.idle).clear();
    }

    /// Close those that nobody has needed for so long.
    pub(crate) fn tidy(&self, age: Duration) {
        lock(&self.idle).retain(|idle| idle.since.elapsed() < age);
    }
}

fn unexpected(answer: &ShardAnswer) -> Error {
    Error::new(Kind::Io, format!("shards: unexpected answer {answer:?}"))
}

impl Pieces<'_> {
    /// Ask for `len` bytes of the copy of a sealed file.
    ///
    /// # Errors
    /// `TimedOut` when it does not hear.
    pub fn ask(&self, seal: Seal, at: u64, len: usize) -> Result<()> {
        let len = u32::try_from(len).map_err(|_| Error::new(Kind::Invalid, "read: longer than a piece"))?;
        let message = encode(&ShardRequest::Piece { seal, at, len })?;
        frame::send_parts(&self.stream, &message, &[]).map_err(|e| self.client.lost("send", &e))
    }

    /// The next one, as many bytes as `out` takes. Answers their checksum as the node has it.
    ///
    /// # Errors
    /// As the node says; `TimedOut` when it says nothing.
    pub fn hear(&self, out: &mut [u8]) -> Result<u32> {
        match self.client.hear(&self.stream, Instant::now() + FRAME_DEADLINE, |_| out)? {
            Ok(ShardAnswer::Piece(sum)) => Ok(sum),
            Ok(other) => Err(unexpected(&other)),
            Err(refused) => Err(self.client.refused(refused)),
        }
    }
}

impl Asked<'_> {
    /// Whether the answer begins within this time, or the connection ends.
    #[must_use]
    pub fn wait(&self, time: Duration) -> bool {
        let socket = self.stream.socket();
        let time = Timespec { tv_sec: time.as_secs().cast_signed(), tv_nsec: time.subsec_nanos().into() };
        // An interrupted wait is a short one.
        poll(&mut [PollFd::new(socket, PollFlags::IN)], Some(&time)).is_ok_and(|ready| ready > 0)
    }

    /// Hear the answer; bytes that come with it fill `out`. A connection on which that fails is closed.
    fn answer(self, out: &mut [u8]) -> Result<ShardAnswer> {
        self.answer_in(|_| out)
    }

    /// The same, with room for as many bytes as there are.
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

    /// It is done.
    ///
    /// # Errors
    /// As the node says; `TimedOut` when it says nothing.
    pub fn done(self) -> Result<()> {
        // A node that hangs may owe several answers: their time is over at once.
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

    /// The bytes that were asked for, as many as `out` takes.
    ///
    /// # Errors
    /// The same.
    pub fn bytes(self, out: &mut [u8]) -> Result<()> {
        match self.answer(out)? {
            ShardAnswer::Data => Ok(()),
            other => Err(unexpected(&other)),
        }
    }

    /// The shards that it names.
    ///
    /// # Errors
    /// The same.
    pub fn shards(self) -> Result<Vec<ShardName>> {
        match self.answer(&mut [])? {
            ShardAnswer::Shards(shards) => Ok(shards),
            other => Err(unexpected(&other)),
        }
    }
    /// What it has of copies of sealed files.
    ///
    /// # Errors
    /// The same.
    pub fn near(self) -> Result<NearStatus> {
        match self.answer(&mut [])? {
            ShardAnswer::Near(status) => Ok(status),
            other => Err(unexpected(&other)),
        }
    }
}
