//! The types of Raft log entries, and the messages that Raft nodes exchange.

use std::fmt;

use kos_core::cluster::{ClusterEntry, ClusterState};
use kos_types::{Error, Kind, Result};
use openraft::raft::{AppendEntriesRequest, AppendError, AppendResult, TransferLeaderRequest, VoteRequest};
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

/// The response to an append request. All releases use this format.
#[derive(Serialize, Deserialize)]
pub(crate) enum AppendResponse {
    /// The follower has accepted all entries.
    Success,
    /// The follower's log lacks the entry that precedes the request's entries.
    Conflict,
    HigherVote(Vote),
}

impl From<AppendResult<Types>> for AppendResponse {
    fn from(result: AppendResult<Types>) -> Self {
        match result {
            Ok(_) => Self::Success,
            Err(AppendError::Conflict { .. }) => Self::Conflict,
            Err(AppendError::HigherVote(vote)) => Self::HigherVote(vote),
        }
    }
}

impl AppendResponse {
    /// Returns the result of a request whose entries follow `previous` and end with `last`. Returns `None` for a
    /// conflict at the start of the log, which cannot occur.
    pub(crate) fn into_result(
        self,
        previous: Option<LogId>,
        last: Option<LogId>,
    ) -> Option<AppendResult<Types>> {
        Some(match self {
            Self::Success => Ok(last),
            Self::Conflict => Err(AppendError::Conflict { log_id: previous?, hint: None }),
            Self::HigherVote(vote) => Err(AppendError::HigherVote(vote)),
        })
    }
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn append_responses_keep_their_format() {
        let log_id = openraft::testing::log_id::<Types>(7, 1, 5);
        let higher = r#"{"HigherVote":{"leader_id":{"term":8,"voted_for":2},"committed":false}}"#;
        for (result, text) in [
            (Ok(None), r#""Success""#),
            (Err(AppendError::Conflict { log_id, hint: None }), r#""Conflict""#),
            (Err(AppendError::HigherVote(Vote::new(8, 2))), higher),
        ] {
            assert_eq!(encode(&AppendResponse::from(result.clone())).expect("encodes"), text.as_bytes());
            let response: AppendResponse = decode(text.as_bytes()).expect("decodes");
            assert_eq!(response.into_result(Some(log_id), None), Some(result));
        }
    }

    #[test]
    fn vote_requests_keep_their_format() {
        let text = r#"{"vote":{"vote":{"leader_id":{"term":8,"voted_for":2},"committed":false},"last_log_id":null,
            "leadership_transfer_from":{"leader_id":{"term":7,"voted_for":1},"committed":true}}}"#;
        let leadership_transfer_from = Some(Vote::new_committed(7, 1));
        let request = VoteRequest { leadership_transfer_from, ..VoteRequest::new(Vote::new(8, 2), None) };
        let mut json: serde_json::Value = decode(text.as_bytes()).expect("JSON");
        assert_eq!(serde_json::to_value(RaftMessage::Vote(request.clone())).expect("encodes"), json);
        // Release 0.4.0 adds this flag, and does not require it.
        json["vote"]["leadership_transfer"] = true.into();
        let received = decode(&encode(&json).expect("encodes"));
        assert!(matches!(received, Ok(RaftMessage::Vote(received)) if received == request));
    }
}
