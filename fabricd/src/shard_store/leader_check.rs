//! Decides whether the sender of a request may remove shards from this node.

use kos_core::cluster::ClusterState;
use kos_rpc::RemovalEpoch;
use kos_types::{Error, Kind, Result};

/// Checks that a request to remove shards comes from the current leader. `epoch` is the request's fencing
/// token, and `record` is the cluster state as this node knows it.
///
/// Fails if the token is from another cluster or from a deposed leader. Also fails if `record` is `None`,
/// which means that this node is still joining.
pub(super) fn check(epoch: RemovalEpoch, record: Option<&ClusterState>) -> Result<()> {
    match record {
        None => Err(refusal("this node has not joined the cluster yet")),
        Some(record) if record.id != epoch.cluster => {
            Err(refusal("a recovery has put this node and the sender into different clusters"))
        }
        Some(record) if record.leader.is_some_and(|(term, _)| term > epoch.term) => {
            Err(refusal("the sender is no longer the leader"))
        }
        Some(_) => Ok(()),
    }
}

fn refusal(why: &str) -> Error {
    Error::new(Kind::Stale, format!("refusing to remove shards: {why}"))
}

#[cfg(test)]
mod tests {
    use kos_core::cluster::MachineDetails;
    use kos_types::NodeId;

    use super::*;

    #[test]
    fn only_the_current_leader_of_the_nodes_cluster_may_remove_shards() {
        let mut record = ClusterState::new(7, NodeId(1), String::new(), MachineDetails::default());
        record.leader = Some((5, NodeId(1)));
        let verdict = |cluster, term, record| {
            check(RemovalEpoch { cluster, term, round: 0 }, record).map_err(|e| e.kind())
        };
        assert_eq!(verdict(7, 5, Some(&record)), Ok(()));
        assert_eq!(verdict(7, 6, Some(&record)), Ok(()), "the node has not heard of the election yet");
        assert_eq!(verdict(7, 4, Some(&record)), Err(Kind::Stale));
        assert_eq!(verdict(8, 99, Some(&record)), Err(Kind::Stale));
        assert_eq!(verdict(7, 5, None), Err(Kind::Stale));
    }
}
