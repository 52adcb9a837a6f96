//! The replication protocol's messages. Variants are encoded by position, so new ones must be added at the
//! end of an enum.

use kos_core::cluster::{LogPosition, ReplicaProgress, ReplicationRequest};
use kos_types::{Error, Kind, NodeId, Result};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::summary::WireSummary;

/// The size at which the payload of a message is full. A single larger change gets a payload of its own, which
/// `large_change` splits if it exceeds a frame.
pub(crate) const PAYLOAD_BYTES_MAX: usize = 1 << 20;

/// A message together with the identity of its sender.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Envelope {
    /// The sender's cluster ID, or zero if the sender has no cluster state yet.
    pub(crate) cluster: u64,
    pub(crate) from: NodeId,
    pub(crate) message: ReplicationMessage,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum ReplicationMessage {
    Raft(Vec<u8>),
    /// A request from the leader of `term`. The payload holds any changes to append.
    Replicate {
        term: u64,
        request: ReplicationRequest,
    },
    /// Requests the changes after this position. A new leader uses it to catch up.
    Fetch(LogPosition),
    /// Asks the receiver to create a checkpoint of its replica and to list the checkpoint's files.
    CreateCheckpoint,
    /// Requests the chunk at offset `at` of a checkpoint file. The chunk is the payload of the response.
    ReadChunk {
        name: String,
        at: u64,
    },
    /// Asks the receiver to store the cluster's keys and member list, which are in the payload. The receiver
    /// needs these files if it later becomes the leader.
    StoreClusterFiles,
    /// Asks which of these machines the receiver can reach.
    ProbePeers(Vec<NodeId>),
    /// Asks for the newest cluster version that the machine supports. A machine that supports only version 1
    /// rejects this message as invalid.
    Version,
    /// Requests a summary of the receiver's replica.
    Summary,
    /// Requests the BLAKE3 hash of the checkpoint file with this name.
    HashFile(String),
    /// Asks the receiver to delete the checkpoint that it made for the sender.
    DeleteCheckpoint,
    /// Asks the receiver to hash its replica as of this sequence number.
    StartDigest(u64),
    /// Requests that hash. The response is `Done` until the hash is complete.
    PollDigest(u64),
    /// Like `Replicate`, but carries only the part at offset `at` of a payload of `total` bytes. The response is `Done`
    /// until the last part.
    ReplicatePart {
        term: u64,
        request: ReplicationRequest,
        at: usize,
        total: usize,
    },
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum ReplicationResponse {
    Raft(Vec<u8>),
    Has(ReplicaProgress),
    /// The request was rejected, because a newer leader has replaced the sender. The field is the newer
    /// leader's term.
    Replaced(u64),
    /// The response to `ReplicationMessage::Fetch`. The payload holds the fetched changes. The first field is
    /// a request that the caller must execute on its own replica in order to catch up. The second field is
    /// the progress of the responder's replica.
    Next(ReplicationRequest, ReplicaProgress),
    Files(Vec<(String, u64)>),
    Done,
    Reached(Vec<NodeId>),
    Version(u32),
    /// The response to `ReplicationMessage::Summary`. The payload holds the cluster files (keys and member list).
    Summary(WireSummary),
    Hash([u8; 32]),
}

fn failed(e: impl std::fmt::Debug) -> Error {
    Error::new(Kind::Invalid, format!("invalid replication message: {e:?}"))
}

pub(crate) fn encode<T: Serialize>(value: &T) -> Result<Vec<u8>> {
    postcard::to_vec(value).map_err(failed)
}

pub(crate) fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T> {
    postcard::from_bytes(bytes).map_err(failed)
}

/// The size of the length prefix before each change in a payload.
pub const HEADER_BYTES: usize = 4;

/// Appends a write batch, with its length prefix, to the payload `data`.
pub fn pack(data: &mut Vec<u8>, batch: &[u8]) {
    // The cast is safe, because the size of a command is limited to far less than 4 GiB.
    data.extend_from_slice(&(batch.len() as u32).to_le_bytes());
    data.extend_from_slice(batch);
}

/// Splits a payload into the write batches that `pack` appended.
///
/// # Errors
/// `Invalid` if the last batch is truncated.
pub fn unpack(mut data: &[u8]) -> Result<Vec<&[u8]>> {
    let mut found = Vec::new();
    while !data.is_empty() {
        let split = data.split_first_chunk::<HEADER_BYTES>();
        let batch = split.and_then(|(len, rest)| rest.split_at_checked(u32::from_le_bytes(*len) as usize));
        let (batch, rest) =
            batch.ok_or_else(|| Error::new(Kind::Invalid, "replication: received a truncated change"))?;
        found.push(batch);
        data = rest;
    }
    Ok(found)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn packed_changes_round_trip() {
        let sent = [b"one".to_vec(), Vec::new(), vec![7; 300]];
        let mut data = Vec::new();
        sent.iter().for_each(|batch| pack(&mut data, batch));
        assert_eq!(unpack(&data).expect("changes"), sent);
        assert!(unpack(&data[..data.len() - 1]).is_err());
    }

    #[test]
    fn version_1_encodings_are_unchanged() {
        let at = |term, number| LogPosition { term, number };
        let add = ReplicationRequest::Append { after: at(1, 300), last: at(1, 302), acknowledged: 299 };
        let known: [(ReplicationMessage, &[u8]); 9] = [
            (ReplicationMessage::Raft(vec![1, 2]), &[7, 3, 0, 2, 1, 2]),
            (
                ReplicationMessage::Replicate { term: 5, request: add },
                &[7, 3, 1, 5, 0, 1, 172, 2, 1, 174, 2, 171, 2],
            ),
            (ReplicationMessage::Fetch(at(2, 9)), &[7, 3, 2, 2, 9]),
            (ReplicationMessage::CreateCheckpoint, &[7, 3, 3]),
            (ReplicationMessage::ReadChunk { name: "7".to_owned(), at: 8 }, &[7, 3, 4, 1, 55, 8]),
            (ReplicationMessage::StoreClusterFiles, &[7, 3, 5]),
            (ReplicationMessage::ProbePeers(vec![NodeId(2)]), &[7, 3, 6, 1, 2]),
            (ReplicationMessage::HashFile("7".to_owned()), &[7, 3, 9, 1, 55]),
            (ReplicationMessage::DeleteCheckpoint, &[7, 3, 10]),
        ];
        for (message, bytes) in known {
            let sent = encode(&Envelope { cluster: 7, from: NodeId(3), message }).expect("encodes");
            assert_eq!(sent, bytes);
            let decoded: Envelope = decode(bytes).expect("decodes");
            assert_eq!(encode(&decoded).expect("encodes"), bytes);
        }
        let has = ReplicaProgress { last: at(1, 4), synced: 3, is_up_to_date: true, is_stopping: false };
        let known: [(ReplicationResponse, &[u8]); 8] = [
            (ReplicationResponse::Raft(vec![9]), &[0, 1, 9]),
            (ReplicationResponse::Has(has), &[1, 1, 4, 3, 1, 0]),
            (ReplicationResponse::Replaced(6), &[2, 6]),
            (ReplicationResponse::Next(ReplicationRequest::Sync, has), &[3, 2, 1, 4, 3, 1, 0]),
            (ReplicationResponse::Files(vec![("a".to_owned(), 200)]), &[4, 1, 1, 97, 200, 1]),
            (ReplicationResponse::Done, &[5]),
            (ReplicationResponse::Reached(vec![NodeId(2)]), &[6, 1, 2]),
            (ReplicationResponse::Hash([9; 32]), &[9; 33]),
        ];
        for (answer, bytes) in known {
            assert_eq!(encode(&answer).expect("encodes"), bytes);
            assert_eq!(
                encode(&decode::<ReplicationResponse>(bytes).expect("decodes")).expect("encodes"),
                bytes
            );
        }
    }
}
