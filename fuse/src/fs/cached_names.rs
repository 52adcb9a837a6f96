//! Lets a client mount cache a directory's entries and attributes while it holds a shared lease on the
//! directory. Another mount needs an exclusive lease to change the directory, so the shared lease is recalled
//! before any change.

use std::sync::Arc;
use std::time::Instant;

use kos_types::lease::{Lane, LeaseSpec, Mode};
use kos_types::limits::LIST_ENTRIES_MAX;
use kos_types::{Attr, Error, Fabric, FileKind, Ino, JOBS, Kind, ROOT, Result};

use super::Fs;
use super::deferred::private_leases;
use crate::jobs;
use crate::leases::NameTarget;
use crate::leases::{DirVersion, OwnedName, whole_file};

/// The outcome of a lookup in a directory whose entries may be cached.
pub(crate) enum LookupOutcome {
    Missing,
    /// The name exists, and these are its inode's current attributes.
    Attr(Attr),
    /// The name exists, but reading its inode's attributes requires this lease.
    NeedsLease(LeaseSpec),
}

impl<F: Fabric> Fs<F> {
    /// Runs a namespace change, such as a rename, under exclusive leases on the directories in `dirs`. The
    /// `names` argument lists the entries that the change moves or removes. The inodes of those entries are
    /// leased too.
    pub(crate) fn with_name_leases(
        self: &Arc<Self>,
        (dirs, thread): (Vec<Ino>, u32),
        names: Vec<OwnedName>,
        run: impl FnOnce(&Arc<Self>, Result<()>) + Send + 'static,
    ) where
        F: 'static,
    {
        if let Some(_sole_mount) = self.sole_mount() {
            return run(self, Ok(()));
        }
        self.note_dir_changes(&dirs, thread);
        let wants = match self.leases_for_names(&dirs, &names) {
            Ok(wants) => wants,
            Err(e) => return run(self, Err(e)),
        };
        self.acquire(wants.clone(), move |fs, leased| {
            // Check that the same leases are still needed. While this request waited, another mount may have
            // made one of the names refer to a different inode.
            let same = names.is_empty() || fs.leases_for_names(&dirs, &names).is_ok_and(|now| now == wants);
            if leased.is_ok() && !same {
                return fs.with_name_leases((dirs, thread), names, run);
            }
            run(fs, leased.and_then(|()| fs.locks.check_process(thread)));
            dirs.iter().for_each(|&dir| fs.leases.sweeps.schedule(dir));
        });
    }

    /// Runs a create under the leases that keep other mounts from looking into the directory.
    pub(crate) fn with_private_leases(
        self: &Arc<Self>,
        (dir, thread): (Ino, u32),
        run: impl FnOnce(&Arc<Self>, Result<()>) + Send + 'static,
    ) where
        F: 'static,
    {
        self.note_dir_changes(&[dir], thread);
        self.acquire(private_leases(dir).to_vec(), move |fs, leased| {
            run(fs, leased.and_then(|()| fs.locks.check_process(thread)));
            fs.leases.sweeps.schedule(dir);
        });
    }

    fn leases_for_names(&self, dirs: &[Ino], names: &[OwnedName]) -> Result<Vec<LeaseSpec>> {
        let mut wants: Vec<LeaseSpec> = Vec::new();
        let mut add = |want: LeaseSpec| {
            if !wants.contains(&want) {
                wants.push(want);
            }
        };
        dirs.iter().for_each(|&dir| add(LeaseSpec::names(dir, Mode::Exclusive)));
        for (dir, name) in names {
            match self.name_target((*dir, name)) {
                Ok(Some((ino, FileKind::Dir))) => add(LeaseSpec::names(ino, Mode::Exclusive)),
                // Take a lease on the file, which makes other mounts flush their buffered writes to it. A
                // file must be flushed before it is renamed over another file.
                Ok(Some((ino, FileKind::File))) => add(whole_file(ino, Mode::Shared)),
                Ok(_) => {}
                // The directory is gone or is not a directory. Ignore that here, because the operation that
                // needs the leases will fail with the same error.
                Err(e) if matches!(e.kind(), Kind::Stale | Kind::NotDir) => {}
                Err(e) => return Err(e),
            }
        }
        Ok(wants)
    }

    /// Returns the inode that a name refers to, from the cache if possible. The result stays true only while
    /// the caller holds a lease on the directory.
    pub(super) fn name_target(&self, (dir, name): (Ino, &[u8])) -> Result<NameTarget> {
        self.leases.names.target(dir, name).map_or_else(
            || match self.lookup((dir, name)) {
                Err(e) if e.kind() == Kind::NotFound => Ok(None),
                found => found.map(|attr| Some((attr.ino, attr.kind))),
            },
            Ok,
        )
    }

    /// Starts caching a directory's entries. Returns `None` for the directories of jobs. Those cannot be
    /// cached, because the daemon changes them without taking a lease.
    fn begin_caching(&self, dir: Ino) -> Result<Option<DirVersion>> {
        let cache = &self.leases.names;
        let may = !jobs::is_shared_job_dir(dir)
            && (cache.has(dir) || dir == ROOT || self.fabric.parent(dir)? != JOBS);
        Ok(may.then(|| cache.begin(dir)))
    }

    /// Returns the lease that is needed to cache a directory's entries and attributes. Returns `None` while
    /// caching is paused for this directory. The mount pauses caching when the lease is recalled too often.
    pub(crate) fn lease_for_caching(&self, dir: Ino) -> Option<LeaseSpec> {
        (!self.leases.names.is_paused(Instant::now(), dir)).then(|| LeaseSpec::names(dir, Mode::Shared))
    }

    /// Looks up a name. `is_leased` says whether the caller holds a shared lease on the directory. Without
    /// that lease, the name cache is neither read nor filled.
    pub(crate) fn lookup_cached(&self, (dir, name): (Ino, &[u8]), is_leased: bool) -> Result<LookupOutcome> {
        let cache = &self.leases.names;
        let mut cached = cache.target(dir, name).filter(|_| is_leased);
        let version = if is_leased && cached.is_none() { self.begin_caching(dir)? } else { None };
        if let Some(version) = version {
            self.cache_listing(dir, version, false)?;
            cached = cache.target(dir, name);
        }
        match cached {
            Some(None) => return Ok(LookupOutcome::Missing),
            Some(Some((ino, FileKind::Dir))) => match self.lease_for_caching(ino) {
                Some(want) => return Ok(LookupOutcome::NeedsLease(want)),
                None => return self.attr_or_not_found(ino).map(LookupOutcome::Attr),
            },
            Some(Some((ino, _))) => return Ok(LookupOutcome::NeedsLease(whole_file(ino, Mode::Shared))),
            None => {}
        }
        if !is_leased && cache.note_uncached_lookup(dir) {
            cache.resume_if_unchanged(&self.attr(dir)?);
        }
        let found = match self.lookup((dir, name)) {
            Err(e) if e.kind() == Kind::NotFound => None,
            other => Some(other?),
        };
        let target = found.as_ref().map(|attr| (attr.ino, attr.kind));
        if let Some(version) = version.filter(|&version| cache.insert_name(version, name, target)) {
            // Try to cache more of the directory's listing. This can fail, because a guest may be allowed to
            // traverse a directory but not to list it. The error is ignored, and the mount then looks up each
            // name separately.
            drop(self.cache_listing(dir, version, true));
        }
        Ok(match found {
            None => LookupOutcome::Missing,
            Some(attr) if attr.kind == FileKind::File => {
                LookupOutcome::NeedsLease(whole_file(attr.ino, Mode::Shared))
            }
            Some(attr) => LookupOutcome::Attr(attr),
        })
    }

    /// Adds to the name cache those parts of a directory's listing that are available without a request. If
    /// `may_fetch` is true, first fetches one more part from the leader.
    fn cache_listing(&self, dir: Ino, version: DirVersion, mut may_fetch: bool) -> Result<()> {
        while let Some(after) = self.leases.names.listed_to(version)
            && (may_fetch || self.fabric.is_listing_cached(dir, after))
        {
            let entries = self.fabric.list(dir, after, LIST_ENTRIES_MAX)?;
            // A response with fewer entries than requested probably ends the listing. Allow another request
            // in that case, because only an empty response confirms the end.
            may_fetch &= entries.len() < LIST_ENTRIES_MAX;
            self.leases.names.insert_listing(version, entries);
        }
        Ok(())
    }

    /// Returns the attributes of an inode that `lookup_cached` has found. The caller must hold the lease that
    /// the lookup asked for in `LookupOutcome::NeedsLease`.
    pub(crate) fn leased_attr(&self, LeaseSpec { ino, lane, .. }: LeaseSpec) -> Result<Attr> {
        if lane != Lane::Names {
            return self.attr_or_not_found(ino);
        }
        if let Some(attr) = self.leases.names.attr(ino) {
            return Ok(attr);
        }
        let version = self.begin_caching(ino).map_err(not_found)?;
        let attr = self.attr_or_not_found(ino)?;
        version.into_iter().for_each(|version| self.leases.names.insert_attr(version, attr.clone()));
        Ok(attr)
    }

    fn attr_or_not_found(&self, ino: Ino) -> Result<Attr> {
        self.attr(ino).map_err(not_found)
    }

    /// Returns a directory's attributes, from the cache if possible. The caller must hold a shared lease on
    /// the directory's entries.
    pub(crate) fn cached_or_fetched_attr(&self, ino: Ino) -> Result<Attr> {
        self.leases.names.attr(ino).map_or_else(|| self.attr(ino), Ok)
    }

    /// Whether the attributes of a directory are cached.
    pub(crate) fn has_cached_attr(&self, dir: Ino) -> bool {
        self.leases.names.attr(dir).is_some()
    }
}

/// Converts the error `Stale` into `NotFound`. A lookup gets `Stale` if the inode is deleted just after its
/// name was resolved.
fn not_found(e: Error) -> Error {
    if e.kind() == Kind::Stale { Error::new(Kind::NotFound, "lookup") } else { e }
}
