//! The limits and timeouts of the shard store, each with its rationale.

use std::time::Duration;

pub(crate) use kos_types::limits::SHARD_DIRS_MAX;
use kos_types::limits::{BLOCK_BYTES, STRIPE_BYTES_MAX};
use kos_types::sizing::Sizing;
use rustix::process::{Resource, getrlimit};

/// Maximum size of a segment file. Each new segment costs a directory fsync, and at this size that cost is
/// negligible. A segment is still small enough to rewrite in about a second.
pub(crate) const SEGMENT_BYTES: u64 = 256 << 20;
/// Freed ranges in memory are reused only from this size on. Smaller shards rarely have equal lengths.
pub(crate) const SPARE_BYTES_MIN: u64 = 256 << 10;

/// Maximum number of unsynced segments per shard directory. Each one holds a file descriptor. Above this
/// limit, an append syncs first, so that a caller that never syncs cannot exhaust the descriptors.
pub(crate) const UNSYNCED_SEGMENTS_MAX: usize = 8;
/// Maximum number of buffers in one pwritev(2), which is Linux's `IOV_MAX`.
pub(crate) const WRITE_PARTS_MAX: usize = 1024;
/// Timeout for a read. If it expires, the disk counts as stalled.
///
/// The timeout is long enough for a disk that is merely busy. Waiting longer is unnecessary, because the data
/// can be reconstructed from other shards.
pub(crate) const READ_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for appending or freeing a shard. Both operations can block while the kernel writes back dirty
/// pages. The value is below Linux's own 30 s timeout for disk commands.
pub const DISK_WRITE_TIMEOUT: Duration = Duration::from_secs(20);
/// Timeout for a sync.
pub const DISK_SYNC_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a request waits beyond its timeout while the disk is working. The bound covers a disk that hangs only on
/// some sectors, and leaves time for a retry within a mount's default `timeout`.
pub const BUSY_WAIT_MAX: Duration = Duration::from_mins(5);
/// A disk is working if it transfers `STEP_SECTORS` within this time. Together with `SAMPLE_PERIOD`, the time must stay
/// below the shortest timeout.
pub(crate) const QUIET_MAX: Duration = Duration::from_secs(3);
/// 256 KiB, which is more than probes transfer, and less than a hard disk writes in a second of random blocks.
pub(crate) const STEP_SECTORS: u64 = 512;
/// The interval at which a waiting request looks at the disk's counters.
pub(crate) const SAMPLE_PERIOD: Duration = Duration::from_secs(1);
/// Timeout for listing a shard directory at startup. It allows for a sleeping disk and a large directory.
pub(crate) const OPEN_TIMEOUT: Duration = Duration::from_secs(30);
/// The disk counts as slow if a request is still running after this time. Data in the page cache is normally
/// read on the caller's thread. While the disk is slow, even those reads go through the I/O threads.
pub(crate) const SLOW_THRESHOLD: Duration = Duration::from_millis(200);
/// The number of sync threads per shard directory. One thread runs the current sync, and the other waits to
/// run the next. More threads would not help, because the next sync covers all waiting requests.
pub(crate) const SYNCERS: usize = 2;
/// Maximum number of requests in one disk queue. It exceeds the number of daemon threads that submit
/// requests.
pub(crate) const QUEUE_DEPTH_MAX: usize = 256;
/// The number of pooled I/O buffers, and the maximum size of each. A buffer can hold one shard of a full
/// stripe with 4 data and 2 parity shards. Only rarely used erasure codes have larger shards.
pub(crate) const BUFFERS: usize = 16;
pub(crate) const BUFFER_BYTES_MAX: usize = (1 << 20) + (64 << 10);

const _: () = assert!(SEGMENT_BYTES.is_multiple_of(BLOCK_BYTES as u64));
// The largest possible shard must fit in one segment. Such a shard holds a whole stripe, plus a header and a
// checksum table.
const _: () = assert!(SEGMENT_BYTES > 2 * STRIPE_BYTES_MAX as u64);

/// Returns the maximum number of segment files that are open for reading. The number is divided equally among the
/// shard directories. Each directory has a separate cache, which avoids lock contention between them.
pub(crate) fn read_fds_max() -> usize {
    Sizing::segment_descriptors(getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX))
}
