//! Handles GETATTR and SETATTR.

use std::sync::Arc;

use kos_types::lease::{LeaseSpec, Mode, Span};
use kos_types::{Fabric, Ino, SetAttr, SetSize};

use super::replies::{attributes, errno, reply_getattr, reply_with_size};
use super::retrying::{LeasedWork, retrying, unless_fenced};
use super::timeouts::TimeoutGuard;
use super::{AttrReply, ReplyFn, RequestContext, RequestHandler, busy_text, resizing};
use crate::arena::exactly_once;
use crate::fs::Fs;
use crate::leases::whole_file;

impl<F: Fabric + 'static> RequestHandler<F> {
    pub(crate) fn getattr(&self, node: Ino, context: RequestContext, reply: impl ReplyFn<AttrReply>) {
        let thread = context.caller.pid;
        if let Some(found) = self.fs.job_before_getattr(node).transpose() {
            return reply(attributes(&self.fs, found));
        }
        if let Some(attr) = self.fs.leases.just_created.take(node, thread) {
            return reply(attributes(&self.fs, Ok(attr)));
        }
        if self.fs.has_cached_attr(node) && self.fs.sole_mount().is_none() {
            return self.fs.acquire(vec![LeaseSpec::names(node, Mode::Shared)], move |fs, leased| {
                let found = leased.and_then(|()| fs.cached_or_fetched_attr(node));
                reply_getattr(fs, thread, found.or_else(|e| fs.removed_dir(node, e)), reply);
            });
        }
        if let Some(attr) = self.fs.attr_while_disconnected(node) {
            return reply_with_size(&self.fs, attributes(&self.fs, Ok(attr)), reply);
        }
        let want = || vec![whole_file(node, Mode::Shared)];
        self.fs.with_leases(want, move |fs, leased| {
            let found = leased.and_then(|()| fs.if_same_snapshot(node, fs.attr(node)));
            match found.or_else(|e| fs.removed_dir(node, e)) {
                // The request failed, possibly because the leader has just become unreachable. Use locally
                // saved attributes if there are any. The mount saves them only for sealed (immutable) files
                // that are open with FUSE passthrough.
                Err(e) => {
                    reply_with_size(fs, attributes(fs, fs.attr_while_disconnected(node).ok_or(e)), reply)
                }
                found => reply_getattr(fs, thread, found, reply),
            }
        });
    }

    /// Handles SETATTR. `is_open` says whether the call was made on a descriptor, as with ftruncate(2).
    pub(crate) fn setattr(
        &self,
        node: Ino,
        (set, is_open): (SetAttr, bool),
        context: RequestContext,
        reply: impl ReplyFn<AttrReply>,
    ) {
        if let Err(e) = self.check_attr_change(node, context) {
            return reply(Err(errno(&e)));
        }
        if let (Some(file), Some(to)) = (self.audited_settings(node, context), set.size) {
            let truncated = self.fs.control.drafts.truncate(node, file, to.size, context.caller.pid);
            return reply(attributes(&self.fs, truncated.and_then(|()| self.fs.attr(node))));
        }
        let empties = set.size == Some(SetSize { size: 0 }) && !is_open;
        if empties && self.fs.is_own_output(node, context.caller.pid) {
            return self.getattr(node, context, reply);
        }
        let guards = (self.start_timeout(context), self.once_on_client(context));
        // Write back the file's mapped pages before setting the mtime, because a later write-back would
        // overwrite the mtime. Skip this if the request also changes the size: the kernel suspends write-back
        // during a size change.
        if set.mtime.is_some() && set.size.is_none() && self.fs.leases.may_have_dirty_pages(node) {
            let fs = Arc::clone(&self.fs);
            let change = move || set_attributes(&fs, (node, context.caller.pid), set, guards, reply);
            return self.after_write_back(node, Span::ALL, change);
        }
        set_attributes(&self.fs, (node, context.caller.pid), set, guards, reply);
    }
}

/// Changes an inode's attributes under the necessary leases.
fn set_attributes<F: Fabric + 'static>(
    fs: &Arc<Fs<F>>,
    (node, thread): (Ino, u32),
    set: SetAttr,
    (timeout, once): (TimeoutGuard, exactly_once::TrackedRequest),
    reply: impl ReplyFn<AttrReply>,
) {
    let size = set.size;
    let lease = move |fs: &Arc<Fs<F>>, run: LeasedWork<F>| with_attribute_leases(fs, node, size, run);
    retrying(fs, lease, reply, move |fs, leased, reply| {
        let (_timeout, _current) = (&timeout, once.enter());
        let allowed = leased.and_then(|()| fs.locks.check_process(thread));
        let changed = allowed.and_then(|()| fs.set_attr(node, set.clone()));
        unless_fenced(changed, reply, |reply, changed| reply(attributes(fs, changed).map_err(busy_text)))
    });
}

fn with_attribute_leases<F: Fabric + 'static>(
    fs: &Arc<Fs<F>>,
    node: Ino,
    size: Option<SetSize>,
    run: LeasedWork<F>,
) {
    if let Some(_sole_mount) = fs.sole_mount() {
        return run(fs, Ok(()));
    }
    if let Some(SetSize { size }) = size {
        return resizing::acquire(fs, node, size, run);
    }
    let mut wants = vec![whole_file(node, Mode::Exclusive)];
    // Also take the lease on the inode's directory entries, in case it is a directory. That lease is what
    // allows other mounts to cache a directory's attributes.
    if !fs.files.find(node).is_some_and(|file| file.state().opens.any()) {
        wants.push(LeaseSpec::names(node, Mode::Exclusive));
    }
    fs.acquire(wants, run);
}
