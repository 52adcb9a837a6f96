//! Implements `ClientSession`, which the RPC server calls to handle a mount's requests. The requests are
//! metadata changes (each with a sequence number), lease messages, and direct stripe access.

use std::sync::atomic::Ordering;
use std::time::Instant;

use kos_core::lease::Locality;
use kos_lease::ChangeGuard;
use kos_rpc::{ClientSession, LeaseOutbox, RepeatedCreate, SealedPage, SessionClaim, StripeLocations};
use kos_rpc::{LeaseGrants, LeasePurpose};
use kos_types::Fabric as _;
use kos_types::fabric::SealedCacheAccess as _;
use kos_types::lease::{Epoch, LeaseOffer, ToLeader};
use kos_types::limits::GROUP_MAX;
use kos_types::{
    Attr, Error, FileLock, Ino, Kind, Op, Origin, Policy, Reply, Result, Seal, SessionId, StripeId, lock,
    xattr,
};

use super::Session;

/// The minimum interval, in microseconds, at which a session tells the lease server that its mount is alive.
/// Doing so on every request would cause contention on the lease server's mutex, and would delay lease
/// renewals.
const ACTIVITY_INTERVAL: u64 = 100_000;

/// Whether an operation needs none of the extra steps in `Session::propose_as`.
const fn is_batchable(op: &Op) -> bool {
    matches!(
        op,
        Op::Commit { .. }
            | Op::SetAttr { set: kos_types::SetAttr { size: None, .. }, .. }
            | Op::Reap { .. }
            | Op::CreateDeferred(_)
    )
}

impl ClientSession for Session {
    type Prepared = Vec<ChangeGuard>;

    fn claim(&self) -> SessionClaim {
        SessionClaim { session: self.origin.session, epoch: self.origin.epoch }
    }

    fn leave(&self) {
        if !self.leaving.swap(true, Ordering::Relaxed) {
            self.sessions.leaving.fetch_add(1, Ordering::SeqCst);
        }
        // Remove the session from the map of remote sessions. That map keeps a session alive even while it
        // has no connection. The session will now end when its last connection closes, like the session of a
        // local mount.
        let own = lock(&self.sessions.remote).remove(&self.origin.session);
        drop(own);
    }

    fn term(&self) -> u64 {
        self.sessions.node.term()
    }

    fn was_resumed(&self) -> bool {
        self.was_resumed
    }

    fn lease_connected(&self, outbox: LeaseOutbox) {
        let is_colocated = self.sessions.node.node_id().is_some_and(|own| self.node() == Some(own));
        let locality = match (is_colocated, self.is_remote_mount) {
            (true, _) => Locality::Colocated,
            (false, true) => Locality::Remote,
            (false, false) => Locality::Standalone,
        };
        self.sessions.leases.connected(self.origin.session, outbox, locality);
    }

    fn record_activity(&self) {
        self.count_request();
        let interval = self.sessions.locks.micros(Instant::now()) / ACTIVITY_INTERVAL;
        if self.last_active_interval.swap(interval, Ordering::Relaxed) != interval {
            self.sessions.leases.postpone_expiry(self.origin.session, Epoch(self.origin.epoch));
        }
    }

    fn record_progress(&self) {
        self.store_stripe(|| ());
    }

    fn set_client_version(&self, version: u32) {
        let mut table = lock(&self.sessions.table);
        if !table.client_mounts.contains_key(&self.number) {
            return;
        }
        table.versions.insert(self.number, version);
        drop(table);
        self.sessions.leases.set_flush_support(self.origin.session);
    }

    fn reclaim_locks_of(&self, fenced: SessionId, locks: &[(Ino, FileLock)]) -> Result<bool> {
        self.take_locks_of(fenced, locks)
    }

    fn outcome_of_fenced(&self, fenced: SessionClaim, seq: u64) -> Result<Option<Reply>> {
        self.refuse_guest()?;
        self.sessions.node.outcome_of_fenced((fenced.session, fenced.epoch), seq)
    }

    fn begin_restart(&self, crashed: SessionId) -> Result<()> {
        self.reserve_for_restart(crashed)
    }

    fn end_restart(&self, crashed: SessionId) -> Result<()> {
        self.complete_restart(crashed)
    }

    fn cluster_version(&self) -> u32 {
        self.sessions.node.cluster_version()
    }

    fn is_guest(&self) -> bool {
        self.guest_scope.is_some()
    }

    fn lease_message(&self, epoch: Epoch, message: ToLeader) {
        if matches!(message, ToLeader::Acquire { .. }) {
            self.count_request();
        }
        if !self.is_lease_message_allowed(&message) {
            return kos_types::log!("fabricd: a guest requested leases outside its directory: {message:?}");
        }
        self.sessions.leases.receive(self.origin.session, epoch, message);
    }

    fn assign_stripe(&self, policy: Policy) -> Result<StripeLocations> {
        self.refuse_guest()?;
        self.sessions.node.assign_stripe(policy)
    }

    fn confirm_stripe(&self, stripe: StripeId, len: u64) -> Result<()> {
        self.refuse_guest()?;
        self.store_stripe(|| self.sessions.node.confirm_stripe(stripe, len))
    }

    fn find_stripe(&self, stripe: StripeId) -> Result<StripeLocations> {
        self.refuse_guest()?;
        self.sessions.node.find_stripe(stripe)
    }

    fn local_cache_seal(&self, ino: Ino) -> Option<Seal> {
        if !self.is_remote_mount || self.is_guest() || !self.has_open(ino) {
            return None;
        }
        self.sessions.opened_sealed(ino, false);
        self.sessions.node.seal(ino)
    }

    fn prepare(&self, ops: &[Op], keep_waiting: &dyn Fn() -> bool) -> Result<Vec<ChangeGuard>> {
        if self.is_guest() {
            // Check access rights before recalling leases. Otherwise a guest (a restricted mount) could
            // trigger recalls by sending an operation that it may not perform.
            ops.iter().try_for_each(|op| self.authorize(op.clone()).map(drop))?;
        }
        self.recall_read_leases(ops, keep_waiting)
    }

    fn surrender_read_leases(&self, sent_at: u64, inodes: &[Ino]) {
        self.sessions.leases.surrender_read_leases(self.origin.session, sent_at, inodes);
    }

    fn grant_leases(&self, wanted: &[(Ino, LeasePurpose)]) -> LeaseGrants {
        self.grant(wanted)
    }

    fn propose_all_numbered(&self, answered: u64, ops: Vec<(u64, Op)>) -> Result<Vec<Result<Reply>>> {
        let sealed = |(_, op): &(u64, Op)| op.effects().seal.and_then(|(ino, seals)| seals.then_some(ino));
        let sealed: Option<Vec<Ino>> = ops.iter().map(sealed).collect();
        if ops.len() > GROUP_MAX || sealed.is_none() && !ops.iter().all(|(_, op)| is_batchable(op)) {
            return Err(Error::new(Kind::Invalid, "these changes cannot be applied as one batch"));
        }
        let number = |(seq, op)| Ok((Origin { seq, answered, ..self.origin }, self.authorize(op)?));
        let ops: Vec<_> = ops.into_iter().map(number).collect::<Result<_>>()?;
        match sealed {
            Some(files) => self.sessions.seal_all(&files, || self.sessions.node.propose_each(ops)),
            None => Ok(self.wait_for_storage(|| self.propose_batch(ops))),
        }
    }

    fn reserve_inodes(&self) -> Result<(Ino, Option<LeaseOffer>)> {
        self.wait_for_storage(|| self.reserve_and_lease_inodes())
    }

    fn repeat_create(&self, repeated: RepeatedCreate) -> Result<Attr> {
        self.repeat_deferred(repeated)
    }

    fn list_sealed(&self, dir: Ino, after: u64, with_data: bool) -> Result<SealedPage> {
        self.refuse_guest()?;
        self.sessions.sealed_page(dir, after, with_data)
    }

    fn propose_numbered(&self, seq: u64, answered: u64, op: Op) -> Result<Reply> {
        self.wait_for_storage(|| {
            self.propose_as(Origin { seq, answered, ..self.origin }, self.authorize(op)?)
        })
    }
}

impl Session {
    /// Runs a request that can be slow because of the cluster's disks. The mount's recalls may be waiting for it.
    pub(super) fn wait_for_storage<T>(&self, request: impl FnOnce() -> T) -> T {
        self.sessions.leases.wait_for_storage(self.origin.session, false, request)
    }

    /// Like [`Self::wait_for_storage`], for a request that also shows the progress of a flush.
    pub(super) fn store_stripe<T>(&self, request: impl FnOnce() -> T) -> T {
        self.sessions.leases.wait_for_storage(self.origin.session, true, request)
    }

    fn count_request(&self) {
        self.sessions.node.counters().mount_requests.fetch_add(1, Ordering::Relaxed);
    }

    /// Applies several changes together. If an `Op::Reap` would free an inode that is still open, it is
    /// deferred until the inode's last close.
    pub(super) fn propose_batch(&self, ops: Vec<(Origin, Op)>) -> Vec<Result<Reply>> {
        let is_reap = |(_, op): &(Origin, Op)| matches!(op, Op::Reap { .. });
        if !ops.iter().any(is_reap) {
            return self.sessions.node.propose_each(ops);
        }
        // Hold the lock until the inodes are freed, so that a concurrent open cannot succeed on an inode that
        // is about to be freed.
        let mut table = lock(&self.sessions.table);
        let (mut now, mut later) = (Vec::with_capacity(ops.len()), Vec::new());
        for (at, (origin, op)) in ops.into_iter().enumerate() {
            let Op::Reap { ino } = op else {
                now.push((origin, op));
                continue;
            };
            self.untrack_unnamed(ino);
            if self.sessions.defer_reap(&mut table, ino, Instant::now()) {
                later.push(at);
            } else {
                now.push((Origin::default(), op));
            }
        }
        let mut replies = self.sessions.node.propose_each(now);
        drop(table);
        later.into_iter().for_each(|at| replies.insert(at, Ok(Reply::Done)));
        replies
    }

    pub(super) fn propose_as(&self, origin: Origin, op: Op) -> Result<Reply> {
        if let Op::Reap { ino } = op {
            self.untrack_unnamed(ino);
            return self.sessions.reap(ino, Instant::now());
        }
        self.sessions.node.check_detachable(&op)?;
        let touches = op.effects();
        if self.is_client_mount() && touches.is_internal {
            return Err(Error::new(Kind::NotPermitted, "only the node itself may make this change"));
        }
        if matches!(op, Op::TakeSnapshot { .. }) {
            // Flush all mounts first, because the snapshot must include the writes that are still in their
            // buffers.
            self.sessions.flush_all()?;
            self.sessions.node.destage();
        }
        if let Op::SetAttr { ino, set } = &op
            && set.size.is_some()
            && self.shared()
        {
            self.check_not_running(*ino)?;
        }
        let changes_links = matches!(
            op,
            Op::CreateUnnamed { .. }
                | Op::Link { .. }
                | Op::Unlink { .. }
                | Op::Rmdir { .. }
                | Op::Rename { .. }
        );
        let cache_policy_changed = match &op {
            Op::SetXattr { ino, name, .. } if name == xattr::NEAR => Some(*ino),
            _ => None,
        };
        let propose = || self.sessions.node.propose_as(origin, op);
        let reply = match touches.seal {
            Some((ino, seals)) => self.sessions.seal(ino, seals, propose),
            None if changes_links => propose().inspect(|reply| self.track_unnamed(reply)),
            None => propose(),
        }?;
        cache_policy_changed.into_iter().for_each(|ino| self.sessions.node.on_cache_attr_changed(ino));
        Ok(reply)
    }
}
