//! Handles lookups and namespace changes under the leases that they need.

use std::cell::Cell;
use std::sync::Arc;

use kos_types::fabric::Prefetch;
use kos_types::lease::{LeaseSpec, Mode};
use kos_types::limits::COVERED_FILE_BYTES_MAX;
use kos_types::unnamed_file::RESERVED_NAME;
use kos_types::{Access, Attr, Error, Fabric, FileKind, Ino, Kind, RenameMode};

use super::audit::audited;
use super::replies::{AttrReply, FuseResult, ReplyFn, entry, errno, map_errno, reply_with_size};
use super::retrying::{LeasedWork, name_leases, retrying, retrying_create, unless_fenced};
use super::{RequestContext, RequestHandler};
use crate::fs::{self, Fs, InodeDomain, Name};
use crate::kernel_cache::{CacheMode, no_passthrough};
use crate::leases::{is_write_access, whole_file};

/// A name that is being looked up, and the ID of the calling thread. Both are needed to decide how long the
/// kernel may cache the name.
type NameLookup = (Vec<u8>, u32);

/// The reply to a request that creates and opens a file.
pub(crate) struct CreateReply {
    pub(crate) found: AttrReply,
    pub(crate) handle: u64,
    pub(crate) caching: CacheMode,
}

impl<F: Fabric + 'static> RequestHandler<F> {
    pub(crate) fn lookup(
        &self,
        (dir, name): Name<'_>,
        context: RequestContext,
        reply: impl ReplyFn<AttrReply>,
    ) {
        if name == RESERVED_NAME {
            return reply(Err(libc::ENOENT));
        }
        if let Some(link) = self.fs.job_link((dir, name), context.caller) {
            return reply(entry(&self.fs, dir, link));
        }
        if let Some(job) = self.fs.job_before_lookup((dir, name), context.caller) {
            return reply(entry(&self.fs, dir, Ok(job)));
        }
        let sole_mount = self.fs.sole_mount();
        let by_handle = self.fs.lookup_for_export((dir, name));
        if sole_mount.is_none() && by_handle.is_none() && self.fs.is_client_mount {
            match self.fs.control_target((dir, name)) {
                Some(found) => {
                    let lookup = Some((name.to_vec(), context.caller.pid));
                    return match self.fs.lease_for_caching(found) {
                        Some(want) => reply_under_lease(&self.fs, dir, lookup, want, reply),
                        None => reply(entry_with_ttl(&self.fs, dir, lookup, self.fs.attr(found))),
                    };
                }
                None if InodeDomain::of(dir).is_shared() => {
                    return self.lookup_cached((dir, name), context.caller.pid, reply);
                }
                None => {}
            }
        }
        let found = by_handle.unwrap_or_else(|| {
            self.fs.lookup((dir, name)).map_err(|e| self.fs.error_in_dir(dir, e, Kind::NotFound))
        });
        if sole_mount.is_some() {
            return reply(entry(&self.fs, dir, found));
        }
        leased_entry(&self.fs, dir, found, reply);
    }

    /// Looks up a name in a directory whose entries the mount may cache.
    fn lookup_cached(&self, (dir, name): Name<'_>, thread: u32, reply: impl ReplyFn<AttrReply>) {
        if let Some(attr) = self.fs.fabric.lookup_sealed(dir, name) {
            let found = entry_with_ttl(&self.fs, dir, Some((name.to_vec(), thread)), Ok(attr));
            return reply_with_size(&self.fs, found, reply);
        }
        let (name, want) = (name.to_vec(), self.fs.lease_for_caching(dir));
        self.fs.acquire(Vec::from_iter(want), move |fs, leased| {
            match leased.and_then(|()| fs.lookup_cached((dir, &name), want.is_some())) {
                Ok(fs::LookupOutcome::Missing) => reply(Err(libc::ENOENT)),
                Ok(fs::LookupOutcome::Attr(attr)) => {
                    reply(entry_with_ttl(fs, dir, Some((name, thread)), Ok(attr)))
                }
                Ok(fs::LookupOutcome::NeedsLease(want)) => {
                    reply_under_lease(fs, dir, Some((name, thread)), want, reply)
                }
                Err(e) => reply(Err(errno(&fs.error_in_dir(dir, e, Kind::NotFound)))),
            }
        });
    }

    /// Handles MKNOD, MKDIR and SYMLINK. `bits` holds the mode, umask and device number.
    pub(crate) fn create_node(
        &self,
        (dir, name): Name<'_>,
        kind: Option<FileKind>,
        bits: (u32, u32, u32),
        context: RequestContext,
        target: &[u8],
        reply: impl ReplyFn<AttrReply>,
    ) {
        let Some(kind) = kind else { return reply(Err(libc::EINVAL)) };
        let reply = audited(self.snapshot_action("create", (dir, name), context), reply);
        let (name, target) = (name.to_vec(), target.to_vec());
        let (timeout, once) = (self.start_timeout(context), self.exactly_once(context));
        let may_defer = kind == FileKind::Dir && self.fs.leases.names.is_private(dir);
        let lease = create_leases((dir, context.caller.pid), may_defer);
        retrying_create(&self.fs, dir, lease, reply, move |fs, leased, reply| {
            let (_timeout, _current) = (&timeout, once.enter());
            let leased = leased.and_then(|()| fs.check_standby(&[dir], context.caller));
            let create = |()| {
                fs.create_and_open(
                    (dir, &name),
                    (kind, &target),
                    bits,
                    context.caller,
                    (None, may_defer, true),
                )
            };
            let made = leased.and_then(create).map(|(attr, _)| attr);
            unless_fenced(made, reply, |reply, made| reply(entry(fs, dir, made)))
        });
    }

    pub(crate) fn unlink(&self, (dir, name): Name<'_>, context: RequestContext, reply: impl ReplyFn<()>) {
        let reply = audited(self.unlink_action((dir, name), context), reply);
        let (timeout, once, name) = (self.start_timeout(context), self.exactly_once(context), name.to_vec());
        let lease = name_leases((vec![dir], context.caller.pid), Vec::new());
        retrying(&self.fs, lease, reply, move |fs, leased, reply| {
            let (_timeout, _current) = (&timeout, once.enter());
            let leased = leased.and_then(|()| fs.check_standby(&[dir], context.caller));
            unless_fenced(leased.and_then(|()| fs.unlink((dir, &name))), reply, |reply, done| {
                reply(map_errno(done))
            })
        });
    }

    pub(crate) fn rmdir(&self, (dir, name): Name<'_>, context: RequestContext, reply: impl ReplyFn<()>) {
        let reply = audited(self.snapshot_action("remove", (dir, name), context), reply);
        let (timeout, once, name) = (self.start_timeout(context), self.exactly_once(context), name.to_vec());
        let lease = name_leases((vec![dir], context.caller.pid), vec![(dir, name.clone())]);
        retrying(&self.fs, lease, reply, move |fs, leased, reply| {
            let (_timeout, _current) = (&timeout, once.enter());
            let leased = leased.and_then(|()| fs.check_standby(&[dir], context.caller));
            unless_fenced(leased.and_then(|()| fs.rmdir((dir, &name))), reply, |reply, done| {
                reply(map_errno(done))
            })
        });
    }

    /// Handles RENAME with the given renameat2(2) flags.
    pub(crate) fn rename(
        &self,
        from_name: Name<'_>,
        to_name: Name<'_>,
        flags: u32,
        context: RequestContext,
        reply: impl ReplyFn<()>,
    ) {
        let mode = match flags {
            0 => RenameMode::Replace,
            libc::RENAME_NOREPLACE => RenameMode::NoReplace,
            libc::RENAME_EXCHANGE => RenameMode::Exchange,
            libc::RENAME_WHITEOUT => RenameMode::Whiteout,
            _ => return reply(Err(libc::EINVAL)),
        };
        let (timeout, once) = (self.start_timeout(context), self.exactly_once(context));
        let own = |(dir, name): Name<'_>| (dir, name.to_vec());
        let (old, new) = (own(from_name), own(to_name));
        let lease = name_leases((vec![old.0, new.0], context.caller.pid), vec![old.clone(), new.clone()]);
        retrying(&self.fs, lease, reply, move |fs, leased, reply| {
            let (_timeout, _current) = (&timeout, once.enter());
            let leased = leased.and_then(|()| fs.check_standby(&[old.0, new.0], context.caller));
            let rename = |()| fs.rename((old.0, &old.1), (new.0, &new.1), mode, context.caller);
            unless_fenced(leased.and_then(rename), reply, |reply, done| reply(map_errno(done)))
        });
    }

    pub(crate) fn link(
        &self,
        node: Ino,
        (dir, name): Name<'_>,
        context: RequestContext,
        reply: impl ReplyFn<AttrReply>,
    ) {
        let (timeout, once, name) = (self.start_timeout(context), self.exactly_once(context), name.to_vec());
        if let Some(_sole_mount) = self.fs.sole_mount() {
            let _current = once.enter();
            let allowed = self.fs.check_standby(&[node, dir], context.caller);
            let linked = allowed.and_then(|()| self.fs.link(node, (dir, &name), context.caller));
            return reply(entry(&self.fs, dir, linked));
        }
        let lease = name_leases((vec![dir], context.caller.pid), Vec::new());
        retrying(&self.fs, lease, reply, move |fs, leased, reply| {
            let (_timeout, _current) = (&timeout, once.enter());
            let leased = leased.and_then(|()| fs.check_standby(&[node, dir], context.caller));
            let linked = leased.and_then(|()| fs.link(node, (dir, &name), context.caller));
            // Keep the guard `once` alive until the reply is sent. The guard records that this request has
            // already been executed.
            //
            // The reply may have to wait for another lease. If this process crashes during that wait, the
            // request is replayed. The record then keeps the link from being created twice.
            let once = once.clone();
            unless_fenced(linked, reply, |reply, linked| {
                leased_entry(fs, dir, linked, move |found| {
                    reply(found);
                    drop(once);
                });
            })
        });
    }

    /// Handles CREATE, which creates a file and opens it with the given open(2) flags.
    pub(crate) fn create(
        &self,
        (dir, name): Name<'_>,
        (mode, umask): (u32, u32),
        flags: i32,
        context: RequestContext,
        reply: impl ReplyFn<CreateReply>,
    ) {
        if name == RESERVED_NAME {
            return self.tmpfile(
                dir,
                (mode, umask),
                flags,
                context,
                move |mut made: FuseResult<CreateReply>| {
                    if let Ok(CreateReply { found, .. }) = &mut made {
                        (found.ttl, found.name_ttl) = Default::default();
                    }
                    reply(made);
                },
            );
        }
        let (timeout, once) = (self.start_timeout(context), self.exactly_once_open(context));
        let (name, bits) = (name.to_vec(), (mode & 0o7777, umask, 0));
        // Nothing is cached for the new file yet, so only the directory needs a lease.
        let may_defer = is_write_access(flags) && self.fs.leases.names.note_create(dir);
        let lease = create_leases((dir, context.caller.pid), may_defer);
        let made = Cell::new(None);
        retrying_create(&self.fs, dir, lease, reply, move |fs, leased, reply| {
            let (_timeout, _current) = (&timeout, once.enter());
            let leased = leased.and_then(|()| fs.check_standby(&[dir], context.caller));
            let make = || {
                fs.create_and_open(
                    (dir, &name),
                    (FileKind::File, b""),
                    bits,
                    context.caller,
                    (Some(access(flags)), may_defer, flags & libc::O_EXCL != 0),
                )
            };
            let file = leased.and_then(|()| made.take().map_or_else(make, |attr| Ok((attr, false))));
            let opened = file.and_then(|(attr, is_open)| {
                made.set(Some(attr.clone()));
                open_created(fs, (flags, context), (attr, is_open))
            });
            unless_fenced(opened, reply, |reply, opened| {
                let created = created(fs, dir, flags, opened);
                if let Some(made) = created.as_ref().ok().filter(|made| made.found.ttl.is_zero()) {
                    fs.leases.just_created.add(context.caller.pid, &made.found.attr);
                }
                reply(created);
            })
        });
    }

    /// Handles TMPFILE, which creates an unnamed file and opens it with the given open(2) flags.
    pub(crate) fn tmpfile(
        &self,
        dir: Ino,
        (mode, umask): (u32, u32),
        flags: i32,
        context: RequestContext,
        reply: impl ReplyFn<CreateReply>,
    ) {
        let (timeout, once) = (self.start_timeout(context), self.exactly_once_open(context));
        let current = once.enter();
        let sole_mount = self.fs.sole_mount();
        // No lease on the directory is needed, because an unnamed file adds no directory entry.
        let allowed = self.fs.retry_while_fenced(|| self.fs.check_standby(&[dir], context.caller));
        let made = match allowed
            .and_then(|()| self.fs.create_tmpfile(dir, (mode & 0o7777, umask), context.caller))
        {
            Ok(made) => made,
            Err(e) => return reply(Err(errno(&e))),
        };
        if sole_mount.is_some() {
            return reply(open_tmpfile(&self.fs, dir, (flags, context), &made, Ok(())));
        }
        drop(current);
        // Take an exclusive lease, because the file is about to be written.
        self.fs.acquire(vec![whole_file(made.ino, Mode::Exclusive)], move |fs, leased| {
            let (_timeout, _current) = (timeout, once.enter());
            reply(open_tmpfile(fs, dir, (flags, context), &made, leased));
        });
    }
}

/// Returns the function that acquires the leases for a create in `dir`.
fn create_leases<F: Fabric + 'static>(
    (dir, thread): (Ino, u32),
    may_defer: bool,
) -> impl Fn(&Arc<Fs<F>>, LeasedWork<F>) + Clone + Send + 'static {
    move |fs, run| {
        if may_defer {
            fs.with_private_leases((dir, thread), run);
        } else {
            fs.with_name_leases((vec![dir], thread), Vec::new(), run);
        }
    }
}

/// Opens a newly created unnamed file (`O_TMPFILE`). If the open fails, the file is freed immediately.
/// Otherwise it is freed when the kernel sends a FORGET for it, unless it has a name by then.
fn open_tmpfile<F: Fabric>(
    fs: &Fs<F>,
    dir: Ino,
    (flags, context): (i32, RequestContext),
    made: &Attr,
    leased: Result<(), Error>,
) -> FuseResult<CreateReply> {
    let opened = created(
        fs,
        dir,
        flags,
        leased.and_then(|()| open_created(fs, (flags, context), (made.clone(), false))),
    );
    fs.unlinked(made);
    opened
}

const fn access(flags: i32) -> Access {
    if is_write_access(flags) { Access::Write } else { Access::Read }
}

/// The result of an open: the file handle, the kernel's caching mode for it, and the file's attributes.
type OpenedFile = ((u64, CacheMode), Attr);

/// Opens a file that was just created. `is_open` is true if the create request has already registered the
/// open with the leader.
fn open_created<F: Fabric>(
    fs: &Fs<F>,
    (flags, context): (i32, RequestContext),
    (made, is_open): (Attr, bool),
) -> Result<OpenedFile, Error> {
    let consistency = fs.consistency_of(made.ino);
    if is_open && consistency.is_err() {
        fs.fabric.close(made.ino, access(flags));
    }
    // Reuse the attributes that the leader returned. They are current, because the new file has no buffered
    // writes.
    let ino = made.ino;
    fs.open_stored((ino, is_open.then_some(made)), (flags, consistency?), &no_passthrough)
        .inspect(|_| fs.files.note_opener(ino, context.uid()))
}

/// Builds the reply to a request that creates and opens a file.
fn created<F: Fabric>(
    fs: &Fs<F>,
    dir: Ino,
    flags: i32,
    opened: Result<OpenedFile, Error>,
) -> FuseResult<CreateReply> {
    match opened {
        Ok(((handle, caching), attr)) => {
            let (ino, job_ttl) = (attr.ino, fs.job_name_ttl(attr.ino));
            entry(fs, dir, Ok(attr)).map(|found| {
                fs.note_created(ino, handle);
                CreateReply {
                    found: AttrReply { name_ttl: job_ttl.unwrap_or(found.ttl), ..found },
                    handle,
                    caching,
                }
            })
        }
        // Another mount created the name after the kernel's lookup. ESTALE makes the kernel repeat the lookup
        // and check the existing file's permissions.
        Err(e) if e.kind() == Kind::Exists && flags & libc::O_EXCL == 0 => Err(libc::ESTALE),
        Err(e) => Err(errno(&e)),
    }
}

/// Replies with a directory entry for the inode that was found. If the inode is a regular file, this first
/// takes a shared lease on it and fetches its attributes again.
fn leased_entry<F: Fabric + 'static>(
    fs: &Arc<Fs<F>>,
    dir: Ino,
    found: Result<Attr, Error>,
    reply: impl ReplyFn<AttrReply>,
) {
    let file = match &found {
        Ok(attr) if attr.kind == FileKind::File => attr.ino,
        _ => return reply(entry(fs, dir, found)),
    };
    reply_under_lease(fs, dir, None, whole_file(file, Mode::Shared), reply);
}

/// Acquires the lease in `want`, and reads the attributes of the inode that the lease covers. Then replies
/// with a directory entry for that inode.
fn reply_under_lease<F: Fabric + 'static>(
    fs: &Arc<Fs<F>>,
    dir: Ino,
    lookup: Option<NameLookup>,
    want: LeaseSpec,
    reply: impl ReplyFn<AttrReply>,
) {
    if InodeDomain::of(want.ino).is_shared() && !fs.has_cached_attr(want.ino) {
        fs.fabric.prefetch(want.ino, Prefetch::Attributes);
    }
    fs.acquire(vec![want], move |fs, leased| {
        let found = leased.and_then(|()| fs.leased_attr(want));
        let is_small_sealed = |attr: &Attr| attr.sealed && attr.size < COVERED_FILE_BYTES_MAX;
        if lookup.is_some() && found.as_ref().is_ok_and(is_small_sealed) {
            fs.fabric.prefetch_sealed_dir(dir);
        }
        reply_with_size(fs, entry_with_ttl(fs, dir, lookup, found), reply);
    });
}

/// Builds a LOOKUP reply for use while other mounts exist. The reply lets the kernel cache the name if that
/// is safe.
fn entry_with_ttl<F: Fabric>(
    fs: &Fs<F>,
    dir: Ino,
    lookup: Option<NameLookup>,
    result: Result<Attr, Error>,
) -> FuseResult<AttrReply> {
    let mut found = entry(fs, dir, result)?;
    if let Some((name, thread)) = lookup {
        found.name_ttl = fs.entry_ttl((dir, &name), &found.attr, thread, found.size_accepted);
    }
    Ok(found)
}
