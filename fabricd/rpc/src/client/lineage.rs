//! Keeps a mount with its own cluster after two parts of a cluster were recovered separately. Both parts accept
//! the mount's certificate, but the same inode numbers and stripe IDs mean different things in each.

use std::time::Instant;

use kos_types::lock;

use super::session_state::KnownCluster;
use super::{Attachments, Client, TransportError, round_trip};
use crate::protocol::message::{MountRequest, MountResponse, decode, encode};
use crate::transport::connect_error::ConnectError;
use crate::transport::stream::Stream;

/// Whether a cluster with the IDs `offered` shares an ancestor with the known cluster, but does not continue it.
fn has_diverged(known: &[u64], offered: &[u64]) -> bool {
    known.iter().any(|id| offered.contains(id)) && !offered.contains(&known[0])
}

impl Client {
    /// Fails if the leader at the other end of a new connection belongs to a cluster that has diverged.
    pub(super) fn check_lineage(&self, stream: &Stream, term: u64) -> Result<(), ConnectError> {
        let (Stream::Remote(tls), Some(locator)) = (stream, self.options.server.locator()) else {
            return Ok(());
        };
        let addr = tls.socket().peer_addr().map_err(|e| ConnectError::Temporary(e.to_string()))?;
        if lock(&self.lineage).leader == Some((addr, term)) {
            return Ok(());
        }
        let request = encode(&MountRequest::ClusterIds).map_err(ConnectError::Permanent)?;
        let response = round_trip(stream, &request, b"", &mut Attachments::default(), Instant::now())
            .map_err(|(TransportError::Unsent(e) | TransportError::Unanswered(e))| {
                ConnectError::Temporary(e.to_string())
            })?;
        let mut known = lock(&self.lineage);
        let ids: Vec<u64> = match response {
            Ok(MountResponse::Bytes(ids)) => decode(&ids).map_err(ConnectError::Permanent)?,
            other => return Err(ConnectError::Temporary(format!("unexpected response: {other:?}"))),
        };
        if has_diverged(&known.ids, &ids) {
            drop(known);
            locator.avoid(addr);
            let why =
                format!("the cluster of {addr} was recovered separately; to use it, unmount and mount again");
            kos_types::log!("kos-rpc: {why}");
            return Err(ConnectError::Temporary(why));
        }
        *known = KnownCluster { ids, leader: Some((addr, term)) };
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::has_diverged;

    #[test]
    fn a_mount_follows_recoveries_but_never_changes_sides() {
        assert!(
            !has_diverged(&[], &[1]) && !has_diverged(&[1], &[2, 1]) && !has_diverged(&[2, 1], &[4, 2, 1])
        );
        assert!(has_diverged(&[2, 1], &[3, 1]) && has_diverged(&[2, 1], &[1]));
    }
}
