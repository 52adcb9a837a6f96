//! Decodes each FUSE request, calls its handler, and encodes the reply.

use std::sync::{Arc, Weak};

use kos_types::crash_guard::{self, Suspect};
use kos_types::{Fabric, FileKind, Ino, SetAttr, SetSize};
use rustix::ioctl::opcode;

use super::convert::{
    PendingOpen, attributes, created, dir_listing, entry, lock, space, statx, time_change, value,
};
use super::deferred::DeferredQueue;
use super::device::Channels;
use super::latency;
use super::passthrough::BackingFiles;
use super::reply::NativeReply;
use super::unanswered::InheritedRequest;
use crate::backend::protocol::{
    self, HEADER_BYTES, InHeader, Negotiated, Operation, Setattr, decode, reply as encode, split,
};
use crate::backend::requests::{
    AttrReply, CreateReply, FuseResult, LockArgs, RequestContext, RequestHandler, WriteArgs, kind_of_mode,
};

/// The ioctls behind lsattr(1) and chattr(1). `GET_XFLAGS` is needed because the kernel reads the XFS-style
/// flags before it sets any flags.
const GET_FLAGS: u32 = libc::FS_IOC_GETFLAGS as u32;
const SET_FLAGS: u32 = libc::FS_IOC_SETFLAGS as u32;
const GET_XFLAGS: u32 = opcode::read::<[u32; 7]>(b'X', 31) as u32;

/// The maximum number of bytes that one COPY_FILE_RANGE copies. A limit is needed because the byte count in
/// the reply has only 32 bits. The limit is a multiple of the block size, so the program's next call stays
/// aligned.
const COPY_MAX: u64 = 1 << 30;

/// Routes the requests of one connection to their handlers.
pub(super) struct FuseDispatcher<F> {
    pub(super) requests: RequestHandler<F>,
    pub(super) negotiated: Negotiated,
    pub(super) channels: Weak<Channels>,
    pub(super) backings: Arc<BackingFiles>,
    pub(super) deferred: Arc<DeferredQueue>,
}

fn set_attr(set: &Setattr) -> SetAttr {
    SetAttr {
        mode: set.mode,
        uid: set.uid,
        gid: set.gid,
        size: set.size.map(|size| SetSize { size }),
        atime: set.atime.map(time_change),
        mtime: set.mtime.map(time_change),
        kill_suidgid: set.kill_suidgid,
    }
}

const fn lock_of(lock: &protocol::LockIn) -> LockArgs {
    LockArgs {
        owner: lock.owner,
        start: lock.start,
        last: lock.end,
        kind: lock.kind,
        pid: lock.pid,
        flock: lock.flock,
    }
}

impl<F: Fabric + 'static> FuseDispatcher<F> {
    /// Applies a FORGET or BATCH_FORGET that the previous process had read but not finished.
    pub(super) fn replay_forget(&self, forget: &InheritedRequest) {
        let Ok((args, payload)) =
            split(forget.header.opcode, &forget.request()[HEADER_BYTES..], &self.negotiated)
        else {
            return;
        };
        let fs = &self.requests.fs;
        match decode(&forget.header, args, payload, &self.negotiated) {
            Ok(Operation::Forget { .. }) => fs.forget_orphan(Ino(forget.header.node)),
            Ok(Operation::BatchForget(all)) => all.for_each(|(node, _)| fs.forget_orphan(Ino(node))),
            _ => {}
        }
    }

    /// Handles a request. The reply may be sent later by another thread.
    pub(super) fn handle(&self, header: &InHeader, args: &[u8], payload: &[u8], reply: NativeReply) {
        // The kernel's request is replayed after a crash.
        let suspect = Suspect::request(&(header.unique, header.opcode, header.node, header.pid));
        if let Err(e) = suspect.check() {
            self.requests.fs.fabric.report("crash", &format!("a request of user {}: {e}", header.uid));
            return reply.error(libc::EIO);
        }
        let _guard = crash_guard::enter(suspect);
        match decode(header, args, payload, &self.negotiated) {
            // A fetcher waits for work in this call, so its duration is no latency.
            Ok(operation @ Operation::Setxattr { name, .. })
                if name == kos_types::upstream::CALL_XATTR.as_bytes() =>
            {
                self.route(header, operation, reply)
            }
            Ok(operation) => self.route(header, operation, reply.timed(latency::begin(header, payload))),
            Err(e) => {
                kos_types::log!("kos-fuse: request {} of the kernel: {e}", header.opcode);
                reply.error(libc::EIO);
            }
        }
    }

    #[expect(clippy::too_many_lines, reason = "one short match arm per FUSE operation")]
    fn route(&self, header: &InHeader, operation: Operation<'_>, reply: NativeReply) {
        let all = &self.requests;
        let node = Ino(header.node);
        let context = RequestContext::begin(header.unique, (header.uid, header.gid, header.pid));
        let empty = move |reply: NativeReply| move |answer| reply.done(answer);
        let named = move |reply: NativeReply| {
            move |found: FuseResult<AttrReply>| reply.answer(found.map(|found| entry(&found)))
        };
        let about = move |reply: NativeReply| {
            move |found: FuseResult<AttrReply>| reply.answer(found.map(|found| attributes(&found)))
        };
        let opened = move |reply: NativeReply| {
            move |made: FuseResult<CreateReply>| reply.answer(made.map(|made| created(&made)))
        };
        match operation {
            Operation::Lookup { name } => {
                all.lookup((node, name), context, named(reply));
            }
            Operation::Forget { nlookup } => {
                all.fs.forget(node, nlookup);
                reply.none();
            }
            Operation::BatchForget(forgets) => {
                forgets.for_each(|(node, nlookup)| all.fs.forget(Ino(node), nlookup));
                reply.none();
            }
            Operation::Getattr { .. } => {
                all.getattr(node, context, about(reply));
            }
            Operation::Statx { .. } => {
                all.getattr(node, context, |found| reply.answer(found.map(|found| statx(&found))));
            }
            Operation::Setattr(set) => {
                all.setattr(node, (set_attr(&set), set.fh.is_some()), context, about(reply));
            }
            Operation::Readlink => reply.answer(all.readlink(node)),
            Operation::Symlink { name, target, .. } => {
                let kind = Some(FileKind::Symlink);
                all.create_node((node, name), kind, (0o777, 0, 0), context, target, named(reply));
            }
            Operation::Mknod { name, mode, rdev, umask, .. } => {
                let bits = (mode & 0o7777, umask, rdev);
                all.create_node((node, name), kind_of_mode(mode), bits, context, b"", named(reply));
            }
            Operation::Mkdir { name, mode, umask, .. } => {
                let bits = (mode & 0o7777, umask, 0);
                all.create_node((node, name), Some(FileKind::Dir), bits, context, b"", named(reply));
            }
            Operation::Unlink { name } => all.unlink((node, name), context, empty(reply)),
            Operation::Rmdir { name } => all.rmdir((node, name), context, empty(reply)),
            Operation::Rename { name, new_dir, new_name, flags } => {
                all.rename((node, name), (Ino(new_dir), new_name), flags, context, empty(reply));
            }
            Operation::Link { node: linked, name } => {
                all.link(Ino(linked), (node, name), context, named(reply));
            }
            Operation::Open { flags, .. } => {
                all.open(node, flags, context, PendingOpen { reply, backings: Arc::clone(&self.backings) });
            }
            Operation::Create { name, flags, mode, umask, .. } => {
                all.create((node, name), (mode, umask), flags, context, opened(reply));
            }
            Operation::Tmpfile { flags, mode, umask, .. } => {
                all.tmpfile(node, (mode, umask), flags, context, opened(reply));
            }
            Operation::Read { fh, off, size, lock_owner, .. } => {
                // Use the lock owner to tell two kinds of read apart. The kernel sends a lock owner for a
                // direct read, but not for a read that fills the page cache.
                all.read((node, fh), (off, size), lock_owner.is_none(), context, reply);
            }
            Operation::Write { fh, off, data, flags, cache, kill_suidgid, .. } => {
                let write = WriteArgs { handle: fh, off, data, flags, mapped: cache, kill_suidgid };
                all.write(node, write, context, |written| reply.answer(written.map(encode::write)));
            }
            Operation::Statfs => reply.answer(all.statfs(node).map(|found| space(&found))),
            Operation::Release { fh, .. } => reply.done(all.release(fh)),
            Operation::Fsync { fh, .. } => all.fsync(node, fh, context, empty(reply)),
            Operation::Setxattr { name, value, flags, .. } => {
                all.setxattr(node, (name, value), flags, context, empty(reply));
            }
            Operation::Getxattr { name, size } => value(reply, all.getxattr(node, name, size, context)),
            Operation::Listxattr { size } => value(reply, all.listxattr(node, size)),
            Operation::Removexattr { name } => all.removexattr(node, name, context, empty(reply)),
            Operation::Flush { fh, lock_owner } => reply.done(all.flush(node, fh, lock_owner, context)),
            Operation::Opendir { .. } => reply.bytes(encode::open(0, 0, 0)),
            Operation::Readdir { off, size, plus: false, .. } => {
                all.readdir(node, off, context, dir_listing::<false>(reply, size));
            }
            Operation::Readdir { off, size, plus: true, .. } => {
                all.readdir(node, off, context, dir_listing::<true>(reply, size));
            }
            Operation::Releasedir { .. } | Operation::Destroy => reply.done(Ok(())),
            Operation::Fsyncdir { .. } => all.fsyncdir(node, context, empty(reply)),
            Operation::SyncFs => all.syncfs(node, context, empty(reply)),
            Operation::Getlk(wanted) => reply.answer(all.getlk(node, lock_of(&wanted)).map(lock)),
            Operation::Setlk { lock, wait } => {
                all.setlk((node, lock.fh), lock_of(&lock), wait, context, empty(reply));
            }
            Operation::Interrupt { unique } => {
                reply.none();
                self.interrupt(unique);
            }
            Operation::Fallocate { off, len, mode, .. } => {
                all.fallocate(node, (off, len), mode, context, empty(reply));
            }
            Operation::Lseek { off, whence, .. } => all.lseek(node, off, whence, |found| {
                reply.answer(found.map(|found| encode::lseek(found.cast_unsigned())));
            }),
            Operation::CopyFileRange { off_in, node_out, off_out, len, is_64, .. } => {
                let len = if is_64 { len } else { len.min(COPY_MAX) };
                all.copy((node, off_in), (Ino(node_out), off_out), len, context, move |copied| {
                    reply.answer(
                        copied.map(|len| if is_64 { encode::copied(len) } else { encode::write(len as u32) }),
                    );
                });
            }
            Operation::Ioctl { command: GET_FLAGS, .. } => reply.answer(all.flags(node).map(encode::flags)),
            Operation::Ioctl { command: GET_XFLAGS, .. } => reply.answer(all.flags(node).map(encode::xflags)),
            Operation::Ioctl { command: SET_FLAGS, data: &[a, b, c, d], .. } => {
                let done = |set: FuseResult<()>| reply.answer(set.map(|()| encode::ioctl(0)));
                all.set_flags(node, u32::from_ne_bytes([a, b, c, d]), context, done);
            }
            // These operations are optional. ENOSYS tells the kernel that they are not implemented.
            Operation::Access { .. }
            | Operation::Bmap { .. }
            | Operation::Ioctl { .. }
            | Operation::Poll { .. }
            | Operation::NotifyReply { .. }
            | Operation::Unknown(_) => reply.error(libc::ENOSYS),
        }
    }

    /// Handles a FUSE INTERRUPT, which means that a program received a signal while it waited for a request.
    /// `unique` is that request's ID.
    pub(super) fn interrupt(&self, unique: u64) {
        self.requests.interrupt(unique);
        if let Some(channels) = self.channels.upgrade() {
            channels.interrupt(unique);
        }
        self.deferred.interrupt(unique);
    }
}
