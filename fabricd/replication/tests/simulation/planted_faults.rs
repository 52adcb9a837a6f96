//! Tests of the simulation itself. Each injects a fault that replication cannot survive, and checks that the
//! violation is reported.

use std::collections::BTreeMap;
use std::fs;
use std::time::Duration;

use kos_core::cluster::{ReplicaProgress, ReplicationRequest};
use kos_types::NodeId;

use crate::cluster::Cluster;
use crate::disk::Disk;
use crate::faults::PATIENCE;
use crate::oracle::{Invariant, Outcome};
use crate::schedule::{Stop, Target};

/// The maximum number of times that a test injects its fault. One attempt may not be enough, because a fault
/// can be harmless at some moments, for example during an election.
const ATTEMPTS: usize = 20;

/// The encoded enum tags that mark a message or response as Raft traffic or as replication traffic. They are
/// part of the protocol and never change.
const RAFT: u32 = 0;
const REPLICATION: u32 = 1;

/// A faulty network that intercepts a leader's requests and forges the responses. The followers never receive
/// those requests.
pub(crate) struct Forger {
    leader: NodeId,
    forges_heartbeats: bool,
    /// For each follower, the replication progress that the forged answers report to the leader.
    claimed: BTreeMap<NodeId, ReplicaProgress>,
}

impl Forger {
    const fn new(leader: NodeId, forges_heartbeats: bool) -> Self {
        Self { leader, forges_heartbeats, claimed: BTreeMap::new() }
    }

    /// Returns the forged answer, or `None` if the network handles the message as usual.
    pub(crate) fn answer(&mut self, from: NodeId, to: NodeId, message: &[u8]) -> Option<Vec<u8>> {
        let ((_cluster, _from, variant), body) =
            postcard::take_from_bytes::<(u64, NodeId, u32)>(message).expect("an envelope");
        let answer = match variant {
            _ if from != self.leader => return None,
            RAFT if self.forges_heartbeats => postcard::to_vec(&(RAFT, r#""Success""#)),
            REPLICATION => {
                if let (_term, ReplicationRequest::Append { last, .. }) =
                    postcard::from_bytes::<(u64, _)>(body).expect("a request")
                {
                    self.claimed.insert(
                        to,
                        ReplicaProgress {
                            last,
                            synced: last.number,
                            is_up_to_date: true,
                            is_stopping: false,
                        },
                    );
                }
                postcard::to_vec(&(REPLICATION, self.claimed.get(&to)?))
            }
            _ => return None,
        };
        Some(answer.expect("encodes the answer"))
    }
}

/// Plants a fault in a healthy cluster, and asserts that the first violation is one of those expected.
fn assert_found(expected: &[Invariant], plant: impl Fn(&mut Cluster) -> Outcome) {
    for _ in 0..ATTEMPTS {
        let mut cluster =
            Cluster::start("planted fault", 3).unwrap_or_else(|violation| panic!("{violation}"));
        if let Err(violation) = plant(&mut cluster) {
            assert!(expected.contains(&violation.invariant), "expected {expected:?}, but {violation}");
            return;
        }
    }
    panic!("the simulation did not find the fault in {ATTEMPTS} attempts");
}

#[test]
fn changes_acknowledged_without_delivery_are_found() {
    assert_found(&[Invariant::WritesSurvive], |cluster| {
        let leader = cluster.choose(Target::Leader);
        cluster.network().forger = Some(Forger::new(leader, false));
        cluster.serves_within(PATIENCE)?;
        cluster.stop_machine(leader, Stop::Kill)?;
        cluster.serves_within(PATIENCE).map(drop)
    });
}

#[test]
fn isolated_leader_that_keeps_its_lease_is_found() {
    assert_found(&[Invariant::OneLeader], |cluster| {
        let leader = cluster.choose(Target::Leader);
        // Ignore lost writes. The forged acknowledgements cause them too, and they could end the run before
        // it detects the two leaders.
        cluster.oracle().side_effect = Some(Invariant::WritesSurvive);
        cluster.network().forger = Some(Forger::new(leader, true));
        cluster.separate(&[leader].into());
        cluster.poll(PATIENCE, |_| false).map(drop)
    });
}

#[test]
fn disks_that_forget_synced_changes_are_found() {
    assert_found(&[Invariant::WritesSurvive], |cluster| {
        cluster.blackout()?;
        cluster.disks.values().for_each(Disk::forget_synced);
        cluster.heal()?;
        cluster.await_service()
    });
}

#[test]
fn restored_voter_that_leads_with_an_older_state_is_found() {
    assert_found(&[Invariant::WritesSurvive, Invariant::OneLeader], |cluster| {
        let (node, image) = cluster.founder_image();
        cluster.stop_machine(node, Stop::Kill)?;
        cluster.disks.insert(node, image);
        // Disconnect the machine before starting it. Its peers then cannot tell it that its disk was rolled
        // back to an older state.
        cluster.separate(&[node].into());
        cluster.start_machine(node)?;
        cluster.poll(PATIENCE, |_| false).map(drop)
    });
}

#[test]
fn diverged_replicas_that_are_deleted_are_found() {
    assert_found(&[Invariant::DivergedReplicaIsSetAside], |cluster| {
        let abandoned = cluster.recover(0)?;
        for item in cluster.disks.values().flat_map(Disk::set_aside_replicas) {
            fs::remove_dir_all(item.path).expect("deletes the replica");
        }
        cluster.check_set_aside(&abandoned)
    });
}

#[test]
fn cluster_that_does_not_heal_is_found() {
    assert_found(&[Invariant::ClusterHeals], |cluster| {
        cluster.nodes.iter().for_each(|node| cluster.separate(&[*node].into()));
        cluster.deadline = Duration::from_secs(1);
        cluster.await_health()
    });
}
