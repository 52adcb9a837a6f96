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
mod client_io;
mod eviction;
mod holders;
mod invariants;
mod locks;
mod loss;
mod offers;
mod queue;
mod ranges;
mod read_leases;
mod readers;
mod recall;
mod recall_deadlines;
mod reclaim;
mod restarts;
mod slow_files;
mod table;

use kos_types::FailureTimeout;
pub use kos_types::lease::{
    Epoch, GrantId, HeldPages, Lane, LeaseOffer, LeaseSpec, Mode, RequestId, Span, TREE, ToClient, ToLeader,
};

pub use client::MountLeaseState;
pub use client_io::{LeaseInput, LeaseOutput};
pub use locks::{Answer, LockHolder, LockKind, LockTable, LockWaiter, RangeLock};
pub use reclaim::Reclaims;
pub use table::{LeaseAction, LeaseEvent, LeaseTable, Locality};

/// The timeouts and size limits of the lease protocol. Times are in microseconds.
#[derive(Debug, Clone, Copy)]
pub struct LeaseLimits {
    /// How long a session stays valid after its last renewal. The value is a compromise. A longer time lets a
    /// session survive pauses on a busy machine. A shorter time lets other mounts get a dead mount's leases
    /// sooner.
    pub ttl: u64,
    /// How long a session stays valid after a renewal, if its mount is not on the leader's machine. This is
    /// shorter than the normal session lifetime, the field `ttl`. The short time limits the delay when the
    /// mount's machine loses power. Other mounts can then take over the dead mount's leases in less than 3 s.
    pub ttl_remote: u64,
    /// The extra time that the leader waits before it expires a session. It covers clock drift and the time
    /// that the mount needs to empty its caches.
    pub margin: u64,
    /// The interval between session renewals. It is short enough for a session to survive two lost renewals
    /// in a row.
    pub renew: u64,
    /// How long a mount may keep a new exclusive lease before the leader can recall it. This lets the mount
    /// make progress even when other mounts want the same lease.
    pub min_hold: u64,
    /// The time allowed for acknowledging a recall. It starts again whenever the mount stores a stripe, or has had to
    /// wait for the leader's storage.
    pub recall: u64,
    /// How long a request waits while the leader is unreachable. This is long enough for the leader to
    /// restart.
    pub leader_outage: u64,
    /// The maximum number of leases per session. At the limit, some are recalled, starting with shared
    /// leases.
    pub session_leases: usize,
    /// The maximum number of leased inodes. Each inode costs the leader a few hundred bytes, however many
    /// mounts read it. Above the limit, the leader recalls some leases from the session that holds the most.
    pub leased_inodes: usize,
    /// The maximum number of separate byte ranges that one session may lease on one inode. The leader
    /// normally recalls only the conflicting part of a range, which can split the range in two. At this
    /// limit, the leader recalls the whole range instead.
    pub inode_ranges: usize,
    /// The maximum number of requests per session that wait for leases. The leader and the mount each apply
    /// this limit to their own queue.
    pub session_requests: usize,
    /// The maximum number of leases that one request may ask for. For a directory listing, this limits the
    /// number of files whose attributes can be leased at once.
    pub request_wants: usize,
    /// The maximum number of read leases per session. A read lease lets a mount cache the leader's responses
    /// about an inode. Requests beyond the limit are refused.
    pub session_read_leases: usize,
    /// The maximum number of inodes that have read leases. At the limit, read leases on further inodes are
    /// refused. Each inode takes at most 200 bytes of the leader's memory, however many mounts lease it.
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

    /// Returns the leader's limits, adjusted for the given failure timeout. With a longer timeout, the leader
    /// waits longer before it revokes an unresponsive session.
    ///
    /// The extra time is added to the leader's grace period, the field `margin`. The session lifetime, the
    /// field `ttl`, must stay the same on the leader and on all mounts. Each mount computes its session's
    /// expiry from its own copy of that field.
    #[must_use]
    pub const fn for_leader(timeout: FailureTimeout) -> Self {
        let Self { ttl, margin, recall, .. } = Self::DEFAULT;
        Self { margin: margin + timeout.scale(ttl) - ttl, recall: timeout.scale(recall), ..Self::DEFAULT }
    }

    /// Returns how long to wait before renewing a session. `left` is the time until the session expires.
    ///
    /// The aim is to renew a session when a fixed amount of time is left. That reserve lets the session
    /// survive a pause, and is the same for all sessions. A session with a short lifetime reaches the reserve
    /// sooner, so it is renewed more often.
    fn renewal_delay(&self, left: u64) -> u64 {
        let spare = left.saturating_sub(self.ttl.saturating_sub(self.renew));
        spare.max(self.renew / 4).min(left / 3)
    }
}
