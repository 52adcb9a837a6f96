//! Sends metadata changes (proposals) to the leader. Each carries a sequence number, so that the leader
//! applies it only once even if it is retried.

use std::collections::BTreeSet;

use kos_types::fabric::Changed;
use kos_types::{Access, Ino, Kind, Op, Reply, Result, lock};

use super::{Client, answer, unexpected};
use crate::message::{Answer, Request};

/// Tracks the sequence numbers of this client's metadata changes, which start at 1.
#[derive(Default)]
pub(super) struct Proposals {
    pub(super) last: u64,
    /// The sequence numbers that are still waiting for a response.
    waiting: BTreeSet<u64>,
    /// The term of a leader that was found not to support [`Request::ProposeIn`].
    earlier: Option<u64>,
}

impl Client {
    /// Proposes a metadata change. For a directory operation, `with` gives the directory whose attributes
    /// should be returned, and the mode in which to open a created file.
    pub(super) fn propose_with(&self, op: Op, with: Option<(Ino, Option<Access>)>) -> Result<Changed> {
        let term = lock(&self.session).map(|had| had.term);
        let (numbers, with) = {
            let mut proposals = lock(&self.proposals);
            proposals.last += 1;
            let seq = proposals.last;
            proposals.waiting.insert(seq);
            let answered = proposals.waiting.first().map_or(0, |first| first - 1);
            ((seq, answered), with.filter(|_| proposals.earlier != term))
        };
        let makes = matches!(op, Op::Create { .. });
        let changed = match with {
            Some(with) => self.ask_with(numbers, op, with, term),
            None => self.ask_alone(numbers, op),
        };
        // The proposal has been answered or abandoned, so it will not be retried.
        lock(&self.proposals).waiting.remove(&numbers.0);
        if let (true, Ok(Changed { reply: Reply::Attr(made), .. })) = (makes, &changed) {
            self.keeping.with(|kept, now| kept.made(now, made.ino));
        }
        changed
    }

    fn ask_alone(&self, (seq, answered): (u64, u64), op: Op) -> Result<Changed> {
        answer!(Reply, self.ask(&Request::Propose { seq, answered, op })).map(Changed::from)
    }

    fn ask_with(
        &self,
        (seq, answered): (u64, u64),
        op: Op,
        (dir, opens): (Ino, Option<Access>),
        term: Option<u64>,
    ) -> Result<Changed> {
        match self.ask(&Request::ProposeIn { seq, answered, op: op.clone(), dir, opens }) {
            // An older leader rejects `ProposeIn` as invalid, so fall back to `Propose`. If the operation
            // itself is invalid, it fails again.
            Err(e) if e.kind() == Kind::Invalid => {
                self.ask_alone((seq, answered), op).inspect(|_| lock(&self.proposals).earlier = term)
            }
            said => {
                let changed: Changed = *answer!(Changed, said)?;
                if let Some((made, access)) = changed.opened.as_ref().zip(opens) {
                    lock(&self.held).entry((made.ino, access)).or_default().times += 1;
                }
                Ok(changed)
            }
        }
    }
}
