//! Sends metadata changes (proposals) to the leader. Each carries a sequence number, so that the leader applies
//! it only once even if it is retried.

use std::time::Duration;

use kos_types::IdempotencyKey;
use kos_types::fabric::{DirOpContext, DirOpReply};
use kos_types::{Fabric as _, Ino, Kind, Op, Reply, Result, lock};

use super::{Client, answer, unexpected};
use crate::protocol::message::{MountRequest, MountResponse, from_wire, synced_file};
use crate::protocol::trailer::LeasePurpose;

/// The number of replies that the leader must keep even though the client has already received them. A mount
/// may crash before it passes a reply to the kernel, and the restarted process then asks for that reply
/// again.
const RETAINED_REPLIES: u64 = 256;
/// The client releases stored replies in steps of this many, because each step costs the leader a database scan.
const RELEASED_TOGETHER: u64 = 48;

/// Returns the inodes that an operation changes, and what the mount will probably do with them next.
fn changed_inodes(op: &Op) -> impl Iterator<Item = (Ino, LeasePurpose)> {
    let writes = matches!(op, Op::Commit { .. } | Op::SetAttr { .. } | Op::Punch { .. } | Op::Clone { .. });
    let purpose = if writes { LeasePurpose::Write } else { LeasePurpose::Query };
    let has_name = !matches!(op, Op::CreateUnnamed { .. } | Op::Reap { .. });
    let created =
        if let Op::CreateDeferred(create) = op { Some((create.ino, LeasePurpose::Write)) } else { None };
    op.effects()
        .inodes
        .into_iter()
        .flatten()
        .filter(move |_| has_name)
        .map(move |ino| (ino, purpose))
        .chain(created)
}

impl Client {
    /// Allocates sequence numbers for `count` metadata changes, which are in flight until [`Self::end_numbers`].
    /// Returns the first new number, and the number up to which the leader may discard its stored replies.
    pub(super) fn begin_numbers(&self, count: usize) -> (u64, u64) {
        let mut proposals = lock(&self.proposals);
        let seq = proposals.last + 1;
        proposals.last += count as u64;
        proposals.in_flight.insert(seq);
        let answered =
            proposals.in_flight.first().map_or(0, |first| first.saturating_sub(1 + RETAINED_REPLIES));
        (seq, answered - answered % RELEASED_TOGETHER)
    }

    pub(super) fn end_numbers(&self, first: u64) {
        lock(&self.proposals).in_flight.remove(&first);
    }

    /// Calls `send` with the result of [`Self::begin_numbers`]. The changes are in flight until it returns.
    pub(super) fn with_numbers<R>(&self, count: usize, send: impl FnOnce(u64, u64) -> R) -> R {
        let (seq, answered) = self.begin_numbers(count);
        let result = send(seq, answered);
        self.end_numbers(seq);
        result
    }

    fn send_change(&self, request: &MountRequest, context: Option<DirOpContext>) -> Result<MountResponse> {
        self.send_preceding(request, self.options.timeout)?;
        self.send_change_within(request, context, self.options.timeout)
    }

    /// Sends a change. The request gives up the read leases of the inodes that it changes, and the response
    /// brings new ones.
    pub(super) fn send_change_within(
        &self,
        request: &MountRequest,
        context: Option<DirOpContext>,
        timeout: Duration,
    ) -> Result<MountResponse> {
        let mut changed: Vec<_> = request.ops().iter().flat_map(changed_inodes).collect();
        changed.extend(context.and_then(|context| context.moved).map(|ino| (ino, LeasePurpose::Query)));
        changed.sort_by_key(|&(ino, _)| ino);
        changed.dedup();
        let creates = matches!(request.ops(), [Op::Create { .. }]);
        let leases = self.metadata_cache.with(|cache, now| {
            request.ops().iter().for_each(|op| cache.end_deferral(op));
            let mut leases = cache.request(now, changed.clone());
            leases.for_result = (creates && cache.is_live(now)).then_some(LeasePurpose::Create);
            let removed = context.and_then(|context| context.removed);
            cache.surrender(&mut leases, changed.iter().map(|&(ino, _)| ino).chain(removed));
            leases
        });
        self.call_with_leases(request, leases, timeout)
    }

    pub(super) fn propose_one(&self, op: Op, once: Option<IdempotencyKey>) -> Result<Reply> {
        if let Op::SetAttr { ino, set } = &op
            && set.atime.is_some()
        {
            lock(&self.cache_opens).forget(*ino);
        }
        self.with_numbers(1, |seq, answered| {
            let earlier = once.map_or(Ok(None), |_| self.begin_once(seq, &op))?;
            earlier.map_or_else(|| self.send_numbered(seq, answered, op), Ok)
        })
    }

    fn send_numbered(&self, seq: u64, answered: u64, op: Op) -> Result<Reply> {
        answer!(Reply, self.send_change(&MountRequest::Propose { seq, answered, op }, None))
    }

    pub(super) fn propose_dir_op(&self, op: Op, context: DirOpContext) -> Result<DirOpReply> {
        let DirOpContext { dir, opens, .. } = context;
        let response = self.with_numbers(1, |seq, answered| {
            if let Some(earlier) = self.begin_once(seq, &op)? {
                return Ok(MountResponse::DirOp(Box::new(earlier.into())));
            }
            self.send_change(&MountRequest::ProposeIn { seq, answered, op, dir, opens }, Some(context))
        });
        let changed = *answer!(DirOp, response)?;
        if let Some((created, access)) = changed.opened.as_ref().zip(opens) {
            lock(&self.open_files).entry((created.ino, access)).or_default().count += 1;
        }
        Ok(changed)
    }

    /// Applies several changes to files in one round trip. If `sync` is true, also makes the leader sync its
    /// log. Returns the outcome of each change, and the outcome of the sync.
    pub(super) fn propose_batch(&self, ops: Vec<Op>, sync: bool) -> (Vec<Result<Reply>>, Result<()>) {
        if let Some(outcome) = self.flush_deferred(&ops, sync) {
            return outcome;
        }
        let count = ops.len();
        let file = synced_file(&ops);
        let sync_separately = || if sync { self.sync_inode(file) } else { Ok(()) };
        if count == 0 {
            return (Vec::new(), sync_separately());
        }
        self.with_numbers(count, |seq, answered| {
            let request = MountRequest::ProposeAll { seq, answered, ops, sync };
            let error = match self.send_change(&request, None) {
                Ok(MountResponse::Replies(replies, synced)) if replies.len() == count => {
                    return (replies.into_iter().map(from_wire).collect(), from_wire(synced));
                }
                Ok(other) => unexpected(&other),
                Err(e) => e,
            };
            if matches!(error.kind(), Kind::Io | Kind::TimedOut | Kind::Fenced) {
                return (vec![Err(error.clone()); count], Err(error));
            }
            // The batch was refused as a whole, so send each change alone. That happens if the batch is too
            // large, or if a guest may not make one of the changes.
            let send = |(seq, op): (u64, &Op)| self.send_numbered(seq, answered, op.clone());
            ((seq..).zip(request.ops()).map(send).collect(), sync_separately())
        })
    }
}
