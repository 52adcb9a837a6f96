//! The messages of the shard protocol. To stay compatible with other releases, add new variants only at the
//! end. Any other change requires a new version in [`PROTOCOL`].

use std::net::SocketAddr;

use kos_types::{Class, Kind, NodeId, Pin, Policy, Seal, StripeId};
use serde::{Deserialize, Serialize};

use super::stripe_range::{ShardDigest, StripeRange};
use crate::statedir::backups::BackupChunk;
use crate::transport::rdma::QueuePairAddress;

/// The ALPN name of the protocol between nodes, including its version.
pub(crate) const PROTOCOL: &[u8] = b"kosfs-shards/1";
/// The TLS application protocol (ALPN) name that mounts use to connect to storage nodes. With this protocol,
/// a mount can only write shards, read shards and ask for the leader's address.
pub(crate) const MOUNT_PROTOCOL: &[u8] = b"kosfs-shelf/1";

/// Identifies a shard by its stripe and its index within the stripe.
pub type ShardName = (StripeId, u8);

/// A request to a storage node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum ShardRequest {
    /// Stores the request's payload as this shard, replacing any existing version.
    Put { shard: ShardName, class: Class, pin: Pin },
    /// Makes these shards durable. The response lists the shards that the node does not have.
    Sync(Vec<ShardName>),
    /// Reads part of a shard. The data is the response's payload.
    Read { shard: ShardName, at: u64, len: u32 },
    /// Retired: release 0.1.0 deleted shards with this request, which has no fencing token.
    Free(Vec<ShardName>),
    /// Lists one page of shards, in sorted order. The `after` field is the last shard of the previous page,
    /// and `max` limits the page size.
    List { after: Option<ShardName>, max: u32 },
    /// Returns the node's capacity and health.
    Status,
    /// Reads a shard's header and checksum table, as the response's payload.
    Checksums(ShardName),
    /// Returns a human-readable description of one part of the machine.
    Describe(MachinePart),
    /// A request of the legacy (pre-Raft) metadata replication protocol. `term` is the sender's term.
    LegacyReplica { term: u64, request: LegacyReplicaRequest },
    /// Announces the leader's current address.
    AnnounceLeader(SocketAddr),
    /// Returns the leader's address, as far as the node knows it.
    LeaderAddr,
    /// No longer used. The variant remains so that the later variants keep their numbers on the wire.
    Changes(u64),
    /// Sets the sealed files that the node should cache; `None` keeps the current list. Returns the cache's
    /// status.
    SealedCache(Option<Vec<SealedCacheAssignment>>),
    /// Reads a chunk of a cached sealed file. The response holds the checksum, and its payload holds the
    /// data.
    CacheChunk { seal: Seal, at: u64, len: u32 },
    /// Stops or resumes the caching of files in a GPU's memory. If `drains` is true, the node evicts all
    /// files from that GPU and stops caching there.
    DrainGpu { minor: u32, drains: bool },
    /// Returns the machine's host name.
    Hostname,
    /// An opaque message between metadata replicas. Both the request and the response can have a payload.
    Replica(Vec<u8>),
    /// Exchanges cluster IDs and known machine addresses with the node.
    ExchangePeers(PeerAnnouncement),
    /// Stores the request's payload as the next chunk of a metadata backup.
    Backup(BackupChunk),
    /// Returns how long the node's oldest unfinished shard write has been running.
    OldestWriteAge,
    /// Removes these shards. The `epoch` field is a fencing token: the node refuses the request if it knows
    /// that the token is outdated.
    Remove { epoch: Option<RemovalEpoch>, how: Removal, shards: Vec<ShardName> },
    /// Describes the removed shards that the node still keeps for `kos rescue`. The text has one line for
    /// each directory of such shards.
    ListSetAside,
    /// Lists the unreadable shards on disks that are being drained. A `List` request omits these shards.
    ListUnreadable,
    /// Moves the node's shards of these stripes between memory and disk, or only looks them up if `to` is
    /// `None`. The response says where they are afterwards.
    MoveToTier { stripes: Vec<StripeId>, to: Option<TierMove> },
    /// Asks the node to verify or rebuild a shard by itself.
    Repair(RepairTask),
    /// Asks for the node's counters of reads and spills.
    Traffic,
    /// As a mount's first request, offers a queue pair for the rest of the connection, or says why the mount stays with TCP.
    UseRdma(Result<QueuePairAddress, String>),
    /// Reads this many zeros, to test or measure the connection.
    Zeros(u32),
    /// Finds the first range from this one on in which the node has shards, and returns the digest of what `List` would
    /// return for it.
    Digest(StripeRange),
    /// Announces that this other node is stopping cleanly.
    AnnounceStop(NodeId),
    /// Asks whether this other node has announced a stop, and has not started since.
    HasStopped(NodeId),
}

/// Work on shards that a node does for the leader, so that the data does not pass through the leader.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum RepairTask {
    /// Reads the node's own copy of the shard, and verifies its checksums and its hash.
    Verify(ShardName),
    /// Recreates the shard and stores it, without syncing it. `sources` lists either another copy of the same
    /// shard, or enough other shards of the stripe to compute it.
    Rebuild { shard: ShardName, class: Class, pin: Pin, sources: Vec<ShardSource> },
    /// Joins parts of other stripes into a new stripe, and sends its shards to `targets`, without syncing them.
    Pack { stripe: StripeId, policy: Policy, parts: Vec<PackedPart>, targets: Vec<ShardSource> },
}

/// A range of a stripe's data that becomes part of a new stripe.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PackedPart {
    pub stripe: StripeId,
    pub at: u64,
    pub len: u64,
    /// Enough shards of the stripe to decode it.
    pub sources: Vec<ShardSource>,
}

/// Where one shard of a stripe can be read.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShardSource {
    /// The shard's index within the stripe.
    pub index: u8,
    pub node: NodeId,
    pub addr: SocketAddr,
}

/// The result of a [`RepairTask`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct RepairReport {
    /// The stored size of the shard.
    pub shard_bytes: u64,
    /// True if a mount has used the node in the last few seconds. The leader then slows its repairs down.
    pub serves_mounts: bool,
}

/// Where a node should move the shards of a stripe.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum TierMove {
    Disk,
    /// Into memory, if there is enough room. If the shards are pinned, the node never moves them back to disk
    /// by itself.
    Memory(Pin),
}

/// The bytes that the shards of one stripe occupy in each tier.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct TierBytes {
    pub memory: u64,
    pub disk: u64,
}

/// What happens to the bytes of a removed shard.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Removal {
    /// The node deletes the shard's data.
    Free,
    /// The node stops serving the shard, but keeps its data so that `kos rescue` can recover files from it.
    SetAside,
}

/// The fencing token of a request that removes shards. A node compares tokens in order to reject delayed
/// requests. Only a leader that Raft has elected sends tokens.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct RemovalEpoch {
    /// The ID of the leader's cluster. `kos recover` gives the cluster a new ID.
    pub cluster: u64,
    /// The leader's term.
    pub term: u64,
    /// A counter that orders the tokens within one term. The leader increments it after a failed removal
    /// request, because that request may still arrive later.
    pub round: u64,
}

/// A message that tells another machine which cluster the sender belongs to, and which addresses it knows.
/// Machines with metadata replicas exchange it to find each other.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct PeerAnnouncement {
    /// All IDs that the sender's cluster has had, including the current one. A cluster gets a new ID each
    /// time `kos recover` runs. Empty if no cluster exists yet.
    pub clusters: Vec<u64>,
    /// The sender's own address, followed by the last known addresses of other machines.
    pub machines: Vec<(NodeId, SocketAddr)>,
}

/// A sealed (immutable) file that a node should cache in its memory tier.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct SealedCacheAssignment {
    pub seal: Seal,
    /// The file's length in bytes.
    pub size: u64,
    /// The memory that the cache entry needs.
    pub bytes: u64,
    /// Another node that caches the file and can serve as the source. If `None`, the file is loaded from its
    /// shards.
    pub from: Option<(NodeId, SocketAddr)>,
}

/// The contents and capacity of a node's cache of sealed (immutable) files.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct SealedCacheStatus {
    /// The cached files, each with the number of bytes loaded so far.
    pub files: Vec<(Seal, u64)>,
    /// The cache's current capacity in bytes.
    pub capacity: u64,
}

/// The requests of the replication protocol that preceded Raft. Nodes still answer `Status`, because
/// converting a cluster to Raft needs it. They reject the other variants with `Unsupported`; those remain
/// only to keep the wire format unchanged.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum LegacyReplicaRequest {
    /// Returns the replica's current state.
    Status,
    /// Resets the replica to empty if it is out of date. The string describes the state that the replica is
    /// expected to have.
    Begin(String),
    /// Applies the metadata changes in the request's payload.
    Write {
        /// The expected sequence number of the replica's last change. The new changes are applied only if it
        /// matches.
        after: u64,
    },
    /// Makes the applied changes durable.
    Sync,
    /// Stores the text `note`, in which the leader describes the replica's state.
    Note {
        note: String,
        /// The sequence number of the replica's last change, or `None` if the replica is unusable.
        at: Option<u64>,
    },
    /// Stores the cluster files, which are sent as the request's payload. A machine needs these files to take
    /// over as leader.
    ClusterFiles,
    /// Closes the replica, because the leader is stopping.
    End,
    /// A heartbeat from the leader.
    Heartbeat,
    /// Requests a vote for a candidate that wants to replace an unreachable leader in a new term.
    Vote {
        /// The text that describes the state of the candidate's replica, as stored by a `Note` request.
        note: String,
        /// True for a pre-vote, which does not bind the voter.
        is_pre_vote: bool,
    },
}

/// The state of a metadata replica in the legacy (pre-Raft) replication protocol.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct LegacyReplicaState {
    /// The last state description that the leader stored with the replica.
    pub note: String,
    /// The sequence number of the replica's last change. The replica assigns these numbers itself.
    pub last: u64,
    /// The replica refuses leaders with a term lower than this.
    pub promise: u64,
    /// True if the node is stopping, and is waiting for the leader to continue without it.
    pub is_stopping: bool,
}

/// The parts of a machine that a node can describe for the status files.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum MachinePart {
    Cpu,
    /// The machine's RAM, and the part of it in which the node stores data.
    Memory,
    /// The node's data directories.
    Disks,
    /// The usage of the machine's GPUs.
    Gpus,
    /// The machine's rack name, which is empty if none is configured.
    Rack,
    /// The kosfs version and commit that the node runs.
    Version,
    /// The requests and jobs that have recently crashed a daemon, as JSON.
    Crashes,
    /// The transport that each machine last used to reach the node, as JSON.
    Transports,
    /// The names of the background threads that have recently panicked.
    Panics,
    /// What keeps the node's metadata replica from leading or voting, as JSON.
    Replica,
}

/// A storage node's response to a successful request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum ShardResponse {
    Done,
    /// The requested data follows as the frame's payload.
    Data,
    Shards(Vec<ShardName>),
    Status(ShardStatus),
    Text(String),
    LegacyReplica(LegacyReplicaState),
    SealedCache(SealedCacheStatus),
    /// The checksum of a chunk of a cached file. The data follows as the frame's payload.
    CacheChunk(u32),
    /// An opaque response from the metadata replica, which can have a payload.
    Replica(Vec<u8>),
    /// The responding node's cluster IDs and known machine addresses.
    Peers(PeerAnnouncement),
    /// The age of the oldest unfinished shard write, in milliseconds.
    OldestWriteAge(u32),
    /// For each stripe in a `MoveToTier` request, the bytes that it now occupies in memory and on disk.
    TierBytes(Vec<TierBytes>),
    Repaired(RepairReport),
    Traffic(TierTraffic),
    /// The node's queue pair, which carries all later messages.
    Rdma(QueuePairAddress),
    Digest(Option<(StripeRange, ShardDigest)>),
    HasStopped(bool),
}

/// The capacity and health of a storage node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct ShardStatus {
    /// Identifies this run of the node. A different value means that the node has restarted.
    pub incarnation: u64,
    pub pid: u32,
    /// The total capacity of the node's disks.
    pub bytes_total: u64,
    /// The disk space still available for shards.
    pub bytes_free: u64,
    /// The size of the memory tier in bytes.
    pub ram_total: u64,
    /// The bytes in use in the memory tier.
    pub ram_used: u64,
    /// The number of data directories that have failed and accept no shards.
    pub failed_dirs: u32,
}

/// The wire form of a shard request's result.
pub(crate) type ShardOutcome = Result<ShardResponse, (Kind, String)>;

/// The bytes of shards that a node has read and spilled since it started.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TierTraffic {
    /// Bytes that the node moved to disk because its memory tier was nearly full.
    pub spilled: u64,
    /// Bytes read from the node's disks.
    pub read_from_disk: u64,
    /// Bytes read from the node's memory tier.
    pub read_from_memory: u64,
}
