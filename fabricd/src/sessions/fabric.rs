//! Implements `Fabric` for `Session`. `Fabric` is the interface through which a mount accesses the
//! filesystem.
//!
//! The session forwards calls to the metadata server. It also tracks the mount's open files, locks and space
//! reservations. If the mount is a guest (a restricted mount), the session checks its access rights.

use std::fs::File;
use std::sync::atomic::Ordering;
use std::time::Duration;

use kos_core::rights::RequiredAccess;
use kos_rpc::ClientSession as _;
use kos_types::fabric;
use kos_types::lease::{DROP_DELAY_MAX, SLOW_FILES_MAX};
use kos_types::upstream::{UpstreamRequest, UpstreamResponse};
use kos_types::xattr::COPIES;
use kos_types::{
    Access, Attr, Dirent, ExtentMap, Fabric, FileLock, IdempotencyKey, Ino, Job, JobId, JobTask, LockOutcome,
    NodeId, Op, Origin, Policy, Reply, Result, Seal, SessionId, Sharing, Snapshot, SpaceUsage, StripeId,
    Viewer, lock,
};
use kos_types::{Error, Kind};

use super::Session;

impl Fabric for Session {
    fn propose(&self, op: Op) -> Result<Reply> {
        self.propose_once(op, None)
    }

    fn propose_once(&self, op: Op, once: Option<IdempotencyKey>) -> Result<Reply> {
        let _recall_guards = self.recall_read_leases(std::slice::from_ref(&op), &|| true)?;
        self.propose_as(Origin { idempotency_key: once, ..self.origin }, op)
    }

    fn propose_all(&self, ops: Vec<Op>) -> Vec<Result<Reply>> {
        if self.is_client_mount() || ops.iter().any(|op| op.effects().seal.is_some()) {
            return ops.into_iter().map(|op| self.propose(op)).collect();
        }
        let _recall_guards = match self.recall_read_leases(&ops, &|| true) {
            Ok(changes) => changes,
            Err(e) => return vec![Err(e); ops.len()],
        };
        self.propose_batch(ops.into_iter().map(|op| (self.origin, op)).collect())
    }

    fn report(&self, kind: &'static str, text: &str) {
        self.sessions.node.report(kind, text);
    }

    fn report_loss(&self, ino: Ino, reason: &str) -> Option<String> {
        self.announce_loss(ino, reason)
    }

    fn report_slow_files(&self, files: &[(Ino, Duration)]) -> Result<()> {
        if files.len() > SLOW_FILES_MAX {
            return Err(Error::new(Kind::TooLarge, "too many cached files were reported"));
        }
        // A guest must not delay the writers of files that it cannot see.
        let visible = files.iter().filter(|(ino, _)| self.check_visible(*ino).is_ok());
        let delays = visible.map(|&(ino, delay)| (ino, delay.min(DROP_DELAY_MAX).as_micros() as u64));
        self.sessions.leases.set_slow_files(self.origin.session, delays.collect());
        Ok(())
    }

    fn is_unchanged_since(&self, fenced: SessionId, ino: Ino) -> Result<bool> {
        self.sessions.node.is_unchanged_since(fenced, ino)
    }

    fn sync(&self) -> Result<()> {
        self.wait_for_storage(|| self.sessions.node.sync())
    }

    fn sync_inode(&self, ino: Ino) -> Result<()> {
        if self.check_visible(ino).is_ok() {
            self.wait_for_storage(|| self.sessions.node.sync_inode(ino))
        } else {
            self.sync()
        }
    }

    fn flush_mounts(&self) -> Result<()> {
        self.refuse_guest()?;
        self.sessions.flush_all()
    }

    fn empty_dir(
        &self,
        dir: Ino,
        user: &Viewer,
        progress: fabric::TreeRemoval,
    ) -> Result<fabric::TreeRemoval> {
        self.refuse_guest()?;
        self.remove_contents(dir, user, progress)
    }

    fn upstream(&self, request: UpstreamRequest) -> Result<UpstreamResponse> {
        self.upstream_request(request)
    }

    fn usage(&self) -> Result<SpaceUsage> {
        self.sessions.node.usage()
    }

    fn bytes_free(&self) -> Result<u64> {
        self.sessions.node.bytes_free()
    }

    fn shared(&self) -> bool {
        self.sessions.shared.load(Ordering::SeqCst)
    }
}

impl fabric::Files for Session {
    fn lookup(&self, parent: Ino, name: &[u8]) -> Result<Attr> {
        self.filter_lookup(parent, self.sessions.node.lookup(parent, name)?)
    }

    fn unnamed(&self) -> Result<Vec<Ino>> {
        self.sessions.node.unnamed()
    }

    fn attr(&self, ino: Ino) -> Result<Attr> {
        self.check_visible(ino)?;
        self.sessions.node.attr(ino)
    }

    fn parent(&self, dir: Ino) -> Result<Ino> {
        self.check_visible(dir)?;
        self.sessions.node.parent(dir)
    }

    fn list(&self, dir: Ino, after: u64, max: usize) -> Result<Vec<Dirent>> {
        if self.may_list(dir)? {
            return self.sessions.node.list(dir, after, max);
        }
        let (mut after, mut seen) = (after, Vec::new());
        // Read more pages of the directory until there is an entry that this guest (restricted mount) may
        // see. The caller would mistake an empty result for the end of the directory.
        while seen.is_empty() {
            let entries = self.sessions.node.list(dir, after, max)?;
            let Some(last) = entries.last() else { break };
            after = last.cookie;
            seen.extend(entries.into_iter().filter(|entry| self.check_visible(entry.attr.ino).is_ok()));
        }
        Ok(seen)
    }

    fn readlink(&self, ino: Ino) -> Result<Vec<u8>> {
        self.check_visible(ino)?;
        self.sessions.node.readlink(ino)
    }

    fn xattr(&self, ino: Ino, name: &[u8]) -> Result<Vec<u8>> {
        self.check_xattr_read(ino, name)?;
        let value = self.sessions.node.xattr(ino, name)?;
        if name != COPIES {
            return Ok(value);
        }
        // This extended attribute lists the nodes that cache the file. Put the name of the caller's own node
        // in front, so that the caller can find its machine in the list.
        let own = self.node().map_or_else(|| "-".to_owned(), NodeId::name);
        Ok([format!("at={own} ").as_bytes(), &value].concat())
    }

    fn xattrs(&self, ino: Ino) -> Result<Vec<Vec<u8>>> {
        self.check_visible(ino)?;
        self.sessions.node.xattrs(ino)
    }

    fn policy(&self, ino: Ino) -> Result<Policy> {
        self.check_visible(ino)?;
        self.sessions.node.policy(ino)
    }

    fn sharing(&self, ino: Ino) -> Result<Sharing> {
        self.check_visible(ino)?;
        self.sessions.node.sharing(ino)
    }

    fn extents(&self, ino: Ino, off: u64, len: u64) -> Result<ExtentMap> {
        self.check_access(ino, RequiredAccess::Read)?;
        self.sessions.node.extents(ino, off, len).inspect(|map| self.allow_stripe_reads(map))
    }

    fn snapshots(&self) -> Result<Vec<Snapshot>> {
        if self.is_guest() { Ok(Vec::new()) } else { self.sessions.node.snapshots() }
    }

    fn open(&self, ino: Ino, access: Access) -> Result<Attr> {
        self.check_access(
            ino,
            if access == Access::Write { RequiredAccess::Write } else { RequiredAccess::Read },
        )?;
        if access == Access::Execute && self.check_access(ino, RequiredAccess::Write).is_err() {
            return Err(Error::new(Kind::Invalid, "a read-only guest cannot keep other mounts from writing"));
        }
        {
            let _alive = self.alive_guard()?;
            let mut table = lock(&self.sessions.table);
            *table.opens.entry(ino).or_default().entry(self.number).or_default().of(access) += 1;
        }
        // Check the file's attributes only after recording the file as open, so that the check is still valid
        // when the mount gets the reply. An open file cannot be freed. A file that is open for writing also
        // cannot be sealed (made immutable).
        let attr = self.sessions.node.attr(ino).and_then(|attr| attr.check_open(access));
        let attr = attr.and_then(|attr| self.sessions.check_cache_hit(attr, access));
        // Report a file that is being unsealed as not sealed, so that the mount does not cache it.
        let attr = attr
            .map(|attr| Attr { sealed: attr.sealed && !self.sessions.node.is_caching_blocked(ino), ..attr });
        attr.inspect_err(|_| self.sessions.close(self.number, ino, Some(access)))
    }

    fn open_writer(&self, ino: Ino) -> Result<Attr> {
        if self.shared() {
            self.check_access(ino, RequiredAccess::Write)?;
            self.check_not_running(ino)?;
        }
        self.open(ino, Access::Write)
    }

    fn record_cache_opens(&self, opens: &[(Ino, u32)]) {
        self.record_uses(opens);
        let files = opens.iter().take(kos_types::limits::CACHE_OPENS_MAX).map(|&(ino, _)| ino);
        let visible: Vec<_> = files.filter(|&ino| self.check_visible(ino).is_ok()).collect();
        self.sessions.node.record_accesses(visible.into_iter());
    }

    fn close(&self, ino: Ino, access: Access) {
        self.sessions.close(self.number, ino, Some(access));
    }
}

impl fabric::Stripes for Session {
    fn reserve(&self, ino: Ino, bytes: u64, grows: u64) -> Result<()> {
        self.check_access(ino, RequiredAccess::Write)?;
        let _alive = self.alive_guard()?;
        self.sessions.node.reserve(ino, bytes, grows)?;
        if self.is_client_mount() {
            *lock(&self.reserved).entry(ino).or_default() += bytes;
        }
        Ok(())
    }

    fn release(&self, ino: Ino, bytes: u64) {
        if !self.is_client_mount() {
            return self.sessions.node.release(ino, bytes);
        }
        // Release no more than this session has reserved. The mount may try to release more, because the
        // leader forgets all reservations in a restart or failover.
        let mut reserved = lock(&self.reserved);
        let Some(own) = reserved.get_mut(&ino) else { return };
        let bytes = bytes.min(*own);
        *own -= bytes;
        if *own == 0 {
            reserved.remove(&ino);
        }
        self.sessions.node.release(ino, bytes);
    }

    fn write_stripe(&self, policy: Policy, data: &[u8]) -> Result<StripeId> {
        self.write_stripe_checked(policy, || {
            self.store_stripe(|| self.sessions.node.write_stripe_for_mount(policy, data))
        })
    }

    fn drop_stripe(&self, stripe: StripeId) {
        if self.may_discard_stripe(stripe) {
            self.sessions.node.drop_stripe(stripe);
        }
    }

    fn read_stripe(&self, stripe: StripeId, at: u64, out: &mut [u8]) -> Result<()> {
        self.check_stripe_read(stripe)?;
        self.sessions.node.read_stripe(stripe, at, out)
    }
}

impl Session {
    fn take_lock(&self, ino: Ino, lock: &FileLock, wait: Option<u64>) -> Result<LockOutcome> {
        self.check_access(ino, RequiredAccess::Read)?;
        let _alive = self.alive_guard()?;
        self.sessions.locks.set(self.holder(), ino, lock, wait)
    }
}

impl fabric::Locks for Session {
    fn test_lock(&self, ino: Ino, lock: &FileLock) -> Result<Option<FileLock>> {
        self.check_access(ino, RequiredAccess::Read)?;
        self.sessions.locks.test(self.lock_holder, ino, lock)
    }

    fn set_lock(&self, ino: Ino, lock: &FileLock, wait: Option<u64>) -> Result<LockOutcome> {
        if lock.kind.is_some() && self.sessions.in_grace_period() {
            return Ok(LockOutcome::Waiting);
        }
        self.take_lock(ino, lock, wait)
    }

    fn restore_lock(&self, ino: Ino, lock: &FileLock) -> Result<LockOutcome> {
        self.take_lock(ino, lock, None)
    }

    fn locks_held(&self, ino: Ino, owner: u64, flock: bool) -> Vec<FileLock> {
        self.sessions.locks.held(self.lock_holder, ino, owner, flock)
    }

    fn cancel_lock(&self, request: u64) -> Result<()> {
        self.sessions.locks.cancel(self.lock_holder, request);
        Ok(())
    }

    fn locks_changed(&self, seen: u64, wait: Duration) -> Result<u64> {
        Ok(self.sessions.locks.wait_for_change(seen, wait))
    }
}

impl fabric::Jobs for Session {
    fn job(&self, id: JobId) -> Result<Job> {
        self.refuse_guest()?;
        self.sessions.node.job(id)
    }

    fn job_spec(&self, id: JobId) -> Result<Vec<u8>> {
        self.refuse_guest()?;
        self.sessions.node.job_spec(id)
    }

    fn job_tasks(&self, id: JobId, from: u32, max: usize) -> Result<Vec<JobTask>> {
        self.refuse_guest()?;
        self.sessions.node.job_tasks(id, from, max)
    }

    fn job_why(&self, id: JobId) -> Result<String> {
        self.refuse_guest()?;
        self.sessions.node.job_why(id)
    }

    fn job_of(&self, dir: Ino) -> Result<Option<JobId>> {
        if self.is_guest() { Ok(None) } else { self.sessions.node.job_of(dir) }
    }

    fn jobs_changed(&self, seen: u64, wait: Duration) -> Result<u64> {
        self.sessions.node.jobs_changed(seen, wait)
    }
}

impl fabric::SealedCacheAccess for Session {
    fn seal(&self, ino: Ino) -> Option<Seal> {
        self.sessions.node.seal(ino)
    }

    fn prefetch_sealed(&self, ino: Ino) {
        self.sessions.node.prefetch_sealed(ino);
    }

    fn borrow_cached(&self, ino: Ino) -> Option<File> {
        // A remote mount cannot borrow the cached copy, because a file descriptor cannot be passed to another
        // machine.
        if self.is_remote_mount {
            return None;
        }
        self.sessions.opened_sealed(ino, true);
        let mut table = lock(&self.sessions.table);
        table.opens.get(&ino)?.get(&self.number)?;
        let copy = self.sessions.node.borrow_cached(ino)?;
        table.loans.begin(self.number, ino).then_some(copy)
    }

    fn return_cached(&self, ino: Ino) {
        lock(&self.sessions.table).loans.end(self.number, ino);
    }
}
