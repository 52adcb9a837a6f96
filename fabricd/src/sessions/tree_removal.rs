//! Removes the contents of a directory on the leader, for `kos rmtree`. The leader takes the directories' leases itself,
//! so all mounts drop their cached entries, including the mount that asks.

use std::thread;
use std::time::{Duration, Instant};

use kos_core::tree_removal::RemovalBatch;
use kos_types::fabric::TreeRemoval;
use kos_types::lease::{LeaseSpec, Mode};
use kos_types::{Error, Fabric as _, HOMES, Ino, Kind, ROOT, Reply, Result, Viewer, lock};

use super::Session;

/// A step starts no further batch after this time, so that an interrupted command soon stops removing files.
const STEP_TIME: Duration = Duration::from_millis(200);
/// How long a batch waits for leases. The recalls continue after a timeout, and the next step tries again.
const LEASE_WAIT: Duration = Duration::from_secs(1);

impl Session {
    pub(super) fn remove_contents(
        &self,
        dir: Ino,
        user: &Viewer,
        mut progress: TreeRemoval,
    ) -> Result<TreeRemoval> {
        let (node, began) = (&self.sessions.node, Instant::now());
        // An embedded mount that is the only mount takes no leases.
        if !self.shared() || dir.view() != 0 || !(node.is_below(dir, ROOT)? || node.is_below(dir, HOMES)?) {
            return Err(Error::new(Kind::Unsupported, "these entries must be removed one by one"));
        }
        // The leader does not know yet which files the mounts have open.
        if self.sessions.in_grace_period() {
            thread::sleep(STEP_TIME);
            return Ok(progress);
        }
        while !progress.has_ended && began.elapsed() < STEP_TIME {
            let batch =
                RemovalBatch::plan(node.tables(), user, dir, progress.cookies.iter().copied().collect())?;
            let removed = match self.remove_batch(&batch, user) {
                Err(e) if e.kind() == Kind::TimedOut => break,
                removed => removed?,
            };
            progress.removed = progress.removed.saturating_add(removed as u64);
            progress.has_ended = batch.is_last || removed < batch.entries.len();
            progress.cookies = batch.cookies.into_iter().collect();
        }
        Ok(progress)
    }

    /// Returns the number of entries that were removed. The caller learns why others remain by removing them itself.
    fn remove_batch(&self, batch: &RemovalBatch, user: &Viewer) -> Result<usize> {
        let sessions = &self.sessions;
        if batch.entries.is_empty() {
            return Ok(0);
        }
        let wants = batch.dirs.iter().map(|&dir| LeaseSpec::names(dir, Mode::Exclusive)).collect();
        let _only_change = lock(&sessions.node.cache_dirs().name_change);
        sessions.leases.with_own_leases(wants, LEASE_WAIT, || {
            let Some(ops) = batch.commands(sessions.node.tables(), user)? else { return Ok(0) };
            let began = Instant::now();
            let _recall_guards = self.recall_read_leases(&ops, &|| began.elapsed() < LEASE_WAIT)?;
            let replies = sessions.node.propose_all(ops).into_iter();
            let removed: Vec<_> = replies.flat_map(|reply| reply.and_then(Reply::into_unlinked)).collect();
            let unnamed = removed.iter().filter(|attr| attr.nlink == 0).map(|attr| attr.ino).collect();
            sessions.reap_unlinked(&mut lock(&sessions.table), unnamed).map(|()| removed.len())
        })
    }
}
