//! Hashes all records of a database in the background, so that `kos check` can compare metadata replicas.

use std::sync::{Arc, OnceLock, mpsc};
use std::thread;
use std::time::{Duration, Instant};

use kos_types::{Error, Kind, NodeId, Result, lock};
use rocksdb::{DB, DBRawIterator, ReadOptions};

use crate::messages::{ReplicationMessage, ReplicationResponse};
use crate::replica::{POLL_INTERVAL, RELEASE_TIMEOUT, ReplicaInner, unexpected};
use crate::{LeaderHandle, ReplicaDb};

/// How long a follower has to reach the leader's position and to take a snapshot. Writes wait meanwhile.
const START_TIMEOUT: Duration = Duration::from_secs(2);

/// The BLAKE3 hash of a database's records.
pub type Digest = [u8; 32];

/// A digest that a thread is computing. Dropping it stops the thread.
#[derive(Debug)]
pub struct PendingDigest(Arc<OnceLock<Result<Digest>>>);

impl PendingDigest {
    /// Starts to hash the current contents of the database that `db` finds in `owner`. Writes after this
    /// call do not affect the result.
    ///
    /// # Errors
    /// `Io` if the thread cannot start.
    pub fn start<T: Send + Sync + 'static>(owner: Arc<T>, db: fn(&T) -> &DB) -> Result<Self> {
        let (result, (has_snapshot, started)) = (Arc::new(OnceLock::new()), mpsc::channel::<()>());
        let own = Arc::clone(&result);
        let run = move || {
            let (snapshot, mut options) = (db(&owner).snapshot(), ReadOptions::default());
            drop(has_snapshot);
            options.fill_cache(false);
            let is_wanted = || Arc::strong_count(&own) > 1 && Arc::strong_count(&owner) > 1;
            own.get_or_init(|| hash_records(snapshot.raw_iterator_opt(options), is_wanted));
        };
        thread::Builder::new()
            .name("digest".into())
            .spawn(run)
            .map_err(|e| Error::io("cannot start a thread", &e))?;
        // The wait ends when the channel closes. No message is ever sent.
        _ = started.recv();
        Ok(Self(result))
    }

    /// Returns the digest once it is complete.
    ///
    /// # Errors
    /// `Io` if the database cannot be read, or `Interrupted` if it was closed.
    pub fn poll(&self) -> Result<Option<Digest>> {
        self.0.get().cloned().transpose()
    }
}

fn hash_records(mut records: DBRawIterator<'_>, is_wanted: impl Fn() -> bool) -> Result<Digest> {
    let mut hasher = blake3::Hasher::new();
    records.seek_to_first();
    while let Some((key, value)) = records.item() {
        if !is_wanted() {
            return Err(Error::new(Kind::Interrupted, "the database was closed"));
        }
        for part in [key, value] {
            hasher.update(&(part.len() as u64).to_le_bytes()).update(part);
        }
        records.next();
    }
    records.status().map_err(|e| Error::new(Kind::Io, e.into_string()))?;
    Ok(hasher.finalize().into())
}

impl ReplicaInner {
    pub(crate) fn start_digest(&self, sequence: u64) -> Result<ReplicationResponse> {
        let (db, until) = (self.replica_db()?, Instant::now() + START_TIMEOUT);
        while db.last_sequence() < sequence && Instant::now() < until {
            thread::sleep(POLL_INTERVAL);
        }
        let before = db.last_sequence();
        let digest = PendingDigest::start(Arc::clone(&db), ReplicaDb::db)?;
        if [before, db.last_sequence()] != [sequence; 2] {
            return Err(Error::new(Kind::Busy, "the replica is not at the leader's position"));
        }
        *lock(&self.digest) = Some((sequence, digest));
        Ok(ReplicationResponse::Done)
    }

    pub(crate) fn poll_digest(&self, sequence: u64) -> Result<ReplicationResponse> {
        match &*lock(&self.digest) {
            Some((own, digest)) if *own == sequence => {
                Ok(digest.poll()?.map_or(ReplicationResponse::Done, ReplicationResponse::Hash))
            }
            _ => Err(Error::new(Kind::Interrupted, "the replica was restarted or replaced")),
        }
    }
}

impl LeaderHandle {
    /// Returns the other machines that have a replica, each with whether that replica is in sync.
    #[must_use]
    pub fn followers(&self) -> Vec<(NodeId, bool)> {
        let Some(state) = self.cluster_state() else { return Vec::new() };
        let others = state.copies.iter().filter(|&&node| node != self.0.node_id);
        others.map(|node| (*node, state.in_sync.contains(node))).collect()
    }

    /// Lets a follower hash its replica as of `sequence`. The caller must not write during this call.
    ///
    /// # Errors
    /// `Busy` or `TimedOut` if the follower is not at `sequence`.
    pub fn start_digest(&self, node: NodeId, sequence: u64) -> Result<()> {
        self.0.call(node, ReplicationMessage::StartDigest(sequence), &[], START_TIMEOUT).map(drop)
    }

    /// Returns the result of [`Self::start_digest`] once it is complete.
    ///
    /// # Errors
    /// `TimedOut`, or an error of [`PendingDigest::poll`].
    pub fn poll_digest(&self, node: NodeId, sequence: u64) -> Result<Option<Digest>> {
        match self.0.call(node, ReplicationMessage::PollDigest(sequence), &[], RELEASE_TIMEOUT)?.0 {
            ReplicationResponse::Done => Ok(None),
            ReplicationResponse::Hash(digest) => Ok(Some(digest)),
            other => Err(unexpected(&other)),
        }
    }
}
