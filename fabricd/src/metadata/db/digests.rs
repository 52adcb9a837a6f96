//! Starts to hash every metadata replica at the same position.

use std::sync::Arc;

use kos_replication::{Digest, PendingDigest};
use kos_types::{Error, Kind, Result, map_unordered};

use super::MetadataStore;

/// Returns a copy's digest once it is complete.
pub(crate) type DigestPoll<'a> = Box<dyn Fn() -> Result<Option<Digest>> + 'a>;

fn poll_local(digest: PendingDigest) -> DigestPoll<'static> {
    Box::new(move || digest.poll())
}

impl MetadataStore {
    /// Returns the name and the pending digest of each copy, starting with the active one. Writes pause until
    /// each copy has taken a snapshot.
    pub(crate) fn start_digests(&self) -> Result<Vec<(String, Result<DigestPoll<'_>>)>> {
        let _no_writes = self.write_lock.acquire(|| self.check())?;
        let primary = self.inner.primary();
        let own = PendingDigest::start(Arc::clone(&primary), |primary| primary);
        let mut copies = vec![("the active metadata".to_owned(), own.map(poll_local))];
        for mirror in self.inner.mirrors.in_sync() {
            let name = format!("the metadata mirror in {}", mirror.dir.display());
            copies.push((name, mirror.start_digest().map(poll_local)));
        }
        let Some(leader) = &self.inner.leader else { return Ok(copies) };
        let (followers, sequence) = (leader.followers(), primary.latest_sequence_number());
        let started = map_unordered(&followers, followers.len().max(1), |&(node, is_in_sync)| {
            let behind = || Err(Error::new(Kind::Busy, "the replica is not in sync"));
            (node, if is_in_sync { leader.start_digest(node, sequence) } else { behind() })
        });
        for (node, started) in started {
            let poll: DigestPoll<'_> = Box::new(move || leader.poll_digest(node, sequence));
            copies.push((format!("the metadata replica on node-{}", node.0), started.map(|()| poll)));
        }
        Ok(copies)
    }
}
