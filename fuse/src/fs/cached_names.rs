//! Caches directory entries under leases. Changing a directory requires an exclusive lease on its names, so a
//! client mount may cache the entries and the directory's attributes until its shared lease is recalled.

use std::sync::Arc;
use std::time::Instant;

use kos_types::lease::{Lane, Mode, Want};
use kos_types::{Attr, Error, Fabric, FileKind, Ino, JOBS, Kind, ROOT, Result};

use super::Fs;
use crate::jobs;
use crate::leases::{OwnedName, Version, whole};

/// A directory with fewer entries than this is cached completely after repeated lookups of missing names.
/// Listing it costs only as much as a few lookups.
const WHOLE_MAX: usize = 256;

/// The outcome of a lookup in a directory whose entries may be cached.
pub(crate) enum Found {
    Nothing,
    /// The name exists, and these are its inode's current attributes.
    Attr(Attr),
    /// The name exists, but reading its inode's attributes requires this lease.
    Inode(Want),
}

impl<F: Fabric> Fs<F> {
    /// Runs a namespace change under exclusive leases on `dirs`. `names` are entries that the change moves or
    /// removes, whose inodes need leases too.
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
            run(fs, leased.and_then(|()| fs.locks.check_process(thread)));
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
                // A file is flushed before it replaces another one. The lease makes other mounts flush their
                // writes to it too.
                Ok(attr) if attr.kind == FileKind::File => add(whole(attr.ino, Mode::Shared)),
                Ok(_) => {}
                // The operation itself will report this error.
                Err(e) if matches!(e.kind(), Kind::NotFound | Kind::Stale | Kind::NotDir) => {}
                Err(e) => return Err(e),
            }
        }
        Ok(wants)
    }

    /// Starts caching a directory, or returns `None` for job directories, which the daemon changes without
    /// taking a lease.
    fn begin_keeping(&self, dir: Ino) -> Result<Option<Version>> {
        let kept = &self.leases.names;
        let may = !jobs::is_ours(dir) && (kept.has(dir) || dir == ROOT || self.fabric.parent(dir)? != JOBS);
        Ok(may.then(|| kept.begin(dir)))
    }

    /// Returns the lease needed to cache a directory's entries and attributes, or `None` while caching is
    /// paused because of frequent recalls.
    pub(crate) fn to_keep(&self, dir: Ino) -> Option<Want> {
        (!self.leases.names.bounces(Instant::now(), dir)).then(|| Want::names(dir, Mode::Shared))
    }

    /// Looks up a name. The name cache is used and filled only if `is_leased`, meaning that the caller holds
    /// a shared lease on the directory.
    pub(crate) fn find(&self, (dir, name): (Ino, &[u8]), is_leased: bool) -> Result<Found> {
        let kept = &self.leases.names;
        match kept.target(dir, name).filter(|_| is_leased) {
            Some(None) => return Ok(Found::Nothing),
            Some(Some((ino, FileKind::Dir))) => match self.to_keep(ino) {
                Some(want) => return Ok(Found::Inode(want)),
                None => return self.still_there(ino).map(Found::Attr),
            },
            Some(Some((ino, _))) => return Ok(Found::Inode(whole(ino, Mode::Shared))),
            None => {}
        }
        if !is_leased && kept.asked(dir) {
            kept.seen(&self.attr(dir)?);
        }
        let version = if is_leased { self.begin_keeping(dir)? } else { None };
        let found = match self.lookup((dir, name)) {
            Err(e) if e.kind() == Kind::NotFound => None,
            other => Some(other?),
        };
        let target = found.as_ref().map(|attr| (attr.ino, attr.kind));
        if let Some(version) = version.filter(|&version| kept.keep_name(version, name, target)) {
            // Ignore errors: a guest may be allowed to traverse a directory but not to list it, and then
            // looks up each name separately.
            drop(self.keep_whole(dir, version));
        }
        Ok(match found {
            None => Found::Nothing,
            Some(attr) if attr.kind == FileKind::File => Found::Inode(whole(attr.ino, Mode::Shared)),
            Some(attr) => Found::Attr(attr),
        })
    }

    fn keep_whole(&self, dir: Ino, version: Version) -> Result<()> {
        let entries = self.fabric.list(dir, 0, WHOLE_MAX)?;
        let is_last = |cookie| self.fabric.list(dir, cookie, 1).map(|more| more.is_empty());
        if entries.len() < WHOLE_MAX && entries.last().map_or(Ok(true), |last| is_last(last.cookie))? {
            self.leases.names.keep_all(version, entries);
        }
        Ok(())
    }

    /// Returns the attributes of an inode found by `find`. The caller must hold the lease that `find`
    /// returned.
    pub(crate) fn found(&self, Want { ino, lane, .. }: Want) -> Result<Attr> {
        if lane != Lane::Names {
            return self.still_there(ino);
        }
        if let Some(attr) = self.leases.names.attr(ino) {
            return Ok(attr);
        }
        let version = self.begin_keeping(ino).map_err(not_found)?;
        let attr = self.still_there(ino)?;
        version.into_iter().for_each(|version| self.leases.names.keep_attr(version, attr.clone()));
        Ok(attr)
    }

    fn still_there(&self, ino: Ino) -> Result<Attr> {
        self.attr(ino).map_err(not_found)
    }

    /// Returns a directory's attributes, from the cache if possible. The caller must hold a shared lease on
    /// its names.
    pub(crate) fn kept_or_asked(&self, ino: Ino) -> Result<Attr> {
        self.leases.names.attr(ino).map_or_else(|| self.attr(ino), Ok)
    }

    /// Whether the attributes of a directory are cached.
    pub(crate) fn keeps(&self, dir: Ino) -> bool {
        self.leases.names.attr(dir).is_some()
    }
}

/// Maps `Stale` to `NotFound`, for an inode that was deleted after the lookup resolved its name.
fn not_found(e: Error) -> Error {
    if e.kind() == Kind::Stale { Error::new(Kind::NotFound, "lookup") } else { e }
}
