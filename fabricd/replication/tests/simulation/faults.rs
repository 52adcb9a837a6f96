//! Injects the faults of a schedule into a cluster.

use std::collections::BTreeSet;
use std::time::Duration;

use kos_replication::{RECOVERY_TERMS, RaftPosition, read_cluster_state, reset_raft_state};
use kos_types::NodeId;

use crate::cluster::Cluster;
use crate::disk::Disk;
use crate::oracle::Outcome;
use crate::schedule::{Fault, Round, Stop, Target};

/// How long the test waits for the cluster to make progress during a fault. Used where progress is likely but
/// not guaranteed.
pub(crate) const PATIENCE: Duration = Duration::from_secs(10);

impl Cluster {
    /// Injects one round of faults, and then waits until the cluster serves requests again.
    pub(crate) fn run(&mut self, round: &Round) -> Outcome {
        self.note(&format!("{round:?}"));
        match *round {
            Round::Overlap(ref faults) => {
                for (fault, duration) in faults {
                    self.inject(*fault)?;
                    self.poll(*duration, |_| false)?;
                }
            }
            Round::Blackout => self.blackout()?,
            Round::Restore(target) => {
                self.await_health()?;
                let node = self.choose(target);
                self.stop_machine(node, Stop::Kill)?;
                let image = self.disks[&node].image();
                self.start_machine(node)?;
                self.restore(node, image)?;
            }
            Round::RestoreFounder => {
                let (node, image) = self.founder_image();
                self.restore(node, image)?;
            }
            Round::FlipBit(target, bit) => self.flip_bit(target, bit)?,
            Round::Recover(follower) => {
                let abandoned = self.recover(follower)?;
                self.check_set_aside(&abandoned)?;
            }
        }
        self.heal()?;
        self.await_service()
    }

    fn inject(&mut self, fault: Fault) -> Outcome {
        if self.processes.is_empty() {
            return Ok(());
        }
        self.note(&format!("{fault:?}"));
        match fault {
            Fault::Isolate(target) => self.separate(&[self.choose(target)].into()),
            Fault::DropInbound(target) => {
                let node = self.choose(target);
                self.network().cuts.extend(self.nodes.iter().map(|other| (*other, node)));
            }
            Fault::DropOutbound(target) => {
                let node = self.choose(target);
                self.network().cuts.extend(self.nodes.iter().map(|other| (node, *other)));
            }
            Fault::CutLink(follower) => {
                let (one, other) = (self.choose(Target::Leader), self.choose(Target::Follower(follower)));
                self.network().cuts.extend([(one, other), (other, one)]);
            }
            Fault::Partition(target) => {
                let node = self.choose(target);
                let from_target = self.nodes.iter().copied().cycle().skip_while(|other| *other != node);
                self.separate(&from_target.take(self.nodes.len() / 2).collect());
            }
            Fault::Lose(one_in) => self.network().lose_one_in = Some(one_in),
            Fault::Delay(ms_max) => self.network().delay_ms_max = ms_max,
            Fault::Down(target, stop) => self.stop_machine(self.choose(target), stop)?,
            Fault::Restart(target, stop) => {
                let node = self.choose(target);
                self.stop_machine(node, stop)?;
                self.start_machine(node)?;
            }
        }
        Ok(())
    }

    /// Cuts all links between these machines and the others.
    pub(crate) fn separate(&self, group: &BTreeSet<NodeId>) {
        for inside in group {
            let links =
                self.nodes.difference(group).map(|outside| [(*inside, *outside), (*outside, *inside)]);
            self.network().cuts.extend(links.flatten());
        }
    }

    pub(crate) fn blackout(&mut self) -> Outcome {
        self.stop_all(Stop::PowerCut(0))?;
        self.oracle().blackout();
        Ok(())
    }

    pub(crate) fn founder_image(&self) -> (NodeId, Disk) {
        let (node, image) = self.founder.as_ref().expect("the cluster has started");
        (*node, image.image())
    }

    /// Stops a machine at a moment when the cluster does not depend on it. All other machines must be voters
    /// and have every acknowledged write.
    ///
    /// On a busy host, this can stop being true between the check and the stop. The function therefore checks
    /// again afterwards, using the stopped machine's Raft log, and starts over if necessary.
    pub(crate) fn stop_redundant(&mut self, node: NodeId, stop: Stop) -> Outcome {
        loop {
            self.await_health()?;
            self.stop_machine(node, stop)?;
            let dir = self.disks[&node].path();
            let record =
                read_cluster_state(&dir).expect("reads the Raft log").expect("the machine has joined");
            let voters = RaftPosition::read(&dir).expect("reads the Raft log").voters;
            if voters == self.nodes && self.nodes.difference(&record.in_sync).all(|other| *other == node) {
                return Ok(());
            }
            self.start_machine(node)?;
        }
    }

    fn restore(&mut self, node: NodeId, image: Disk) -> Outcome {
        self.stop_redundant(node, Stop::Kill)?;
        image.reboot();
        self.disks.insert(node, image);
        self.start_machine(node)?;
        self.await_health()
    }

    /// Corrupts one bit of a replica. If a read then detects the damage, restarts the replica's machine. The
    /// real daemon reacts to damage in the same way.
    fn flip_bit(&mut self, target: Target, bit: u64) -> Outcome {
        let node = self.choose(target);
        self.stop_redundant(node, Stop::Shutdown)?;
        self.disks[&node].flip_bit(bit);
        self.start_machine(node)?;
        let is_damaged =
            |cluster: &Self| cluster.server(node).replica.replica_db().is_ok_and(|it| it.is_damaged());
        self.wait("a read of the replica", |cluster| {
            cluster.server(node).keys().is_ok() || is_damaged(cluster)
        })?;
        if is_damaged(self) {
            self.await_service()?;
            self.stop_machine(node, Stop::Shutdown)?;
            self.start_machine(node)?;
        }
        self.await_health()
    }

    /// Simulates `kos recover` on an outdated replica. A follower is first disconnected, so that it falls
    /// behind. It then starts a new cluster, which the other machines join.
    ///
    /// Returns the keys whose writes the old cluster acknowledged.
    pub(crate) fn recover(&mut self, follower: usize) -> Outcome<BTreeSet<u64>> {
        self.await_health()?;
        let node = self.choose(Target::Follower(follower));
        self.separate(&[node].into());
        self.serves_within(PATIENCE)?;
        self.stop_all(Stop::Kill)?;
        let abandoned = self.oracle().abandon();
        let record = read_cluster_state(&self.disks[&node].path()).expect("reads the Raft log");
        let mut record = record.expect("the machine has joined");
        record.leader = record.leader.map(|(term, _)| (term + RECOVERY_TERMS, node));
        // Clear every Raft log, as the daemon does when it learns that `kos recover` has replaced its
        // cluster.
        self.disks.values().for_each(|disk| reset_raft_state(&disk.path()).expect("clears the Raft log"));
        self.bootstrap(node, &record.successor_cluster(record.id + 1, node))?;
        Ok(abandoned)
    }

    pub(crate) fn check_set_aside(&self, abandoned: &BTreeSet<u64>) -> Outcome {
        let set_aside = self.disks.values().flat_map(Disk::set_aside_keys).collect();
        self.oracle().check_set_aside(abandoned, &set_aside);
        self.verdict()
    }
}
