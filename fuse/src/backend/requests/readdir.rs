//! Takes the leases that a directory listing needs.

use std::sync::Arc;

use kos_types::fabric::DeferredScope;
use kos_types::lease::Mode;
use kos_types::{Fabric, Ino, JOBS_BY_NAME};

use super::replies::{DirReply, Selection, errno, listing};
use super::retrying::{leases, retrying, unless_fenced};
use super::{RequestContext, RequestHandler};
use crate::fs::{Fs, is_privileged};
use crate::leases::whole_file;

impl<F: Fabric + 'static> RequestHandler<F> {
    /// Lists the entries that follow the cookie `after`.
    pub(crate) fn readdir<L: DirReply>(&self, dir: Ino, after: u64, context: RequestContext, reply: L) {
        if dir == JOBS_BY_NAME && !is_privileged(context.uid()) {
            return listing(&self.fs, reply, dir, after, Selection::NamesOf(context.uid()));
        }
        if let Some(_sole_mount) = self.fs.sole_mount() {
            return listing(&self.fs, reply, dir, after, Selection::All);
        }
        if !crate::fs::InodeDomain::of(dir).is_shared() {
            return list_shared(&self.fs, dir, after, reply);
        }
        // The lease makes another mount send the creates that it has deferred in this directory.
        retrying(&self.fs, leases(vec![whole_file(dir, Mode::Shared)]), reply, move |fs, leased, reply| {
            let sent = leased.and_then(|()| fs.send_deferred(DeferredScope::Inode(dir)));
            unless_fenced(sent, reply, |reply, sent| match sent {
                Ok(()) => list_shared(fs, dir, after, reply),
                Err(e) => reply.done(Err(errno(&e))),
            })
        });
    }
}

/// Lists a directory while other mounts exist. A listing with attributes needs leases on the files, because their
/// sizes must include other mounts' buffered writes.
fn list_shared<F: Fabric + 'static, L: DirReply>(fs: &Arc<Fs<F>>, dir: Ino, after: u64, reply: L) {
    if !L::IS_PLUS {
        return listing(fs, reply, dir, after, Selection::All);
    }
    match fs.leases_for_listing(dir, after) {
        Ok(wants) => {
            let files = wants.iter().map(|want| want.ino).collect();
            fs.acquire(wants, move |fs, leased| match leased {
                Ok(()) => listing(fs, reply, dir, after, Selection::Leased(files)),
                Err(e) => reply.done(Err(errno(&e))),
            });
        }
        Err(e) => reply.done(Err(errno(&e))),
    }
}
