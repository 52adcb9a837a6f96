//! Stores the most common leases as single bits.
//!
//! Most leases are shared, cover a whole lane (lease category) of an inode, and are never recalled. Such a
//! lease is expanded to a full range record only when it has to be recalled. Within one lane, a session has
//! either a bit or range records, never both.

use alloc::vec::Vec;

use kos_types::{Ino, SessionId};

use super::holders::Seat;
use super::pieces::Piece;
use super::table::Table;
use super::{Lane, Mode, Span, Want};

/// The key of a bitmap of shared leases: an inode and a lease category.
pub(super) type Read = (Ino, Lane);

impl Table {
    /// Records that `session` holds a lease, as a bit if possible. The caller has checked for conflicts.
    pub(super) fn hold(&mut self, now: u64, session: SessionId, want: &Want) {
        let (read, hold) = ((want.ino, want.lane), self.limits.hold);
        let own = |p: &Piece| p.owner == session && p.lane == want.lane;
        let has_pieces = self.inodes.get(&want.ino).is_some_and(|inode| inode.pieces.iter().any(own));
        let Some(known) = self.sessions.get_mut(&session) else { return };
        let reads_all = want.span == Span::ALL && !has_pieces || self.readers.has(read, known.seat);
        if want.mode == Mode::Shared && reads_all {
            known.leases += usize::from(self.readers.insert(read, known.seat));
        } else {
            let seat = known.seat;
            self.unfold(read, &[seat]);
            self.change(session, want.ino, |pieces| pieces.insert(Piece::new(session, want, now), hold));
        }
    }

    /// Expands the shared leases that could conflict with `want` from bits into range records.
    pub(super) fn unfold_for(&mut self, want: &Want) {
        if want.mode == Mode::Exclusive {
            let read = (want.ino, want.lane);
            self.unfold(read, &self.readers.of(read));
        }
    }

    pub(super) fn unfold_all(&mut self) {
        while let Some(read) = self.readers.first() {
            self.unfold(read, &self.readers.of(read));
        }
    }

    /// Expands the given sessions' shared leases from bits into range records, and returns the records.
    pub(super) fn unfold(&mut self, (ino, lane): Read, seats: &[Seat]) -> Vec<Piece> {
        let want = Want { ino, lane, span: Span::ALL, mode: Mode::Shared };
        let held = seats.iter().filter(|&&seat| self.readers.remove((ino, lane), seat));
        let owners = held.filter_map(|&seat| self.seats.whose(seat));
        let pieces: Vec<Piece> = owners.map(|owner| Piece::new(owner, &want, 0)).collect();
        if !pieces.is_empty() {
            self.inodes.entry(ino).or_default().pieces.extend(pieces.iter().copied());
        }
        pieces
    }
}
