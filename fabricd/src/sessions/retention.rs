//! Limits on how long, and for how many mounts, the leader remembers a session that has ended.

use std::time::Duration;

use kos_rpc::limits::MOUNTS_MAX;

/// How long the leader keeps the session of a disconnected mount. The time counts from the disconnect. If the
/// daemon has restarted since then, it counts from the restart.
///
/// The session must still exist while the mount retries a request. The mount option `timeout=` limits those
/// retries, so this time is longer than that option's maximum.
pub const SESSION_RETENTION: Duration = Duration::from_secs(3660);
/// Maximum number of sessions that are retained for disconnected clients. Beyond it, the sessions that have
/// been disconnected longest end early.
pub(super) const RETAINED_SESSIONS_MAX: usize = MOUNTS_MAX + 256;
