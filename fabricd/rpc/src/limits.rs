//! Every bound of the protocol, with its reason.

use std::time::Duration;

use kos_types::limits::{BLOCK_BYTES, LIST_ENTRIES_MAX, NAME_BYTES_MAX, STRIPE_BYTES_MAX};

/// Bytes of a message without a stripe's bytes: the longest listing, or a commit of some hundred
/// thousand extents.
pub const MESSAGE_BYTES_MAX: usize = 4 << 20;
/// Bytes that follow a message: one stripe, or a shard as long with its header and checksums.
pub const DATA_BYTES_MAX: usize = STRIPE_BYTES_MAX + 2 * BLOCK_BYTES;
/// Where nodes listen for other machines, unless they are told otherwise.
pub const PORT: u16 = 7660;
/// The newest cluster version whose messages between mount and leader this client speaks.
pub const MOUNT_VERSION: u32 = 2;
/// Mounts of a server, beside its own.
pub const MOUNTS_MAX: usize = 1000;
/// Connections of a server: two for each mount that rests, and all that half of them have when they are busy, for shards
/// too. A process that may open few files has fewer.
pub const CONNECTIONS_MAX: usize =
    2 * MOUNTS_MAX + (CLIENT_CONNECTIONS_MAX + CLIENT_CONNECTIONS_MAX) * MOUNTS_MAX / 2;
/// Connections beyond, which are told that there are too many.
pub const CONNECTIONS_REFUSED_MAX: usize = 32;
/// What a connection has in memory by itself; for more it waits its turn.
pub const SMALL_BYTES_MAX: usize = 64 << 10;
/// Requests with more bytes that a server handles at once.
pub const BUFFERS_MAX: usize = 64;
/// Their buffers that are kept while nobody needs them.
pub const BUFFERS_IDLE_MAX: usize = 8;
/// Connections of a client: as many as a mount has threads for requests to begin with.
pub const CLIENT_CONNECTIONS_MAX: usize = 8;
/// From the first byte of a frame to its last, at the other end's usual speed of GB/s.
pub const FRAME_DEADLINE: Duration = Duration::from_secs(10);
/// From a request to its answer: a sync of much on a slow disk.
pub const ANSWER_DEADLINE: Duration = Duration::from_secs(60);
/// Messages that wait to be sent where both ends speak: all leases that one end may wait for, and recalls beside it.
pub const OUTGOING_MAX: usize = 4096;
/// Keeps that a client has asked for and has no answer to: two pages of a listing, and far less than may wait to be sent.
pub const KEEPS_ASKED_MAX: usize = 256;
/// Bytes of the leader's answers that a client keeps: some kilobytes for each inode, as of a small file.
pub const KEPT_BYTES_MAX: usize = 64 << 20;
/// Bytes written to a file since its last flush from which on room is set aside ahead: small files take none.
pub const ROOM_AHEAD_FROM: u64 = 64 << 10;
/// Bytes ahead for one file: others may be refused so much too early, and one of 256 small writes asks.
pub const ROOM_AHEAD_MAX: u64 = 1 << 20;
/// Bytes of the names a client gives of itself.
pub const ABOUT_BYTES_MAX: usize = 8192;
/// Files of which a client has copies to read in place; opens of others go on without one. More than a
/// node has copies at once.
pub const LENT_FILES_MAX: usize = 8192;
/// Files of which a client has copies open that its machine's own node has or makes, two descriptors each: half of what a process
/// may open at least.
pub const NEAR_FILES_MAX: usize = 256;
/// Locks that a client tells a new server of before others are given any; it tells of more afterwards.
pub const LOCKS_TOLD_MAX: usize = 8192;
/// Times that a client is lent one file's copy at once: it needs one, and requests that find it open
/// meanwhile give theirs back.
pub const LENT_TIMES_MAX: u32 = 2 * CLIENT_CONNECTIONS_MAX as u32;
/// Nodes of a cluster: enough for what the first one watches and sends.
pub const NODES_MAX: usize = 64;
/// Connections of a shard server: all that half of the mounts may have to it, and those of nodes.
pub const SHARD_CONNECTIONS_MAX: usize = CLIENT_CONNECTIONS_MAX * MOUNTS_MAX / 2 + SHARD_CONNECTIONS_KEPT;
/// Of these, for other nodes: all that some may have to it.
pub const SHARD_CONNECTIONS_KEPT: usize = 256;
/// Connections that a node keeps to another one while nothing is asked: as many as it has threads for requests.
pub const SHARD_CONNECTIONS_IDLE: usize = 16;
/// Shards named in one message.
pub const SHARDS_NAMED_MAX: usize = 65_536;
/// Processes of other builds that are remembered, so that the log names each once.
pub const STRANGERS_MAX: usize = 256;

const _: () = assert!(LIST_ENTRIES_MAX * (NAME_BYTES_MAX + 160) < MESSAGE_BYTES_MAX);
const _: () = assert!((LENT_FILES_MAX + 8 * LOCKS_TOLD_MAX) * 16 < MESSAGE_BYTES_MAX);
const _: () = assert!(BUFFERS_MAX * DATA_BYTES_MAX <= 257 << 20);
