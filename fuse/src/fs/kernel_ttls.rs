//! Chooses how long the kernel may cache names and attributes (their TTL) while other mounts exist. A reply
//! gets a nonzero TTL only while the mount holds the inode's *read lease*. That lease is the leader's
//! permission to cache the inode's metadata.
//!
//! A cached name can become stale before its TTL ends. The mount then keeps the kernel from using the name,
//! as follows. Before the kernel resolves a name, it needs the directory's attributes for a permission check
//! (mount option `default_permissions`). It requests them with a GETATTR. The mount delays its reply until
//! the stale name has left the kernel's cache.

use std::time::{Duration, Instant};

use kos_types::lease::Mode;
use kos_types::{Attr, Error, Fabric, FileKind, Ino, Kind, RenameMode, Result};

use super::{Fs, InodeDomain, Name};
use crate::leases::{Invalidation, TTL_MAX, TtlTracker, UnleasedName, whole_file};

impl<F: Fabric> Fs<F> {
    /// Whether the mount needs a read lease on this inode before it lets the kernel cache the inode's
    /// metadata. Only client mounts take read leases.
    fn uses_leased_ttls(&self, ino: Ino) -> bool {
        self.is_client_mount && InodeDomain::of(ino).is_shared()
    }

    /// Records whether the kernel can expire a cached name without treating it as deleted (`EXPIRE_ONLY`).
    pub(crate) fn set_expires_names(&self, expires: bool) {
        self.leases.sweeps.with_ttls(|ttls, _| ttls.cannot_expire = !expires);
    }

    /// Whether to enable READDIRPLUS, which returns attributes with each directory entry.
    ///
    /// Client mounts disable it, because they would have to send those attributes with a TTL of zero. The
    /// kernel would then replace its valid cached attributes with attributes that expire immediately.
    pub(crate) const fn uses_readdirplus(&self) -> bool {
        !self.is_client_mount
    }

    /// Returns how long the kernel may cache a reply with these attributes (the TTL). Also records that the
    /// reply is about to be sent.
    ///
    /// A nonzero TTL requires that the mount holds the inode's read lease. The callback `grants` must also
    /// return true.
    fn grant_ttl(
        &self,
        (attr, counts): (&Attr, bool),
        thread: u32,
        mut grants: impl FnMut(&mut TtlTracker, Instant, &Attr) -> bool,
    ) -> Duration {
        let sweeps = &self.leases.sweeps;
        let is_busy = sweeps.with_ttls(|ttls, now| {
            ttls.note_reply(now, thread, attr, counts);
            ttls.is_busy(now, attr.ino)
        });
        let mut ttl = Duration::ZERO;
        // Do not let the kernel cache an inode that this mount is changing. Caching needs a read lease, and
        // the leader would recall that lease immediately.
        if !is_busy && !self.leases.is_writable(attr.ino) && !self.has_volatile_attrs(attr) {
            self.fabric.with_read_lease(attr, &mut |remaining| {
                if sweeps.with_ttls(|ttls, now| grants(ttls, now, attr)) {
                    ttl = remaining.min(TTL_MAX);
                }
            });
        }
        ttl
    }

    /// Returns how long the kernel may cache the attributes in a GETATTR reply. Returns `None` if the mount
    /// does not use read leases for this inode. `size_accepted` is true if the kernel will update its cached
    /// file size from the reply.
    ///
    /// Only GETATTR replies let the kernel cache attributes. Other replies can describe an inode that the
    /// kernel has not set up yet. The kernel ignores invalidations for such an inode, so it could keep stale
    /// attributes.
    pub(crate) fn attr_ttl(&self, attr: &Attr, thread: u32, size_accepted: bool) -> Option<Duration> {
        // Do not let the kernel cache the attributes of files with `release` or `eventual` consistency. Their
        // contents are not leased, so this mount would not learn of other mounts' buffered writes.
        let may = !self.is_relaxed(attr.ino);
        // A request for a sealed file may run without a lease on the contents, and the file may be unsealed meanwhile.
        let needs_lease = self.is_client_mount && attr.kind == FileKind::File && !attr.sealed;
        let may = may && (!needs_lease || self.holds_lease(&whole_file(attr.ino, Mode::Shared)));
        let grants = |ttls: &mut TtlTracker, _, attr: &Attr| may && ttls.grant_attr_ttl(attr);
        self.uses_leased_ttls(attr.ino).then(|| self.grant_ttl((attr, size_accepted), thread, grants))
    }

    /// Returns how long the kernel may cache the name in a LOOKUP reply. Caching is safe while the mount
    /// holds a read lease on the named inode, because any change to the name recalls that lease.
    pub(crate) fn entry_ttl(
        &self,
        (dir, name): Name<'_>,
        attr: &Attr,
        thread: u32,
        size_accepted: bool,
    ) -> Duration {
        if InodeDomain::of(dir) == InodeDomain::Control {
            // Allow the longest caching time, because a name in a control directory always keeps its inode.
            return TTL_MAX;
        }
        self.note_entry_reply((dir, name), attr);
        // Do not let the kernel cache the name if this reply will be delayed. That is the case if
        // `size_accepted` is false. The reply must then wait until another thread has told the kernel that
        // the file has grown.
        self.grant_ttl((attr, size_accepted), thread, |ttls, now, _| {
            // Check the name cache again, because the directory's lease may have been recalled since the
            // lookup.
            size_accepted
                && self.is_name_cached((dir, name), attr.ino)
                && ttls.grant_entry_ttl(now, thread, (dir, name.to_vec()), attr.ino)
        })
    }

    fn is_name_cached(&self, (dir, name): Name<'_>, ino: Ino) -> bool {
        matches!(self.leases.names.target(dir, name), Some(Some((known, _))) if known == ino)
    }

    /// Updates the mount's record of the names that the kernel has cached. Call this before sending a reply
    /// that resolves a name.
    ///
    /// This matters only if the name refers to a directory. The kernel may have cached that directory under
    /// an old name. It then moves the cache entry, with its remaining TTL, to the name in the reply.
    pub(crate) fn note_entry_reply(&self, name: Name<'_>, attr: &Attr) {
        if attr.kind == FileKind::Dir && self.uses_leased_ttls(name.0) {
            self.leases.sweeps.revoke(|ttls, now| ttls.note_entry(now, name, attr));
        }
    }

    /// Records that `thread` is about to modify `dirs`. For a while afterwards, the mount lets the kernel
    /// cache nothing in those directories.
    pub(crate) fn note_dir_changes(&self, dirs: &[Ino], thread: u32) {
        if self.is_client_mount {
            self.leases.sweeps.with_ttls(|ttls, now| {
                ttls.note_request(now, thread);
                dirs.iter().for_each(|&dir| ttls.note_dir_change(now, dir));
            });
        }
    }

    /// Checks before a `mkdir` or a rename that the mount is not about to remove the new name from the kernel's cache.
    /// Such a removal waits for the directory's lock, which the caller holds, so it would hit the new entry.
    ///
    /// # Errors
    /// `Stale` if it is. The kernel then releases the lock, and repeats the call.
    pub(super) fn check_new_name(&self, (dir, name): Name<'_>) -> Result<()> {
        if self.uses_leased_ttls(dir)
            && self.leases.sweeps.with_ttls(|ttls, now| ttls.note_replacement(now, &(dir, name.to_vec())))
        {
            return Err(Error::new(Kind::Stale, "the name is still being removed from the kernel's cache"));
        }
        Ok(())
    }

    /// Checks before a rename that the kernel has cached the right inode for the old name. This matters
    /// because the kernel will move its cache entry to the new name and keep using it. The caller must hold
    /// the rename's leases.
    ///
    /// # Errors
    /// `Stale` if another mount has made the old name refer to a different inode. The kernel then resolves
    /// the path again. The mount makes that attempt wait until the stale entry has been removed.
    pub(super) fn check_moved(&self, from: Name<'_>, to: Name<'_>, mode: RenameMode) -> Result<()> {
        self.check_new_name(to)?;
        if mode == RenameMode::Exchange {
            self.check_new_name(from)?;
        }
        let moved = [Some(from), (mode == RenameMode::Exchange).then_some(to)];
        for (dir, name) in moved.into_iter().flatten().filter(|&(dir, _)| self.uses_leased_ttls(dir)) {
            let had =
                self.leases.sweeps.with_ttls(|ttls, now| ttls.unleased_target(now, &(dir, name.to_vec())));
            if had.is_some() && had != Some(self.fabric.lookup(dir, name)?.ino) {
                return Err(Error::new(Kind::Stale, "rename: another mount has just replaced it"));
            }
        }
        Ok(())
    }

    /// Records a rename, after which the kernel moves its cache entry from the old name to the new name. The
    /// caller must first remove both names from the mount's own name cache.
    pub(super) fn note_rename(&self, from: Name<'_>, to: Name<'_>, mode: RenameMode) {
        if self.is_client_mount {
            let [from, to] = [from, to].map(|(dir, name)| (dir, name.to_vec()));
            self.leases.sweeps.revoke(|ttls, now| {
                let there = ttls.note_rename(now, &from, to.clone());
                let back = (mode == RenameMode::Exchange).then(|| ttls.note_rename(now, &to, from));
                there.into_iter().chain(back.flatten())
            });
        }
    }

    /// Returns the names in `dir` that may be stale in the kernel's cache. The kernel must drop them before
    /// it resolves a path through this directory.
    ///
    /// The names are compared with the mount's own name cache. That cache is current, because the caller
    /// holds a lease.
    pub(crate) fn stale_names(&self, dir: &Attr) -> Result<Vec<UnleasedName>> {
        if dir.kind != FileKind::Dir || !self.uses_leased_ttls(dir.ino) {
            return Ok(Vec::new());
        }
        let (all, mut stale) =
            (self.leases.sweeps.with_ttls(|ttls, now| ttls.unleased(now, dir.ino)), Vec::new());
        let has_any = !all.is_empty();
        for loose in all {
            let is_current = match loose.ino {
                Some(ino) if self.is_name_cached((dir.ino, &loose.name), ino) => true,
                // Ask the leader whether the name is really stale, because removing a correct name does harm.
                Some(ino) if loose.invalidation == Invalidation::Remove => {
                    match self.fabric.lookup(dir.ino, &loose.name) {
                        Err(e) if matches!(e.kind(), Kind::NotFound | Kind::Stale) => false,
                        found => found?.ino == ino,
                    }
                }
                _ => false,
            };
            stale.extend((!is_current).then_some(loose));
        }
        if has_any && stale.is_empty() {
            self.leases.sweeps.note_valid_walk(dir.ino);
        }
        Ok(stale)
    }
}
