//! Decides whether this machine has the newest metadata replica of a pre-Raft cluster. This module does no
//! I/O.
//!
//! The replica is outdated if another leader was elected after it was written. Asking half of the voters is
//! enough to find that out. A leader needed votes from more than half of them, so at least one voter in any
//! half knows about the election.

use kos_types::NodeId;

use crate::metadata::epochs::Epochs;

/// How much evidence the migration needs that this machine's metadata is the newest.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Proof {
    /// Requires answers from at least half of the voters. The check fails if any answer reports newer
    /// metadata.
    Quorum,
    /// Requires no minimum number of answers. The check still fails if any answer reports newer metadata.
    /// `kos recover` uses this.
    Reachable,
    /// No evidence is needed, because the user accepts the loss of newer changes. Even so, this machine does
    /// not start the Raft cluster if another machine has already become the leader.
    None,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct LegacyReplica {
    pub(super) epochs: Epochs,
    /// How far the replica has advanced in the history of metadata changes. Positions of different replicas
    /// can be compared to find the newer one.
    pub(super) position: u64,
    /// The highest term that the node has voted for.
    pub(super) promise: u64,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum PeerReport {
    Replica(LegacyReplica),
    NoReplica,
    RaftMember,
    Unreachable,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Verdict {
    Newest,
    /// Another machine has become the leader since this replica was written.
    Replaced,
    /// The given peer has changes that the local replica lacks, although both replicas are from the same
    /// election term. This can happen if the local machine lost power.
    Behind(NodeId),
    NoQuorum,
}

/// Returns the ID of the node that started an election under the pre-Raft protocol. That protocol stored the
/// candidate's ID in the low 16 bits of the term number.
fn candidate(term: u64) -> u16 {
    (term as u16).max(NodeId::FIRST.0)
}

pub(super) fn decide(
    node: NodeId,
    own: &LegacyReplica,
    peers: &[(NodeId, PeerReport)],
    proof: Proof,
) -> Verdict {
    let mut replicas = Vec::new();
    for (peer, report) in peers {
        match report {
            PeerReport::RaftMember => return Verdict::Replaced,
            PeerReport::Replica(replica) => replicas.push((*peer, replica)),
            PeerReport::NoReplica | PeerReport::Unreachable => {}
        }
    }
    let term = own.epochs.life;
    // Decide which of the peers' replicas to compare with the local metadata. If the user accepts data loss,
    // leave out incomplete replicas.
    //
    // In that case the local metadata may come from a backup, which has no election term. Every peer's
    // replica would look newer, even an unusable one.
    let counts = |replica: &LegacyReplica| proof != Proof::None || !replica.epochs.unfinished;
    if replicas.iter().any(|(_, replica)| replica.epochs.life > term && counts(replica)) {
        return Verdict::Replaced;
    }
    let is_ahead = |replica: &LegacyReplica| {
        !replica.epochs.unfinished && replica.epochs.covers(&own.epochs) && replica.position > own.position
    };
    let newest =
        replicas.iter().filter(|(_, replica)| is_ahead(replica)).max_by_key(|(_, replica)| replica.position);
    if let Some((peer, _)) = newest.filter(|_| proof != Proof::None) {
        return Verdict::Behind(*peer);
    }
    let answers = |id: u16| id == node.0 || replicas.iter().any(|(peer, _)| peer.0 == id);
    let has_half = |voters: &[u16]| 2 * voters.iter().filter(|id| answers(**id)).count() >= voters.len();
    // Check that no other machine was elected after the local replica was written. If a peer has voted in a
    // later term, the candidate of that term may have won. Only that candidate can confirm that it lost, so
    // it must be among the peers that answered.
    let is_settled =
        replicas.iter().all(|(_, replica)| replica.promise <= term || answers(candidate(replica.promise)));
    let has_quorum = has_half(&own.epochs.voters) && has_half(&own.epochs.before) && is_settled;
    if has_quorum || proof != Proof::Quorum { Verdict::Newest } else { Verdict::NoQuorum }
}

#[cfg(test)]
mod tests {
    use super::PeerReport::{NoReplica, RaftMember, Replica, Unreachable};
    use super::*;

    const TERM: u64 = 1 << 16 | 1;
    const TERM_OF_NODE_3: u64 = 2 << 16 | 3;

    fn replica(life: u64, position: u64, promise: u64) -> LegacyReplica {
        LegacyReplica {
            epochs: Epochs { all: vec![7], life, voters: vec![1, 2, 3], ..Epochs::default() },
            position,
            promise,
        }
    }

    fn verdict(second: PeerReport, third: PeerReport, proof: Proof) -> Verdict {
        decide(NodeId(1), &replica(TERM, 50, 0), &[(NodeId(2), second), (NodeId(3), third)], proof)
    }

    #[test]
    fn leader_needs_half_of_the_voters_unless_forced() {
        assert_eq!(verdict(Replica(replica(TERM, 50, TERM)), Unreachable, Proof::Quorum), Verdict::Newest);
        assert_eq!(verdict(Unreachable, Unreachable, Proof::Quorum), Verdict::NoQuorum);
        assert_eq!(verdict(NoReplica, Unreachable, Proof::Quorum), Verdict::NoQuorum);
        assert_eq!(verdict(Unreachable, Unreachable, Proof::Reachable), Verdict::Newest);
    }

    #[test]
    fn later_leader_wins_even_if_forced() {
        for proof in [Proof::Quorum, Proof::Reachable, Proof::None] {
            assert_eq!(
                verdict(Replica(replica(TERM_OF_NODE_3, 40, 0)), Unreachable, proof),
                Verdict::Replaced
            );
            assert_eq!(verdict(Unreachable, RaftMember, proof), Verdict::Replaced);
        }
    }

    #[test]
    fn longest_replica_is_named_unless_the_loss_is_accepted() {
        let ahead = |proof| verdict(Replica(replica(TERM, 51, 0)), Replica(replica(TERM, 60, 0)), proof);
        assert_eq!([Proof::Quorum, Proof::Reachable].map(ahead), [Verdict::Behind(NodeId(3)); 2]);
        assert_eq!(ahead(Proof::None), Verdict::Newest);
    }

    #[test]
    fn vote_for_an_unreachable_candidate_blocks_the_migration() {
        let voted = || Replica(replica(TERM, 50, TERM_OF_NODE_3));
        assert_eq!(verdict(voted(), Unreachable, Proof::Quorum), Verdict::NoQuorum);
        assert_eq!(verdict(voted(), voted(), Proof::Quorum), Verdict::Newest);
    }
}
