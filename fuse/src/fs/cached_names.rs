//! Names under leases: a change of a directory has an exclusive lease on its names. So a mount whose fabric is another process
//! may cache them, and the directory's attributes, until the lease is recalled.

use std::sync::Arc;

use kos_types::lease::{Mode, Want};
use kos_types::{Attr, Error, Fabric, FileKind, Ino, JOBS, Kind, ROOT, Result};

use super::Fs;
use crate::jobs;
use crate::leases::{OwnedName, whole};

/// What a lookup has found.
pub(crate) enum Found {
    Nothing,
    /// Current attributes.
    Attr(Attr),
    /// An inode whose attributes need this lease.
    Inode(Want),
}

impl<F: Fabric> Fs<F> {
    /// Run a thread's change of these directories. `names` are those in them that may be directories themselves, which the change
    /// moves or removes.
    pub(crate) fn under_names(
        self: &Arc<Self>,
        (dirs, thread): (Vec<Ino>, u32),
        names: Vec<OwnedName>,
        run: impl FnOnce(&Arc<Self>, Result<()>) + Send + 'static,
    ) where
        F: 'static,
    {
        if let Some(_alone) = self.alone() {
            return run(self, Ok(()));
        }
        self.changes_names(&dirs, thread);
        let wants = match self.wants_of_names(&dirs, &names) {
            Ok(wants) => wants,
            Err(e) => return run(self, Err(e)),
        };
        self.ask(wants.clone(), move |fs, leased| {
            // Another mount may have replaced a name meanwhile.
            let same = names.is_empty() || fs.wants_of_names(&dirs, &names).is_ok_and(|now| now == wants);
            if leased.is_ok() && !same {
                return fs.under_names((dirs, thread), names, run);
            }
            run(fs, leased);
            dirs.iter().for_each(|&dir| fs.leases.sweeps.soon(dir));
        });
    }

    fn wants_of_names(&self, dirs: &[Ino], names: &[OwnedName]) -> Result<Vec<Want>> {
        let mut wants: Vec<Want> = Vec::new();
        let mut add = |want: Want| {
            if !wants.contains(&want) {
                wants.push(want);
            }
        };
        dirs.iter().for_each(|&dir| add(Want::names(dir, Mode::Exclusive)));
        for (dir, name) in names {
            match self.lookup((*dir, name)) {
                Ok(attr) if attr.kind == FileKind::Dir => add(Want::names(attr.ino, Mode::Exclusive)),
                // It is flushed before it replaces another file, and its bytes may be in another mount's buffer.
                Ok(attr) if attr.kind == FileKind::File => add(whole(attr.ino, Mode::Shared)),
                Ok(_) => {}
                // The change itself reports it.
                Err(e) if matches!(e.kind(), Kind::NotFound | Kind::Stale | Kind::NotDir) => {}
                Err(e) => return Err(e),
            }
        }
        Ok(wants)
    }

    /// Whether names of a directory may be cached. The daemon changes jobs' directories itself, without a lease.
    fn may_keep(&self, dir: Ino) -> Result<bool> {
        if jobs::is_ours(dir) {
            return Ok(false);
        }
        let known = self.leases.names.has(dir);
        Ok(known || dir == ROOT || self.fabric.parent(dir)? != JOBS)
    }

    /// What a name stands for, under a shared lease on the names of its directory.
    pub(crate) fn find(&self, (dir, name): (Ino, &[u8])) -> Result<Found> {
        let kept = &self.leases.names;
        if let Some(target) = kept.target(dir, name) {
            return Ok(match target {
                None => Found::Nothing,
                Some((ino, FileKind::Dir)) => Found::Inode(Want::names(ino, Mode::Shared)),
                Some((ino, _)) => Found::Inode(whole(ino, Mode::Shared)),
            });
        }
        let changes = kept.changes();
        let found = match self.lookup((dir, name)) {
            Err(e) if e.kind() == Kind::NotFound => None,
            other => Some(other?),
        };
        let target = found.as_ref().map(|attr| (attr.ino, attr.kind));
        if self.may_keep(dir)? {
            kept.keep(changes, dir, |kept| usize::from(kept.names.insert(name.to_vec(), target).is_none()));
        }
        Ok(match found {
            None => Found::Nothing,
            Some(attr) if attr.kind == FileKind::File => Found::Inode(whole(attr.ino, Mode::Shared)),
            Some(attr) => Found::Attr(attr),
        })
    }

    /// The attributes of an inode that a lookup has found, under the lease that it named. One that was removed since
    /// is not found.
    pub(crate) fn found(&self, ino: Ino) -> Result<Attr> {
        let kept = &self.leases.names;
        if let Some(attr) = kept.attr(ino) {
            return Ok(attr);
        }
        let changes = kept.changes();
        let attr = self.attr(ino).map_err(|e| match e.kind() {
            Kind::Stale => Error::new(Kind::NotFound, "lookup"),
            _ => e,
        })?;
        if attr.kind == FileKind::Dir && self.may_keep(ino)? {
            kept.keep(changes, ino, |kept| {
                kept.attr = Some(attr.clone());
                0
            });
        }
        Ok(attr)
    }

    /// The attributes of an inode, from the cache if it is there, under a shared lease on its names.
    pub(crate) fn kept_or_asked(&self, ino: Ino) -> Result<Attr> {
        self.leases.names.attr(ino).map_or_else(|| self.attr(ino), Ok)
    }

    /// Whether the attributes of a directory are cached.
    pub(crate) fn keeps(&self, dir: Ino) -> bool {
        self.leases.names.attr(dir).is_some()
    }
}
