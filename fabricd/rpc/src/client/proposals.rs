//! Sends metadata changes (proposals) to the leader. Each carries a sequence number, so that the leader
//! applies it only once even if it is retried.

use std::collections::BTreeSet;

use kos_types::fabric::DirOpReply;
use kos_types::{Access, Ino, Kind, Op, Reply, Result, lock};

use super::{Client, answer, unexpected};
use crate::protocol::message::{MountRequest, MountResponse};

/// Tracks the sequence numbers of this client's metadata changes, which start at 1.
#[derive(Default)]
pub(super) struct Proposals {
    pub(super) last: u64,
    /// The sequence numbers that are still waiting for a response.
    in_flight: BTreeSet<u64>,
    /// The term of a leader that has rejected [`MountRequest::ProposeIn`] because it runs an older release.
    /// `None` if no leader has done so.
    legacy_leader_term: Option<u64>,
}

impl Client {
    /// Asks the leader to apply a metadata change.
    ///
    /// For a directory operation, the last argument can request extra work in the same round trip. It is a
    /// pair of (directory, access mode). The leader returns that directory's attributes. If a mode is given,
    /// it also opens the created file.
    pub(super) fn propose_with(&self, op: Op, with: Option<(Ino, Option<Access>)>) -> Result<DirOpReply> {
        let term = lock(&self.session).map(|session| session.term);
        let (numbers, with) = {
            let mut proposals = lock(&self.proposals);
            proposals.last += 1;
            let seq = proposals.last;
            proposals.in_flight.insert(seq);
            let answered = proposals.in_flight.first().map_or(0, |first| first - 1);
            ((seq, answered), with.filter(|_| proposals.legacy_leader_term != term))
        };
        let is_create = matches!(op, Op::Create { .. });
        let changed = match with {
            Some(with) => self.send_propose_in(numbers, op, with, term),
            None => self.send_propose(numbers, op),
        };
        // The proposal has been answered or abandoned, so it will not be retried.
        lock(&self.proposals).in_flight.remove(&numbers.0);
        if let (true, Ok(DirOpReply { reply: Reply::Attr(created), .. })) = (is_create, &changed) {
            self.metadata_cache.with(|cache, now| cache.mark_created(now, created.ino));
        }
        changed
    }

    fn send_propose(&self, (seq, answered): (u64, u64), op: Op) -> Result<DirOpReply> {
        answer!(Reply, self.call(&MountRequest::Propose { seq, answered, op })).map(DirOpReply::from)
    }

    fn send_propose_in(
        &self,
        (seq, answered): (u64, u64),
        op: Op,
        (dir, opens): (Ino, Option<Access>),
        term: Option<u64>,
    ) -> Result<DirOpReply> {
        match self.call(&MountRequest::ProposeIn { seq, answered, op: op.clone(), dir, opens }) {
            // Retry with `Propose`, because a leader that runs an older release rejects `ProposeIn` as
            // invalid. If the operation itself is invalid, the retry fails too.
            Err(e) if e.kind() == Kind::Invalid => self
                .send_propose((seq, answered), op)
                .inspect(|_| lock(&self.proposals).legacy_leader_term = term),
            response => {
                let changed: DirOpReply = *answer!(DirOp, response)?;
                if let Some((created, access)) = changed.opened.as_ref().zip(opens) {
                    lock(&self.open_files).entry((created.ino, access)).or_default().count += 1;
                }
                Ok(changed)
            }
        }
    }
}
