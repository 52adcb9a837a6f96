//! Sends a change that does not fit into one frame of the transport. The leader sends the payload in parts, and the
//! follower collects them in memory and appends the change when the last part has arrived.

use kos_core::cluster::{ReplicaProgress, ReplicationRequest};
use kos_types::limits::STRIPE_BYTES_MAX;
use kos_types::{Error, Kind, NodeId, Result, lock};

use crate::messages::{ReplicationMessage, ReplicationResponse};
use crate::peer_queues::{SYNC_TIMEOUT, progress_in};
use crate::replica::ReplicaInner;

/// The largest payload that is sent in one frame. The transport is sized for a shard as large as a stripe.
pub(crate) const FRAME_BYTES_MAX: usize = STRIPE_BYTES_MAX;
/// The largest payload that a follower collects. A follower that lacks a larger change is resynced.
const CHANGE_BYTES_MAX: usize = 256 << 20;

/// The parts of a payload that have arrived so far.
#[derive(Default)]
pub(crate) struct ReceivedParts {
    /// The leader's term and the request to which the parts belong.
    owner: Option<(u64, ReplicationRequest)>,
    bytes: Vec<u8>,
}

impl ReceivedParts {
    /// Adds the part at offset `at` of a payload of `total` bytes, and returns the payload if it is complete. A part
    /// at offset 0 discards any earlier parts.
    pub(crate) fn add(
        &mut self,
        owner: (u64, ReplicationRequest),
        (at, total): (usize, usize),
        part: &[u8],
    ) -> Result<Option<Vec<u8>>> {
        if at == 0 {
            *self = Self { owner: Some(owner.clone()), bytes: Vec::new() };
        }
        let continues = self.owner.as_ref() == Some(&owner) && at == self.bytes.len();
        if !continues || at + part.len() > total || total > CHANGE_BYTES_MAX {
            return Err(Error::new(Kind::Stale, "replication: a part of a change is out of sequence"));
        }
        self.bytes.extend_from_slice(part);
        Ok((self.bytes.len() == total).then(|| std::mem::take(self).bytes))
    }
}

impl ReplicaInner {
    /// Sends `request` with a payload of more than one frame. Returns the follower's progress, or `None` if the
    /// follower knows a newer leader or must be resynced instead.
    pub(crate) fn replicate_in_parts(
        &self,
        node: NodeId,
        term: u64,
        request: &ReplicationRequest,
        data: &[u8],
    ) -> Result<Option<ReplicaProgress>> {
        if data.len() <= CHANGE_BYTES_MAX {
            let mut response = ReplicationResponse::Done;
            for (at, part) in (0..).step_by(FRAME_BYTES_MAX).zip(data.chunks(FRAME_BYTES_MAX)) {
                let message = ReplicationMessage::ReplicatePart {
                    term,
                    request: request.clone(),
                    at,
                    total: data.len(),
                };
                response = self.call(node, message, part, SYNC_TIMEOUT)?.0;
            }
            return progress_in(response);
        }
        kos_types::log!(
            "kos-replication: {} cannot receive a change of {} bytes, so its replica is resynced",
            node.name(),
            data.len()
        );
        if let Some(leader) = lock(&self.state).leader_of(term) {
            leader.request_resync(node);
        }
        Ok(None)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_consecutive_parts_of_one_request_are_joined() {
        let mut parts = ReceivedParts::default();
        let mut add = |term, at, part: &[u8]| {
            parts.add((term, ReplicationRequest::Sync), (at, 4), part).map_err(|e| e.kind())
        };
        assert_eq!(add(1, 0, b"xx"), Ok(None));
        assert_eq!(add(2, 2, b"cd"), Err(Kind::Stale), "the part belongs to another term");
        assert_eq!(add(2, 0, b"ab"), Ok(None));
        assert_eq!(add(2, 3, b"d"), Err(Kind::Stale), "a part is missing");
        assert_eq!(add(2, 2, b"cde"), Err(Kind::Stale), "the part is too long");
        assert_eq!(add(2, 2, b"cd"), Ok(Some(b"abcd".to_vec())));
        assert_eq!(add(2, 2, b"cd"), Err(Kind::Stale), "the payload was delivered");
    }
}
