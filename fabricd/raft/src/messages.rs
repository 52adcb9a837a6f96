//! What Raft keeps, and what machines say to each other about that.

use std::fmt;

use kos_core::cluster::{Entry, Record};
use kos_types::{Error, Kind, NodeId, Result};
use openraft::raft::{AppendEntriesRequest, TransferLeaderRequest, VoteRequest};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::clock::Runtime;

/// In the log, each as its own text: those who know no later versions stop there.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Change {
    /// The whole record, as it begins.
    Begin(String),
    Entry(String),
}

impl fmt::Display for Change {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Begin(text) | Self::Entry(text) => text.fmt(f),
        }
    }
}

impl Change {
    pub(crate) fn begin(record: &Record) -> Result<Self> {
        record.to_text().map(Self::Begin)
    }

    pub(crate) fn entry(entry: &Entry) -> Result<Self> {
        entry.to_text().map(Self::Entry)
    }
}

/// What became of it: the number of a machine that was let in, or why it changed nothing.
pub(crate) type Outcome = std::result::Result<Option<NodeId>, (Kind, String)>;

openraft::declare_raft_types!(
    /// Which of openraft's types are used. In a term there is one leader at most.
    pub(crate) Types:
        D = Change,
        R = Outcome,
        NodeId = u64,
        Node = openraft::EmptyNode,
        LeaderId = openraft::impls::leader_id_std::LeaderId<Self::Term, Self::NodeId>,
        AsyncRuntime = Runtime,
);

pub(crate) type LogId = openraft::alias::LogIdOf<Types>;
pub(crate) type Vote = openraft::alias::VoteOf<Types>;
pub(crate) type LogEntry = openraft::alias::EntryOf<Types>;
pub(crate) type Membership = openraft::alias::StoredMembershipOf<Types>;
pub(crate) type SnapshotMeta = openraft::alias::SnapshotMetaOf<Types>;
pub(crate) type Snapshot = openraft::alias::SnapshotOf<Types, String>;

/// What one machine says to another.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Message {
    Append(AppendEntriesRequest<Types>),
    Vote(VoteRequest<Types>),
    PreVote(VoteRequest<Types>),
    Snapshot {
        vote: Vote,
        meta: SnapshotMeta,
        record: String,
    },
    Transfer(TransferLeaderRequest<Types>),
    /// To whoever leads.
    Propose(Change),
    /// It votes alone from now on.
    Elect,
}

/// The answer to a proposal.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Proposed {
    Done(Outcome),
    /// Somebody else leads.
    Elsewhere,
}

pub(crate) fn encode<T: Serialize>(value: &T) -> Result<Vec<u8>> {
    serde_json::to_vec(value).map_err(|e| Error::new(Kind::Io, format!("Raft message: {e}")))
}

pub(crate) fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T> {
    serde_json::from_slice(bytes).map_err(|e| Error::new(Kind::Invalid, format!("Raft message: {e}")))
}
