//! Handles the requests for file locks.

use std::sync::Arc;

use kos_types::{Fabric, FileLock, Ino, LockKind};

use super::replies::{errno, lock_result, map_errno};
use super::{FuseResult, ReplyFn, RequestContext, RequestHandler};

/// The arguments of a lock request.
#[derive(Debug, Clone, Copy)]
pub(crate) struct LockArgs {
    pub(crate) owner: u64,
    pub(crate) start: u64,
    /// The last byte of the range, inclusive.
    pub(crate) last: u64,
    /// `F_RDLCK`, `F_WRLCK` or `F_UNLCK`.
    pub(crate) kind: i32,
    pub(crate) pid: u32,
    /// Whether this is a flock(2) lock rather than a POSIX lock.
    pub(crate) flock: bool,
}

impl LockArgs {
    fn to_file_lock(self) -> Option<FileLock> {
        let kind = match self.kind {
            libc::F_RDLCK => Some(LockKind::Read),
            libc::F_WRLCK => Some(LockKind::Write),
            libc::F_UNLCK => None,
            _ => return None,
        };
        let end = self.last.saturating_add(1);
        Some(FileLock { owner: self.owner, kind, start: self.start, end, pid: self.pid, flock: self.flock })
    }
}

impl<F: Fabric + 'static> RequestHandler<F> {
    /// Returns a lock that conflicts with `lock`, or the kind `F_UNLCK` if there is none.
    pub(crate) fn getlk(&self, node: Ino, lock: LockArgs) -> FuseResult<LockArgs> {
        let wanted = lock.to_file_lock().ok_or(libc::EINVAL)?;
        let held = map_errno(self.fs.fabric.test_lock(node, &wanted))?;
        Ok(held.map_or(LockArgs { kind: libc::F_UNLCK, pid: 0, ..lock }, |held| LockArgs {
            owner: held.owner,
            start: held.start,
            last: held.end - 1,
            kind: if held.kind == Some(LockKind::Read) { libc::F_RDLCK } else { libc::F_WRLCK },
            pid: held.pid,
            flock: held.flock,
        }))
    }

    /// Acquires or releases a file lock. If `sleep` is true, the request waits until the lock is available.
    pub(crate) fn setlk(
        &self,
        (node, handle): (Ino, u64),
        lock: LockArgs,
        sleep: bool,
        context: RequestContext,
        reply: impl ReplyFn<()>,
    ) {
        let Some(wanted) = lock.to_file_lock() else { return reply(Err(libc::EINVAL)) };
        if wanted.kind.is_some() {
            if let Err(e) = self.fs.locks.check(handle) {
                return reply(Err(errno(&e)));
            }
            if !self.fs.locks.has_share(handle, context.uid()) {
                return reply(Err(libc::ENOLCK));
            }
            // Commit the file's buffered writes first, because this request may downgrade a write lock to a
            // read lock. Other mounts can then lock and read the file.
            if wanted.kind == Some(LockKind::Read) && self.fs.locks.locked_through(handle).is_some() {
                self.fs.commit_before_unlock(node);
            }
            let fs = Arc::clone(&self.fs);
            let respond =
                move |answer| fs.invalidate_on_acquire(node, answer, |answer| reply(lock_result(answer)));
            let deliver = Box::new(respond);
            return self.fs.locks.acquire(
                &*self.fs.fabric,
                (node, handle),
                (wanted, sleep),
                context.requester(),
                deliver,
            );
        }
        self.fs.commit_before_unlock(node);
        reply(lock_result(self.fs.locks.unlock(&*self.fs.fabric, (node, handle), &wanted)));
    }
}
