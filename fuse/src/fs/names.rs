//! Namespace operations: lookup, create, link, unlink and rename. In `snap/`, mkdir and rmdir create and
//! delete snapshots.

use kos_types::fabric::DirOpContext;
use kos_types::fabric::DirOpReply;
use kos_types::{Access, Attr, Error, Fabric, FileKind, Ino, Kind, Op, ROOT, RenameMode, Reply, Result};

use super::domain::InodeDomain;
use super::{Caller, Fs, Name};
use crate::arena::exactly_once;
use crate::eviction_wait;

impl<F: Fabric> Fs<F> {
    pub(crate) fn lookup(&self, (parent, name): Name<'_>) -> Result<Attr> {
        match InodeDomain::of(parent) {
            InodeDomain::Stored | InodeDomain::Snapshot => match self.job_file((parent, name))? {
                Some((id, file)) => self.job_file_attr(id, file),
                None => self.files.attr_with_buffered(|| self.fabric.lookup(parent, name)),
            },
            InodeDomain::SnapshotDir => {
                let found = self.fabric.snapshots()?.into_iter().find(|snapshot| snapshot.name == name);
                let found = found.ok_or_else(|| Error::new(Kind::NotFound, "lookup: no such snapshot"))?;
                self.fabric.attr(ROOT.in_view(found.view))
            }
            InodeDomain::Control | InodeDomain::Job(..) => self.attr(self.control.lookup(parent, name)?),
        }
    }

    /// Handles lookups of `.` and `..`, and returns `None` for other names. The kernel sends these lookups to
    /// resolve an exported (NFS) file handle when it no longer has the inode cached.
    pub(crate) fn lookup_for_export(&self, (ino, name): Name<'_>) -> Option<Result<Attr>> {
        match name {
            b"." => Some(self.attr(ino)),
            b".." => Some(self.parent(ino).and_then(|dir| self.attr(dir))),
            _ => None,
        }
    }

    /// Looks up a name in a virtual directory. Returns the inode only if it is a real directory that the node
    /// stores. An example is `mem` in the mount's root.
    pub(crate) fn control_target(&self, (parent, name): Name<'_>) -> Option<Ino> {
        let found =
            if InodeDomain::of(parent).is_stored() { None } else { self.control.lookup(parent, name).ok() };
        found.filter(|&ino| InodeDomain::of(ino).is_shared())
    }

    #[cfg(test)]
    pub(crate) fn create(
        &self,
        name: Name<'_>,
        kind: FileKind,
        bits: (u32, u32, u32),
        caller: Caller,
        target: &[u8],
    ) -> Result<Attr> {
        self.create_and_open(name, (kind, target), bits, caller, (None, false, true)).map(|(attr, _)| attr)
    }

    /// Creates an inode, and returns its attributes.
    ///
    /// If `opens` is set, the node is asked to open the new file in the same call. The returned flag is true if the node
    /// did so. `may_defer` says that the caller uses [`Fs::with_private_leases`], and that a file is opened for writing.
    /// `is_exclusive` says that the program relies on the create failing if the name exists.
    pub(crate) fn create_and_open(
        &self,
        (parent, name): Name<'_>,
        (kind, target): (FileKind, &[u8]),
        (mode, umask, rdev): (u32, u32, u32),
        caller: Caller,
        (opens, may_defer, is_exclusive): (Option<Access>, bool, bool),
    ) -> Result<(Attr, bool)> {
        match InodeDomain::of(parent) {
            InodeDomain::SnapshotDir if kind == FileKind::Dir => {
                return Ok((self.take_snapshot(name)?, false));
            }
            domain => domain.check_stored()?,
        }
        if kind == FileKind::Dir {
            self.check_new_name((parent, name))?;
        }
        let mode = self.check_job_create((parent, name), kind, mode, caller)?;
        let (cred, target, own) = (caller.cred, target.to_vec(), name.to_vec());
        let op = Op::Create { parent, name: own, kind, mode, umask, cred, rdev, target };
        let deferred = if may_defer { self.try_defer((parent, name), &op, is_exclusive)? } else { None };
        let is_deferred = deferred.is_some();
        let created = match deferred {
            Some(created) => self.name_changed((parent, name), Ok(created)),
            None => self.files.retry_after_reap(|| self.change_name((parent, name), op.clone(), opens)),
        }?;
        let is_open = created.opened.is_some();
        let attr = created.opened.map_or_else(|| created.reply.into_attr(), Ok)?;
        self.kernel_inodes.mark_created(attr.ino);
        if may_defer && is_open {
            // Either the directory was private already, or this create has removed its attributes from all other kernels.
            self.leases.names.make_private(parent);
        } else if kind == FileKind::Dir && self.is_client_mount {
            self.adopt_new_dir(&attr, is_deferred);
        }
        self.job_created((parent, name), attr.ino, caller);
        Ok((attr, is_open))
    }

    /// Sends an operation that adds or removes one directory entry to the leader. Then updates the mount's
    /// cache of that directory.
    fn change_name(&self, name: Name<'_>, op: Op, opens: Option<Access>) -> Result<DirOpReply> {
        let context = DirOpContext { opens, removed: self.cached_inode(name), ..DirOpContext::new(name.0) };
        self.name_changed(name, self.fabric.propose_in(op, exactly_once::request_id(), context))
    }

    fn name_changed(&self, name: Name<'_>, mut changed: Result<DirOpReply>) -> Result<DirOpReply> {
        let target = match changed.as_ref().map(|changed| &changed.reply) {
            Ok(Reply::Attr(added)) => Some(Some((added.ino, added.kind))),
            Ok(Reply::Unlinked(_)) => Some(None),
            _ => None,
        };
        // Cache the name's new target only if the reply includes the directory's attributes. A reply without
        // them may come from an earlier session, and the name may have changed since then.
        let dir = changed.as_mut().ok().and_then(|changed| changed.dir.take());
        self.leases.names.changed(name, target.filter(|_| dir.is_some()), dir);
        changed.map_err(|e| self.error_in_dir(name.0, e, Kind::NotFound))
    }

    fn cached_inode(&self, (dir, name): Name<'_>) -> Option<Ino> {
        self.leases.names.target(dir, name)?.map(|(ino, _)| ino)
    }

    /// Creates an unnamed file for `O_TMPFILE`.
    ///
    /// Afterwards, the caller must do the following, in this order:
    /// 1. Increment the inode's lookup count, if the FUSE request succeeds.
    /// 2. Pass the returned attributes to [`Fs::unlinked`], even if the request fails. The file is then freed
    ///    if it never gets a name.
    pub(crate) fn create_tmpfile(
        &self,
        parent: Ino,
        (mode, umask): (u32, u32),
        caller: Caller,
    ) -> Result<Attr> {
        InodeDomain::of(parent).check_stored()?;
        let mode = Self::check_job_tmpfile(parent, mode)?;
        let create = Op::CreateUnnamed { parent, mode, umask, cred: caller.cred };
        let attr = eviction_wait::retry(&*self.fabric, parent, || self.files.propose(create.clone()))?
            .into_attr()?;
        self.kernel_inodes.mark_created(attr.ino);
        Ok(attr)
    }

    pub(crate) fn link(&self, ino: Ino, (parent, name): Name<'_>, caller: Caller) -> Result<Attr> {
        InodeDomain::of(parent).check_stored()?;
        InodeDomain::of(ino).check_stored()?;
        if let Some(attr) = self.job_linked(ino, (parent, name), caller)? {
            return Ok(attr);
        }
        self.change_name((parent, name), Op::Link { ino, parent, name: name.to_vec() }, None)?;
        self.kernel_inodes.mark_linked(ino);
        self.attr(ino)
    }

    pub(crate) fn unlink(&self, (parent, name): Name<'_>) -> Result<()> {
        if let Some((id, _)) = self.job_file((parent, name))? {
            return self.job_cancel(id);
        }
        self.remove((parent, name), Op::Unlink { parent, name: name.to_vec() })
    }

    pub(crate) fn rmdir(&self, (parent, name): Name<'_>) -> Result<()> {
        if InodeDomain::of(parent) == InodeDomain::SnapshotDir {
            let drop_snapshot = Op::DropSnapshot { name: name.to_vec() };
            return self.fabric.propose_once(drop_snapshot, exactly_once::request_id()).map(drop);
        }
        self.remove((parent, name), Op::Rmdir { parent, name: name.to_vec() })
    }

    fn remove(&self, (parent, name): Name<'_>, op: Op) -> Result<()> {
        InodeDomain::of(parent).check_stored()?;
        self.job_unlinking((parent, name));
        let attr = self.change_name((parent, name), op, None)?.reply.into_unlinked()?;
        self.leases.names.forget(attr.ino);
        self.job_unlinked(parent, attr.ino);
        self.unlinked(&attr);
        Ok(())
    }

    pub(crate) fn rename(
        &self,
        from: Name<'_>,
        to: Name<'_>,
        mode: RenameMode,
        caller: Caller,
    ) -> Result<()> {
        InodeDomain::of(from.0).check_stored()?;
        InodeDomain::of(to.0).check_stored()?;
        if self.job_renamed(from, to, mode, caller)? {
            return Ok(());
        }
        self.check_moved(from, to, mode)?;
        // If the rename replaces a file, commit the source's buffered writes first. Programs update a file by
        // renaming a new version over it, and a crash could otherwise leave an empty file instead of either
        // version.
        if mode != RenameMode::NoReplace
            && self.name_target(to)?.is_some()
            // A missing source is not an error here, because the kernel may have resent a completed rename
            // after a crash.
            && let Some((source, _)) = self.name_target(from)?
        {
            self.files.flush(source)?;
        }
        let op = Op::Rename {
            parent: from.0,
            name: from.1.to_vec(),
            new_parent: to.0,
            new_name: to.1.to_vec(),
            mode,
        };
        let context = DirOpContext {
            moved: self.cached_inode(from),
            removed: self.cached_inode(to),
            ..DirOpContext::new(to.0)
        };
        let changed = self
            .files
            .retry_after_reap(|| self.fabric.propose_in(op.clone(), exactly_once::request_id(), context));
        let dir = changed.as_ref().ok().and_then(|changed| changed.dir.clone());
        let renamed = changed.and_then(|changed| changed.reply.into_renamed());
        // Update both names in the name cache. Remove the moved inode and any replaced inode from it, because
        // they may be cached directories.
        let cache = &self.leases.names;
        match &renamed {
            Ok((moved, replaced))
                if mode != RenameMode::Exchange && (dir.is_some() || !self.is_client_mount) =>
            {
                // The old name remains if both names were hard links to the same file, or if a whiteout takes
                // its place.
                let is_gone =
                    mode != RenameMode::Whiteout && (moved.kind == FileKind::Dir || moved.nlink == 1);
                cache.changed(from, is_gone.then_some(None), None);
                cache.changed(to, Some(Some((moved.ino, moved.kind))), dir);
                replaced.iter().chain([moved]).for_each(|attr| cache.forget(attr.ino));
            }
            _ => cache.forget_all(),
        }
        let (_, replaced) = renamed?;
        self.note_rename(from, to, mode);
        if let Some(replaced) = replaced {
            self.unlinked(&replaced);
        }
        Ok(())
    }

    pub(crate) fn readlink(&self, ino: Ino) -> Result<Vec<u8>> {
        self.fabric.readlink(ino)
    }

    /// Takes a snapshot. Buffered writes are flushed first, so that the snapshot includes them.
    fn take_snapshot(&self, name: &[u8]) -> Result<Attr> {
        // Write back mapped pages, so that the snapshot includes them. A client mount skips this step here,
        // because the leader will ask it to flush for the snapshot.
        if !self.is_client_mount {
            self.write_back_mappings();
        }
        self.commit_all()?;
        // Free unlinked files first, or the snapshot would retain their space.
        self.files.reap();
        let take = Op::TakeSnapshot { name: name.to_vec() };
        let taken = self.fabric.propose_once(take, exactly_once::request_id())?.into_snapshot()?;
        // Callers rely on a snapshot at once, and do not sync it as they would a directory.
        self.fabric.sync()?;
        self.fabric.attr(ROOT.in_view(taken.view))
    }
}
