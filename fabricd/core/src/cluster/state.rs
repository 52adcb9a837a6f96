//! The cluster state that Raft replicates. Every machine stores it on disk as TOML. Later kosfs versions may
//! change the format only by adding fields.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use core::net::SocketAddr;

use kos_types::{Error, Kind, NodeId, Result};
use serde::{Deserialize, Serialize};

use super::ClusterEntry;
use crate::clock;

/// The newest cluster protocol version that this binary supports. The binary also supports the previous
/// version.
pub const VERSION: u32 = 4;
/// The maximum number of machines in a cluster.
const MACHINES_MAX: usize = 64;
const FULL: &str = "the cluster already has the maximum of 64 machines";
/// The maximum total size of [`ClusterState::access`], the records of who may use the cluster. The limit
/// exists because the whole cluster state must fit into one network message.
const ACCESS_BYTES_MAX: usize = 2 << 20;
/// The number of former cluster IDs to remember. Recovering from a lost quorum (`kos recover`) gives the
/// cluster a new ID. A machine that was down during the recovery still has an old ID. The list lets that
/// machine learn that its cluster was replaced.
const PREDECESSORS_MAX: usize = 16;
/// How long the cluster waits before it automatically switches to the next protocol version, in seconds. The
/// wait starts once all machines support that version. Until the switch, machines can still be downgraded.
const AUTO_RAISE_SECS: u64 = 7 * 24 * 3600;
/// The leader checks the wait every few seconds. If the switch seems overdue by more than this, a clock may be wrong.
/// The switch cannot be undone, so the wait starts again.
const AUTO_RAISE_OVERDUE_SECS_MAX: u64 = 24 * 3600;

/// The cluster state that Raft replicates: the members, the leader, the machines that hold metadata replicas,
/// and who may join or mount the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub struct ClusterState {
    /// The cluster ID, which every message includes. Recovering from a lost quorum (`kos recover`) creates a
    /// new ID, so machines that still have the old ID must join again.
    pub id: u64,
    /// The IDs that this cluster had before, newest first. Each recovery from a lost quorum (`kos recover`)
    /// replaces the ID.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub before: Vec<u64>,
    /// The cluster version: the protocol version that all machines use.
    pub version: u32,
    /// The Unix time since which all machines have supported a newer protocol version than the one in use.
    /// `None` if some machine supports no newer version.
    #[serde(default)]
    later_since: Option<u64>,
    /// An offset that is added to Raft's term, so that leader terms never repeat. When `kos recover` rebuilds
    /// the cluster after a lost quorum, Raft's term restarts at 1. The offset is then set to the last term
    /// before the recovery.
    terms: u64,
    /// All machines, including removed ones, so that node IDs are never reused.
    pub machines: BTreeMap<NodeId, ClusterMachine>,
    /// The current leader's term and node ID.
    pub leader: Option<(u64, NodeId)>,
    /// The machines that should hold metadata replicas.
    pub copies: BTreeSet<NodeId>,
    /// The machines whose replicas have every acknowledged change.
    pub in_sync: BTreeSet<NodeId>,
    /// This map and `guests` are always empty. They exist only because release 0.2.0 cannot decode a cluster
    /// state without them.
    tokens: BTreeMap<String, String>,
    guests: BTreeMap<String, String>,
    /// The *access records*, which say who may use the cluster, as a map from name to text. Each join token,
    /// guest, admitted key and revoked key has a record, and one more record lists the drained nodes. Only
    /// the leader interprets the text. The map is empty until a leader at cluster version 2 commits the
    /// records.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub access: BTreeMap<String, String>,
}

/// A machine of the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterMachine {
    /// The key of the machine's TLS certificate.
    pub key: String,
    /// The machine's role in the cluster.
    pub state: MachineRole,
    /// The details that the machine reported about itself.
    pub about: MachineDetails,
}

/// A machine's role in the cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum MachineRole {
    /// The machine stores data and runs jobs.
    Member,
    /// The machine only mounts the filesystem.
    Mounts,
    /// The machine's data is being moved, or has been moved, to other machines.
    Drained,
    /// The machine was removed from the cluster.
    Gone,
}

/// The details that a machine reports about itself each time it starts.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct MachineDetails {
    /// The host name, for display.
    pub host: String,
    /// The addresses at which other machines can connect to this machine.
    pub addresses: Vec<SocketAddr>,
    /// The machine's failure domain. A machine without a rack is assumed to fail independently.
    #[serde(default)]
    pub rack: Option<String>,
    /// The directories in which the machine stores shards.
    #[serde(default)]
    pub stores: Vec<String>,
    /// The newest cluster protocol version that the machine's kosfs binary supports. The binary also supports
    /// the previous version.
    pub speaks: u32,
}

fn refuse<T>(kind: Kind, why: impl Into<String>) -> Result<T> {
    Err(Error::new(kind, why))
}

impl ClusterState {
    /// Returns the state of a new cluster that consists of one machine.
    #[must_use]
    pub fn new(id: u64, local_node: NodeId, key: String, about: MachineDetails) -> Self {
        let alone = BTreeSet::from([local_node]);
        Self {
            id,
            before: Vec::new(),
            version: about.speaks,
            later_since: None,
            terms: 0,
            machines: BTreeMap::from([(
                local_node,
                ClusterMachine { key, state: MachineRole::Member, about },
            )]),
            leader: None,
            copies: alone.clone(),
            in_sync: alone,
            tokens: BTreeMap::new(),
            guests: BTreeMap::new(),
            access: BTreeMap::new(),
        }
    }

    /// Returns a new cluster state in which only this machine holds a metadata replica. This is used to
    /// recover after the other Raft voters were lost.
    ///
    /// `id` becomes the new cluster ID. If the lost machines return, they still have the old ID. They are
    /// therefore rejected and cannot vote.
    #[must_use]
    pub fn successor_cluster(&self, id: u64, local_node: NodeId) -> Self {
        let alone = BTreeSet::from([local_node]);
        let terms = self.leader.map_or(self.terms, |(term, _)| term);
        let before =
            [self.id].into_iter().chain(self.before.iter().copied()).take(PREDECESSORS_MAX).collect();
        // Drop the records of who may use the cluster, because this machine's copy may be outdated. Recovery
        // fetches the newest key and member files, from which the next leader rebuilds and commits the
        // records.
        let access = BTreeMap::new();
        Self {
            id,
            before,
            terms,
            access,
            leader: None,
            copies: alone.clone(),
            in_sync: alone,
            ..self.clone()
        }
    }

    /// Returns this cluster's current ID, and then its former IDs. The ID changes with each recovery from a
    /// lost quorum (`kos recover`).
    #[must_use]
    pub fn cluster_ids(&self) -> Vec<u64> {
        [self.id].into_iter().chain(self.before.iter().copied()).collect()
    }

    /// Converts a Raft term to the term that is recorded in metadata changes. Raft's term restarts at 1 when
    /// `kos recover` rebuilds the cluster, but the returned term keeps rising.
    #[must_use]
    pub const fn term(&self, raft: u64) -> u64 {
        self.terms + raft
    }

    /// Encodes the state as TOML, its on-disk format.
    ///
    /// # Errors
    /// `Invalid` if serialization fails. This is not expected to happen.
    pub fn to_text(&self) -> Result<String> {
        toml::to_string(self).or_else(|e| refuse(Kind::Invalid, format!("invalid cluster state: {e}")))
    }

    /// Decodes the output of [`Self::to_text`].
    ///
    /// # Errors
    /// `Invalid` if the text is corrupted, or `Unsupported` if this binary is too old for the
    /// cluster version.
    pub fn from_text(text: &str) -> Result<Self> {
        let read: Self =
            toml::from_str(text).or_else(|e| refuse(Kind::Invalid, format!("invalid cluster state: {e}")))?;
        // A stopped cluster of any older version opens, and its first leader raises the version.
        read.check_version(VERSION.min(read.version + 1)).map(|()| read)
    }

    /// Checks that a kosfs binary is compatible with the cluster version. `speaks` is the newest version that
    /// the binary supports.
    fn check_version(&self, speaks: u32) -> Result<()> {
        match speaks {
            _ if speaks < self.version => refuse(
                Kind::Unsupported,
                "the cluster version is newer than this machine supports; run `kos upgrade` on this machine",
            ),
            _ if speaks > self.version + 1 => refuse(
                Kind::Unsupported,
                "kosfs on this machine is two versions ahead of the cluster; first run \
                 `kos upgrade --finish` on another machine",
            ),
            _ => Ok(()),
        }
    }

    /// Returns true if the cluster can fail over after losing its leader. For that, the followers with
    /// in-sync replicas must form a quorum on their own.
    #[must_use]
    pub fn can_fail_over(&self) -> bool {
        2 * self.in_sync.len().saturating_sub(1) > self.copies.len().max(2)
    }

    /// Returns the machines that have not been removed.
    pub fn current_machines(&self) -> impl Iterator<Item = (NodeId, &ClusterMachine)> {
        self.machines
            .iter()
            .filter(|(_, machine)| machine.state != MachineRole::Gone)
            .map(|(&node, machine)| (node, machine))
    }

    fn machine(&mut self, node: NodeId) -> Result<&mut ClusterMachine> {
        let machine = self.machines.get_mut(&node).filter(|machine| machine.state != MachineRole::Gone);
        machine.map_or_else(
            || refuse(Kind::NotFound, format!("{} does not belong to the cluster", node.name())),
            Ok,
        )
    }

    /// Checks that `term` is the current leader's term.
    ///
    /// # Errors
    /// `Stale` if it is not.
    pub fn check_term(&self, term: u64) -> Result<()> {
        if self.leader.is_none_or(|(leads, _)| leads != term) {
            return refuse(Kind::Stale, "another machine has become the leader");
        }
        Ok(())
    }

    /// Returns the Raft entry that changes [`Self::access`] to `wanted`. Returns `None` if the two are
    /// already equal.
    #[must_use]
    pub fn access_change(&self, term: u64, mut wanted: BTreeMap<String, String>) -> Option<ClusterEntry> {
        if wanted == self.access {
            return None;
        }
        let remove = self.access.keys().filter(|name| !wanted.contains_key(*name)).cloned().collect();
        wanted.retain(|name, text| self.access.get(name) != Some(text));
        Some(ClusterEntry::Access { term, remove, put: wanted })
    }

    /// Validates a proposal to change a set of replicas. The proposal must carry the current leader's term.
    /// It must list at least one machine, and only machines of this cluster.
    fn check_replica_proposal(&self, term: u64, nodes: &BTreeSet<NodeId>) -> Result<()> {
        self.check_term(term)?;
        let is_member =
            |node: &NodeId| self.machines.get(node).is_some_and(|machine| machine.state != MachineRole::Gone);
        if nodes.is_empty() || !nodes.iter().all(is_member) {
            return refuse(Kind::Invalid, "metadata replicas must be on members of the cluster");
        }
        Ok(())
    }

    /// Applies a committed Raft entry.
    ///
    /// # Errors
    /// The reason why the entry was rejected. The state is then unchanged.
    pub fn apply(&mut self, entry: ClusterEntry) -> Result<()> {
        match entry {
            ClusterEntry::Leads { term, node } => {
                if self.leader.is_some_and(|(leads, _)| leads >= term) {
                    return refuse(Kind::Stale, "another machine has become the leader");
                }
                self.machine(node)?;
                self.leader = Some((term, node));
            }
            ClusterEntry::InSync { term, nodes } => {
                self.check_replica_proposal(term, &nodes)?;
                self.in_sync = nodes;
            }
            ClusterEntry::Copies { term, nodes } => {
                self.check_replica_proposal(term, &nodes)?;
                self.copies = nodes;
            }
            ClusterEntry::Access { term, remove, put } => {
                self.check_term(term)?;
                let mut access = self.access.clone();
                access.retain(|name, _| !remove.contains(name));
                access.extend(put);
                if access.iter().map(|(name, text)| name.len() + text.len()).sum::<usize>() > ACCESS_BYTES_MAX
                {
                    return refuse(Kind::TooLarge, "the cluster has too many join tokens, guests and keys");
                }
                self.access = access;
            }
            ClusterEntry::Machine { node, machine } => {
                self.check_version(machine.about.speaks)?;
                if self.current_machines().count() >= MACHINES_MAX && !self.machines.contains_key(&node) {
                    return refuse(Kind::Busy, FULL);
                }
                self.machines.insert(node, machine);
            }
            ClusterEntry::Starts { node, about, now } => {
                self.check_version(about.speaks)?;
                self.machine(node)?.about = about;
                self.update_raise_timer(now);
            }
            ClusterEntry::State { node, state, now } => {
                if state == MachineRole::Gone && self.in_sync == BTreeSet::from([node]) {
                    return refuse(
                        Kind::InUse,
                        format!("{} holds the only up-to-date metadata replica", node.name()),
                    );
                }
                self.machine(node)?.state = state;
                self.update_raise_timer(now);
            }
            ClusterEntry::Raise { version } => {
                let behind = |node: &NodeId| {
                    self.machines.get(node).is_some_and(|machine| machine.about.speaks < version)
                };
                if let Some(node) = self.copies.iter().find(|node| behind(node)) {
                    return refuse(
                        Kind::Unsupported,
                        format!("{} runs an older version of kosfs; run `kos upgrade` there", node.name()),
                    );
                }
                if version != self.version + 1 {
                    return refuse(
                        Kind::Invalid,
                        format!(
                            "the cluster has version {}, which can rise by only one at a time",
                            self.version
                        ),
                    );
                }
                (self.version, self.later_since) = (version, None);
            }
        }
        Ok(())
    }

    /// Updates the countdown to the automatic switch to a newer protocol version. The countdown starts once
    /// all machines support a newer version. It is cancelled if any machine lacks that support.
    fn update_raise_timer(&mut self, now: u64) {
        let could = self.current_machines().all(|(_, machine)| machine.about.speaks > self.version);
        self.later_since = could.then(|| self.later_since.unwrap_or(now));
    }

    /// Returns the seconds until the cluster version rises automatically. Returns `None` if some machine does
    /// not support a later version.
    #[must_use]
    pub fn seconds_until_raise(&self, now: u64) -> Option<u64> {
        self.later_since.map(|since| AUTO_RAISE_SECS.saturating_sub(plausible_wait(since, now).unwrap_or(0)))
    }

    /// Returns the Raft entry that the countdown calls for, if any. That entry raises the cluster's protocol version
    /// once the automatic raise is due. If the clock contradicts the countdown, the entry cancels the countdown instead.
    #[must_use]
    pub fn due_version_raise(&self, now: u64) -> Option<ClusterEntry> {
        let Some(waited) = plausible_wait(self.later_since?, now) else {
            // Withdraw one machine's support for the next version, which replicas of every release understand. The
            // leader's next poll records the support again, and so starts a new countdown.
            let (node, machine) = self.current_machines().next()?;
            let about = MachineDetails { speaks: self.version, ..machine.about.clone() };
            return Some(ClusterEntry::Starts { node, about, now });
        };
        (waited >= AUTO_RAISE_SECS).then_some(ClusterEntry::Raise { version: self.version + 1 })
    }
}

fn plausible_wait(since: u64, now: u64) -> Option<u64> {
    clock::age(since, now).filter(|waited| *waited <= AUTO_RAISE_SECS + AUTO_RAISE_OVERDUE_SECS_MAX)
}
