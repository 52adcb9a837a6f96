//! The interface through which the RPC server calls a mount's session: sequenced changes, lease messages and
//! direct stripe access.

use std::sync::atomic::Ordering;
use std::time::Instant;

use kos_core::lease::Site;
use kos_lease::Change;
use kos_rpc::{Claim, LeaseOutbox, Numbered, Scattered};
use kos_types::fabric::Copies as _;
use kos_types::lease::{Epoch, ToLeader, Want};
use kos_types::{
    Error, FileLock, Ino, Kind, Op, Origin, Policy, Reply, Result, Seal, SessionId, StripeId, lock, xattr,
};

use super::Session;

impl Numbered for Session {
    type Prepared = Vec<Change>;

    fn claim(&self) -> Claim {
        Claim { session: self.origin.session, epoch: self.origin.epoch }
    }

    fn leave(&self) {
        if !self.leaving.swap(true, Ordering::Relaxed) {
            self.sessions.leaving.fetch_add(1, Ordering::SeqCst);
        }
        // Without this reference, a remote session ends when its last connection closes, as a local session
        // does.
        let own = lock(&self.sessions.far).remove(&self.origin.session);
        drop(own);
    }

    fn term(&self) -> u64 {
        self.sessions.node.term()
    }

    fn kept(&self) -> bool {
        self.kept
    }

    fn lease_begin(&self, outbox: LeaseOutbox) {
        let is_beside = self.sessions.node.own().is_some_and(|own| self.node() == Some(own));
        let site = match (is_beside, self.is_far) {
            (true, _) => Site::Beside,
            (false, true) => Site::Far,
            (false, false) => Site::Here,
        };
        self.sessions.leases.connected(self.origin.session, outbox, site);
    }

    fn speaks(&self, version: u32) {
        let mut table = lock(&self.sessions.table);
        if !table.others.contains_key(&self.number) {
            return;
        }
        table.versions.insert(self.number, version);
        drop(table);
        if version >= 2 {
            self.sessions.leases.flushes(self.origin.session);
        }
    }

    fn reclaim_locks_of(&self, fenced: SessionId, locks: &[(Ino, FileLock)]) -> Result<bool> {
        self.take_locks_of(fenced, locks)
    }

    fn outcome_of_fenced(&self, fenced: Claim, seq: u64) -> Result<Option<Reply>> {
        self.refuse_guest()?;
        self.sessions.node.outcome_of_fenced((fenced.session, fenced.epoch), seq)
    }

    fn is_guest(&self) -> bool {
        self.border.is_some()
    }

    fn lease_message(&self, epoch: Epoch, message: ToLeader) {
        if let ToLeader::Ask { request, wants } = &message
            && Want::kept_by(wants).is_some()
            && !self.may_keep()
        {
            return self.sessions.leases.refuse(self.origin.session, epoch, *request);
        }
        if !self.may_say(&message) {
            return kos_types::log!("fabricd: a guest requested leases outside its directory: {message:?}");
        }
        self.sessions.leases.receive(self.origin.session, epoch, message);
    }

    fn assign_stripe(&self, policy: Policy) -> Result<Scattered> {
        self.refuse_guest()?;
        self.sessions.node.assign_stripe(policy)
    }

    fn keep_stripe(&self, stripe: StripeId, len: u64) -> Result<()> {
        self.refuse_guest()?;
        self.sessions.node.keep_stripe(stripe, len)
    }

    fn find_stripe(&self, stripe: StripeId) -> Result<Scattered> {
        self.refuse_guest()?;
        self.sessions.node.find_stripe(stripe)
    }

    fn near(&self, ino: Ino) -> Option<Seal> {
        if !self.is_far || self.is_guest() || !self.has_open(ino) {
            return None;
        }
        self.sessions.opened_sealed(ino);
        self.sessions.node.seal(ino)
    }

    fn prepare(&self, op: &Op, goes_on: &dyn Fn() -> bool) -> Result<Vec<Change>> {
        if self.is_guest() {
            // Authorize first, so that a guest cannot trigger lease recalls with a forbidden operation.
            self.allowed(op.clone())?;
        }
        self.before_changes(std::slice::from_ref(op), goes_on)
    }

    fn propose_numbered(&self, seq: u64, answered: u64, op: Op) -> Result<Reply> {
        self.propose_as(Origin { seq, answered, ..self.origin }, self.allowed(op)?)
    }
}

impl Session {
    pub(super) fn propose_as(&self, origin: Origin, op: Op) -> Result<Reply> {
        if let Op::Reap { ino } = op {
            self.forget_made(ino);
            return self.sessions.reap(ino, Instant::now());
        }
        let touches = op.touches();
        if self.is_remote() && touches.is_internal {
            return Err(Error::new(Kind::NotPermitted, "only the node itself may make this change"));
        }
        if matches!(op, Op::TakeSnapshot { .. }) {
            // A snapshot must include the writes that mounts have only buffered so far.
            self.sessions.flush_all()?;
            self.sessions.node.destage();
        }
        let makes = matches!(op, Op::CreateUnnamed { .. });
        let near = match &op {
            Op::SetXattr { ino, name, .. } if name == xattr::NEAR => Some(*ino),
            _ => None,
        };
        let propose = || self.sessions.node.propose_as(origin, op);
        let reply = match touches.seal {
            Some((ino, seals)) => self.sessions.seal(ino, seals, propose),
            None if makes => self.note_made(propose()),
            None => propose(),
        }?;
        near.into_iter().for_each(|ino| self.sessions.node.spread(ino));
        Ok(reply)
    }
}
