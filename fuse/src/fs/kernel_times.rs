//! Chooses the TTLs for which the kernel may cache names and attributes while other mounts exist.
//!
//! A reply gets a TTL only while the mount holds the inode's read lease. With `default_permissions`, every
//! path walk needs the attributes of each directory on the path. By delaying those attributes, the mount can
//! stop walks from using stale names.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use kos_types::{Attr, Error, Fabric, FileKind, Ino, Kind, RenameMode, Result};

use super::{Fs, Name, Place};
use crate::leases::{Loose, TIME, Times};

impl<F: Fabric> Fs<F> {
    /// Whether TTLs of this inode depend on read leases, which only client mounts take.
    fn has_times(&self, ino: Ino) -> bool {
        self.is_remote && Place::of(ino).is_shared()
    }

    /// Whether to enable READDIRPLUS. A client mount could not give those attributes a TTL, so they would
    /// only replace validly cached ones.
    pub(crate) const fn lists_attributes(&self) -> bool {
        !self.is_remote
    }

    /// Records a reply that carries attributes, and returns its TTL. The TTL is zero unless the inode's read
    /// lease is held and `gets` returns true.
    fn time(
        &self,
        (attr, counts): (&Attr, bool),
        thread: u32,
        mut gets: impl FnMut(&mut Times, Instant) -> bool,
    ) -> Duration {
        let sweeps = &self.leases.sweeps;
        let is_busy = sweeps.with(|times, now| {
            times.answers(now, thread, attr, counts);
            times.is_busy(now, attr.ino)
        });
        let mut time = Duration::ZERO;
        // Give no TTL to inodes that this mount is changing, because their read leases would be recalled
        // immediately.
        if !is_busy && !self.leases.is_writable(attr.ino) && !self.changes_unasked(attr) {
            self.fabric.while_kept(attr, &mut |left| {
                if sweeps.with(&mut gets) {
                    time = left.min(TIME);
                }
            });
        }
        time
    }

    /// Returns the TTL for a GETATTR reply, or `None` if read leases do not apply to the inode. `is_sure`
    /// says that the kernel will accept the size without a forced update.
    ///
    /// Attributes in other replies get no TTL, because the kernel ignores invalidations of an inode that it
    /// has not set up yet.
    pub(crate) fn attr_time(&self, attr: &Attr, thread: u32, is_sure: bool) -> Option<Duration> {
        // Files with relaxed consistency have no data lease, so this mount would not learn of other mounts'
        // buffered writes.
        let may = !self.is_relaxed(attr.ino);
        let gets = |times: &mut Times, _| may && times.time_attr(attr);
        self.has_times(attr.ino).then(|| self.time((attr, is_sure), thread, gets))
    }

    /// Returns the TTL of the name in a LOOKUP reply. The inode's read lease protects the name, because
    /// changing the name recalls that lease.
    pub(crate) fn name_time(
        &self,
        (dir, name): Name<'_>,
        attr: &Attr,
        thread: u32,
        is_sure: bool,
    ) -> Duration {
        if Place::of(dir) == Place::Control {
            // Names in the control tree never change.
            return TIME;
        }
        self.tells_name((dir, name), attr);
        // Give no TTL if the size must be forced first, because the reply then waits for the notification
        // thread.
        let may = is_sure && self.expires_names.load(Ordering::Relaxed);
        self.time((attr, is_sure), thread, |times, now| {
            // Check the name cache again, because the directory's lease may have been recalled since the
            // lookup.
            may && self.is_known((dir, name), attr.ino)
                && times.time_name(now, thread, (dir, name.to_vec()), attr.ino)
        })
    }

    fn is_known(&self, (dir, name): Name<'_>, ino: Ino) -> bool {
        matches!(self.leases.names.target(dir, name), Some(Some((known, _))) if known == ino)
    }

    /// Records that a reply returns a directory under `name`. If the kernel has cached the directory under
    /// another name, it moves that entry and its TTL.
    pub(crate) fn tells_name(&self, name: Name<'_>, attr: &Attr) {
        if attr.kind == FileKind::Dir && self.has_times(name.0) {
            self.leases.sweeps.take_back(|times, now| times.tells(now, name, attr));
        }
    }

    /// Records that `thread` is about to modify `dirs`, which suspends kernel caching in those directories.
    pub(crate) fn changes_names(&self, dirs: &[Ino], thread: u32) {
        if self.is_remote {
            self.leases.sweeps.with(|times, now| {
                times.heard(now, thread);
                dirs.iter().for_each(|&dir| times.changes(now, dir));
            });
        }
    }

    /// Checks under a rename's leases that the kernel's cached source entry is current, because the kernel
    /// moves that entry and its TTL to the new name.
    ///
    /// # Errors
    /// `Stale` if another mount has replaced the source. The kernel then retries, and the new path walk waits
    /// until the stale entry is gone.
    pub(super) fn check_moved(&self, from: Name<'_>, to: Name<'_>, mode: RenameMode) -> Result<()> {
        let moved = [Some(from), (mode == RenameMode::Exchange).then_some(to)];
        for (dir, name) in moved.into_iter().flatten().filter(|&(dir, _)| self.has_times(dir)) {
            let had = self.leases.sweeps.with(|times, now| times.loose_target(now, &(dir, name.to_vec())));
            if had.is_some() && had != Some(self.fabric.lookup(dir, name)?.ino) {
                return Err(Error::new(Kind::Stale, "rename: another mount has just replaced it"));
            }
        }
        Ok(())
    }

    /// Records that the kernel is about to move its cached entries for a rename. Both names must already be
    /// removed from the mount's name cache.
    pub(super) fn renames(&self, from: Name<'_>, to: Name<'_>, mode: RenameMode) {
        if self.is_remote {
            let [from, to] = [from, to].map(|(dir, name)| (dir, name.to_vec()));
            self.leases.sweeps.take_back(|times, now| {
                let there = times.moves(now, &from, to.clone());
                let back = (mode == RenameMode::Exchange).then(|| times.moves(now, &to, from));
                there.into_iter().chain(back.flatten())
            });
        }
    }

    /// Returns the possibly stale names that the kernel must drop before a path walk may pass through `dir`.
    /// The caller holds a lease, so the mount's own name cache is current.
    pub(crate) fn wrong_names(&self, dir: &Attr) -> Result<Vec<Loose>> {
        if dir.kind != FileKind::Dir || !self.has_times(dir.ino) {
            return Ok(Vec::new());
        }
        let (all, mut wrong) = (self.leases.sweeps.with(|times, now| times.loose(now, dir.ino)), Vec::new());
        let has_any = !all.is_empty();
        for loose in all {
            let is_right = match loose.ino {
                Some(ino) if self.is_known((dir.ino, &loose.name), ino) => true,
                // Ask the leader first. A name with a reply in flight must be invalidated as if deleted,
                // which would also unmount anything mounted on it.
                Some(ino) if loose.is_under_way => match self.fabric.lookup(dir.ino, &loose.name) {
                    Err(e) if matches!(e.kind(), Kind::NotFound | Kind::Stale) => false,
                    found => found?.ino == ino,
                },
                _ => false,
            };
            wrong.extend((!is_right).then_some(loose));
        }
        if has_any && wrong.is_empty() {
            self.leases.sweeps.were_right(dir.ino);
        }
        Ok(wrong)
    }
}
