//! Routes io_uring requests. Requests that are likely to be fast run on the ring's own thread, and the others
//! go to a thread pool.

use std::sync::{Arc, OnceLock};

use kos_types::{Fabric, Ino};

use super::deferred::DeferredQueue;
use super::device::is_cancellable;
use super::dispatch::FuseDispatcher;
use super::reply::NativeReply;
use super::ring::{RingHandler, RingReply};
use crate::backend::protocol::{HEADER_BYTES, InHeader, opcode};

/// The handler for io_uring requests. It is created with the rings, before the INIT handshake. The `dispatch`
/// field depends on the handshake's result, so it is set afterwards.
pub(super) struct RingRouter<F> {
    pub(super) dispatch: OnceLock<Arc<FuseDispatcher<F>>>,
    pub(super) deferred: Arc<DeferredQueue>,
}

/// Whether an opcode may wait for a disk or for a flush of buffered writes.
const fn may_block(op: u32) -> bool {
    matches!(
        op,
        opcode::FSYNC
            | opcode::FSYNCDIR
            | opcode::SYNCFS
            | opcode::SETATTR
            | opcode::FALLOCATE
            | opcode::COPY_FILE_RANGE
            | opcode::COPY_FILE_RANGE_64
            | opcode::SETXATTR
            | opcode::REMOVEXATTR
            | opcode::LSEEK
            | opcode::CREATE
            | opcode::TMPFILE
            | opcode::MKNOD
            | opcode::MKDIR
            | opcode::SYMLINK
            | opcode::LINK
            | opcode::UNLINK
            | opcode::RMDIR
            | opcode::RENAME
            | opcode::RENAME2
    )
}

/// Whether a write is synchronous, according to the open flags in `struct fuse_write_in`.
fn is_sync_write(args: &[u8]) -> bool {
    let flags = args.get(32..36).and_then(|flags| flags.try_into().ok()).map_or(0, i32::from_ne_bytes);
    flags & libc::O_DSYNC != 0
}

impl<F: Fabric + 'static> RingHandler for RingRouter<F> {
    fn handle(&self, header: &[u8; HEADER_BYTES], args: &[u8], payload: &[u8], answer: RingReply) {
        let (Some(dispatch), Ok(header)) = (self.dispatch.get(), InHeader::decode(header)) else {
            return answer.error(libc::EIO);
        };
        let fs = &dispatch.requests.fs;
        // Decide whether the request may have to wait. If other mounts exist, almost any request may wait for
        // a lease. On a client mount, any request may wait for the leader.
        let may_wait = fs.is_client_mount
            || fs.fabric.shared()
            || may_block(header.opcode)
            || header.opcode == opcode::SETLKW
            || header.opcode == opcode::READ && fs.is_wait(Ino(header.node));
        // Reply with EAGAIN if the request may have to wait and the io_uring queue is almost full. One more
        // waiting request could deadlock the queue.
        //
        // FLUSH and RELEASE never get EAGAIN, because a close is never retried. They run on this thread
        // instead.
        let closes = matches!(header.opcode, opcode::FLUSH | opcode::RELEASE);
        if may_wait && !closes && !answer.may_park() {
            return answer.error(libc::EAGAIN);
        }
        let is_full = || {
            header.opcode == opcode::WRITE
                && (is_sync_write(args) || fs.files.throttles_writes(Ino(header.node)))
        };
        let is_slow = || answer.may_park() && (self.deferred.slow.is_slow(&header) || is_full());
        if answer.may_park() && (fs.is_client_mount || may_block(header.opcode)) || is_slow() {
            let cancellable = is_cancellable(header.opcode);
            self.deferred.push(&header, (args, payload), cancellable, answer);
            // Handle an INTERRUPT that arrived before this request. That can happen because interrupts come
            // through /dev/fuse instead of io_uring.
            if cancellable && fs.interrupts.take(header.unique) {
                dispatch.interrupt(header.unique);
            }
            return;
        }
        let reply = NativeReply::to_ring(header.unique, answer);
        self.deferred.slow.measure(&header, || dispatch.handle(&header, args, payload, reply));
    }
}
