//! The request handlers that all FUSE backends share.
//!
//! A handler acquires the leases that its request needs, calls [`Fs`], and passes the result to a reply
//! callback. If a lease is not available yet, the handler returns without blocking, and another thread
//! replies later.
//!
//! - `replies` defines the reply callbacks.
//! - `names` handles namespace requests.
//! - `writing` handles writes and fsync.
//! - `retrying` repeats a change that failed because the mount was fenced (lost its session with the leader).
//! - `timeouts` fails requests that hang.

mod attributes;
mod audit;
mod locks;
mod names;
mod operators;
mod readdir;
mod replies;
mod resizing;
mod retrying;
mod settings_changes;
mod timeouts;
mod upstream;
mod writing;
mod xattrs;

use std::io;
use std::sync::Arc;
use std::thread;

use kos_types::fabric::Prefetch;
use kos_types::lease::{Mode, Span};
use kos_types::{Consistency, Cred, Error, Fabric, Ino};

pub(crate) use self::locks::LockArgs;
pub(crate) use self::names::CreateReply;
pub(crate) use self::replies::{
    AttrReply, DirReply, FuseResult, OpenReply, ReadReply, ReplyFn, StatfsReply, XattrReply, kind_of_mode,
};
use self::replies::{errno, map_errno};
use self::retrying::{LeasedWork, leases, retrying, unless_fenced};
use self::timeouts::{RequestTimeouts, TimeoutGuard};
use self::writing::{LeasedWrite, WriteCompletion, fsync};
use crate::arena::exactly_once;
use crate::control;
use crate::file::ReadData;
use crate::fs::{ATTEMPTS_MAX, Allocate, Caller, Fs, InodeDomain, SyncCall};
use crate::kernel_cache::CacheMode;
use crate::leases::{Holder, KernelNotification, is_write_access, to_span, whole_file};
use crate::waiting::Requester;

/// Handles the FUSE requests of one mount.
pub(crate) struct RequestHandler<F> {
    pub(crate) fs: Arc<Fs<F>>,
    timeouts: RequestTimeouts,
}

/// The ID and caller of a request.
#[derive(Debug, Clone, Copy)]
pub(crate) struct RequestContext {
    /// The kernel's request ID.
    pub(crate) unique: u64,
    pub(crate) caller: Caller,
}

impl RequestContext {
    /// Creates the context, and records `pid` as the caller that the current thread is serving.
    pub(crate) fn begin(unique: u64, (uid, gid, pid): (u32, u32, u32)) -> Self {
        kos_types::caller::set(pid);
        Self { unique, caller: Caller { cred: Cred { uid, gid }, pid } }
    }

    const fn requester(self) -> Requester {
        Requester { request: self.unique, thread: self.caller.pid }
    }

    fn uid(self) -> u32 {
        self.caller.uid()
    }
}

/// The arguments of a WRITE request.
#[derive(Debug, Clone, Copy)]
pub(crate) struct WriteArgs<'a> {
    pub(crate) handle: u64,
    pub(crate) off: u64,
    pub(crate) data: &'a [u8],
    /// The descriptor's flags as they are now, after any fcntl(2).
    pub(crate) flags: i32,
    /// Whether the kernel is writing back pages of a memory mapping. Such a write may arrive on any writable
    /// handle of the file, so the handle's `O_APPEND` flag must be ignored.
    pub(crate) mapped: bool,
    /// Whether to clear the setuid and setgid bits.
    pub(crate) kill_suidgid: bool,
}

impl<F: Fabric + 'static> RequestHandler<F> {
    /// Creates the handler. The callback `time_out` must reply to the given request with `ETIMEDOUT`, or
    /// return `NotFound` if the request already has a reply. `on_tick` is called once a second.
    pub(crate) fn new(
        fs: Arc<Fs<F>>,
        time_out: impl Fn(u64) -> io::Result<()> + Send + 'static,
        on_tick: impl Fn() + Send + 'static,
    ) -> Self {
        Self { timeouts: RequestTimeouts::new(fs.files.timeout(), time_out, on_tick), fs }
    }

    /// Starts a timeout for a request that could block on a hung disk. Dropping the returned guard cancels
    /// the timeout.
    fn start_timeout(&self, context: RequestContext) -> TimeoutGuard {
        self.timeouts.watch(context.unique)
    }

    /// Tracks a request, so that it is not applied twice if the kernel resends it after this process crashes.
    fn exactly_once(&self, context: RequestContext) -> exactly_once::TrackedRequest {
        self.fs.requests.begin(context.unique)
    }

    /// Like `exactly_once`, but tracks the request only on a client mount. Use this for a request that is
    /// safe to replay after a crash unless another machine has changed the file meanwhile. That cannot happen
    /// on the embedded mount, which recovers before other mounts may continue.
    fn once_on_client(&self, context: RequestContext) -> exactly_once::TrackedRequest {
        if self.fs.is_client_mount {
            self.exactly_once(context)
        } else {
            exactly_once::TrackedRequest::default()
        }
    }

    /// The variant of `exactly_once` for a request that opens a file.
    ///
    /// If the request is being replayed after a crash, the crashed process may already have opened a handle
    /// for it. The kernel never received that handle, so this closes it first.
    fn exactly_once_open(&self, context: RequestContext) -> exactly_once::TrackedRequest {
        self.fs.close_unreturned_handle(context.unique);
        self.exactly_once(context)
    }

    /// Checks that the caller may change the inode's attributes. The check fails in these cases:
    /// - The inode is part of the copy of a mirror.
    /// - The calling process held a file lock, and the mount has lost that lock.
    /// - The calling process belongs to a sandboxed job, and the job may not write to this inode.
    fn check_attr_change(&self, node: Ino, context: RequestContext) -> Result<(), Error> {
        self.fs.locks.check_process(context.caller.pid)?;
        self.fs.retry_while_fenced(|| self.fs.check_standby(&[node], context.caller))?;
        self.fs.confined.check(&*self.fs.fabric, node, context.caller.pid)
    }

    /// Handles an INTERRUPT. If the given request is waiting for a file lock or for the end of a job, it
    /// stops waiting.
    pub(crate) fn interrupt(&self, request: u64) {
        self.fs.interrupts.record(request);
        self.fs.locks.interrupt(&*self.fs.fabric, request);
        self.fs.job_waiters.interrupt(request);
    }

    pub(crate) fn readlink(&self, node: Ino) -> FuseResult<Vec<u8>> {
        map_errno(self.fs.readlink(node))
    }

    /// Handles OPEN with the given open(2) flags.
    pub(crate) fn open(&self, node: Ino, flags: i32, context: RequestContext, reply: impl OpenReply) {
        let once = self.exactly_once_open(context);
        if !is_write_access(flags) && InodeDomain::of(node).is_shared() {
            self.fs.fabric.prefetch(node, Prefetch::Contents);
        }
        let consistency = match self.fs.consistency_of(node) {
            Ok(consistency) => consistency,
            Err(e) => return reply.opened(Err(errno(&e))),
        };
        let needs_lease = is_write_access(flags) && consistency == Consistency::Strong;
        let lease = move |fs: &Arc<Fs<F>>, run: LeasedWork<F>| {
            if needs_lease { fs.with_lease_for_open(node, run) } else { fs.with_leases(Vec::new, run) }
        };
        let begins = is_write_access(flags) && flags & libc::O_APPEND == 0;
        let appends = begins && self.fs.is_own_output(node, context.caller.pid);
        let settings = self.audited_settings(node, context);
        retrying(&self.fs, lease, reply, move |fs, leased, reply| {
            let (how, _current) = ((flags, consistency), once.enter());
            let is_stored = InodeDomain::of(node).is_stored();
            let allowed = leased
                .and_then(|()| if is_stored { fs.locks.check_process(context.caller.pid) } else { Ok(()) });
            let writer = is_write_access(flags).then_some(context.caller);
            let allowed = allowed.and_then(|()| match writer {
                Some(writer) => fs.check_writer(node, writer),
                None => fs.check_job_reader(node, context.caller),
            });
            let mut opened = allowed.and_then(|()| {
                let personal = writer.is_none().then(|| fs.open_personal(node, context.caller)).flatten();
                personal.map_or_else(|| fs.open(node, how, &|copy| reply.register(copy)), Ok)
            });
            if let (true, Ok((handle, _))) = (flags & libc::O_ACCMODE != libc::O_RDONLY, &opened)
                && let Some(file) = settings.clone()
            {
                fs.control.drafts.open((node, *handle), file, context.caller.pid);
            }
            if let Some(writer) = writer.filter(|_| opened.is_ok()) {
                fs.files.note_opener(node, writer.uid());
            }
            if appends && let Ok((handle, caching)) = &mut opened {
                fs.outputs.add(&fs.files.buffers, *handle);
                // Bypass the page cache for this handle. The mount turns the handle's writes into appends
                // without telling the kernel, so the kernel would cache the data at the wrong offset.
                *caching = CacheMode::Direct;
            }
            unless_fenced(opened, reply, |reply, opened| reply.opened(map_errno(opened).map_err(busy_text)))
        });
    }

    /// Handles READ. The argument `pages` is true if the kernel is reading into the page cache. In that case,
    /// the kernel keeps those pages locked until the mount replies.
    pub(crate) fn read(
        &self,
        (node, handle): (Ino, u64),
        (off, len): (u64, u32),
        pages: bool,
        context: RequestContext,
        reply: impl ReadReply,
    ) {
        if self.fs.is_wait(node) {
            let deliver = move |text: Result<Vec<u8>, Error>| {
                reply.fill(len as usize, |out| {
                    let text = map_errno(text)?;
                    let len = text.len().min(out.len());
                    out[..len].copy_from_slice(&text[..len]);
                    Ok(ReadData::Filled(len))
                });
            };
            return self.fs.wait(node, context.requester(), off, Box::new(deliver));
        }
        if self.fs.is_open_upstream(node) {
            let read = upstream::UpstreamRead {
                node,
                handle,
                off,
                len: len as usize,
                requester: context.requester(),
            };
            return read.run(&self.fs, reply);
        }

        let answer = move |fs: &Arc<Fs<F>>, leased: Result<(), Error>| {
            reply.fill(len as usize, |out| {
                map_errno(leased.and_then(|()| {
                    if pages {
                        fs.read_pages(node, handle, off, out)
                    } else {
                        fs.read(node, handle, off, out)
                    }
                }))
            });
        };
        if pages {
            return self.fs.with_lease_for_fill(node, (off, len.into()), context.caller.pid, answer);
        }
        self.fs.with_lease_for_read(node, (off, len.into()), move |fs, leased| {
            // For reads into the page cache, the kernel does its own read-ahead.
            if leased.is_ok() {
                fs.read_ahead(node, handle, (off, len.into()));
            }
            answer(fs, leased);
        });
    }

    /// Handles WRITE, and replies with the byte count. A successful write is never short.
    pub(crate) fn write(
        &self,
        node: Ino,
        write: WriteArgs<'_>,
        context: RequestContext,
        reply: impl ReplyFn<u32>,
    ) {
        let offset = (write.flags & libc::O_APPEND == 0).then_some(write.off);
        if control::owns(node)
            && let Some(written) = self.fs.control.drafts.write(write.handle, offset, write.data)
        {
            return reply(map_errno(written).map(|()| write.data.len() as u32));
        }
        if control::owns(node) {
            return self.write_command(node, write, context, reply);
        }
        if self.fs.outputs.has(write.handle) && !write.mapped {
            let (fs, flags) = (Arc::clone(&self.fs), write.flags | libc::O_APPEND);
            return self.write_or_append(node, WriteArgs { flags, ..write }, context, move |answer| {
                fs.after_direct_append(node, move || reply(answer));
            });
        }
        self.write_or_append(node, write, context, reply);
    }

    /// Performs a write at its offset, or at the end of the file if its flags include `O_APPEND`.
    fn write_or_append(
        &self,
        node: Ino,
        write: WriteArgs<'_>,
        context: RequestContext,
        reply: impl ReplyFn<u32>,
    ) {
        let timeout = self.start_timeout(context);
        let WriteArgs { handle, off, data, flags, mapped, kill_suidgid } = write;
        let at = (flags & libc::O_APPEND == 0 || mapped).then_some(off);
        // The cast cannot overflow, because a request holds at most a megabyte.
        let len = data.len() as u32;
        let once = at.is_none().then(|| self.exactly_once(context));
        let bytes = to_span((off, len.into()));
        let (lock, outdated) = if mapped {
            (self.fs.leases.locked_pages.lock(node, bytes, Holder::WriteBack), None)
        } else {
            self.fs.begin_write((node, handle), bytes)
        };
        let completion = WriteCompletion { node, handle, off, len, flags, timeout, once, mapped, lock };
        if outdated.is_none()
            && let Some(_sole_mount) = self.fs.sole_mount()
        {
            let current = completion.once.as_ref().map(exactly_once::TrackedRequest::enter);
            let written = if mapped {
                self.fs.write_mapped(node, off, data, kill_suidgid)
            } else {
                self.fs.write(node, at, data, kill_suidgid)
            };
            // A sole mount cannot be fenced, so one attempt is enough.
            return completion.finish(&self.fs, written, current, 1, reply);
        }
        if mapped {
            // Write-back need not request a lease. The mount held an exclusive lease when the pages were
            // modified, and keeps that lease until they are written back.
            return reply(map_errno(self.fs.write_mapped(node, off, data, kill_suidgid)).map(|_| len));
        }
        if outdated.is_none()
            && let Some((written, _held)) = writing::write_now(&self.fs, node, &write, context)
        {
            return completion.finish(&self.fs, written, None, 1, reply);
        }
        let write = LeasedWrite { at, data: data.to_vec(), kill_suidgid, context, completion };
        if let Some(pages) = outdated {
            return write.run_after_dropping(&self.fs, pages, reply);
        }
        write.run(&self.fs, ATTEMPTS_MAX, reply);
    }

    pub(crate) fn flush(
        &self,
        node: Ino,
        handle: u64,
        owner: u64,
        context: RequestContext,
    ) -> FuseResult<()> {
        if self.fs.control.settings(node).is_some()
            && let Err(e) = self.fs.control.drafts.flush(handle, Some(context.caller.pid))
        {
            return Err(errno(&e));
        }
        let _timeout = self.start_timeout(context);
        let closed = self.fs.close_descriptor(node, handle, (owner, context.caller.pid));
        let unlocked = self.fs.locks.closed(&*self.fs.fabric, node, owner);
        map_errno(closed.and(unlocked))
    }

    pub(crate) fn release(&self, handle: u64) -> FuseResult<()> {
        self.fs.control.drafts.release(handle);
        map_errno(self.fs.locks.release(&*self.fs.fabric, handle, |locked| {
            if let Some(ino) = locked {
                self.fs.commit_before_unlock(ino);
            }
            self.fs.release(handle);
        }))
    }

    pub(crate) fn fsync(&self, node: Ino, handle: u64, context: RequestContext, reply: impl ReplyFn<()>) {
        if self.fs.control.settings(node).is_some() {
            return reply(map_errno(self.fs.control.drafts.flush(handle, None)));
        }
        fsync(&self.fs, (node, handle), self.start_timeout(context), ATTEMPTS_MAX, reply);
    }

    pub(crate) fn fsyncdir(&self, node: Ino, context: RequestContext, reply: impl ReplyFn<()>) {
        self.sync_dir(node, SyncCall::Fsync, context, reply);
    }

    pub(crate) fn syncfs(&self, root: Ino, context: RequestContext, reply: impl ReplyFn<()>) {
        self.sync_dir(root, SyncCall::SyncFs, context, reply);
    }

    fn sync_dir(&self, node: Ino, call: SyncCall, context: RequestContext, reply: impl ReplyFn<()>) {
        let timeout = self.start_timeout(context);
        if !InodeDomain::of(node).is_stored() {
            let fs = Arc::clone(&self.fs);
            // An fsync of a virtual directory (one that is not stored in the metadata) flushes all mounts.
            // That can be slow, so do it on a separate thread. If the thread cannot be started, `reply` is
            // dropped, which sends EIO.
            let flush = move || {
                let _timeout = timeout;
                writing::finish_sync(&fs, node, fs.fsync_dir(node, call), reply);
            };
            drop(thread::Builder::new().name("sync".into()).spawn(flush));
            return;
        }
        writing::finish_sync(&self.fs, node, self.fs.fsync_dir(node, call), reply);
    }

    pub(crate) fn statfs(&self, node: Ino) -> FuseResult<StatfsReply> {
        let usage = map_errno(self.fs.usage(node))?;
        let block = u64::from(StatfsReply::BLOCK_BYTES);
        let (blocks, free) = (usage.bytes_total / block, usage.bytes_free / block);
        // There is no fixed limit on inodes, so report one free inode for each free block.
        Ok(StatfsReply { blocks, blocks_free: free, files: usage.inodes_used + free, files_free: free })
    }

    /// Handles FALLOCATE with the given fallocate(2) mode.
    pub(crate) fn fallocate(
        &self,
        node: Ino,
        (off, len): (u64, u64),
        mode: i32,
        context: RequestContext,
        reply: impl ReplyFn<()>,
    ) {
        const PUNCH: i32 = libc::FALLOC_FL_PUNCH_HOLE | libc::FALLOC_FL_KEEP_SIZE;
        const ZERO_KEEP: i32 = libc::FALLOC_FL_ZERO_RANGE | libc::FALLOC_FL_KEEP_SIZE;
        let mode = match mode {
            0 => Allocate::Extend,
            libc::FALLOC_FL_KEEP_SIZE => Allocate::Reserve,
            PUNCH => Allocate::Punch,
            libc::FALLOC_FL_ZERO_RANGE => Allocate::Zero(false),
            ZERO_KEEP => Allocate::Zero(true),
            _ => return reply(Err(libc::EOPNOTSUPP)),
        };
        let (timeout, once) = (self.start_timeout(context), self.once_on_client(context));
        retrying(
            &self.fs,
            leases(vec![whole_file(node, Mode::Exclusive)]),
            reply,
            move |fs, leased, reply| {
                let (_timeout, _current) = (&timeout, once.enter());
                let allowed = leased.and_then(|()| fs.locks.check_process(context.caller.pid));
                let allocated = allowed.and_then(|()| fs.allocate(node, off, len, mode, context.uid()));
                unless_fenced(allocated, reply, |reply, done| reply(map_errno(done)))
            },
        );
    }

    /// Handles LSEEK. `whence` must be `SEEK_DATA` or `SEEK_HOLE`.
    pub(crate) fn lseek(&self, node: Ino, off: i64, whence: i32, reply: impl ReplyFn<i64>) {
        let Ok(off) = u64::try_from(off) else { return reply(Err(libc::ENXIO)) };
        let data = match whence {
            libc::SEEK_DATA => true,
            libc::SEEK_HOLE => false,
            _ => return reply(Err(libc::EINVAL)),
        };
        let fs = Arc::clone(&self.fs);
        let seek = move || {
            fs.with_leases(
                || vec![whole_file(node, Mode::Shared)],
                move |fs, leased| {
                    let found =
                        map_errno(leased.and_then(|()| fs.if_same_snapshot(node, fs.seek(node, off, data))));
                    // The cast is safe, because file sizes never exceed `i64::MAX`.
                    reply(found.and_then(|found| found.map(u64::cast_signed).ok_or(libc::ENXIO)));
                },
            );
        };
        // A mapping may have filled a hole.
        if self.fs.leases.may_have_dirty_pages(node) {
            return self.after_write_back(node, Span { start: off, ..Span::ALL }, seek);
        }
        seek();
    }

    /// Has the kernel write back the mapped pages of a span, and then calls `finish` on a new thread, so that a slow
    /// disk cannot block a thread that sends notifications. If the thread cannot be started, `finish` is dropped with
    /// its reply, which sends EIO.
    fn after_write_back(&self, node: Ino, span: Span, finish: impl FnOnce() + Send + 'static) {
        let then = || drop(thread::Builder::new().name("written-back".into()).spawn(finish));
        self.fs.leases.notify_then(node, KernelNotification::Invalidate(span), Box::new(then));
    }

    /// Handles COPY_FILE_RANGE, and replies with the number of bytes copied.
    pub(crate) fn copy(
        &self,
        source: (Ino, u64),
        target: (Ino, u64),
        len: u64,
        context: RequestContext,
        reply: impl ReplyFn<u64>,
    ) {
        let (timeout, once) = (self.start_timeout(context), self.once_on_client(context));
        let mode = if source.0 == target.0 { Mode::Exclusive } else { Mode::Shared };
        let wants = vec![whole_file(source.0, mode), whole_file(target.0, Mode::Exclusive)];
        retrying(&self.fs, leases(wants), reply, move |fs, leased, reply| {
            let (_timeout, _current) = (&timeout, once.enter());
            let allowed = leased.and_then(|()| fs.locks.check_process(context.caller.pid));
            let copied = allowed.and_then(|()| fs.copy(source, target, len, context.uid()));
            unless_fenced(copied, reply, |reply, copied| reply(map_errno(copied)))
        });
    }
}

/// Converts EBUSY into ETXTBSY. An open or a truncation fails in this way only if the file is running as a
/// program on another mount.
const fn busy_text(errno: i32) -> i32 {
    if errno == libc::EBUSY { libc::ETXTBSY } else { errno }
}
