//! The request handlers that all FUSE backends share.
//!
//! A handler acquires the leases that its request needs, calls [`Fs`], and passes the result to a reply
//! callback (`answer`). If a lease is not available, the request is parked and another thread replies later,
//! so that serving threads do not block. `names` handles namespace requests and `writing` handles writes and
//! fsync. `retrying` repeats changes that a fence interrupted, and `overdue` times out requests that hang.

mod answer;
mod names;
mod overdue;
mod retrying;
mod writing;

use std::io;
use std::sync::Arc;
use std::thread;

use kos_types::lease::{Holds, Mode, Span, Want};
use kos_types::{
    APPEND_ONLY, Consistency, Cred, Error, Fabric, FileLock, IMMUTABLE, Ino, Kind, LockKind, SetAttr,
    SetSize, XattrMode, xattr,
};

pub(crate) use self::answer::{Answer, Fill, Found, Listing, Open, Reply, Space, Value, kind_of_mode};
use self::answer::{asked, attributes, errno, listing, locked, plain, sized, value};
pub(crate) use self::names::Created;
use self::overdue::{Overdue, Watched};
use self::retrying::{Leased, leases, retrying, unless_fenced};
use self::writing::{LeasedWrite, fsync};
use crate::arena::exactly_once;
use crate::control;
use crate::file::Read;
use crate::fs::{ATTEMPTS_MAX, Allocate, Caller, Fs, Place};
use crate::jobs::CONFINE;
use crate::kernel_cache::Caching;
use crate::leases::{Tell, Touched, may_change, whole};
use crate::waiting::Requester;

/// Handles the FUSE requests of one mount.
pub(crate) struct Requests<F> {
    pub(crate) fs: Arc<Fs<F>>,
    overdue: Overdue,
}

/// The supported inode flags: the bit in linux/fs.h, kosfs's mode bit, and the chattr(1) letter.
const FLAGS: [(u32, u32, u8); 2] = [(0x10, IMMUTABLE, b'i'), (0x20, APPEND_ONLY, b'a')];

/// The ID and caller of a request.
#[derive(Debug, Clone, Copy)]
pub(crate) struct From {
    /// The kernel's request ID.
    pub(crate) unique: u64,
    pub(crate) caller: Caller,
}

impl From {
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
pub(crate) struct Write<'a> {
    pub(crate) handle: u64,
    pub(crate) off: u64,
    pub(crate) data: &'a [u8],
    /// The descriptor's flags as they are now, after any fcntl(2).
    pub(crate) flags: i32,
    /// Whether this is write-back of mapped pages, which may use any writable handle and never appends.
    pub(crate) mapped: bool,
    /// Whether to clear the setuid and setgid bits.
    pub(crate) kill: bool,
}

/// The arguments of a lock request.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Lock {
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

impl Lock {
    fn wanted(&self) -> Option<FileLock> {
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

impl<F: Fabric + 'static> Requests<F> {
    /// Creates the handler. `give_up` must fail a request with `ETIMEDOUT`, or return `NotFound` if it was
    /// already answered. `look` is called once a second.
    pub(crate) fn new(
        fs: Arc<Fs<F>>,
        give_up: impl Fn(u64) -> io::Result<()> + Send + 'static,
        look: impl Fn() + Send + 'static,
    ) -> Self {
        Self { overdue: Overdue::new(fs.files.patience(), give_up, look), fs }
    }

    /// Puts a request that a hung disk could block under a timeout, until the returned guard is dropped.
    fn watch(&self, from: From) -> Watched {
        self.overdue.watch(from.unique)
    }

    /// Tracks a request, so that a replay after a crash does not apply it twice.
    fn exactly_once(&self, from: From) -> exactly_once::Request {
        self.fs.exactly_once(from.unique)
    }

    /// Tracks a request that opens a file for replay. If this is the replay, first closes the handle that the
    /// previous process opened but never returned.
    fn opens(&self, from: From) -> exactly_once::Request {
        self.fs.forget_opened(from.unique);
        self.exactly_once(from)
    }

    /// Checks that neither a lost lock nor job confinement forbids the caller to change the inode's
    /// attributes.
    fn may_change(&self, node: Ino, from: From) -> Result<(), Error> {
        self.fs.locks.check_process(from.caller.pid)?;
        self.fs.confined.check(&*self.fs.fabric, node, from.caller.pid)
    }

    /// Handles an INTERRUPT by ending the request's wait for a lock or a job.
    pub(crate) fn interrupt(&self, request: u64) {
        self.fs.signals.tell(request);
        self.fs.locks.interrupt(&*self.fs.fabric, request);
        self.fs.job_ends.interrupt(request);
    }

    pub(crate) fn getattr(&self, node: Ino, from: From, reply: impl Reply<Found>) {
        let thread = from.caller.pid;
        if let Some(found) = self.fs.job_found(node).transpose() {
            return reply(attributes(&self.fs, found));
        }
        if let Some(attr) = self.fs.leases.just_made.take(node, thread) {
            return reply(attributes(&self.fs, Ok(attr)));
        }
        if self.fs.keeps(node) && self.fs.alone().is_none() {
            return self.fs.ask(vec![Want::names(node, Mode::Shared)], move |fs, leased| {
                asked(fs, thread, leased.and_then(|()| fs.kept_or_asked(node)), reply);
            });
        }
        if let Some(attr) = self.fs.attr_unasked(node) {
            return sized(&self.fs, attributes(&self.fs, Ok(attr)), reply);
        }
        let want = || vec![whole(node, Mode::Shared)];
        self.fs.under(want, move |fs, leased| {
            match leased.and_then(|()| fs.attr(node)) {
                // The leader may have become unreachable during the request, so try the fallback for
                // passthrough files again.
                Err(e) => sized(fs, attributes(fs, fs.attr_unasked(node).ok_or(e)), reply),
                found => asked(fs, thread, found, reply),
            }
        });
    }

    /// Handles SETATTR. `is_open` says whether the call was made on a descriptor, as with ftruncate(2).
    pub(crate) fn setattr(
        &self,
        node: Ino,
        (set, is_open): (SetAttr, bool),
        from: From,
        reply: impl Reply<Found>,
    ) {
        if let Err(e) = self.may_change(node, from) {
            return reply(Err(errno(&e)));
        }
        if let (Some(file), Some(to)) = (self.fs.control.settings(node), set.size) {
            let truncated = self.fs.control.drafts.truncate(node, file, to.size, from.caller.pid);
            return reply(attributes(&self.fs, truncated.and_then(|()| self.fs.attr(node))));
        }
        let empties = set.size == Some(SetSize { size: 0 }) && !is_open;
        if empties && self.fs.is_own_output(node, from.caller.pid) {
            return self.getattr(node, from, reply);
        }
        let held_up = self.watch(from);
        // Write back mapped pages first, or their later write-back would overwrite the new mtime. This is
        // impossible during a size change, when the kernel suspends write-back.
        if set.mtime.is_some() && set.size.is_none() && self.fs.leases.may_have_stores(node) {
            let fs = Arc::clone(&self.fs);
            let change = move || set_attributes(&fs, (node, from.caller.pid), set, held_up, reply);
            // Use a new thread, so that a slow disk cannot block the notification thread. If the spawn fails,
            // the dropped reply sends EIO.
            let then = || drop(thread::Builder::new().name("setattr".into()).spawn(change));
            return self.fs.leases.after(node, Tell::Drop, Box::new(then));
        }
        set_attributes(&self.fs, (node, from.caller.pid), set, held_up, reply);
    }

    pub(crate) fn readlink(&self, node: Ino) -> Answer<Vec<u8>> {
        plain(self.fs.readlink(node))
    }

    /// Handles OPEN with the given open(2) flags.
    pub(crate) fn open(&self, node: Ino, flags: i32, from: From, reply: impl Open) {
        let once = self.opens(from);
        let consistency = match self.fs.consistency_of(node) {
            Ok(consistency) => consistency,
            Err(e) => return reply.opened(Err(errno(&e))),
        };
        // Opening for writing needs an exclusive lease, because a mapping can then modify cached pages
        // without a request.
        let asks = may_change(flags) && consistency == Consistency::Strong;
        let wants = asks.then(|| whole(node, Mode::Exclusive)).into_iter().collect();
        let begins = may_change(flags) && flags & libc::O_APPEND == 0;
        let appends = begins && self.fs.is_own_output(node, from.caller.pid);
        retrying(&self.fs, leases(wants), reply, move |fs, leased, reply| {
            let (how, _doing) = ((flags, consistency), once.doing());
            let is_stored = Place::of(node).is_stored();
            let may = leased
                .and_then(|()| if is_stored { fs.locks.check_process(from.caller.pid) } else { Ok(()) });
            let mut opened = may.and_then(|()| fs.open(node, how, &|copy| reply.register(copy)));
            if let (true, Ok((handle, _))) = (flags & libc::O_ACCMODE != libc::O_RDONLY, &opened)
                && let Some(file) = fs.control.settings(node)
            {
                fs.control.drafts.open((node, *handle), file, from.caller.pid);
            }
            if appends && let Ok((handle, caching)) = &mut opened {
                fs.outputs.add(*handle);
                // Bypass the page cache, where the kernel would store the appended data at the wrong offset.
                *caching = Caching::Direct;
            }
            unless_fenced(opened, reply, |reply, opened| match plain(opened) {
                answer @ (Err(_) | Ok((_, Caching::InPlace(_)))) => reply.opened(answer),
                answer => fs.without_old_pages(node, move || reply.opened(answer)),
            })
        });
    }

    /// Handles READ. `pages` says that the read fills the page cache, whose pages stay locked until the
    /// reply.
    pub(crate) fn read(
        &self,
        (node, handle): (Ino, u64),
        (off, len): (u64, u32),
        pages: bool,
        from: From,
        reply: impl Fill,
    ) {
        if self.fs.is_wait(node) {
            let deliver = move |text: Result<Vec<u8>, Error>| {
                reply.fill(len as usize, |out| {
                    let text = plain(text)?;
                    let len = text.len().min(out.len());
                    out[..len].copy_from_slice(&text[..len]);
                    Ok(Read::Filled(len))
                });
            };
            return self.fs.wait(node, from.requester(), off, Box::new(deliver));
        }
        let answer = move |fs: &Fs<F>, leased: Result<(), Error>| {
            reply.fill(len as usize, |out| {
                let wanted = out.len();
                let read = plain(leased.and_then(|()| fs.read(node, handle, off, out)))?;
                if read.len() < wanted {
                    // The kernel treats a short read as the end of the file.
                    fs.kernel_inodes.sized(node, off + read.len() as u64);
                }
                Ok(read)
            });
        };
        if let Some(_alone) = self.fs.alone() {
            return answer(&self.fs, Ok(()));
        }
        let touched = Touched { range: (off, len.into()), pages };
        self.fs.read_under(node, touched, move |fs, leased| answer(fs, leased));
    }

    /// Handles WRITE, and replies with the byte count. A successful write is never short.
    pub(crate) fn write(&self, node: Ino, write: Write<'_>, from: From, reply: impl Reply<u32>) {
        let offset = (write.flags & libc::O_APPEND == 0).then_some(write.off);
        if control::owns(node)
            && let Some(written) = self.fs.control.drafts.write(write.handle, offset, write.data)
        {
            return reply(plain(written).map(|()| write.data.len() as u32));
        }
        if self.fs.outputs.has(write.handle) && !write.mapped {
            let (fs, flags) = (Arc::clone(&self.fs), write.flags | libc::O_APPEND);
            return self.write_there(node, Write { flags, ..write }, from, move |answer| {
                fs.told_of_end(node, move || reply(answer));
            });
        }
        self.write_there(node, write, from, reply);
    }

    /// Performs a write at its offset, or at the end of the file if its flags include `O_APPEND`.
    fn write_there(&self, node: Ino, write: Write<'_>, from: From, reply: impl Reply<u32>) {
        let held_up = self.watch(from);
        let Write { handle, off, data, flags, mapped, kill } = write;
        let at = (flags & libc::O_APPEND == 0 || mapped).then_some(off);
        // A request holds at most a megabyte.
        let len = data.len() as u32;
        let once = at.is_none().then(|| self.exactly_once(from));
        if let Some(_alone) = self.fs.alone() {
            let _doing = once.as_ref().map(exactly_once::Request::doing);
            let written = if mapped {
                self.fs.store(node, off, data, kill)
            } else {
                self.fs.write(node, at, data, kill)
            };
            return reply(
                plain(written.and_then(|_| self.fs.write_through(node, handle, flags))).map(|()| len),
            );
        }
        if mapped {
            // No lease is requested: pages are dirty only under an exclusive lease, which is not returned
            // until they are written back.
            return reply(plain(self.fs.store(node, off, data, kill)).map(|_| len));
        }
        let (data, thread) = (data.to_vec(), from.caller.pid);
        let write = LeasedWrite { node, handle, off, at, data, flags, kill, thread, once, _held_up: held_up };
        write.run(&self.fs, ATTEMPTS_MAX, reply);
    }

    pub(crate) fn flush(&self, node: Ino, handle: u64, owner: u64, from: From) -> Answer<()> {
        if self.fs.control.settings(node).is_some()
            && let Err(e) = self.fs.control.drafts.flush(handle, Some(from.caller.pid))
        {
            return Err(errno(&e));
        }
        let _held_up = self.watch(from);
        let closed = self.fs.closing(node, handle, (owner, from.caller.pid));
        let unlocked = self.fs.locks.closed(&*self.fs.fabric, node, owner);
        plain(closed.and(unlocked))
    }

    /// Returns a lock that conflicts with `lock`, or the kind `F_UNLCK` if there is none.
    pub(crate) fn getlk(&self, node: Ino, lock: Lock) -> Answer<Lock> {
        let wanted = lock.wanted().ok_or(libc::EINVAL)?;
        let held = plain(self.fs.fabric.test_lock(node, &wanted))?;
        Ok(held.map_or(Lock { kind: libc::F_UNLCK, pid: 0, ..lock }, |held| Lock {
            owner: held.owner,
            start: held.start,
            last: held.end - 1,
            kind: if held.kind == Some(LockKind::Read) { libc::F_RDLCK } else { libc::F_WRLCK },
            pid: held.pid,
            flock: held.flock,
        }))
    }

    /// Acquires or releases a lock. With `sleep`, the request waits until the lock is available.
    pub(crate) fn setlk(
        &self,
        (node, handle): (Ino, u64),
        lock: Lock,
        sleep: bool,
        from: From,
        reply: impl Reply<()>,
    ) {
        let Some(wanted) = lock.wanted() else { return reply(Err(libc::EINVAL)) };
        if wanted.kind.is_some() {
            if let Err(e) = self.fs.locks.check(handle) {
                return reply(Err(errno(&e)));
            }
            // Commit first, because the read lock may downgrade a write lock.
            if wanted.kind == Some(LockKind::Read) && self.fs.locks.locked_through(handle).is_some() {
                self.fs.commit_before_unlock(node);
            }
            let fs = Arc::clone(&self.fs);
            let tell = move |answer| fs.acquire_from_others(node, answer, |answer| reply(locked(answer)));
            let deliver = Box::new(tell);
            return self.fs.locks.wait(
                &*self.fs.fabric,
                (node, handle),
                (wanted, sleep),
                from.requester(),
                deliver,
            );
        }
        self.fs.commit_before_unlock(node);
        reply(locked(self.fs.locks.give_back(&*self.fs.fabric, (node, handle), &wanted)));
    }

    pub(crate) fn release(&self, handle: u64) -> Answer<()> {
        self.fs.control.drafts.release(handle);
        if let Some(ino) = self.fs.locks.locked_through(handle) {
            self.fs.commit_before_unlock(ino);
        }
        self.fs.release(handle);
        plain(self.fs.locks.released(&*self.fs.fabric, handle))
    }

    pub(crate) fn fsync(&self, node: Ino, handle: u64, from: From, reply: impl Reply<()>) {
        if self.fs.control.settings(node).is_some() {
            return reply(plain(self.fs.control.drafts.flush(handle, None)));
        }
        fsync(&self.fs, (node, handle), self.watch(from), ATTEMPTS_MAX, reply);
    }

    pub(crate) fn fsyncdir(&self, node: Ino, from: From, reply: impl Reply<()>) {
        let held_up = self.watch(from);
        if !Place::of(node).is_stored() {
            let fs = Arc::clone(&self.fs);
            // Flushing all mounts needs its own thread. If the spawn fails, the dropped reply sends EIO.
            let flush = move || {
                let _held_up = held_up;
                reply(plain(fs.fsync_dir(node)));
            };
            drop(thread::Builder::new().name("sync".into()).spawn(flush));
            return;
        }
        reply(plain(self.fs.fsync_dir(node)));
    }

    /// Lists the entries after the cookie `after`.
    pub(crate) fn readdir<L: Listing>(&self, dir: Ino, after: u64, reply: L) {
        let alone = self.fs.alone();
        if alone.is_some() || !L::LOOKS_UP {
            return listing(&self.fs, reply, dir, after, None);
        }
        match self.fs.wants_of_listing(dir, after) {
            Ok(wants) => {
                let files = wants.iter().map(|want| want.ino).collect();
                self.fs.ask(wants, move |fs, leased| match leased {
                    Ok(()) => listing(fs, reply, dir, after, Some(files)),
                    Err(e) => reply.done(Err(errno(&e))),
                });
            }
            Err(e) => reply.done(Err(errno(&e))),
        }
    }

    pub(crate) fn statfs(&self, node: Ino) -> Answer<Space> {
        let usage = plain(self.fs.usage(node))?;
        let block = u64::from(Space::BLOCK_BYTES);
        let (blocks, free) = (usage.bytes_total / block, usage.bytes_free / block);
        // Inodes are limited by space alone.
        Ok(Space { blocks, blocks_free: free, files: usage.inodes_used + free, files_free: free })
    }

    /// Handles SETXATTR with the given setxattr(2) flags.
    pub(crate) fn setxattr(
        &self,
        node: Ino,
        (name, value): (&[u8], &[u8]),
        flags: i32,
        from: From,
        reply: impl Reply<()>,
    ) {
        if node == control::TOP && name == CONFINE {
            return reply(plain(self.fs.confined.add(
                &*self.fs.fabric,
                (from.uid(), from.caller.pid),
                value,
                !self.fs.is_remote,
            )));
        }
        if let Err(e) = self.may_change(node, from) {
            return reply(Err(errno(&e)));
        }
        let mode = match flags {
            0 => XattrMode::Any,
            libc::XATTR_CREATE => XattrMode::Create,
            libc::XATTR_REPLACE => XattrMode::Replace,
            _ => return reply(Err(libc::EINVAL)),
        };
        let (held_up, once) = (self.watch(from), self.exactly_once(from));
        let (name, value) = (name.to_vec(), value.to_vec());
        // Take the names lease, because an ACL can change a directory's mode. Sealing also needs the data
        // lease, so that it covers other mounts' buffered writes.
        let mut want = vec![Want::names(node, Mode::Exclusive)];
        want.extend((name == xattr::SEAL).then(|| whole(node, Mode::Exclusive)));
        let limits = xattr::is_quota(&name);
        let run = move |fs: &Arc<Fs<F>>| {
            retrying(fs, leases(want), reply, move |fs, leased, reply| {
                let (_held_up, _doing) = (&held_up, once.doing());
                let set = |()| fs.set_xattr(node, &name, (&value, mode), from.uid());
                unless_fenced(leased.and_then(set), reply, |reply, done| reply(plain(done)))
            });
        };
        if !limits {
            return run(&self.fs);
        }
        // Flush all mounts before setting a quota, so that it counts earlier writes and cannot fail their
        // fsync(2). Flush errors are recorded for their files. If the spawn fails, the dropped reply sends
        // EIO.
        let fs = Arc::clone(&self.fs);
        let set = move || {
            drop(fs.flush_everywhere());
            run(&fs);
        };
        drop(thread::Builder::new().name("quota".into()).spawn(set));
    }

    /// Returns the inode flags that lsattr(1) shows.
    pub(crate) fn flags(&self, node: Ino) -> Answer<u32> {
        let mode = plain(self.fs.attr(node))?.mode;
        Ok(FLAGS.iter().filter(|(_, bit, _)| mode & bit != 0).map(|(flag, ..)| flag).sum())
    }

    /// Sets inode flags for chattr(1). The kernel has already checked the caller's permission.
    pub(crate) fn set_flags(&self, node: Ino, flags: u32, from: From, reply: impl Reply<()>) {
        let letters = FLAGS.iter().filter(|(flag, ..)| flags & flag != 0).map(|&(.., letter)| letter);
        if flags & !FLAGS.iter().map(|(flag, ..)| flag).sum::<u32>() != 0 {
            return reply(Err(libc::EOPNOTSUPP));
        }
        self.setxattr(node, (xattr::FLAGS, &letters.collect::<Vec<_>>()), 0, from, reply);
    }

    /// Handles GETXATTR. `size` is the caller's buffer size, or 0 to request only the length.
    pub(crate) fn getxattr(&self, node: Ino, name: &[u8], size: u32) -> Answer<Value> {
        value(size, self.fs.xattr(node, name))
    }

    pub(crate) fn listxattr(&self, node: Ino, size: u32) -> Answer<Value> {
        let names = self.fs.xattrs(node);
        let ended = |name: Vec<u8>| name.into_iter().chain([0]);
        value(size, names.map(|names| names.into_iter().flat_map(ended).collect()))
    }

    pub(crate) fn removexattr(&self, node: Ino, name: &[u8], from: From, reply: impl Reply<()>) {
        if let Err(e) = self.may_change(node, from) {
            return reply(Err(errno(&e)));
        }
        let (held_up, once, name) = (self.watch(from), self.exactly_once(from), name.to_vec());
        retrying(
            &self.fs,
            leases(vec![Want::names(node, Mode::Exclusive)]),
            reply,
            move |fs, leased, reply| {
                let (_held_up, _doing) = (&held_up, once.doing());
                let removed = leased.and_then(|()| fs.remove_xattr(node, &name, from.uid()));
                unless_fenced(removed, reply, |reply, done| reply(plain(done)))
            },
        );
    }

    /// Handles FALLOCATE with the given fallocate(2) mode.
    pub(crate) fn fallocate(
        &self,
        node: Ino,
        (off, len): (u64, u64),
        mode: i32,
        from: From,
        reply: impl Reply<()>,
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
        let held_up = self.watch(from);
        retrying(&self.fs, leases(vec![whole(node, Mode::Exclusive)]), reply, move |fs, leased, reply| {
            let _held_up = &held_up;
            let may = leased.and_then(|()| fs.locks.check_process(from.caller.pid));
            let allocated = may.and_then(|()| fs.allocate(node, off, len, mode, from.uid()));
            unless_fenced(allocated, reply, |reply, done| reply(plain(done)))
        });
    }

    /// Handles LSEEK. `whence` must be `SEEK_DATA` or `SEEK_HOLE`.
    pub(crate) fn lseek(&self, node: Ino, off: i64, whence: i32, reply: impl Reply<i64>) {
        let Ok(off) = u64::try_from(off) else { return reply(Err(libc::ENXIO)) };
        let data = match whence {
            libc::SEEK_DATA => true,
            libc::SEEK_HOLE => false,
            _ => return reply(Err(libc::EINVAL)),
        };
        let want = || vec![whole(node, Mode::Shared)];
        self.fs.under(want, move |fs, leased| {
            let found = plain(leased.and_then(|()| fs.seek(node, off, data)));
            // The cast is safe, because file sizes never exceed `i64::MAX`.
            reply(found.and_then(|found| found.map(u64::cast_signed).ok_or(libc::ENXIO)));
        });
    }

    /// Handles COPY_FILE_RANGE, and replies with the number of bytes copied.
    pub(crate) fn copy(
        &self,
        source: (Ino, u64),
        target: (Ino, u64),
        len: u64,
        from: From,
        reply: impl Reply<u64>,
    ) {
        let held_up = self.watch(from);
        let mode = if source.0 == target.0 { Mode::Exclusive } else { Mode::Shared };
        let wants = vec![whole(source.0, mode), whole(target.0, Mode::Exclusive)];
        retrying(&self.fs, leases(wants), reply, move |fs, leased, reply| {
            let _held_up = &held_up;
            let may = leased.and_then(|()| fs.locks.check_process(from.caller.pid));
            let copied = may.and_then(|()| fs.copy(source, target, len, from.uid()));
            unless_fenced(copied, reply, |reply, copied| reply(plain(copied)))
        });
    }
}

/// Changes an inode's attributes under the necessary leases.
fn set_attributes<F: Fabric + 'static>(
    fs: &Arc<Fs<F>>,
    (node, thread): (Ino, u32),
    set: SetAttr,
    held_up: Watched,
    reply: impl Reply<Found>,
) {
    let resizes = set.size.is_some();
    let lease = move |fs: &Arc<Fs<F>>, run: Leased<F>| under_attribute_leases(fs, node, resizes, run);
    retrying(fs, lease, reply, move |fs, leased, reply| {
        let _held_up = &held_up;
        let may = leased.and_then(|()| fs.locks.check_process(thread));
        let changed = may.and_then(|()| fs.set_attr(node, set.clone()));
        unless_fenced(changed, reply, |reply, changed| reply(attributes(fs, changed)))
    });
}

fn under_attribute_leases<F: Fabric + 'static>(fs: &Arc<Fs<F>>, node: Ino, resizes: bool, run: Leased<F>) {
    if let Some(_alone) = fs.alone() {
        return run(fs, Ok(()));
    }
    let mut wants = vec![whole(node, Mode::Exclusive)];
    let holds = if resizes {
        // The kernel suspends write-back during a size change. Two mounts that both have dirty pages and
        // resize the file would deadlock, so one request may fail with EINTR, which programs retry.
        Holds::Several(Span::ALL)
    } else {
        // The inode may be a directory, whose attributes are cached under its names lease.
        wants.push(Want::names(node, Mode::Exclusive));
        Holds::Nothing
    };
    fs.ask_for(wants, holds, None, move |fs, leased| {
        let again = |e: Error| match e.kind() {
            Kind::Busy if resizes => Error::new(
                Kind::Interrupted,
                "another mount is changing the size of the file at the same time",
            ),
            _ => e,
        };
        run(fs, leased.map_err(again));
    });
}
