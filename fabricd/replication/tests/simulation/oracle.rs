//! The test oracle, which checks the replication invariants against the responses that clients received. It
//! does no I/O.
//!
//! The oracle orders operations by a counter, not by time. It compares two operations only if one started
//! after the other's result was recorded. A stalled thread can therefore hide a violation, but cannot cause a
//! false report.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use kos_types::NodeId;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Invariant {
    /// Once a write is acknowledged, all later leaders have it. The only exception is that a power cut may
    /// lose unsynced writes.
    WritesSurvive,
    /// Each term has only one leader. Once a leader has answered a client, no leader of an earlier term
    /// answers a new request.
    OneLeader,
    /// If `kos recover` drops acknowledged writes, they remain in an old replica that is kept for rescue.
    DivergedReplicaIsSetAside,
    /// After the faults end, the cluster serves requests and all replicas become equal and in sync.
    ClusterHeals,
    /// A replica starts, runs and stops without an error, and returns only values that were written.
    MembersWork,
}

#[derive(Debug, Clone)]
pub(crate) struct Violation {
    pub(crate) invariant: Invariant,
    pub(crate) details: String,
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?} is violated: {}", self.invariant, self.details)
    }
}

pub(crate) type Outcome<T = ()> = Result<T, Violation>;

/// Counts of the operations and events that occurred in a simulation run.
#[derive(Debug, Default, Clone, Copy)]
pub(crate) struct Stats {
    writes: usize,
    reads: usize,
    leaders: usize,
    lost_in_power_cuts: usize,
    found_set_aside: usize,
}

impl Stats {
    pub(crate) fn add(&mut self, other: &Self) {
        self.writes += other.writes;
        self.reads += other.reads;
        self.leaders += other.leaders;
        self.lost_in_power_cuts += other.lost_in_power_cuts;
        self.found_set_aside += other.found_set_aside;
    }
}

/// An operation that has started on a leader.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Operation {
    node: NodeId,
    term: u64,
    started: u64,
    /// The newest term in which any leader had answered a client. The value is captured at the start of this
    /// operation.
    newest_term: u64,
}

/// Records when, and by which operation, a key was first confirmed to a client.
#[derive(Debug)]
struct Ack {
    by: Operation,
    recorded: u64,
    /// When the key was first acknowledged as being on disk.
    synced: Option<u64>,
}

#[derive(Debug, Default)]
pub(crate) struct Oracle {
    clock: u64,
    acks: BTreeMap<u64, Ack>,
    leaders: BTreeMap<u64, NodeId>,
    /// The terms whose leaders reported that unsynced changes may be lost.
    lossy_terms: BTreeSet<u64>,
    newest_term: u64,
    last_power_cut: u64,
    last_blackout: u64,
    /// The start time of the latest write that was acknowledged as synced.
    pub(crate) last_synced_write: u64,
    /// When the latest acknowledged read started.
    pub(crate) last_read: u64,
    violation: Option<Violation>,
    /// An invariant whose violations are ignored. A test that plants a fault sets this field if the fault
    /// also breaks a second invariant, which would hide the violation that the test expects.
    pub(crate) side_effect: Option<Invariant>,
    pub(crate) stats: Stats,
}

impl Oracle {
    pub(crate) const fn now(&mut self) -> u64 {
        self.clock += 1;
        self.clock
    }

    /// Returns the first violation as an error.
    pub(crate) fn verdict(&self) -> Outcome {
        self.violation.clone().map_or(Ok(()), Err)
    }

    pub(crate) fn report(&mut self, invariant: Invariant, details: String) {
        if self.side_effect != Some(invariant) {
            self.violation.get_or_insert(Violation { invariant, details });
        }
    }

    pub(crate) fn elected(&mut self, node: NodeId, term: u64, is_lossy: bool) {
        self.stats.leaders += 1;
        self.lossy_terms.extend(is_lossy.then_some(term));
        // Report a violation only if a different node has led this term. The same node may announce a term
        // twice if it is the only voter.
        if let Some(other) = self.leaders.insert(term, node).filter(|other| *other != node) {
            self.report(Invariant::OneLeader, format!("{other:?} and {node:?} both led term {term}"));
        }
    }

    pub(crate) const fn power_cut(&mut self) {
        self.last_power_cut = self.now();
    }

    pub(crate) const fn blackout(&mut self) {
        self.last_blackout = self.now();
    }

    pub(crate) const fn start(&mut self, node: NodeId, term: u64) -> Operation {
        Operation { node, term, started: self.now(), newest_term: self.newest_term }
    }

    /// Records that a node acted as the leader during this operation. A node acts as the leader if it answers
    /// a client or holds a valid leader lease.
    ///
    /// Reports a violation if the node had already been replaced. That is the case if a newer term's leader
    /// had acted before this operation started.
    pub(crate) fn answered(&mut self, operation: Operation) {
        let Operation { node, term, newest_term, .. } = operation;
        if term < newest_term {
            let details = format!("{node:?} answered in term {term} after the leader of term {newest_term}");
            self.report(Invariant::OneLeader, details);
        }
        self.newest_term = self.newest_term.max(term);
    }

    pub(crate) fn wrote(&mut self, operation: Operation, key: u64, on_disk: bool) {
        self.answered(operation);
        self.acknowledge(operation, key, on_disk);
        self.stats.writes += 1;
        if on_disk {
            self.last_synced_write = self.last_synced_write.max(operation.started);
        }
    }

    /// Checks the result of a successful read of all keys. From now on, each returned key is treated like an
    /// acknowledged write.
    pub(crate) fn read(&mut self, read: Operation, keys: &BTreeSet<u64>, on_disk: bool) {
        self.answered(read);
        let missing =
            self.acks.iter().filter(|(key, ack)| ack.recorded < read.started && !keys.contains(key));
        let (excused, lost): (Vec<_>, Vec<_>) = missing.partition(|(_, ack)| self.may_be_lost(ack, read));
        let excused: Vec<u64> = excused.into_iter().map(|(key, _)| *key).collect();
        if let Some((key, ack)) = lost.first() {
            let details = format!("{read:?} lacks {} keys; the first is {key}, {ack:?}", lost.len());
            self.report(Invariant::WritesSurvive, details);
        }
        self.stats.lost_in_power_cuts += excused.len();
        self.acks.retain(|key, _| !excused.contains(key));
        keys.iter().for_each(|key| self.acknowledge(read, *key, on_disk));
        self.stats.reads += 1;
        self.last_read = self.last_read.max(read.started);
    }

    /// Returns true if the read is allowed to miss this acknowledged write. That is allowed only for an
    /// unsynced write, and only in two cases:
    /// - All machines have lost power.
    /// - Some machines have lost power, and a later leader has reported a possible loss.
    fn may_be_lost(&self, ack: &Ack, read: Operation) -> bool {
        let is_synced = ack.synced.is_some_and(|synced| synced < read.started);
        let is_reported = self.lossy_terms.iter().any(|term| ack.by.term < *term && *term <= read.term);
        let is_later = |event: u64| event > ack.by.started;
        !is_synced && (is_later(self.last_blackout) || is_later(self.last_power_cut) && is_reported)
    }

    fn acknowledge(&mut self, by: Operation, key: u64, on_disk: bool) {
        let recorded = self.now();
        let ack = self.acks.entry(key).or_insert(Ack { by, recorded, synced: None });
        if on_disk {
            ack.synced.get_or_insert(recorded);
        }
    }

    /// Returns the keys acknowledged so far, and stops requiring later leaders to have them. Called when
    /// simulating `kos recover`, which may drop any of these keys.
    pub(crate) fn abandon(&mut self) -> BTreeSet<u64> {
        std::mem::take(&mut self.acks).into_keys().collect()
    }

    /// Checks that each key acknowledged before `kos recover` still exists, either in the new cluster or in
    /// an old replica that is kept for rescue.
    pub(crate) fn check_set_aside(&mut self, abandoned: &BTreeSet<u64>, set_aside: &BTreeSet<u64>) {
        let dropped = abandoned.iter().filter(|key| !self.acks.contains_key(key));
        let (found, destroyed): (Vec<u64>, Vec<u64>) = dropped.partition(|key| set_aside.contains(key));
        self.stats.found_set_aside += found.len();
        if !destroyed.is_empty() {
            self.report(Invariant::DivergedReplicaIsSetAside, format!("no disk has the keys {destroyed:?}"));
        }
    }
}
