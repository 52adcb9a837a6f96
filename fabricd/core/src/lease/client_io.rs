//! The inputs and outputs of a mount's lease state machine.

use super::LeaseOffer;
use super::{Epoch, GrantId, HeldPages, Lane, LeaseSpec, Mode, RequestId, Span, ToClient, ToLeader};
use alloc::vec::Vec;
use kos_types::{Ino, SessionId};

/// An event for the mount's lease state machine.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LeaseInput {
    /// The leader has granted leases in its response to a metadata request, such as a create or a lookup.
    Offered(LeaseOffer),
    /// The leader has opened a session for this mount.
    Opened {
        session: SessionId,
        /// The session's epoch. The mount sends this number with every commit. To cut the session off (fence
        /// it), the leader raises the epoch. Commits with the old number are then rejected.
        epoch: Epoch,
        /// The election term of the leader that opened the session.
        term: u64,
        /// The local time at which the mount requested the session.
        sent: u64,
    },
    /// The mount has established a new connection to a leader.
    Connected {
        /// The election term of the connected leader.
        term: u64,
    },
    /// The connection to the leader was lost.
    Disconnected,
    /// The leader has given the mount a different session, so the current session has ended.
    Replaced,
    /// A message has arrived from the leader.
    Message {
        /// The session's epoch (generation number), as given in the message.
        epoch: Epoch,
        message: ToClient,
    },
    /// A filesystem request has arrived, and needs all of the listed leases at once. The mount may run the
    /// request once the state machine returns [`LeaseOutput::Ready`].
    Begin {
        /// A unique ID for the request. `u64::MAX` is reserved.
        request: RequestId,
        /// The leases that the request needs.
        wants: Vec<LeaseSpec>,
        /// The time at which the request fails if it is still waiting.
        deadline: u64,
        /// The page-cache pages that the Linux kernel has locked for this request. The mount cannot
        /// invalidate these pages until the request completes, even if the leader recalls their lease.
        holds: HeldPages,
    },
    /// A filesystem request has completed. Its changes are buffered or committed, and the Linux kernel has
    /// received the reply.
    ///
    /// A request that has started running must complete with the leases that it has. It must never wait for
    /// another lease.
    End { request: RequestId },
    /// The process that made a filesystem request was killed. If the request is still waiting for leases, it
    /// times out immediately.
    Interrupt { request: RequestId },
    /// A [`LeaseOutput::Flush`] has completed, with one of three outcomes:
    ///
    /// - The data was committed.
    /// - The data was discarded and reported as lost.
    /// - The data remains in the buffer, because the session has ended.
    Flushed {
        /// The ID of the lease recall for which the buffered writes were flushed.
        recall: GrantId,
    },
    /// A [`LeaseOutput::Invalidate`] has completed, so the recalled range is no longer cached.
    Invalidated {
        /// The ID of the lease recall for which the cached data was dropped.
        recall: GrantId,
    },
    /// A [`LeaseOutput::FlushAll`] has completed.
    FlushedAll {
        /// The ID of the leader's flush request.
        id: GrantId,
    },
    /// A [`LeaseOutput::Abandon`] has completed.
    Abandoned,
    /// Breaks a deadlock between a lease recall and filesystem requests. The deadlock arises like this:
    ///
    /// 1. To finish the recall, the mount must drop pages from the page cache.
    /// 2. The Linux kernel keeps those pages locked until a request completes.
    /// 3. That request is waiting for a lease, which it cannot get until the recall has finished.
    ///
    /// If the mount's session is valid, the waiting requests are handled as follows:
    ///
    /// - A request with locked pages runs now, if the mount still holds the leases that it needs. It may use
    ///   leases under the blocked recalls, which will afterwards invalidate whatever it caches. It may not
    ///   use leases under other recalls, which may have finished invalidating already.
    /// - A request that sets the file's size ([`HeldPages::WriteBack`]) fails if any of its leases is missing.
    /// - A request without locked pages keeps waiting. Otherwise a stream of new requests could delay the
    ///   recalls forever.
    ///
    /// If the mount has no valid session, the requests keep waiting for one.
    Admit {
        /// The lease recalls that are blocked by the locked pages.
        recalls: Vec<GrantId>,
        /// The file whose cached pages cannot be dropped, because waiting requests have locked them.
        ino: Ino,
        /// The byte range that is being invalidated.
        span: Span,
    },
    /// Breaks a deadlock in the cleanup after a lost session. The cleanup waits for the kernel to write back a
    /// file's dirty pages. The kernel waits for a request that sets the file's size, and that request waits for
    /// the next session. Such requests are therefore interrupted until the cleanup has finished.
    UnblockWriteBack { ino: Ino },
    /// The mount has found that no leader was running at the given time. The mount treats this as a renewal
    /// of its session at that time, and keeps its leases.
    ///
    /// This is safe because a newly started leader grants no lease for one full session lifetime. No other
    /// mount can therefore get a conflicting lease before this renewal runs out.
    Leaderless {
        /// The local time at which the leader was found to be absent.
        at: u64,
    },
    /// A timer has fired; see `MountLeaseState::next_deadline`.
    Tick,
}

/// An action that the mount must carry out. Actions must be handled in the order in which they are returned.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LeaseOutput {
    /// Send a message to the leader over the current connection. Do not resend it if the connection breaks.
    Send {
        /// The epoch of the session that sends the message.
        epoch: Epoch,
        message: ToLeader,
    },
    /// The request has its leases. Run it, and then report `LeaseInput::End`.
    Ready { request: RequestId },
    /// Run the request now, even though the leader is recalling its leases. The recall is blocked until the
    /// request completes. Afterwards, report `LeaseInput::End`.
    Admitted {
        request: RequestId,
        /// The file whose lease is being recalled. The recall cannot finish until this request completes.
        ino: Ino,
    },
    /// Fail the request, because it did not get its leases in time.
    TimedOut { request: RequestId },
    /// Fail the request. Either too many requests are already waiting for leases, or this request keeps the
    /// mount from returning a recalled lease.
    Busy { request: RequestId },
    /// Fail the request with `EINTR`, because it keeps the mount from opening a new session.
    Interrupted { request: RequestId },
    /// The session was lost while the request ran, so reply with `EIO`.
    Lost { request: RequestId },
    /// Commit the buffered writes in a byte range, because the leader is recalling the lease on that range.
    /// No new writes are buffered in the range until the recall is complete.
    Flush {
        /// The ID of the lease recall. Pass it back in `LeaseInput::Flushed` when the flush is complete.
        recall: GrantId,
        /// The inode to flush, or [`TREE`] for all inodes.
        ino: Ino,
        /// What the recalled lease covers: file data, attributes or directory entries.
        lane: Lane,
        /// The byte range to flush.
        span: Span,
    },
    /// Commit all writes that are currently buffered. The mount keeps its leases, and continues to serve
    /// requests during the flush.
    FlushAll {
        /// The ID of the leader's flush request.
        id: GrantId,
    },
    /// Drop a byte range from all caches, because the leader is recalling its lease. This can block until
    /// pending filesystem requests complete. Never do it on a thread that is needed to serve those requests,
    /// or it could deadlock.
    Invalidate {
        /// The ID of the lease recall. Pass it back in `LeaseInput::Invalidated` when the invalidation is
        /// complete.
        recall: GrantId,
        /// The inode to invalidate, or [`TREE`] for all inodes.
        ino: Ino,
        /// What the recalled lease covers: file data, attributes or directory entries.
        lane: Lane,
        /// The byte range to invalidate.
        span: Span,
        /// Whether the lease that is being returned to the leader is shared or exclusive.
        mode: Mode,
    },
    /// The session was not renewed in time and may have expired. Empty all caches, but keep the buffered
    /// writes. No request runs until the leader responds.
    Freeze,
    /// Empty all caches, because the session is lost. The mount's buffered writes no longer have a lease. The
    /// leader may later confirm that they can be committed in a new session (see
    /// [`Reclaims`](super::Reclaims)). Without that confirmation, the mount must discard them.
    Abandon,
    /// Ask the leader to end the previous session, if any, and to open a new one.
    Open,
}
