//! Keeps a machine that has lost part of its Raft state from voting twice in one term, and from helping to elect a
//! leader that lacks committed entries.
//!
//! Such a machine has a marker file, and returns in two steps. The marker is empty during the first step, and holds
//! the term during the second.
//!
//! 1. The machine takes no part in Raft. It asks the other members for their terms, until every past quorum includes
//!    one that has answered.
//! 2. It follows only a leader of at least that term, and votes again once it holds all committed entries.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use kos_types::state_files::LEARNER_MARKER;
use kos_types::{Error, Kind, NodeId, Result, atomic_file, ignore_not_found, lock};
use openraft::raft::{VoteRequest, VoteResponse};
use openraft::{EmptyNode, Membership};
use tokio::task::spawn_blocking;

use crate::RaftTransport;
use crate::log::RaftLog;
use crate::messages::{RaftMessage, Types, Vote, decode, encode};
use crate::network::DISK_TIMEOUT;

const ASK_TIMEOUT: Duration = Duration::from_secs(1);
const POLL: Duration = Duration::from_millis(200);
/// A voter that does not answer may be a candidate that has received this machine's lost vote. After this time, its
/// election has ended, and the other voters know the result.
const ELECTION_END: Duration = DISK_TIMEOUT.saturating_mul(2);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Step {
    Asking,
    CatchingUp { term: u64 },
    Done,
}

/// Whether the Raft state in `dir` is incomplete, so that the machine must not vote yet.
#[must_use]
pub fn is_learner(dir: &Path) -> bool {
    dir.join(LEARNER_MARKER).exists()
}

pub(crate) fn remove_marker(dir: &Path) -> io::Result<()> {
    ignore_not_found(fs::remove_file(dir.join(LEARNER_MARKER)))?;
    File::open(dir)?.sync_all()
}

/// Whether every quorum of `voters` contains one of the machines that have `answered`, apart from `own`.
fn covers_every_quorum(voters: &BTreeSet<u64>, own: u64, answered: &BTreeSet<u64>) -> bool {
    let silent = voters.iter().filter(|voter| **voter == own || !answered.contains(voter)).count();
    silent <= voters.len() / 2
}

pub(crate) struct Learner {
    dir: PathBuf,
    step: Mutex<Step>,
}

impl Learner {
    pub(crate) fn open(dir: &Path) -> io::Result<Arc<Self>> {
        let step = match fs::read_to_string(dir.join(LEARNER_MARKER)) {
            Ok(text) => text.parse().map_or(Step::Asking, |term| Step::CatchingUp { term }),
            Err(e) => ignore_not_found(Err(e)).map(|()| Step::Done)?,
        };
        Ok(Arc::new(Self { dir: dir.to_owned(), step: Mutex::new(step) }))
    }

    pub(crate) fn is_done(&self) -> bool {
        *lock(&self.step) == Step::Done
    }

    /// Decides whether Raft may handle `message`, and ends the second step if the message proves that the log is
    /// complete.
    pub(crate) fn admit(&self, log: &RaftLog, message: &RaftMessage) -> Result<()> {
        let mut step = lock(&self.step);
        match (*step, message) {
            (Step::Done, _) => Ok(()),
            (Step::CatchingUp { term }, RaftMessage::Snapshot { vote, .. })
                if vote.leader_id.term >= term =>
            {
                Ok(())
            }
            (Step::CatchingUp { term }, RaftMessage::Append(request))
                if request.vote.leader_id.term >= term =>
            {
                // A leader knows which entries are committed only once it has committed one of its own.
                let commit =
                    request.leader_commit.filter(|id| id.leader_id.term == request.vote.leader_id.term);
                if commit.is_some_and(|commit| log.has_stored(request.vote, commit)) {
                    remove_marker(&self.dir).map_err(|e| Error::io("save the Raft state", &e))?;
                    kos_types::log!("kos-raft: this machine has caught up with the leader, and votes again");
                    *step = Step::Done;
                }
                Ok(())
            }
            _ => Err(Error::new(Kind::Busy, "this node has lost its Raft state and does not vote yet")),
        }
    }

    /// Carries out the first step, and returns when the machine may vote.
    pub(crate) async fn run(
        self: Arc<Self>,
        (own, members): (NodeId, Membership<u64, EmptyNode>),
        transport: Arc<dyn RaftTransport>,
        log: RaftLog,
    ) {
        let (began, own) = (Instant::now(), u64::from(own.0));
        // Any member may have become a voter since the membership was stored.
        let others: BTreeSet<_> =
            members.nodes().map(|(node, _)| *node).filter(|node| *node != own).collect();
        while *lock(&self.step) == Step::Asking {
            let has_waited = began.elapsed() >= ELECTION_END;
            let terms = ask(&transport, own, &others).await;
            let answered = terms.keys().copied().collect();
            let is_covered =
                members.get_joint_config().iter().all(|voters| covers_every_quorum(voters, own, &answered));
            if !others.is_empty() && answered == others || has_waited && is_covered {
                let term = terms.into_values().max().unwrap_or(0);
                match atomic_file::write(&self.dir, LEARNER_MARKER, term.to_string()) {
                    Ok(()) => *lock(&self.step) = Step::CatchingUp { term },
                    Err(e) => kos_types::log!("kos-raft: cannot save the Raft state: {e}; retrying"),
                }
            }
            tokio::time::sleep(POLL).await;
        }
        while *lock(&self.step) != Step::Done {
            // The log counts as stored only after this process has written it.
            log.save_in_background();
            tokio::time::sleep(POLL).await;
        }
    }
}

/// Returns the term of each of `members` that answers. A pre-vote request changes nothing at its receiver.
async fn ask(transport: &Arc<dyn RaftTransport>, own: u64, members: &BTreeSet<u64>) -> BTreeMap<u64, u64> {
    let start = |&voter: &u64| {
        let transport = Arc::clone(transport);
        let call = move || {
            let request = encode(&RaftMessage::PreVote(VoteRequest::new(Vote::new(0, own), None)))?;
            decode::<VoteResponse<Types>>(&transport.call(NodeId(voter as u16), request, ASK_TIMEOUT)?)
        };
        (voter, spawn_blocking(call))
    };
    let (calls, mut terms): (Vec<_>, _) = (members.iter().map(start).collect(), BTreeMap::new());
    for (voter, call) in calls {
        if let Ok(Ok(response)) = call.await {
            terms.insert(voter, response.vote.leader_id.term);
        }
    }
    terms
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn answers_must_meet_every_quorum() {
        let covers = |voters: u64, answered: &[u64]| {
            covers_every_quorum(&(1..=voters).collect(), 1, &answered.iter().copied().collect())
        };
        assert!(covers(3, &[2, 3]) && covers(5, &[2, 3, 4]) && covers(2, &[2]));
        assert!(!covers(3, &[2]) && !covers(5, &[2, 3]) && !covers(1, &[]) && !covers(3, &[1, 2]));
    }
}
