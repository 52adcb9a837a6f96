//! The lease protocol, which keeps the caches of several mounts coherent.
//!
//! A mount may cache data only under a lease, and buffer writes only under an exclusive one. The leader
//! recalls conflicting leases before it grants a new one, and fences a mount that does not respond in time. A
//! request gets all of its leases or none, which prevents deadlocks.
//!
//! [`LeaseTable`] is the leader's state machine and [`MountLeaseState`] is the mount's. Neither has a clock or performs
//! I/O: they take the time and an event, and return messages and actions. `LockTable` manages file locks, and
//! `Reclaims` decides which locks a fenced mount may take again.
//!
//! Times are microseconds on the caller's monotonic clock. The transport may lose messages, but must not
//! reorder them, or deliver a message from an old connection after the first message of a new one.

mod client;
mod eviction;
mod holders;
mod locks;
mod loss;
mod queue;
mod ranges;
mod read_leases;
mod readers;
mod recall;
mod reclaim;
mod table;

use kos_types::FailureTimeout;
pub use kos_types::lease::{
    Epoch, GrantId, HeldPages, Lane, LeaseSpec, Mode, RequestId, Span, TREE, ToClient, ToLeader,
};

pub use client::{LeaseInput, LeaseOutput, MountLeaseState};
pub use locks::{Answer, LockHolder, LockKind, LockTable, LockWaiter, RangeLock};
pub use reclaim::Reclaims;
pub use table::{LeaseAction, LeaseEvent, LeaseTable, Locality};

/// The timeouts and size limits of the lease protocol. Times are in microseconds.
#[derive(Debug, Clone, Copy)]
pub struct LeaseLimits {
    /// How long a session stays valid after its last renewal. It outlasts a long pause of a busy machine, but
    /// keeps the wait for a dead mount tolerable.
    pub ttl: u64,
    /// The session lifetime for mounts on other machines. It is shorter, so that other mounts wait less than
    /// 3 s after such a machine loses power.
    pub ttl_remote: u64,
    /// The extra time that the leader waits before it expires a session. It covers clock drift and the time
    /// that the mount needs to empty its caches.
    pub margin: u64,
    /// The interval between session renewals, chosen so that two in a row may be lost.
    pub renew: u64,
    /// The minimum time before an exclusive lease can be recalled, so that its holder makes progress even
    /// under contention.
    pub min_hold: u64,
    /// The time allowed for acknowledging a recall. It is enough to flush a full write buffer to a slow disk.
    pub recall: u64,
    /// How long a request waits while the leader is unreachable. It is longer than a restart takes.
    pub leader_outage: u64,
    /// The maximum number of leases per session. At the limit, some are recalled, starting with shared
    /// leases.
    pub session_leases: usize,
    /// The maximum number of leased inodes. Each costs a few hundred bytes, regardless of its number of
    /// readers. Above the limit, the session with the most leases has some recalled.
    pub leased_inodes: usize,
    /// The maximum number of lease ranges per inode and session. At the limit, ranges are recalled whole
    /// instead of being split.
    pub inode_ranges: usize,
    /// The maximum number of waiting requests per session, both in the leader's queue and parked in the
    /// mount.
    pub session_requests: usize,
    /// The maximum number of leases in one request, which bounds the number of files whose attributes a
    /// directory listing leases at once.
    pub request_wants: usize,
    /// The maximum number of read leases per session. Further requests are refused.
    pub session_read_leases: usize,
    /// The maximum number of inodes with read leases. Each costs at most 200 bytes, regardless of its number
    /// of holders. Requests for further inodes are refused.
    pub read_leased_inodes: usize,
}

impl LeaseLimits {
    /// The limits used in production.
    pub const DEFAULT: Self = Self {
        ttl: 3_000_000,
        ttl_remote: 2_250_000,
        margin: 500_000,
        renew: 1_000_000,
        min_hold: 5_000,
        recall: 10_000_000,
        leader_outage: 30_000_000,
        session_leases: 65_536,
        leased_inodes: 1 << 20,
        inode_ranges: 64,
        session_requests: 1024,
        request_wants: 40,
        session_read_leases: kos_types::lease::READ_LEASES_MAX,
        read_leased_inodes: 1 << 19,
    };

    /// Returns the leader's limits for a failure timeout. A longer timeout delays the fencing of an
    /// unresponsive session. It does not change `ttl`, because mounts compute their own expiry.
    #[must_use]
    pub const fn for_leader(timeout: FailureTimeout) -> Self {
        let Self { ttl, margin, recall, .. } = Self::DEFAULT;
        Self { margin: margin + timeout.scale(ttl) - ttl, recall: timeout.scale(recall), ..Self::DEFAULT }
    }

    /// Returns the delay until the next renewal of a session that expires in `left`. A session with a short
    /// lifetime renews more often, so that it survives equally long pauses.
    fn renewal_delay(&self, left: u64) -> u64 {
        let spare = left.saturating_sub(self.ttl.saturating_sub(self.renew));
        spare.max(self.renew / 4).min(left / 3)
    }
}
