//! Evicts entries of cache directories while keeping the mounts' caches coherent.

use std::collections::BTreeSet;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use kos_core::lease::LeaseLimits;
use kos_types::fabric::Files;
use kos_types::lease::{LeaseSpec, Mode};
use kos_types::limits::CACHE_OPENS_MAX;
use kos_types::{Access, Attr, Error, EvictedName, Fabric, FileKind, Ino, Kind, Op, Result, lock};

use super::invalidation::found;
use super::{Session, SessionTable, Sessions};
use crate::committer::now;
use crate::storage::cache_dirs::EvictionHooks;

/// How long one eviction waits for leases. The wait is short, so that an unresponsive mount delays neither
/// the other caches nor a shutdown for long. The recalls continue after a timeout.
const LEASE_WAIT: Duration = Duration::from_secs(1);

struct SessionEviction(Weak<Sessions>);

impl SessionEviction {
    /// Returns the sessions. Fails with `TimedOut` while it is unknown which files the mounts have open.
    fn sessions(&self) -> Result<Arc<Sessions>> {
        let sessions = self.0.upgrade().filter(|sessions| !sessions.in_grace_period());
        sessions.ok_or_else(|| Error::new(Kind::TimedOut, "evict: the mounts have not reconnected yet"))
    }
}

pub(super) fn has_writer(table: &SessionTable, ino: Ino) -> bool {
    table.opens.get(&ino).is_some_and(|opens| opens.values().any(|counts| counts.writes > 0))
}

impl EvictionHooks for SessionEviction {
    fn has_writer(&self, ino: Ino) -> bool {
        self.0.upgrade().is_none_or(|sessions| has_writer(&lock(&sessions.table), ino))
    }

    fn evict(&self, cache: Ino, mut names: &[EvictedName]) -> Result<()> {
        let sessions = self.sessions()?;
        while !names.is_empty() {
            let _only_change = lock(&sessions.node.cache_dirs().name_change);
            // Take as many names as one lease request can cover. A name needs up to two leases: one on its
            // parent, and one on the inode itself if that is a directory.
            let (mut dirs, mut batch) = (BTreeSet::new(), Vec::new());
            while dirs.len() + 2 <= LeaseLimits::DEFAULT.request_wants
                && let Some(name) = names.split_off_first()
            {
                let attr = found(sessions.node.attr(name.ino))?;
                dirs.extend(attr.filter(|attr| attr.kind == FileKind::Dir).map(|attr| attr.ino));
                dirs.insert(name.parent);
                batch.push(name.clone());
            }
            let wants = dirs.into_iter().map(|dir| LeaseSpec::names(dir, Mode::Exclusive)).collect();
            sessions.leases.with_own_leases(wants, LEASE_WAIT, || sessions.evict_leased(cache, batch))?;
        }
        Ok(())
    }

    fn change_dirs(&self, dirs: &[Ino], change: &dyn Fn() -> Result<()>) -> Result<()> {
        let sessions = self.sessions()?;
        let _only_change = lock(&sessions.node.cache_dirs().name_change);
        let wants = dirs.iter().map(|&dir| LeaseSpec::names(dir, Mode::Exclusive)).collect();
        sessions.leases.with_own_leases(wants, LEASE_WAIT, || {
            let _recall_guard = sessions.leases.begin_change(dirs.to_vec(), LEASE_WAIT, &|| true)?;
            change()
        })
    }

    fn recall(&self, files: Vec<Ino>) -> Result<()> {
        self.sessions()?.leases.begin_change(files, LEASE_WAIT, &|| true).map(drop)
    }
}

impl Sessions {
    /// Allows the node to evict files from cache directories.
    pub(super) fn enable_eviction(self: &Arc<Self>) {
        self.node.cache_dirs().hooks.get_or_init(|| Box::new(SessionEviction(Arc::downgrade(self))));
    }

    /// Removes names from a cache, and frees the inodes that are not open. The caller holds the leases on
    /// the directories.
    fn evict_leased(&self, cache: Ino, mut names: Vec<EvictedName>) -> Result<()> {
        let changed: BTreeSet<Ino> = names.iter().flat_map(|name| [name.parent, name.ino]).collect();
        let _recall_guard = self.leases.begin_change(changed.into_iter().collect(), LEASE_WAIT, &|| true)?;
        // Hold the lock until the inodes are freed, so that no mount can open one of them in between.
        let mut table = lock(&self.table);
        names.retain(|name| !has_writer(&table, name.ino));
        let inodes: BTreeSet<Ino> = names.iter().map(|name| name.ino).collect();
        self.node.propose(Op::Evict { cache, names })?;
        self.reap_unlinked(&mut table, inodes)
    }

    /// Frees each inode in `inodes` that has no directory entry left. An open inode is freed after its last
    /// close.
    pub(super) fn reap_unlinked(&self, table: &mut SessionTable, inodes: BTreeSet<Ino>) -> Result<()> {
        let mut reaps = Vec::new();
        for ino in inodes {
            let is_unlinked = found(self.node.attr(ino))?.is_some_and(|attr| attr.nlink == 0);
            if is_unlinked && !self.defer_reap(table, ino, Instant::now()) {
                reaps.push(Op::Reap { ino });
            }
        }
        self.node.propose_all(reaps).into_iter().try_for_each(|reply| reply.map(drop))
    }

    /// Whether a file is in a cache directory and its data is unavailable.
    pub(super) fn is_cache_miss(&self, attr: &Attr) -> Result<bool> {
        // Skip the check during the grace period after a restart or failover. Mounts then register the files
        // that they already have open, which must not fail.
        Ok(attr.is_evictable()
            && !attr.is_upstream()
            && attr.nlink > 0
            && !self.in_grace_period()
            && !self.node.is_available(attr.ino)?)
    }

    /// Refuses to open a file in a cache directory for reading while its data is unavailable. Programs then see a
    /// cache miss instead of a read that blocks or fails.
    pub(super) fn check_cache_hit(&self, attr: Attr, access: Access) -> Result<Attr> {
        if access == Access::Read && self.is_cache_miss(&attr)? {
            return Err(Error::new(Kind::NotFound, "open: the data of this cached file is unavailable"));
        }
        Ok(attr)
    }
}

impl Session {
    pub(super) fn record_uses(&self, opens: &[(Ino, u32)]) {
        let now = now();
        for &(ino, count) in
            opens.iter().take(CACHE_OPENS_MAX).filter(|(ino, _)| self.check_visible(*ino).is_ok())
        {
            self.sessions.node.cache_dirs().record_use(ino, now, count);
        }
    }
}
