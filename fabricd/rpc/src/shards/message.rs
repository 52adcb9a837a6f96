//! What the two ends say to each other. Other builds understand it: requests and answers are added
//! at the end, and whatever else changes raises [`PROTOCOL`].

use std::net::SocketAddr;

use kos_types::{Class, Kind, NodeId, Pin, Seal, StripeId};
use serde::{Deserialize, Serialize};

use crate::backups::BackupPiece;

/// The protocol and its version, which both ends must name.
pub(crate) const PROTOCOL: &[u8] = b"kosfs-shards/1";
/// The part of it that mounts speak, and its version: they bring and read shards, and nothing more.
pub(crate) const MOUNT_PROTOCOL: &[u8] = b"kosfs-shelf/1";

/// A shard: its stripe, and its number there.
pub type ShardName = (StripeId, u8);

/// What is asked of who keeps shards.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum ShardRequest {
    /// Keep this shard, in the place of an older one. Its bytes follow.
    Put { shard: ShardName, class: Class, pin: Pin },
    /// Have these survive a power cut. Answers those that are not there.
    Sync(Vec<ShardName>),
    /// The bytes of a shard follow the answer.
    Read { shard: ShardName, at: u64, len: u32 },
    /// Nobody needs these any more.
    Free(Vec<ShardName>),
    /// Which there are, in order, after this one.
    List { after: Option<ShardName>, max: u32 },
    /// How it is.
    Status,
    /// The blocks before and behind the bytes of a shard follow the answer: how it is coded, and its checksums.
    Sums(ShardName),
    /// What its machine is like.
    Describe(MachinePart),
    /// Of its copy of the first node's tables. Another machine that goes on as the first node has another number.
    Tables { life: u64, request: TablesRequest },
    /// The leader is there now.
    Follow(SocketAddr),
    /// Where is the leader?
    First,
    /// The changes of its copy of the first node's tables that are behind this one by its own count follow the answer.
    Changes(u64),
    /// These copies of sealed files it is to have, if that has changed. Answers what it has.
    Near(Option<Vec<NearFile>>),
    /// A piece of its copy of a sealed file follows the answer, which has its checksum.
    Piece { seal: Seal, at: u64, len: u32 },
    /// Let go of what lies in the memory of its machine's GPU, and take nothing there; or take something again.
    DrainGpu { minor: u32, drains: bool },
    /// What is its machine called?
    Host,
    /// Of those with copies of the metadata, who alone read it. Something comes with it, and with the answer.
    Member(Vec<u8>),
    /// Whoever asks is there.
    Meet(Here),
    /// Keep a backup of the metadata. Some of its bytes follow.
    Backup(BackupPiece),
    /// For how long has it been at the oldest shard that it is to keep?
    Owed,
    /// Remove these shards, unless `epoch` is superseded. Release 0.1.0 rejects this request, and the shards stay.
    Remove { epoch: Option<RemovalEpoch>, how: Removal, shards: Vec<ShardName> },
    /// Describe the set-aside data, one line for each directory. Release 0.1.0 rejects this request.
    ListSetAside,
    /// List the unreadable shards on disks that are being drained. `List` omits them. Release 0.1.0 rejects this request.
    ListUnreadable,
}

/// What happens to the bytes of a removed shard.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Removal {
    /// The node deletes them.
    Free,
    /// The node keeps them for `kos rescue` only.
    SetAside,
}

/// The fencing token of a request that removes shards. Only leaders of a Raft cluster have one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct RemovalEpoch {
    /// The id of the leader's cluster. A recovery starts a cluster with a new id.
    pub cluster: u64,
    /// The leader's term.
    pub term: u64,
    /// Increases within a term whenever the leader does not know the outcome of a request.
    pub round: u64,
}

/// What machines with copies of the metadata tell each other when they meet.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Here {
    /// The cluster of who says it, and those that it went on from; none before there is one.
    pub clusters: Vec<u64>,
    /// Where he is, and then where others were.
    pub machines: Vec<(NodeId, SocketAddr)>,
}

/// A sealed file of which a node is to have a copy in its memory.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct NearFile {
    /// Which.
    pub seal: Seal,
    /// How long it is.
    pub size: u64,
    /// What its copy takes.
    pub bytes: u64,
    /// The node that it is taken from; without, from those that have its shards.
    pub from: Option<(NodeId, SocketAddr)>,
}

/// What a node has of such copies.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct NearStatus {
    /// Of each how many bytes are there, from the first one on.
    pub files: Vec<(Seal, u64)>,
    /// Bytes that all of them may take now.
    pub room: u64,
}

/// What the first node asks of who has a copy of its tables. Texts are the first node's to read.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum TablesRequest {
    /// How far it is.
    Look,
    /// Begin an empty one in the place of an older one than this note tells of.
    Begin(String),
    /// Apply changes, which follow, right behind this one by its own count.
    Write {
        /// Its last one.
        after: u64,
    },
    /// Have them survive a power cut.
    Sync,
    /// Keep this note beside it.
    Note {
        /// What it says.
        note: String,
        /// The last change that is there; absent where the copy is of no use.
        at: Option<u64>,
    },
    /// Keep what follows beside it: all that another machine needs to begin from the copy.
    Site,
    /// Close it: the first node ends.
    End,
    /// The first node lives.
    Live,
    /// Somebody wants to take the place of a silent first node, with a `life` of his own.
    Vote {
        /// Beside his copy.
        note: String,
        /// He only asks: nothing is promised.
        know: bool,
    },
}

/// How far such a copy is.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct TablesState {
    /// The last note.
    pub note: String,
    /// The last change by its own count.
    pub last: u64,
    /// No first node with a lower number is heard.
    pub promise: u64,
    /// The node is about to end, and waits until it is gone on without.
    pub ends: bool,
}

/// Of a node's machine, as files show it to people.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum MachinePart {
    /// Processors.
    Cpu,
    /// Memory, and the tier in it.
    Memory,
    /// State directories.
    Disks,
    /// How GPUs are used.
    Gpus,
    /// The rack that it is in; empty where nobody has said.
    Rack,
}

/// The answers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum ShardAnswer {
    Done,
    /// The bytes follow.
    Data,
    Shards(Vec<ShardName>),
    Status(ShardStatus),
    Text(String),
    Tables(TablesState),
    Near(NearStatus),
    /// The bytes follow; this is their checksum.
    Piece(u32),
    /// To what those with copies asked; bytes follow.
    Member(Vec<u8>),
    /// And so is who was asked.
    Met(Here),
    /// Milliseconds.
    Owed(u32),
}

/// How a node is that keeps shards.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct ShardStatus {
    /// Of this start: another number means that it was away.
    pub start: u64,
    /// Its process.
    pub pid: u32,
    /// Bytes of its disks.
    pub bytes_total: u64,
    /// Of them, what shards may still take.
    pub bytes_free: u64,
    /// Bytes of its memory tier.
    pub ram_total: u64,
    /// Of them, those in use.
    pub ram_used: u64,
    /// State directories that take no shards.
    pub places_failed: u32,
}

/// An answer or an error, as it travels.
pub(crate) type ShardOutcome = Result<ShardAnswer, (Kind, String)>;
