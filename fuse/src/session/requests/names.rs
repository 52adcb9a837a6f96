//! Handles lookups and namespace changes under the leases that they need.

use std::cell::Cell;
use std::sync::Arc;

use kos_types::lease::{Mode, Want};
use kos_types::{Access, Attr, Error, Fabric, FileKind, Ino, Kind, RenameMode};

use super::answer::{Answer, Found, Reply, entry, errno, plain, sized};
use super::retrying::{name_leases, retrying, unless_fenced};
use super::{From, Requests};
use crate::fs::{self, Fs, Name, Place};
use crate::kernel_cache::{Caching, no_copy};
use crate::leases::{may_change, whole};

/// A name that may be granted a TTL, and the thread that is looking it up.
type Asked = (Vec<u8>, u32);

/// The reply to a request that creates and opens a file.
pub(crate) struct Created {
    pub(crate) found: Found,
    pub(crate) handle: u64,
    pub(crate) caching: Caching,
}

impl<F: Fabric + 'static> Requests<F> {
    pub(crate) fn lookup(&self, (dir, name): Name<'_>, from: From, reply: impl Reply<Found>) {
        if let Some(job) = self.fs.job_awaited((dir, name), from.caller.pid) {
            return reply(entry(&self.fs, dir, Ok(job)));
        }
        let alone = self.fs.alone();
        let by_handle = self.fs.by_handle((dir, name));
        if alone.is_none() && by_handle.is_none() && self.fs.is_remote {
            match self.fs.control_target((dir, name)) {
                Some(found) => {
                    let asked = Some((name.to_vec(), from.caller.pid));
                    return match self.fs.to_keep(found) {
                        Some(want) => found_entry(&self.fs, dir, asked, want, reply),
                        None => reply(named(&self.fs, dir, asked, self.fs.attr(found))),
                    };
                }
                None if Place::of(dir).is_shared() => {
                    return self.kept_entry((dir, name), from.caller.pid, reply);
                }
                None => {}
            }
        }
        let found = by_handle.unwrap_or_else(|| self.fs.lookup((dir, name)));
        if alone.is_some() {
            return reply(entry(&self.fs, dir, found));
        }
        leased_entry(&self.fs, dir, found, reply);
    }

    /// Look a name up in a directory whose names may be cached.
    fn kept_entry(&self, (dir, name): Name<'_>, thread: u32, reply: impl Reply<Found>) {
        let (name, want) = (name.to_vec(), self.fs.to_keep(dir));
        self.fs.ask(Vec::from_iter(want), move |fs, leased| {
            match leased.and_then(|()| fs.find((dir, &name), want.is_some())) {
                Ok(fs::Found::Nothing) => reply(Err(libc::ENOENT)),
                Ok(fs::Found::Attr(attr)) => reply(named(fs, dir, Some((name, thread)), Ok(attr))),
                Ok(fs::Found::Inode(want)) => found_entry(fs, dir, Some((name, thread)), want, reply),
                Err(e) => reply(Err(errno(&e))),
            }
        });
    }

    /// Handles MKNOD, MKDIR and SYMLINK. `bits` holds the mode, umask and device number.
    pub(crate) fn make(
        &self,
        (dir, name): Name<'_>,
        kind: Option<FileKind>,
        bits: (u32, u32, u32),
        from: From,
        target: &[u8],
        reply: impl Reply<Found>,
    ) {
        let Some(kind) = kind else { return reply(Err(libc::EINVAL)) };
        let (name, target) = (name.to_vec(), target.to_vec());
        let (held_up, once) = (self.watch(from), self.exactly_once(from));
        let lease = name_leases((vec![dir], from.caller.pid), Vec::new());
        retrying(&self.fs, lease, reply, move |fs, leased, reply| {
            let (_held_up, _doing) = (&held_up, once.doing());
            let made = leased.and_then(|()| fs.create((dir, &name), kind, bits, from.caller, &target));
            unless_fenced(made, reply, |reply, made| reply(entry(fs, dir, made)))
        });
    }

    pub(crate) fn unlink(&self, (dir, name): Name<'_>, from: From, reply: impl Reply<()>) {
        let (held_up, once, name) = (self.watch(from), self.exactly_once(from), name.to_vec());
        let lease = name_leases((vec![dir], from.caller.pid), Vec::new());
        retrying(&self.fs, lease, reply, move |fs, leased, reply| {
            let (_held_up, _doing) = (&held_up, once.doing());
            unless_fenced(leased.and_then(|()| fs.unlink((dir, &name))), reply, |reply, done| {
                reply(plain(done))
            })
        });
    }

    pub(crate) fn rmdir(&self, (dir, name): Name<'_>, from: From, reply: impl Reply<()>) {
        let (held_up, once, name) = (self.watch(from), self.exactly_once(from), name.to_vec());
        let lease = name_leases((vec![dir], from.caller.pid), vec![(dir, name.clone())]);
        retrying(&self.fs, lease, reply, move |fs, leased, reply| {
            let (_held_up, _doing) = (&held_up, once.doing());
            unless_fenced(leased.and_then(|()| fs.rmdir((dir, &name))), reply, |reply, done| {
                reply(plain(done))
            })
        });
    }

    /// Handles RENAME with the given renameat2(2) flags.
    pub(crate) fn rename(
        &self,
        from_name: Name<'_>,
        to_name: Name<'_>,
        flags: u32,
        from: From,
        reply: impl Reply<()>,
    ) {
        let mode = match flags {
            0 => RenameMode::Replace,
            libc::RENAME_NOREPLACE => RenameMode::NoReplace,
            libc::RENAME_EXCHANGE => RenameMode::Exchange,
            libc::RENAME_WHITEOUT => RenameMode::Whiteout,
            _ => return reply(Err(libc::EINVAL)),
        };
        let (held_up, once) = (self.watch(from), self.exactly_once(from));
        let own = |(dir, name): Name<'_>| (dir, name.to_vec());
        let (old, new) = (own(from_name), own(to_name));
        let lease = name_leases((vec![old.0, new.0], from.caller.pid), vec![old.clone(), new.clone()]);
        retrying(&self.fs, lease, reply, move |fs, leased, reply| {
            let (_held_up, _doing) = (&held_up, once.doing());
            let rename = |()| fs.rename((old.0, &old.1), (new.0, &new.1), mode, from.caller);
            unless_fenced(leased.and_then(rename), reply, |reply, done| reply(plain(done)))
        });
    }

    pub(crate) fn link(&self, node: Ino, (dir, name): Name<'_>, from: From, reply: impl Reply<Found>) {
        let (held_up, once, name) = (self.watch(from), self.exactly_once(from), name.to_vec());
        if let Some(_alone) = self.fs.alone() {
            let _doing = once.doing();
            return reply(entry(&self.fs, dir, self.fs.link(node, (dir, &name), from.caller)));
        }
        let lease = name_leases((vec![dir], from.caller.pid), Vec::new());
        retrying(&self.fs, lease, reply, move |fs, leased, reply| {
            let (_held_up, _doing) = (&held_up, once.doing());
            let linked = leased.and_then(|()| fs.link(node, (dir, &name), from.caller));
            // Keep tracking the request for replay until the reply is sent, which may wait for another lease.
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
        from: From,
        reply: impl Reply<Created>,
    ) {
        let (held_up, once) = (self.watch(from), self.opens(from));
        let (name, bits) = (name.to_vec(), (mode & 0o7777, umask, 0));
        // Nothing is cached for the new file yet, so only the directory needs a lease.
        let lease = name_leases((vec![dir], from.caller.pid), Vec::new());
        // If a fence comes between creating and opening the file, only the open is repeated.
        let made = Cell::new(None);
        retrying(&self.fs, lease, reply, move |fs, leased, reply| {
            let (_held_up, _doing) = (&held_up, once.doing());
            let make =
                || fs.make((dir, &name), (FileKind::File, b""), bits, from.caller, Some(access(flags)));
            let file = leased.and_then(|()| made.take().map_or_else(make, |attr| Ok((attr, false))));
            let opened = file.and_then(|(attr, is_open)| {
                made.set(Some(attr.clone()));
                open_created(fs, dir, flags, (attr, is_open))
            });
            unless_fenced(opened, reply, |reply, opened| {
                let created = created(fs, dir, flags, opened);
                if let Some(made) = created.as_ref().ok().filter(|made| made.found.ttl.is_zero()) {
                    fs.leases.just_made.add(from.caller.pid, &made.found.attr);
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
        from: From,
        reply: impl Reply<Created>,
    ) {
        let (held_up, once) = (self.watch(from), self.opens(from));
        let doing = once.doing();
        let alone = self.fs.alone();
        // The directory stays as it is, so no lease on its names is needed.
        let made = match self.fs.create_unnamed(dir, (mode & 0o7777, umask), from.caller) {
            Ok(made) => made,
            Err(e) => return reply(Err(errno(&e))),
        };
        if alone.is_some() {
            return reply(unnamed(&self.fs, dir, flags, &made, Ok(())));
        }
        drop(doing);
        // Take an exclusive lease, because the file is about to be written.
        self.fs.ask(vec![whole(made.ino, Mode::Exclusive)], move |fs, leased| {
            let (_held_up, _doing) = (held_up, once.doing());
            reply(unnamed(fs, dir, flags, &made, leased));
        });
    }
}

/// Opens a newly created unnamed file. The file is freed when the kernel forgets it, or immediately if the
/// open fails.
fn unnamed<F: Fabric>(
    fs: &Fs<F>,
    dir: Ino,
    flags: i32,
    made: &Attr,
    leased: Result<(), Error>,
) -> Answer<Created> {
    let opened =
        created(fs, dir, flags, leased.and_then(|()| open_created(fs, dir, flags, (made.clone(), false))));
    fs.unlinked(made);
    opened
}

const fn access(flags: i32) -> Access {
    if may_change(flags) { Access::Write } else { Access::Read }
}

/// A handle, how the kernel caches its file, and the file's attributes.
type Opened = ((u64, Caching), Attr);

/// Opens a file that was just created, and may already be open in the fabric.
fn open_created<F: Fabric>(
    fs: &Fs<F>,
    dir: Ino,
    flags: i32,
    (made, is_open): (Attr, bool),
) -> Result<Opened, Error> {
    let consistency = fs.consistency_in(dir);
    if is_open && consistency.is_err() {
        fs.fabric.close(made.ino, access(flags));
    }
    // The new file has no buffered writes, so the node's attributes are current.
    fs.open_stored((made.ino, is_open.then_some(made)), (flags, consistency?), &no_copy)
}

/// The answer to a request that creates and opens a file.
fn created<F: Fabric>(fs: &Fs<F>, dir: Ino, flags: i32, opened: Result<Opened, Error>) -> Answer<Created> {
    match opened {
        Ok(((handle, caching), attr)) => {
            let (ino, kept) = (attr.ino, fs.job_name_ttl(attr.ino));
            entry(fs, dir, Ok(attr)).map(|found| {
                fs.kernel_inodes.has_pages_of(ino, None);
                Created { found: Found { name_ttl: kept.unwrap_or(found.ttl), ..found }, handle, caching }
            })
        }
        // Another mount created the name after the kernel's lookup. ESTALE makes the kernel repeat the lookup
        // and check the existing file's permissions.
        Err(e) if e.kind() == Kind::Exists && flags & libc::O_EXCL == 0 => Err(libc::ESTALE),
        Err(e) => Err(errno(&e)),
    }
}

/// Replies with a directory entry. For a regular file, the attributes are fetched again under a lease.
fn leased_entry<F: Fabric + 'static>(
    fs: &Arc<Fs<F>>,
    dir: Ino,
    found: Result<Attr, Error>,
    reply: impl Reply<Found>,
) {
    let file = match &found {
        Ok(attr) if attr.kind == FileKind::File => attr.ino,
        _ => return reply(entry(fs, dir, found)),
    };
    found_entry(fs, dir, None, whole(file, Mode::Shared), reply);
}

/// Acquires the lease `want`, and replies with a directory entry for its inode.
fn found_entry<F: Fabric + 'static>(
    fs: &Arc<Fs<F>>,
    dir: Ino,
    asked: Option<Asked>,
    want: Want,
    reply: impl Reply<Found>,
) {
    fs.ask(vec![want], move |fs, leased| {
        sized(fs, named(fs, dir, asked, leased.and_then(|()| fs.found(want))), reply);
    });
}

/// Builds a LOOKUP reply while other mounts exist, with a TTL for the name if one can be granted.
fn named<F: Fabric>(
    fs: &Fs<F>,
    dir: Ino,
    asked: Option<Asked>,
    result: Result<Attr, Error>,
) -> Answer<Found> {
    let mut found = entry(fs, dir, result)?;
    if let Some((name, thread)) = asked {
        found.name_ttl = fs.name_time((dir, &name), &found.attr, thread, found.sure);
    }
    Ok(found)
}
