//! The types of Raft log entries, and the messages that Raft nodes exchange.

use std::fmt;

use kos_core::cluster::{ClusterEntry, ClusterState};
use kos_types::{Error, Kind, Result};
use openraft::raft::{AppendEntriesRequest, TransferLeaderRequest, VoteRequest};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::clock::BootClockRuntime;

/// The payload of a Raft log entry. Raft treats the content as opaque text. A machine with an older kosfs
/// version can therefore store entries that it does not understand. That machine fails only when it has to
/// apply such an entry.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum RaftCommand {
    /// The complete initial state of a new cluster.
    Begin(String),
    Entry(String),
}

impl fmt::Display for RaftCommand {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Begin(text) | Self::Entry(text) => text.fmt(f),
        }
    }
}

impl RaftCommand {
    pub(crate) fn bootstrap(record: &ClusterState) -> Result<Self> {
        record.to_text().map(Self::Begin)
    }

    pub(crate) fn entry(entry: &ClusterEntry) -> Result<Self> {
        entry.to_text().map(Self::Entry)
    }
}

/// The result of applying an entry. `Err` says why the entry was rejected.
pub(crate) type ApplyOutcome = std::result::Result<(), (Kind, String)>;

openraft::declare_raft_types!(
    /// The type configuration for openraft. `leader_id_std` allows at most one leader per term.
    pub(crate) Types:
        D = RaftCommand,
        R = ApplyOutcome,
        NodeId = u64,
        Node = openraft::EmptyNode,
        LeaderId = openraft::impls::leader_id_std::LeaderId<Self::Term, Self::NodeId>,
        AsyncRuntime = BootClockRuntime,
);

pub(crate) type LogId = openraft::alias::LogIdOf<Types>;
pub(crate) type Vote = openraft::alias::VoteOf<Types>;
pub(crate) type LogEntry = openraft::alias::EntryOf<Types>;
pub(crate) type Membership = openraft::alias::StoredMembershipOf<Types>;
pub(crate) type SnapshotMeta = openraft::alias::SnapshotMetaOf<Types>;
pub(crate) type Snapshot = openraft::alias::SnapshotOf<Types, String>;

/// A request from one Raft node to another.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum RaftMessage {
    Append(AppendEntriesRequest<Types>),
    Vote(VoteRequest<Types>),
    PreVote(VoteRequest<Types>),
    Snapshot {
        vote: Vote,
        meta: SnapshotMeta,
        record: String,
    },
    Transfer(TransferLeaderRequest<Types>),
    /// A proposal that a follower forwards to the leader.
    Propose(RaftCommand),
    /// Tells the receiver, which has just become the only voter, to start an election.
    Elect,
}

/// The response to a proposal.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum ProposalResponse {
    Done(ApplyOutcome),
    /// The caller should retry the proposal. Either the receiver is not the leader, or it could not commit
    /// the proposal in time.
    Elsewhere,
}

pub(crate) fn encode<T: Serialize>(value: &T) -> Result<Vec<u8>> {
    serde_json::to_vec(value).map_err(|e| Error::new(Kind::Io, format!("Raft message: {e}")))
}

pub(crate) fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T> {
    serde_json::from_slice(bytes).map_err(|e| Error::new(Kind::Invalid, format!("Raft message: {e}")))
}
