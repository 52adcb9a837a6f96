//! The follower side of replication: opens the local replica, and handles requests from the leader and other
//! peers.

use std::fs;
use std::path::Path;
use std::sync::{Arc, MutexGuard, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use kos_core::cluster::{
    ReplicaProgress, ReplicaStateMachine, ReplicaTask, ReplicationRequest, StaleTerm, TermHistory,
};
use kos_raft::{Raft, RaftPosition};
use kos_types::state_files::CLUSTER_FILES;
use kos_types::{Error, Kind, NodeId, Result, atomic_file, lock};

use crate::large_change::{FRAME_BYTES_MAX, ReceivedParts};
use crate::lineage::{ABANDONED, was_abandoned};
use crate::messages::{Envelope, ReplicationMessage, ReplicationResponse, unpack};
use crate::replica::{POLL_INTERVAL, RELEASE_TIMEOUT, ReplicaInner};
use crate::summary::WireSummary;
use crate::{Lineage, ReplicaDb, SyncMarker, offline, resync, set_aside};

/// The name of the file that is used to detect a reboot. The kernel's boot ID is written to this file when
/// the replica is known to be up to date. If the boot ID later differs, the machine has rebooted, and the
/// replica may have lost unsynced changes.
pub(crate) const BOOT_ID_FILE: &str = "sure-since";
/// The text that replaces the boot ID in `BOOT_ID_FILE` at a clean shutdown. It shows that all changes are on
/// disk, so a reboot cannot have lost any.
const CLEAN_SHUTDOWN: &[u8] = b"ended\n";

/// With less free space than this, a write may fail, because RocksDB allocates tens of megabytes at a time.
const NEARLY_FULL_BYTES: u64 = 256 << 20;
/// The pause after a resync has run out of space.
const FULL_DISK_PAUSE: Duration = Duration::from_secs(5);

fn boot_id() -> Result<Vec<u8>> {
    fs::read("/proc/sys/kernel/random/boot_id").map_err(|e| Error::io("metadata: read the boot ID", &e))
}

fn write(dir: &Path, name: &str, bytes: &[u8]) -> Result<()> {
    atomic_file::write(dir, name, bytes).map_err(|e| Error::io(name, &e))
}

impl ReplicaInner {
    /// Loads the replica's state at startup, and determines whether the replica is up to date. The state
    /// includes the *term history*, which records the election term in which each change was written.
    ///
    /// A database that has never been replicated has no term history. If this machine is creating the cluster
    /// (`bootstraps`), such a database becomes the first replica. Otherwise it is moved away and replaced by
    /// an empty replica.
    pub(crate) fn load_replica(&self, raft: &Raft, bootstraps: bool) -> Result<()> {
        let tables = self.replica_db()?;
        let since = fs::read(self.dir.join(BOOT_ID_FILE)).unwrap_or_default();
        let boot = boot_id()?;
        let (is_known, history) = match tables.history()? {
            Some(history) => (true, history),
            None if bootstraps => (true, tables.begin_history()?),
            None => (false, TermHistory::default()),
        };
        if !is_known {
            drop(tables);
            *self.replica_db.write().unwrap_or_else(PoisonError::into_inner) = None;
            resync::retire_db(&self.dir)?;
            let next = ReplicaDb::open(&resync::recover_db_dir(&self.dir)?, &self.options)?;
            *self.replica_db.write().unwrap_or_else(PoisonError::into_inner) = Some(Arc::new(next));
        } else if history.last().number > 0 {
            resync::remove_old(&self.dir)?;
        }
        // Find out whether an empty replica is new or has lost its data. Only a new replica counts as up to
        // date, because it had nothing to lose. If the cluster state lists the replica as in sync, the
        // replica is not new: it once held data.
        let was_in_sync =
            raft.cluster_state().is_some_and(|cluster_state| cluster_state.in_sync.contains(&self.node_id));
        let is_up_to_date =
            if history.last().number == 0 { !was_in_sync } else { since == boot || since == CLEAN_SHUTDOWN };
        if !is_up_to_date {
            kos_types::ignore_not_found(fs::remove_file(self.dir.join(BOOT_ID_FILE)))
                .map_err(|e| Error::io(BOOT_ID_FILE, &e))?;
        }
        if is_up_to_date && since != boot {
            write(&self.dir, BOOT_ID_FILE, &boot)?;
        }
        let term = raft.cluster_state().map_or(0, |cluster_state| cluster_state.term(raft.term()));
        let mut state = lock(&self.state);
        state.replica = ReplicaStateMachine::new(history, term, is_up_to_date);
        state.rebooted.extend((!is_up_to_date).then_some(self.node_id));
        Ok(())
    }

    /// Flushes the database so that the next start has no log to replay. If the replica is up to date, also
    /// records the clean shutdown.
    pub(crate) fn close(&self) -> Result<()> {
        let _write_guard = lock(&self.write_lock);
        *lock(&self.digest) = None;
        self.replica_db()?.flush()?;
        let is_up_to_date = lock(&self.state).replica.progress().is_up_to_date;
        if is_up_to_date { write(&self.dir, BOOT_ID_FILE, CLEAN_SHUTDOWN) } else { Ok(()) }
    }

    pub(crate) fn handle_message(
        &self,
        envelope: Envelope,
        data: &[u8],
    ) -> Result<(ReplicationResponse, Vec<u8>)> {
        let Envelope { cluster, from, message } = envelope;
        if self.cluster_state().is_some_and(|cluster_state| cluster != 0 && cluster_state.id != cluster) {
            return Err(Error::new(
                Kind::NotPermitted,
                "the sender belongs to a cluster that a recovery has replaced",
            ));
        }
        let response = match message {
            ReplicationMessage::Raft(message) => {
                ReplicationResponse::Raft(self.raft().handle_message(&message)?)
            }
            ReplicationMessage::Replicate { term, request } => self.follow(term, request, data, from)?,
            ReplicationMessage::ReplicatePart { term, request, at, total } => {
                let payload = lock(&self.parts).add((term, request.clone()), (at, total), data)?;
                match payload {
                    Some(payload) => self.follow(term, request, &payload, from)?,
                    None => ReplicationResponse::Done,
                }
            }
            ReplicationMessage::Fetch(after) => {
                let (next, progress) = {
                    let state = lock(&self.state);
                    (state.replica.catch_up_request(after, u64::MAX), state.replica.progress())
                };
                let ReplicationRequest::Append { after, mut last, acknowledged: settled } = next else {
                    return Ok((ReplicationResponse::Next(next, progress), Vec::new()));
                };
                let (data, upto) = self.replica_db()?.changes_after(after.number, last.number)?;
                let is_truncated = upto == after.number && last != after;
                if is_truncated {
                    self.mark_log_truncated(after.number);
                }
                // A response has only one frame. If the resync is slow, the new leader hands over to this machine.
                if is_truncated || data.len() > FRAME_BYTES_MAX {
                    let whole = ReplicationRequest::Resync(lock(&self.state).replica.history().clone());
                    return Ok((ReplicationResponse::Next(whole, progress), Vec::new()));
                }
                last.number = upto;
                return Ok((
                    ReplicationResponse::Next(
                        ReplicationRequest::Append { after, last, acknowledged: settled },
                        progress,
                    ),
                    data,
                ));
            }
            ReplicationMessage::Summary => return self.summary(),
            ReplicationMessage::CreateCheckpoint if self.replica_db()?.is_damaged() => {
                return Err(Error::new(Kind::Io, "cannot resync from a damaged metadata replica"));
            }
            ReplicationMessage::CreateCheckpoint => {
                self.replica_db()?.create_checkpoint(&resync::prepare_checkpoint_dir(&self.dir, from)?)?;
                ReplicationResponse::Files(resync::checkpoint_files(&self.dir, from)?)
            }
            ReplicationMessage::ReadChunk { name, at } => {
                return Ok((ReplicationResponse::Done, resync::read_chunk(&self.dir, from, &name, at)?));
            }
            ReplicationMessage::HashFile(name) => {
                ReplicationResponse::Hash(resync::hash_checkpoint_file(&self.dir, from, &name)?)
            }
            ReplicationMessage::DeleteCheckpoint => {
                resync::delete_checkpoint(&self.dir, from)?;
                ReplicationResponse::Done
            }
            ReplicationMessage::StoreClusterFiles => {
                write(&self.dir, CLUSTER_FILES, data)?;
                ReplicationResponse::Done
            }
            ReplicationMessage::StartDigest(sequence) => self.start_digest(sequence)?,
            ReplicationMessage::PollDigest(sequence) => self.poll_digest(sequence)?,
            ReplicationMessage::Version => ReplicationResponse::Version(kos_core::cluster::VERSION),
            ReplicationMessage::ProbePeers(nodes) => ReplicationResponse::Reached(self.probe_peers(&nodes)),
        };
        Ok((response, Vec::new()))
    }

    /// Executes a request from the leader of `term`, and records the time if the replica is then up to date.
    fn follow(
        &self,
        term: u64,
        request: ReplicationRequest,
        data: &[u8],
        from: NodeId,
    ) -> Result<ReplicationResponse> {
        // A replica is up to date if it has the last change that the leader may have acknowledged to a client. A leader
        // that is not serving yet sends `u64::MAX`, so that no replica counts as up to date.
        let acknowledged = match request {
            ReplicationRequest::Append { acknowledged, .. } => acknowledged,
            _ => u64::MAX,
        };
        let is_change = request != ReplicationRequest::Sync;
        let outcome = self.execute_request(term, request, data, from)?;
        if is_change && outcome.is_ok() {
            // Free the parts of any change that a leader did not finish sending.
            *lock(&self.parts) = ReceivedParts::default();
        }
        if outcome.is_ok_and(|progress| progress.last.number >= acknowledged && progress.last.term == term) {
            lock(&self.state).followed_at = Some(kos_raft::now());
        }
        Ok(outcome
            .map_or_else(|replaced| ReplicationResponse::Replaced(replaced.0), ReplicationResponse::Has))
    }

    /// Builds a summary of this replica for another machine. A machine asks for the summary when it starts
    /// up, and when it runs `kos recover`.
    pub(crate) fn summary(&self) -> Result<(ReplicationResponse, Vec<u8>)> {
        let cluster_state = self.cluster_state().ok_or_else(|| {
            Error::new(Kind::NotFound, "this machine has not received the cluster state yet")
        })?;
        let (tables, last) = (self.replica_db()?, lock(&self.state).replica.progress().last);
        // Read the lineage, a marker that is used to detect a rolled-back leader. If the read fails because
        // the replica is damaged, use the default value. A damaged replica must still produce a summary.
        let lineage = tables
            .lineage()
            .or_else(|e| if tables.is_damaged() { Ok(Lineage::default()) } else { Err(e) })?;
        // List the old replicas that are kept for `kos rescue`.
        //
        // This must come after reading the current replica, because a concurrent resync can retire that
        // replica at any time. If the list were read first, the replica could be retired between the two
        // reads. It would then appear in neither result.
        let items = set_aside::list(&self.dir).map_err(|e| Error::io("list set-aside data", &e))?;
        let report = WireSummary {
            lineage,
            has_abandoned: items.iter().any(|item| set_aside::is_replica(&item.path)),
            cluster_state: cluster_state.to_text()?,
            position: RaftPosition::read(&self.dir)?,
            last,
            changed: SyncMarker::last_sync_time(tables.dir()),
            is_damaged: tables.is_damaged(),
        };
        let is_missing = |e: &std::io::Error| e.kind() == std::io::ErrorKind::NotFound;
        let archive = fs::read(self.dir.join(CLUSTER_FILES));
        let cluster_files = match archive
            .or_else(|e| if is_missing(&e) { (self.pack_cluster_files)(&self.dir) } else { Err(e) })
        {
            Err(e) if is_missing(&e) => Vec::new(),
            read => read.map_err(|e| Error::io(CLUSTER_FILES, &e))?,
        };
        Ok((ReplicationResponse::Summary(report), cluster_files))
    }

    /// Records that the write-ahead log no longer contains the change with sequence number `after + 1`.
    /// Another replica that lacks this change can no longer catch up from the log. It needs a full copy (a
    /// resync) instead.
    pub(crate) fn mark_log_truncated(&self, after: u64) {
        lock(&self.state).replica.set_log_start(after + 2);
    }

    /// Executes a request from the leader of `term` on the local replica. If the request is a resync, the new
    /// replica is downloaded from `source`. Returns the replica's progress, or `StaleTerm` if a later term
    /// has started.
    pub(crate) fn execute_request(
        &self,
        term: u64,
        mut request: ReplicationRequest,
        data: &[u8],
        source: NodeId,
    ) -> Result<std::result::Result<ReplicaProgress, StaleTerm>> {
        // A write must not run out of space during a sync; see `ReplicaDb::sync`.
        let _write_guard: Option<MutexGuard<'_, ()>> =
            (request != ReplicationRequest::Sync || self.is_nearly_full()).then(|| lock(&self.write_lock));
        let mut done = None;
        loop {
            let next = {
                let mut state = lock(&self.state);
                match state.replica.next_task(term, &request, done) {
                    Err(replaced) => return Ok(Err(replaced)),
                    Ok(None) => return Ok(Ok(state.replica.progress())),
                    Ok(Some(task)) => task,
                }
            };
            match (next, &request) {
                (ReplicaTask::Write, ReplicationRequest::Append { last, .. }) => {
                    self.replica_db()?.append(&unpack(data)?, last.number)?
                }
                (ReplicaTask::StageResync, _) => {
                    request = ReplicationRequest::Resync(self.download_from(source)?)
                }
                (ReplicaTask::InstallResync, ReplicationRequest::Resync(new)) => {
                    self.swap_in_download(new)?
                }
                (ReplicaTask::Sync(upto), _) => self.replica_db()?.sync(upto.number)?,
                (ReplicaTask::RecordBootId, _) => self.record_boot_id()?,
                (ReplicaTask::Write | ReplicaTask::InstallResync, _) => {
                    return Err(Error::new(
                        Kind::Invalid,
                        "replication: received changes that do not match the request",
                    ));
                }
            }
            done = Some(next);
        }
    }

    /// Records that the replica is up to date until the machine reboots.
    pub(crate) fn record_boot_id(&self) -> Result<()> {
        write(&self.dir, BOOT_ID_FILE, &boot_id()?)
    }

    /// Whether the next write may run out of space. If the free space is unknown, it may.
    fn is_nearly_full(&self) -> bool {
        !rustix::fs::statvfs(&self.dir)
            .is_ok_and(|disk| disk.f_bavail.saturating_mul(disk.f_frsize) >= NEARLY_FULL_BYTES)
    }

    /// Downloads a copy of another machine's replica. `source` is that machine. The copy is stored in a
    /// directory next to the local replica.
    ///
    /// Returns the copy's term history, which records the election term in which each change was written.
    fn download_from(&self, source: NodeId) -> Result<TermHistory> {
        let downloaded = offline::download(&self.dir, &self.options, |message| {
            self.call(source, message, &[], RELEASE_TIMEOUT)
        });
        if downloaded.as_ref().is_err_and(|e| e.kind() == Kind::NoSpace) {
            // The partial download would keep the disk full, and so would a retry at once.
            resync::discard_download(&self.dir)?;
            thread::sleep(FULL_DISK_PAUSE);
        }
        downloaded
    }

    /// Closes the local replica and replaces it with the downloaded replica. `new` is the downloaded
    /// replica's term history, which records the election term in which each change was written.
    fn swap_in_download(&self, new: &TermHistory) -> Result<()> {
        let last = lock(&self.state).replica.progress().last;
        let (_, lineage) = ReplicaDb::last_change_in(&resync::download_dir(&self.dir), &self.options)?;
        let own = self.replica_db()?.lineage();
        let reason = own.map_or(true, |own| was_abandoned((last, own), (new, lineage))).then_some(ABANDONED);
        *lock(&self.digest) = None;
        let old = self.replica_db.write().unwrap_or_else(PoisonError::into_inner).take();
        let until = Instant::now() + RELEASE_TIMEOUT;
        let mut old = old.ok_or_else(|| Error::new(Kind::Busy, "metadata: the replica is being resynced"))?;
        // Wait until no other thread has a reference to the old database. If this machine was the leader
        // until recently, its metadata server may still be using the database.
        loop {
            match Arc::try_unwrap(old) {
                Ok(tables) => {
                    drop(tables);
                    break;
                }
                Err(shared) if Instant::now() < until => old = shared,
                Err(shared) => {
                    *self.replica_db.write().unwrap_or_else(PoisonError::into_inner) = Some(shared);
                    return Err(Error::new(
                        Kind::Busy,
                        "metadata: cannot replace the replica, because it is still in use",
                    ));
                }
            }
            thread::sleep(POLL_INTERVAL);
        }
        let exchanged = resync::swap_in_download(&self.dir, reason);
        // Reopen the database even if replacing it failed. A failure still leaves one complete database on
        // disk, either the old one or the new one.
        let tables = ReplicaDb::open(&resync::recover_db_dir(&self.dir)?, &self.options)?;
        *self.replica_db.write().unwrap_or_else(PoisonError::into_inner) = Some(Arc::new(tables));
        exchanged
    }
}
