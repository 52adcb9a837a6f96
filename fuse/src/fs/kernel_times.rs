//! Beside other mounts the kernel answers names and attributes by itself while the fabric keeps their inodes. With
//! `default_permissions` each walk through a directory needs that one's attributes, so these are the gate to its names.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use kos_types::{Attr, Error, Fabric, FileKind, Ino, Kind, RenameMode, Result};

use super::{Fs, Name, Place};
use crate::leases::{Loose, TIME, Times};

impl<F: Fabric> Fs<F> {
    /// Only a fabric in another process keeps anything.
    fn has_times(&self, ino: Ino) -> bool {
        self.is_remote && Place::of(ino).is_shared()
    }

    /// Whether listings are to have attributes. Where they can have no time, they would only end that of earlier answers.
    pub(crate) const fn lists_attributes(&self) -> bool {
        !self.is_remote
    }

    /// Note an answer with attributes, and give a time if the inode is kept and `gets` says so.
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
        // What this mount changes would be recalled at once.
        if !is_busy && !self.leases.is_writable(attr.ino) && !self.changes_unasked(attr) {
            self.fabric.while_kept(attr, &mut |left| {
                if sweeps.with(&mut gets) {
                    time = left.min(TIME);
                }
            });
        }
        time
    }

    /// For how long the kernel may keep attributes that a thread has asked for, under their lease. Those in other answers it
    /// may not keep: it could not be told of an inode that is still on its way. `is_sure`: it takes the size as it is.
    pub(crate) fn attr_time(&self, attr: &Attr, thread: u32, is_sure: bool) -> Option<Duration> {
        // Without a lease nobody says when others have buffered something.
        let may = !self.is_relaxed(attr.ino);
        let gets = |times: &mut Times, _| may && times.time_attr(attr);
        self.has_times(attr.ino).then(|| self.time((attr, is_sure), thread, gets))
    }

    /// The same of a name that a thread has looked up. Whoever changes it has its inode's keep recalled.
    pub(crate) fn name_time(
        &self,
        (dir, name): Name<'_>,
        attr: &Attr,
        thread: u32,
        is_sure: bool,
    ) -> Duration {
        if Place::of(dir) == Place::Control {
            // It is fixed.
            return TIME;
        }
        self.tells_name((dir, name), attr);
        // An answer with another size waits for the thread that tells it.
        let may = is_sure && self.expires_names.load(Ordering::Relaxed);
        self.time((attr, is_sure), thread, |times, now| {
            // The lease that it was found under may be gone.
            may && self.is_known((dir, name), attr.ino)
                && times.time_name(now, thread, (dir, name.to_vec()), attr.ino)
        })
    }

    fn is_known(&self, (dir, name): Name<'_>, ino: Ino) -> bool {
        matches!(self.leases.names.target(dir, name), Some(Some((known, _))) if known == ino)
    }

    /// An answer names an inode that the kernel may have by another name.
    pub(crate) fn tells_name(&self, name: Name<'_>, attr: &Attr) {
        if attr.kind == FileKind::Dir && self.has_times(name.0) {
            self.leases.sweeps.take_back(|times, now| times.tells(now, name, attr));
        }
    }

    /// A thread begins to change directories.
    pub(crate) fn changes_names(&self, dirs: &[Ino], thread: u32) {
        if self.is_remote {
            self.leases.sweeps.with(|times, now| {
                times.heard(now, thread);
                dirs.iter().for_each(|&dir| times.changes(now, dir));
            });
        }
    }

    /// Before a rename, under its leases: the kernel takes what it has by the old name to the new one, with its time.
    ///
    /// # Errors
    /// `Stale` where that was replaced since the kernel looked. It tries again, and the gate is shut by now.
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

    /// A rename is about to be answered, and neither name is known here any more.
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

    /// The names that must be out of the kernel before a walk goes through a directory. It is asked under a lease, so what this
    /// mount knows of names is right.
    pub(crate) fn wrong_names(&self, dir: &Attr) -> Result<Vec<Loose>> {
        if dir.kind != FileKind::Dir || !self.has_times(dir.ino) {
            return Ok(Vec::new());
        }
        let (all, mut wrong) = (self.leases.sweeps.with(|times, now| times.loose(now, dir.ino)), Vec::new());
        let has_any = !all.is_empty();
        for loose in all {
            let is_right = match loose.ino {
                Some(ino) if self.is_known((dir.ino, &loose.name), ino) => true,
                // It would be dropped as if it were removed, and what is mounted on it with it.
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
