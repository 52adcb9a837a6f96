//! Read leases, which let a mount cache the leader's responses about an inode.
//!
//! A request for a read lease is granted or refused immediately. The leader recalls an inode's read leases
//! itself before it changes the inode, whichever mount asked for the change. Read leases end with their
//! connection, so a new leader has none to recover.

use alloc::collections::btree_map::Entry;
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;

use kos_types::{Ino, SessionId};

use super::holders::Holders;
use super::table::{Recall, Table};
use super::{Lane, Mode, RequestId, Span, TREE, ToClient, Want};

#[derive(Debug, Default)]
pub(super) struct Keeps {
    held: Holders<Ino>,
    /// The read leases for which a recall is outstanding.
    recalled: BTreeSet<(SessionId, Ino)>,
    /// The number of changes in progress for each inode.
    changing: BTreeMap<Ino, usize>,
    /// True once the leader accepts connections, so that the previous leader's sessions can reconnect.
    pub(super) listens: bool,
}

impl Table {
    /// Returns true if a change announced with [`Event::Change`](super::Event::Change) may be applied,
    /// because no mount can still be caching these inodes. Changes during the leader's startup do not wait
    /// for earlier sessions, which cannot reconnect until the startup is complete.
    #[must_use]
    pub fn may_change(&self, inodes: &[Ino]) -> bool {
        let is_kept = |&ino: &Ino| self.keeps.held.is_held(ino);
        !(self.keeps.listens && self.has_unknown() || inodes.iter().any(is_kept))
    }

    /// Grants or refuses a read lease immediately.
    pub(super) fn keep(&mut self, session: SessionId, request: RequestId, ino: Ino) {
        let is_free = !self.retired && ino != TREE && !self.keeps.changing.contains_key(&ino);
        let has_room = self.keeps.held.is_held(ino) || self.keeps.held.len() < self.limits.kept;
        let Some(known) = self.sessions.get_mut(&session) else { return };
        if !is_free || !has_room || known.keeps >= self.limits.session_keeps {
            return self.send(session, ToClient::Refused { request });
        }
        known.keeps += usize::from(self.keeps.held.insert(ino, known.seat));
        self.keeps.recalled.remove(&(session, ino));
        let (id, grants) = (self.next_id(), Vec::from([Want::attr(ino, Mode::Shared)]));
        self.send(session, ToClient::Granted { request, id, grants });
    }

    /// Releases a session's read lease on `ino`, or all of its read leases if `ino` is [`TREE`].
    pub(super) fn unkeep(&mut self, session: SessionId, ino: Ino) {
        let Some(known) = self.sessions.get_mut(&session).filter(|known| known.keeps > 0) else { return };
        if ino == TREE {
            self.keeps.held.remove_all(known.seat);
            self.keeps.recalled.retain(|&(whose, _)| whose != session);
            known.keeps = 0;
        } else if self.keeps.held.remove(ino, known.seat) {
            self.keeps.recalled.remove(&(session, ino));
            known.keeps -= 1;
        }
    }

    pub(super) fn begin_change(&mut self, now: u64, inodes: &[Ino]) {
        for &ino in inodes {
            *self.keeps.changing.entry(ino).or_default() += 1;
            for seat in self.keeps.held.of(ino) {
                if let Some(session) = self.seats.whose(seat)
                    && self.keeps.recalled.insert((session, ino))
                {
                    self.recall_keep(now, session, ino);
                }
            }
        }
    }

    pub(super) fn end_change(&mut self, inodes: &[Ino]) {
        for &ino in inodes {
            if let Entry::Occupied(mut changes) = self.keeps.changing.entry(ino) {
                *changes.get_mut() -= 1;
                if *changes.get() == 0 {
                    changes.remove();
                }
            }
        }
    }

    /// Recalls all read leases before the leader shuts down, because it makes its final changes after it has
    /// stopped receiving messages.
    pub(super) fn recall_keeps(&mut self, now: u64) {
        let keepers = self.sessions.iter().filter(|(_, known)| known.keeps > 0);
        for session in keepers.map(|(&session, _)| session).collect::<Vec<_>>() {
            self.recall_keep(now, session, TREE);
        }
    }

    /// Asks a session to release a read lease and acknowledge the recall. A fenced session is not asked; its
    /// lease lasts until the session expires.
    fn recall_keep(&mut self, now: u64, session: SessionId, ino: Ino) {
        if !self.is_live(session) {
            return;
        }
        let id = self.next_id();
        let message = ToClient::Recall { id, ino, lane: Lane::Attr, span: Span::ALL };
        let deadline = self.recall_deadline(now, session);
        self.recalls.insert(id, Recall { session, deadline, message: message.clone(), ino });
        self.send(session, message);
    }
}
