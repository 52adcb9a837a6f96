//! Frees unlinked inodes in batches.

use kos_types::limits::GROUP_MAX;
use kos_types::{Fabric, Ino, Kind, Op, Reply, Result, lock};

use super::FileTable;
use crate::arena::exactly_once;

impl<F: Fabric> FileTable<F> {
    /// Queues an unlinked, unused inode to be freed within a second. Inodes are freed in batches, because a
    /// separate operation for each inode would double the cost of deleting a file.
    pub(crate) fn queue_reap(&self, ino: Ino) {
        if let Some(file) = self.find(ino) {
            self.release_buffered(ino, file.drop_buffer(self.deadline()));
        }
        self.evict_if_idle(ino);
        let waiting = {
            let mut reaps = lock(&self.reap_queue);
            reaps.push(ino);
            reaps.len()
        };
        if waiting >= GROUP_MAX {
            self.reap();
        }
    }

    /// Returns the inodes that are queued to be freed. Returns `None` while [`Self::reap`] is running. The
    /// list would be incomplete then, because `reap` takes inodes off the queue before it frees them.
    pub(crate) fn queued_reaps(&self) -> Option<Vec<Ino>> {
        let _not_reaping = kos_types::try_lock(&self.reaping)?;
        Some(lock(&self.reap_queue).clone())
    }

    /// Frees all unlinked inodes that were queued before this call.
    pub(crate) fn reap(&self) {
        let _one_at_a_time = lock(&self.reaping);
        let inodes = std::mem::take(&mut *lock(&self.reap_queue));
        for group in inodes.chunks(GROUP_MAX) {
            let replies = self.fabric.propose_all(group.iter().map(|&ino| Op::Reap { ino }).collect());
            for (ino, reply) in group.iter().zip(replies) {
                if let Err(e) = reply {
                    kos_types::log!("kos-fuse: cannot free inode {}: {e}; the next start frees it", ino.0);
                }
            }
        }
    }

    /// Sends a metadata change to the leader. If the change fails for lack of space or quota, frees the
    /// unlinked inodes that are queued for deletion, and retries once.
    pub(crate) fn propose(&self, op: Op) -> Result<Reply> {
        self.retry_after_reap(|| self.fabric.propose_once(op.clone(), exactly_once::request_id()))
    }

    /// Runs the callback `apply`. If it fails for lack of space or quota, this function frees the unlinked
    /// inodes that are queued for deletion. It then runs the callback once more.
    pub(crate) fn retry_after_reap<R>(&self, apply: impl Fn() -> Result<R>) -> Result<R> {
        match apply() {
            Err(e) if matches!(e.kind(), Kind::NoSpace | Kind::QuotaExceeded) => {
                self.reap();
                apply()
            }
            result => result,
        }
    }
}
