//! Handles the requests for extended attributes and inode flags.

use std::sync::Arc;
use std::thread;

use kos_types::lease::{LeaseSpec, Mode, Span};
use kos_types::upstream::{CALL_XATTR, LinkDirection};
use kos_types::{APPEND_ONLY, Fabric, IMMUTABLE, Ino, Kind, XattrMode, xattr};

use super::audit::audited;
use super::replies::{errno, map_errno, value};
use super::retrying::{leases, retrying, unless_fenced};
use super::{FuseResult, ReplyFn, RequestContext, RequestHandler, XattrReply, upstream};
use crate::control;
use crate::fs::Fs;
use crate::jobs::CONFINE;
use crate::leases::{KernelNotification, whole_file};

/// The supported inode flags. Each tuple holds the flag's bit in linux/fs.h, its bit in a kosfs inode's mode,
/// and its letter in chattr(1).
const FLAGS: [(u32, u32, u8); 2] = [(0x10, IMMUTABLE, b'i'), (0x20, APPEND_ONLY, b'a')];
/// The process names of the programs that copy all of a source's extended attributes.
const COPYING_TOOLS: [&str; 6] = ["cp", "mv", "rsync", "tar", "bsdtar", "rclone"];

impl<F: Fabric + 'static> RequestHandler<F> {
    /// Handles SETXATTR with the given setxattr(2) flags.
    pub(crate) fn setxattr(
        &self,
        node: Ino,
        (name, value): (&[u8], &[u8]),
        flags: i32,
        context: RequestContext,
        reply: impl ReplyFn<()>,
    ) {
        if name == xattr::SYNC.as_bytes() {
            return self.fsyncdir(control::MOUNT_ROOT, context, reply);
        }
        if node == control::MOUNT_ROOT && name == CONFINE {
            return reply(map_errno(self.fs.confine((context.uid(), context.caller.pid), value)));
        }
        if let Err(e) = self.check_attr_change(node, context) {
            return reply(Err(errno(&e)));
        }
        if name == CALL_XATTR.as_bytes() {
            return upstream::run_command(&self.fs, (node, value), context.requester(), reply);
        }
        if name == xattr::REMOVE_CONTENTS {
            return reply(map_errno(self.fs.start_removal_step(node, value, context.caller)));
        }
        if name == xattr::SEAL_ENTRIES {
            let timeout = self.start_timeout(context);
            return self.fs.seal_entries(node, value, context.caller, move |sealed| {
                reply(map_errno(sealed));
                drop(timeout);
            });
        }
        // An archive or a copy on another filesystem can carry these attributes. An error would fail the whole copy.
        if xattr::is_setting(name) && context.caller.runs_one_of(&COPYING_TOOLS) {
            return reply(map_errno(self.fs.skip_copied_setting(node, name)));
        }
        let reply = audited(self.xattr_action((node, name), Some(value), context), reply);
        let mode = match flags {
            0 => XattrMode::Any,
            libc::XATTR_CREATE => XattrMode::Create,
            libc::XATTR_REPLACE => XattrMode::Replace,
            _ => return reply(Err(libc::EINVAL)),
        };
        let (timeout, once) = (self.start_timeout(context), self.exactly_once(context));
        let (name, value) = (name.to_vec(), value.to_vec());
        // Setting an ACL can change a directory's mode. Other mounts may cache that mode while they hold a
        // lease on the directory's entries. The inode may be a directory, so take that lease exclusively.
        //
        // If the attribute seals a file (makes it immutable), also take the lease on the file's contents.
        // This makes other mounts commit their buffered writes first.
        let mut want = vec![LeaseSpec::names(node, Mode::Exclusive)];
        want.extend((name == xattr::SEAL).then(|| whole_file(node, Mode::Exclusive)));
        let is_quota = xattr::is_quota(&name);
        let run = move |fs: &Arc<Fs<F>>| {
            retrying(fs, leases(want), reply, move |fs, leased, reply| {
                let (_timeout, _current) = (&timeout, once.enter());
                let link = LinkDirection::of_xattr(&name);
                let set = |()| match link {
                    Some(direction) => fs.link_dir(node, direction, (&value, mode), context.caller),
                    None => fs
                        .clear_setgid_for_acl(node, &name, context.caller)
                        .and_then(|()| fs.set_xattr(node, &name, (&value, mode), context.uid())),
                };
                unless_fenced(leased.and_then(set), reply, |reply, done| {
                    if done.is_err() || link != Some(LinkDirection::Upstream) {
                        return reply(map_errno(done));
                    }
                    // The leader may have closed the directory, and the kernel checks access with its cached mode.
                    let invalidation = KernelNotification::Invalidate(Span::ALL);
                    fs.leases.notify_then(node, invalidation, Box::new(move || reply(Ok(()))));
                })
            });
        };
        if !is_quota {
            return run(&self.fs);
        }
        // Flush all mounts before setting a quota, so that earlier writes are committed first. Those writes
        // then count towards the quota, but the quota cannot make their fsync(2) fail.
        //
        // Flush errors can be ignored here, because they are recorded for the affected files. If the thread
        // cannot be started, `reply` is dropped, which sends EIO.
        let fs = Arc::clone(&self.fs);
        let set = move || {
            drop(fs.flush_all_mounts());
            run(&fs);
        };
        drop(thread::Builder::new().name("quota".into()).spawn(set));
    }

    /// Returns the inode flags that lsattr(1) shows.
    pub(crate) fn flags(&self, node: Ino) -> FuseResult<u32> {
        let mode = map_errno(self.fs.attr(node))?.mode;
        Ok(FLAGS.iter().filter(|(_, bit, _)| mode & bit != 0).map(|(flag, ..)| flag).sum())
    }

    /// Sets inode flags for chattr(1). The kernel has already checked the caller's permission.
    pub(crate) fn set_flags(&self, node: Ino, flags: u32, context: RequestContext, reply: impl ReplyFn<()>) {
        let letters = FLAGS.iter().filter(|(flag, ..)| flags & flag != 0).map(|&(.., letter)| letter);
        if flags & !FLAGS.iter().map(|(flag, ..)| flag).sum::<u32>() != 0 {
            return reply(Err(libc::EOPNOTSUPP));
        }
        self.setxattr(node, (xattr::FLAGS, &letters.collect::<Vec<_>>()), 0, context, reply);
    }

    /// Handles GETXATTR. `size` is the caller's buffer size, or 0 to request only the length.
    pub(crate) fn getxattr(
        &self,
        node: Ino,
        name: &[u8],
        size: u32,
        context: RequestContext,
    ) -> FuseResult<XattrReply> {
        if node == control::MOUNT_ROOT && name == xattr::LOSSES {
            return value(size, Ok(self.fs.losses_for(context.uid()).to_string().into_bytes()));
        }
        if name == xattr::REMOVE_CONTENTS {
            return value(size, self.fs.removal_outcome(node, context.caller));
        }
        // The leader computes some attributes, so a deferred file may have to be sent first.
        let found = self.fs.retry_while_fenced(|| self.fs.xattr(node, name));
        let found = self.fs.if_same_snapshot(node, found);
        value(size, found.map_err(|e| self.fs.error_in_dir(node, e, Kind::NoAttr)))
    }

    pub(crate) fn listxattr(&self, node: Ino, size: u32) -> FuseResult<XattrReply> {
        let names = self.fs.if_same_snapshot(node, self.fs.xattrs(node));
        let ended = |name: Vec<u8>| name.into_iter().chain([0]);
        value(size, names.map(|names| names.into_iter().flat_map(ended).collect()))
    }

    pub(crate) fn removexattr(
        &self,
        node: Ino,
        name: &[u8],
        context: RequestContext,
        reply: impl ReplyFn<()>,
    ) {
        if let Err(e) = self.check_attr_change(node, context) {
            return reply(Err(errno(&e)));
        }
        let reply = audited(self.xattr_action((node, name), None, context), reply);
        let (timeout, once, name) = (self.start_timeout(context), self.exactly_once(context), name.to_vec());
        retrying(
            &self.fs,
            leases(vec![LeaseSpec::names(node, Mode::Exclusive)]),
            reply,
            move |fs, leased, reply| {
                let (_timeout, _current) = (&timeout, once.enter());
                let removed = leased.and_then(|()| fs.remove_xattr(node, &name, context.uid()));
                unless_fenced(removed, reply, |reply, done| reply(map_errno(done)))
            },
        );
    }
}
