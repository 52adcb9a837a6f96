//! The metadata server's implementation of `trait Fabric`, the interface that mounts call.

use std::fs::File;
use std::time::Duration;

use kos_core::{SnapshotView, job, policy, quota, read};
use kos_store::fault;
use kos_types::crash_guard::{self, Suspect};
use kos_types::fabric;
use kos_types::limits::GROUP_MAX;
use kos_types::xattr::{ANY_STANDBY, COPIES, LAYOUT, STANDBY, STORED_AS, USAGE};
use kos_types::{
    Attr, Class, Dirent, Error, ExtentMap, Fabric, FileKind, Ino, Job, JobId, JobTask, Kind, Op, Origin, Pin,
    Policy, ROOT, Reply, Result, Seal, SessionId, Share, Sharing, Snapshot, SpaceUsage, StripeId,
};

use super::MetadataServer;
use crate::maintenance::recode;
use crate::metadata::db::MetadataStore;
use crate::storage::reservations::coded;

/// The filesystem's used space is computed by adding up the usage of its users. At most this many users are
/// included.
const USERS_MAX: usize = 100_000;

impl MetadataServer {
    /// Works out where to look up an inode. Returns a view of the metadata, and the inode number to use in
    /// that view.
    ///
    /// - For a live file, returns the current metadata and the unchanged inode number.
    /// - For a file in a snapshot, the inode number contains a tag that identifies the snapshot. Returns that
    ///   snapshot's metadata, and the number without the tag.
    fn resolve_view(&self, ino: Ino) -> Result<(SnapshotView<'_, MetadataStore>, Ino)> {
        Ok((SnapshotView::for_inode(&*self.state.db, ino)?, ino.in_view(0)))
    }
}

impl MetadataServer {
    /// Returns the metadata, for the decisions in `kos_core`.
    pub(crate) fn tables(&self) -> &impl kos_core::MetadataRead {
        &*self.state.db
    }

    /// Applies changes in order, with one write of the metadata log for every `GROUP_MAX` changes.
    pub(crate) fn propose_each(&self, mut ops: Vec<(Origin, Op)>) -> Vec<Result<Reply>> {
        let mut replies = Vec::with_capacity(ops.len());
        while !ops.is_empty() {
            let rest = ops.split_off(ops.len().min(GROUP_MAX));
            replies.extend(self.state.commit_all(ops));
            ops = rest;
        }
        replies
    }

    /// Decides how a client mount must reserve space for its writes to a file.
    pub(crate) fn space_rule(&self, ino: Ino) -> Result<kos_rpc::SpaceRule> {
        let state = &self.state;
        state.reservations.space_rule(&*state.db, &state.stripes.pool, &state.policies, ino)
    }

    /// Returns the cluster version. A standalone node reports the lowest one that it serves.
    pub(crate) fn cluster_version(&self) -> u32 {
        self.state
            .db
            .cluster_state()
            .map_or(kos_types::version::CLUSTER_VERSION_MIN, |cluster| cluster.version)
    }

    /// Reserves a fixed amount of disk space for one session, so that its small writes need no reservations
    /// of their own. If `is_granted` is false, releases that space instead.
    pub(crate) fn set_session_credit(&self, is_granted: bool) {
        self.state.reservations.set_session_credit(is_granted);
    }

    /// Returns a path of the file relative to the mount point, for use in messages. Returns `None` for an
    /// unlinked file.
    pub(crate) fn path_below_mount(&self, ino: Ino) -> Option<String> {
        read::path_below_mount(&*self.state.db, ino)
    }

    /// Names an inode in a text that every user can read.
    pub(crate) fn public_name(&self, ino: Ino) -> String {
        kos_core::visibility::public_name(&*self.state.db, ino)
    }
}

impl Fabric for MetadataServer {
    fn is_unchanged_since(&self, fenced: SessionId, ino: Ino) -> Result<bool> {
        kos_core::fences::is_unchanged_since(&*self.state.db, fenced, ino)
    }

    fn propose(&self, op: Op) -> Result<Reply> {
        self.state.commit(Origin::default(), op)
    }

    fn propose_all(&self, ops: Vec<Op>) -> Vec<Result<Reply>> {
        self.propose_each(ops.into_iter().map(|op| (Origin::default(), op)).collect())
    }

    fn sync(&self) -> Result<()> {
        self.state.sync()
    }

    fn sync_inode(&self, ino: Ino) -> Result<()> {
        let converted = recode::complete_policy_change(&self.state, ino);
        // A file of class `memory` only has to survive the loss of a machine, so it does not wait for a disk.
        let db = &*self.state.db;
        let is_file = read::inode(db, ino).is_ok_and(|inode| inode.attr.kind == FileKind::File);
        if !is_file || self.state.policies.of(db, ino)?.class == Class::Disk {
            self.state.sync()?;
        }
        converted
    }

    fn report(&self, kind: &'static str, text: &str) {
        self.state.events.add(kind, text);
    }

    fn usage(&self) -> Result<SpaceUsage> {
        let free = self.bytes_free()?;
        let inodes_used = read::state(&*self.state.db)?.inodes;
        // Compute the used space from the users' files rather than from the disks. Space that other software
        // occupies on the same disks thus counts as neither used nor free.
        let used: u64 = quota::users(&*self.state.db, USERS_MAX)?.iter().map(|(_, usage)| usage.bytes).sum();
        let used = used.saturating_sub(self.cached_bytes()?);
        Ok(SpaceUsage { bytes_total: free.saturating_add(used), bytes_free: free, inodes_used })
    }

    fn bytes_free(&self) -> Result<u64> {
        let (_, free) = self.state.stripes.space()?;
        let credit = self.state.stripes.user_bytes(self.state.reservations.session_credit());
        Ok(free
            .saturating_add(self.automatic_snapshot_bytes() + self.evictable_disk_bytes())
            .saturating_sub(credit))
    }
}

impl fabric::Files for MetadataServer {
    fn lookup(&self, parent: Ino, name: &[u8]) -> Result<Attr> {
        fault::overflow_stack_for(fault::CRASH_IN_LOOKUP, name);
        let (tables, _) = self.resolve_view(parent)?;
        let attr = job::snapshots::lookup(&tables, parent, name)?;
        Ok(Attr { ino: attr.ino.in_view(parent.view()), ..attr })
    }

    fn unnamed(&self) -> Result<Vec<Ino>> {
        read::orphans(&*self.state.db)
    }

    fn attr(&self, ino: Ino) -> Result<Attr> {
        let (tables, number) = self.resolve_view(ino)?;
        let attr = Attr { ino, ..read::inode(&tables, number)?.attr };
        Ok(match tables.taken() {
            // A snapshot's root directory reports the snapshot's time as its ctime and birth time.
            Some(taken) if number == ROOT => Attr { ctime: taken, btime: taken, ..attr },
            _ => attr,
        })
    }

    fn parent(&self, dir: Ino) -> Result<Ino> {
        let (tables, _) = self.resolve_view(dir)?;
        Ok(job::snapshots::parent(&tables, dir)?.in_view(dir.view()))
    }

    fn list(&self, dir: Ino, after: u64, max: usize) -> Result<Vec<Dirent>> {
        let (tables, _) = self.resolve_view(dir)?;
        let mut entries = job::snapshots::list(&tables, dir, after, max)?;
        for entry in &mut entries {
            entry.attr.ino = entry.attr.ino.in_view(dir.view());
        }
        Ok(entries)
    }

    fn readlink(&self, ino: Ino) -> Result<Vec<u8>> {
        let (tables, ino) = self.resolve_view(ino)?;
        read::readlink(&tables, ino)
    }

    fn xattr(&self, ino: Ino, name: &[u8]) -> Result<Vec<u8>> {
        if name == STORED_AS
            && ino.view() == 0
            && let Some(weak) = recode::weak_stripe_policy(&self.state, ino)?
        {
            return Ok(format!("{} {}", weak.class, weak.geometry).into_bytes());
        }
        if matches!(name, STANDBY | ANY_STANDBY) && ino.view() == 0 {
            let db = &*self.state.db;
            let is_set = match name {
                STANDBY => self.state.policies.effective(db, ino)?.is_standby,
                _ => !kos_core::MetadataRead::scan_prefix(db, kos_core::keys::STANDBY_DIRS, 1)?.is_empty(),
            };
            return is_set.then(|| b"1".to_vec()).ok_or_else(|| Error::new(Kind::NoAttr, "xattr"));
        }
        if let Some(value) = self.job_xattr(ino, name)? {
            return Ok(value.into_bytes());
        }
        if name == COPIES && ino.view() == 0 {
            return self.cache_xattr(ino);
        }
        let (tables, ino) = self.resolve_view(ino)?;
        if name == LAYOUT {
            return kos_core::fragmentation::describe(&tables, &*self.state.db, ino).map(String::into_bytes);
        }
        if name == USAGE {
            let none = || Error::new(Kind::NoAttr, "neither this directory nor a parent has a quota");
            let state = &self.state;
            let growth = |account| {
                state.reservations.growth(&*state.db, &state.stripes.pool, &state.policies, account)
            };
            let [bytes, inodes] = quota::tightest(&tables, ino, growth)?.ok_or_else(none)?;
            let of = |(used, max): (u64, u64)| match max {
                u64::MAX => format!("{used}/-"),
                max => format!("{used}/{max}"),
            };
            return Ok(format!("bytes={} inodes={}", of(bytes), of(inodes)).into_bytes());
        }
        read::xattr(&tables, ino, name)
    }

    fn xattrs(&self, ino: Ino) -> Result<Vec<Vec<u8>>> {
        let (tables, ino) = self.resolve_view(ino)?;
        read::xattrs(&tables, ino)
    }

    fn policy(&self, ino: Ino) -> Result<Policy> {
        if ino.view() == 0 {
            return self.state.policies.of(&*self.state.db, ino);
        }
        let (tables, ino) = self.resolve_view(ino)?;
        // A stream that is sent from the snapshot of a mirror's copy must carry the files' own policies.
        let mut settings = policy::effective_settings(&tables, ino)?;
        settings.is_standby = false;
        settings.policy(self.state.stripes.pool.geometry())
    }

    fn sharing(&self, ino: Ino) -> Result<Sharing> {
        if ino.view() == 0 {
            return self.state.policies.sharing(&*self.state.db, ino);
        }
        let (tables, ino) = self.resolve_view(ino)?;
        policy::sharing(&tables, ino)
    }

    fn extents(&self, ino: Ino, off: u64, len: u64) -> Result<ExtentMap> {
        self.state.db.extent_cache().extents(ino, off, len, |off, len| {
            let (tables, ino) = self.resolve_view(ino)?;
            read::extents(&tables, ino, off, len)
        })
    }

    fn snapshots(&self) -> Result<Vec<Snapshot>> {
        kos_core::snapshots(&*self.state.db)
    }
}

impl fabric::Stripes for MetadataServer {
    fn reserve(&self, ino: Ino, bytes: u64, grows: u64) -> Result<()> {
        let state = &self.state;
        state.stripes.await_share_usage(|| state.policies.of(&*state.db, ino))?;
        let reserve = || {
            state.reservations.reserve(&*state.db, &state.stripes.pool, &state.policies, ino, (bytes, grows))
        };
        let reserved = match reserve() {
            // Deleted files may still occupy space, so collect garbage and retry.
            Err(e) if e.kind() == Kind::NoSpace => {
                self.collect()?;
                let policy = state.policies.of(&*state.db, ino)?;
                if policy.pin == Pin::Ram {
                    let needed = coded(policy, bytes);
                    state.evict_from_memory(policy.share, needed)?;
                    let reserved_memory = state.stripes.pool.pinned_reservation();
                    state.evict_from_memory(Share::NONE, reserved_memory.saturating_add(needed))?;
                }
                reserve()
            }
            result => result,
        };
        match reserved.or_else(|e| self.reserve_by_evicting(e, (ino, bytes), reserve)) {
            // As a last resort, delete automatic snapshots to make room. Never do so for a file in a cache
            // directory, because cached data is worth less than a snapshot. The shortage may also be
            // temporary: evicted files can take a minute to free their space.
            Err(e) if e.kind() == Kind::NoSpace && !read::inode(&*state.db, ino)?.attr.is_evictable() => {
                self.reserve_by_deleting_snapshots((ino, bytes), reserve)
            }
            result => result,
        }
    }

    fn release(&self, ino: Ino, bytes: u64) {
        self.state.reservations.release(&self.state.stripes.pool, ino, bytes);
    }

    fn write_stripe(&self, policy: Policy, data: &[u8]) -> Result<StripeId> {
        self.state.write_stripe(policy, data)
    }

    fn drop_stripe(&self, stripe: StripeId) {
        self.state.stripes.abandon(stripe);
    }

    fn read_stripe(&self, stripe: StripeId, at: u64, out: &mut [u8]) -> Result<()> {
        self.state.stripes.read(stripe, at, out)
    }
}

impl fabric::Locks for MetadataServer {}

impl fabric::Jobs for MetadataServer {
    fn job(&self, id: JobId) -> Result<Job> {
        job::job(&*self.state.db, id)
    }

    fn job_spec(&self, id: JobId) -> Result<Vec<u8>> {
        job::text(&*self.state.db, id)
    }

    fn job_tasks(&self, id: JobId, from: u32, max: usize) -> Result<Vec<JobTask>> {
        job::tasks(&*self.state.db, id, from, max)
    }

    fn job_why(&self, id: JobId) -> Result<String> {
        let job = job::job(&*self.state.db, id)?;
        let _guard = crash_guard::enter(Suspect::job(job.id));
        let text = job::text(&*self.state.db, id)?;
        let why = job::why(&job).unwrap_or_else(|| self.state.schedule().why(&job, &text));
        let service = self.state.schedule().service_status(&job);
        let hardware = self.state.schedule().hardware_warnings(&job, &text);
        let note = self.state.schedule().notes.get(&id).filter(|_| job.tasks.running > 0).cloned();
        let note = job::download_progress(&*self.state.db, &job)?
            .or(note)
            .map(|line| format!("\n{line}"))
            .unwrap_or_default();
        Ok(why + &note + &service + &hardware + &job::spec_warnings(&*self.state.db, id, &text)?)
    }

    fn job_of(&self, dir: Ino) -> Result<Option<JobId>> {
        job::of_dir(&*self.state.db, dir)
    }

    fn jobs_changed(&self, seen: u64, wait: Duration) -> Result<u64> {
        Ok(self.state.jobs_changed.wait(seen, wait))
    }
}

impl fabric::SealedCacheAccess for MetadataServer {
    fn seal(&self, ino: Ino) -> Option<Seal> {
        let (tables, number) = self.resolve_view(ino).ok()?;
        // After an error, report the file as not sealed (not immutable). This is safe: the only effect is
        // that the mount does not keep the file's pages in the page cache.
        read::inode(&tables, number).and_then(|inode| read::seal(&tables, &inode.attr)).ok().flatten()
    }

    fn prefetch_sealed(&self, ino: Ino) {
        self.cache_locally(ino);
    }

    fn borrow_cached(&self, ino: Ino) -> Option<File> {
        self.open_cached(ino)
    }
}
