//! The limits and timeouts of the RPC protocols, with the reasons for their values.

use std::time::{Duration, Instant};

use kos_types::detection_time;
use kos_types::limits::{BLOCK_BYTES, LIST_ENTRIES_MAX, NAME_BYTES_MAX, STRIPE_BYTES_MAX};

/// The maximum size of an encoded message, excluding its payload. It fits the longest directory listing, or a
/// commit of a few hundred thousand extents.
pub const MESSAGE_BYTES_MAX: usize = 4 << 20;
/// The maximum size of a frame's payload. The largest payload is a shard that is as big as a whole stripe,
/// plus the shard's header and checksums.
pub const DATA_BYTES_MAX: usize = STRIPE_BYTES_MAX + 2 * BLOCK_BYTES;
/// The default TCP port of a node.
pub const PORT: u16 = 7660;
/// The version of the mount protocol that this client supports. The mount protocol and the cluster use the
/// same version numbers. This is therefore also the newest cluster version that the client supports.
pub const MOUNT_VERSION: u32 = 4;
/// The maximum number of client mounts per metadata server. The daemon's embedded mount does not count.
pub const MOUNTS_MAX: usize = 1000;
/// The maximum number of connections per metadata server. It is the sum of:
///
/// - Two connections for every mount. An idle mount needs only these.
/// - Extra connections that let half of the mounts be busy at once. A busy mount fills two connection pools:
///   one for requests, and one for shard I/O.
///
/// A low open-file limit lowers the effective maximum.
pub const CONNECTIONS_MAX: usize =
    2 * MOUNTS_MAX + (CONNECTIONS_PER_MOUNT + CONNECTIONS_PER_MOUNT) * MOUNTS_MAX / 2;
/// The number of connections that a server accepts beyond its limit, only to send them an error. Any further
/// connections are closed without a response.
pub const CONNECTIONS_REFUSED_MAX: usize = 32;
/// Payloads up to this size use the connection's own buffer. Larger payloads wait for a buffer from the
/// shared pool.
pub const SMALL_BYTES_MAX: usize = 64 << 10;
/// The size of the shared buffer pool, which limits how many large payloads a server handles at once.
pub const BUFFERS_MAX: usize = 64;
/// The pool size per mount from which the servers' connection limits are computed. A mount on a large machine
/// uses more connections, but a cluster has far fewer such machines than [`MOUNTS_MAX`].
const CONNECTIONS_PER_MOUNT: usize = 8;
/// The time allowed for a frame's message, and for each 128 KiB of its payload. Peers normally transfer gigabytes per
/// second. [`frame_deadline`] extends this time on slow networks.
pub const FRAME_DEADLINE: Duration = Duration::from_secs(10);
/// The time allowed for a response. It must cover a large sync on a slow disk.
pub const RESPONSE_DEADLINE: Duration = Duration::from_secs(60);
/// The maximum number of messages in a full-duplex connection's send queue. There is room for all of a
/// client's pending lease requests, and for the leader's lease recalls.
pub const SEND_QUEUE_MAX: usize = 4096;
/// The maximum number of read leases that one request asks for.
pub const READ_LEASES_PER_REQUEST_MAX: usize = 128;
/// The maximum number of closed files that one request reports.
pub const CLOSES_PER_REQUEST_MAX: usize = 1024;
/// The bytes that a frame reserves for a request's trailer, the extra data that reports closed files and asks
/// for read leases.
pub const TRAILER_BYTES_MAX: usize = 32 << 10;
/// The largest file whose contents a mount fetches before a program reads them.
pub const PREFETCH_FILE_BYTES_MAX: u64 = 120 << 10;
/// The maximum total size of the file contents that one request fetches in advance.
pub const PREFETCH_BYTES_MAX: u64 = 2 << 20;
/// The number of bytes that a mount may buffer without reserving space for a particular file. The leader sets
/// this much space aside for each session.
pub const SESSION_CREDIT_BYTES: u64 = 4 << 20;
/// How many bytes a mount may add without asking, after the leader has last found room for them in a quota. This
/// bounds how far one mount can exceed a quota that other writers fill meanwhile.
pub const QUOTA_CREDIT_BYTES: u64 = 64 << 20;
/// How much of `QUOTA_CREDIT_BYTES` a deferred create uses. This bounds the excess of inodes.
pub const CREATE_CREDIT_BYTES: u64 = 16 << 10;
/// The maximum size of a client's metadata cache. It allows a few kilobytes per inode. That is enough for a
/// small file whose data is stored in its metadata.
pub const METADATA_CACHE_BYTES_MAX: usize = 64 << 20;
/// How many bytes a client must write to a file before it starts reserving space for future writes. The count
/// restarts at each flush. Small files therefore reserve no extra space.
pub const RESERVE_AHEAD_THRESHOLD: u64 = 64 << 10;
/// The most space that a client reserves for future writes to one file. A larger value saves reservation
/// requests, but other writers may run out of space this many bytes early.
pub const RESERVE_AHEAD_MAX: u64 = 16 << 20;
/// The maximum combined length of the mount point and source name that a client reports.
pub const MOUNT_INFO_BYTES_MAX: usize = 8192;
/// The maximum number of cached copies of sealed (immutable) files that a client can hold open for direct
/// reads. Beyond the limit, opens still succeed, but do not use a cached copy. The limit is higher than the
/// number of files that a node caches.
pub const LENT_FILES_MAX: usize = 8192;
/// The maximum number of cached copies of sealed (immutable) files that a client keeps open. The limit
/// applies to copies in the local node's cache. Each copy needs two descriptors. At the maximum, the client
/// uses half of the usual limit of 1,024 descriptors.
pub const OPEN_CACHE_ENTRIES_MAX: usize = 256;
/// The maximum number of held file locks that a client lists when it connects. A new leader restores these
/// locks before it grants locks to other clients. Any further locks are restored afterwards.
pub const LOCKS_PER_MESSAGE_MAX: usize = 8192;
/// The maximum number of references that one client can hold to the same cached copy of a sealed file. A
/// client normally needs only one. However, each concurrent open of the file briefly takes another.
pub const LENT_TIMES_MAX: u32 = 2 * kos_types::sizing::REQUEST_THREADS_MAX as u32;
/// The maximum number of nodes in a cluster. It bounds the leader's work for monitoring and messaging them.
pub const NODES_MAX: usize = 64;
/// The maximum number of connections to a shard server. It allows half of the mounts to fill their connection
/// pools, in addition to the connections reserved for nodes.
pub const SHARD_CONNECTIONS_MAX: usize = CONNECTIONS_PER_MOUNT * MOUNTS_MAX / 2 + SHARD_CONNECTIONS_RESERVED;
/// The number of a shard server's connections that are reserved for other nodes, and unavailable to mounts.
pub const SHARD_CONNECTIONS_RESERVED: usize = 256;
/// Shard reads of up to this size may share a packet. For larger reads, the data costs more than the round trip.
pub(crate) const BATCHED_READ_BYTES_MAX: usize = 16 << 10;

/// The maximum number of shard IDs in one message.
pub const SHARDS_PER_MESSAGE_MAX: usize = 65_536;
/// How many peers with an incompatible version the server remembers, so that it logs each only once.
pub const INCOMPATIBLE_PEERS_MAX: usize = 256;

/// The timeout for a TCP connection to one address.
pub(crate) const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

const _: () = assert!(LIST_ENTRIES_MAX * (NAME_BYTES_MAX + 160) < MESSAGE_BYTES_MAX);
const _: () = assert!((LENT_FILES_MAX + 8 * LOCKS_PER_MESSAGE_MAX) * 16 < MESSAGE_BYTES_MAX);
const _: () = assert!(BUFFERS_MAX * DATA_BYTES_MAX <= 257 << 20);

/// Returns the time by which a frame that begins now must be complete. It grows with the setting `failure-timeout`,
/// because a peer that needs longer for a large frame would otherwise retry it without end.
pub(crate) fn frame_deadline() -> Instant {
    Instant::now() + detection_time(FRAME_DEADLINE)
}
