//! Read leases, which let a mount cache the leader's responses about an inode.
//!
//! The leader grants or refuses a read lease immediately. Before it changes an inode, it recalls all read
//! leases on that inode, including any held by the mount that asked for the change. A mount loses its read
//! leases when its connection ends, so a new leader has none to recover.

use alloc::collections::btree_map::Entry;
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;

use kos_types::{Ino, SessionId};

use super::holders::HolderBitmaps;
use super::table::LeaseTable;
use super::{Epoch, Lane, Span, TREE, ToClient};

#[derive(Debug, Default)]
pub(super) struct ReadLeaseTable {
    held: HolderBitmaps<Ino>,
    /// The read leases that the leader has recalled, but that their mounts have not released yet.
    recalled: BTreeSet<(SessionId, Ino)>,
    /// The number of changes in progress for each inode.
    changing: BTreeMap<Ino, usize>,
    /// True once this leader accepts connections. Until then, mounts that were connected to the previous
    /// leader cannot reconnect.
    pub(super) is_listening: bool,
}

impl LeaseTable {
    /// Returns true if the leader may now change the given inodes. A change is allowed once no mount can
    /// still be caching them. The change must first be announced with
    /// [`LeaseEvent::BeginChange`](super::LeaseEvent::BeginChange).
    ///
    /// Two conditions must be met:
    ///
    /// - No mount has a read lease on any of the inodes.
    /// - Every session that was open under the previous leader has reconnected or expired. This is not
    ///   required while the leader is starting up, because mounts cannot reconnect yet.
    #[must_use]
    pub fn may_change(&self, inodes: &[Ino]) -> bool {
        let is_leased = |&ino: &Ino| self.read_leases.held.is_held(ino);
        !(self.read_leases.is_listening && self.has_unreported_leases() || inodes.iter().any(is_leased))
    }

    /// Grants read leases on as many of `inodes` as possible. The caller attaches them to its response to the
    /// mount.
    ///
    /// Returns the leased inodes, and the serial number of the latest `Release` message received from the
    /// mount. From that number, the mount can tell which of its `Release` messages were still in transit.
    /// Such a message ends the new lease on its inode when it arrives.
    pub fn grant_read_leases(
        &mut self,
        (session, epoch): (SessionId, Epoch),
        mut inodes: Vec<Ino>,
    ) -> (Vec<Ino>, u64) {
        if !self.is_current(session, epoch) {
            return (Vec::new(), 0);
        }
        inodes.retain(|&ino| self.try_read_lease(session, ino));
        (inodes, self.sessions[&session].last_release)
    }

    /// Ends the read leases that a mount gives up when it requests a change, so that the leader need not
    /// recall them. `sent_at` is the mount's latest lease serial number when it sent the request.
    ///
    /// Does nothing if the mount has released all its read leases since `sent_at`, as it does when a
    /// connection breaks. Otherwise a request that was delayed on the broken connection could end leases that
    /// were granted later.
    pub fn surrender_read_leases(&mut self, session: SessionId, sent_at: u64, inodes: &[Ino]) {
        if self.sessions.get(&session).is_some_and(|state| state.last_full_release <= sent_at) {
            inodes.iter().for_each(|&ino| self.release_read_lease(session, ino));
        }
    }

    pub(super) fn handle_release(&mut self, session: SessionId, ino: Ino, serial: u64) {
        if let Some(state) = self.sessions.get_mut(&session) {
            state.last_release = serial;
            if ino == TREE {
                state.last_full_release = serial;
            }
        }
        self.release_read_lease(session, ino);
    }

    /// Records a read lease. Returns false if the inode is being changed, or if a limit is reached.
    fn try_read_lease(&mut self, session: SessionId, ino: Ino) -> bool {
        let is_free = !self.retired && ino != TREE && !self.read_leases.changing.contains_key(&ino);
        let has_capacity = self.read_leases.held.is_held(ino)
            || self.read_leases.held.len() < self.limits.read_leased_inodes;
        let Some(state) = self.sessions.get_mut(&session) else { return false };
        if !is_free || !has_capacity || state.read_leases >= self.limits.session_read_leases {
            return false;
        }
        state.read_leases += usize::from(self.read_leases.held.insert(ino, state.bit));
        self.read_leases.recalled.remove(&(session, ino));
        true
    }

    /// Releases a session's read lease on `ino`, or all of its read leases if `ino` is [`TREE`].
    pub(super) fn release_read_lease(&mut self, session: SessionId, ino: Ino) {
        let Some(state) = self.sessions.get_mut(&session).filter(|state| state.read_leases > 0) else {
            return;
        };
        if ino == TREE {
            self.read_leases.held.remove_all(state.bit);
            self.read_leases.recalled.retain(|&(holder, _)| holder != session);
            state.read_leases = 0;
        } else if self.read_leases.held.remove(ino, state.bit) {
            self.read_leases.recalled.remove(&(session, ino));
            state.read_leases -= 1;
        }
    }

    pub(super) fn begin_change(&mut self, now: u64, inodes: &[Ino]) {
        for &ino in inodes {
            *self.read_leases.changing.entry(ino).or_default() += 1;
            for bit in self.read_leases.held.of(ino) {
                if let Some(session) = self.session_bits.session_of(bit)
                    && self.read_leases.recalled.insert((session, ino))
                {
                    self.recall_read_lease(now, session, ino);
                }
            }
        }
    }

    pub(super) fn end_change(&mut self, inodes: &[Ino]) {
        for &ino in inodes {
            if let Entry::Occupied(mut changes) = self.read_leases.changing.entry(ino) {
                *changes.get_mut() -= 1;
                if *changes.get() == 0 {
                    changes.remove();
                }
            }
        }
    }

    /// Recalls all read leases when the leader begins to shut down.
    ///
    /// The leader makes some final metadata changes at the end of its shutdown. Mounts must have returned
    /// their read leases before those changes. The recall is sent this early because the leader later stops
    /// receiving messages, and would miss the acknowledgements.
    pub(super) fn recall_read_leases(&mut self, now: u64) {
        let holders = self.sessions.iter().filter(|(_, state)| state.read_leases > 0);
        for session in holders.map(|(&session, _)| session).collect::<Vec<_>>() {
            self.recall_read_lease(now, session, TREE);
        }
    }

    /// Asks a mount to release a read lease and to confirm that it has done so. Does nothing if the mount's
    /// session is fenced (cut off). In that case, the lease ends when the session expires.
    fn recall_read_lease(&mut self, now: u64, session: SessionId, ino: Ino) {
        if !self.is_live(session) {
            return;
        }
        let id = self.next_id();
        let message = ToClient::Recall { id, ino, lane: Lane::Attr, span: Span::ALL };
        self.send_recall(now, session, (id, ino), message);
    }
}
