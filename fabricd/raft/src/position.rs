//! The position of a machine's Raft log, read from disk without starting Raft.

use std::collections::BTreeSet;
use std::path::Path;

use kos_types::{Error, NodeId, Result};
use openraft::EntryPayload;
use serde::{Deserialize, Serialize};

use crate::log::RaftLog;

/// How far a stored Raft log reaches, and which machines it lists as voters.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RaftPosition {
    /// The index of the last entry, committed or not.
    pub last: u64,
    /// The index of the last entry that is known to be committed.
    pub applied: u64,
    /// The voters according to the newest membership in the log. While the membership is changing, this set
    /// holds both the old and the new voters.
    pub voters: BTreeSet<NodeId>,
}

impl RaftPosition {
    /// Reads the log in `dir`.
    ///
    /// # Errors
    /// `Io` if the log cannot be read.
    pub fn read(dir: &Path) -> Result<Self> {
        let log = RaftLog::open(dir).map_err(|e| Error::io("open the Raft state", &e))?;
        Ok(log.modify(|state| {
            let meta = state.record.as_ref().map(|(meta, _)| meta);
            let applied = meta.and_then(|meta| meta.last_log_id).map_or(0, |id| id.index);
            let logged = state.entries.values().rev().find_map(|entry| match &entry.payload {
                EntryPayload::Membership(members) => Some(members),
                _ => None,
            });
            let members = logged.or_else(|| meta.map(|meta| meta.last_membership.membership()));
            let voters = members.into_iter().flat_map(|members| members.voter_ids());
            Self {
                last: state.entries.last_key_value().map_or(0, |(index, _)| *index).max(applied),
                applied,
                voters: voters.map(|node| NodeId(node as u16)).collect(),
            }
        }))
    }
}
