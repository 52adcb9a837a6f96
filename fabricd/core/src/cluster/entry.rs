//! The Raft log entries that change the cluster state.
//!
//! Entries are encoded as TOML, both in the log and in messages. Later kosfs versions may add fields,
//! provided that the fields have defaults. They may also add new kinds of entry. A new kind must not be
//! proposed until [`super::ClusterState::version`] shows that all machines can read it.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::string::String;

use kos_types::{Error, Kind, NodeId, Result};
use serde::{Deserialize, Serialize};

use super::state::{ClusterMachine, MachineDetails, MachineRole};

/// A change to the [`super::ClusterState`]. Times are Unix seconds on the clock of the machine that proposes
/// the change.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ClusterEntry {
    /// Records that a node has become the leader in the given term. This is the first entry that a new leader
    /// proposes. Once it is applied, all entries of earlier leaders have been applied too.
    Leads { term: u64, node: NodeId },
    /// Sets which metadata replicas are in sync. An in-sync replica has every change that was acknowledged to
    /// a client. The entry is rejected unless its `term` field is the current leader's term.
    InSync { term: u64, nodes: BTreeSet<NodeId> },
    /// Sets the machines that should hold metadata replicas. Rejected unless `term` is the current leader's
    /// term.
    Copies { term: u64, nodes: BTreeSet<NodeId> },
    /// Adds a machine that the leader has admitted to the cluster. If the machine is already known, replaces
    /// its record, which includes its addresses.
    Machine { node: NodeId, machine: ClusterMachine },
    /// Updates a machine's details when the machine starts. Its addresses or its kosfs version may have
    /// changed since the previous start.
    Starts { node: NodeId, about: MachineDetails, now: u64 },
    /// Changes a machine's membership state, for example to drain or remove it.
    State { node: NodeId, state: MachineRole, now: u64 },
    /// Raises the cluster version, which is the protocol version that all machines use.
    Raise { version: u32 },
    /// Adds, replaces and removes [`super::ClusterState::access`] records in one step. Rejected unless `term`
    /// is the current leader's term. Requires cluster version 2.
    Access { term: u64, remove: BTreeSet<String>, put: BTreeMap<String, String> },
}

impl ClusterEntry {
    /// Encodes the entry as TOML.
    ///
    /// # Errors
    /// `Invalid` if serialization fails. This is not expected to happen.
    pub fn to_text(&self) -> Result<String> {
        toml::to_string(self)
            .map_err(|e| Error::new(Kind::Invalid, alloc::format!("invalid cluster state: {e}")))
    }

    /// Decodes the output of [`Self::to_text`].
    ///
    /// # Errors
    /// `Unsupported` if the entry comes from a newer kosfs version. The machine must then stop, and must not
    /// skip the entry.
    pub fn from_text(text: &str) -> Result<Self> {
        let failed = |e| {
            Error::new(
                Kind::Unsupported,
                alloc::format!(
                    "cannot decode a change of the cluster state: {e}; run `kos upgrade` on this machine"
                ),
            )
        };
        toml::from_str(text).map_err(failed)
    }
}
