//! Stores the most common leases as single bits.
//!
//! Most leases are shared, cover a whole lane (lease category) of an inode, and are never recalled. Such a
//! lease is expanded to a full range record only when it has to be recalled. Within one lane, a session has
//! either a bit or range records, never both.

use alloc::vec::Vec;

use kos_types::{Ino, SessionId};

use super::holders::SessionBit;
use super::ranges::LeaseRange;
use super::table::LeaseTable;
use super::{Lane, LeaseSpec, Mode, Span};

/// The key of a bitmap of shared leases: an inode and a lease category.
pub(super) type LaneKey = (Ino, Lane);

impl LeaseTable {
    /// Records that `session` holds a lease, as a bit if possible. The caller has checked for conflicts.
    pub(super) fn record_lease(&mut self, now: u64, session: SessionId, want: &LeaseSpec) {
        let (key, hold) = ((want.ino, want.lane), self.limits.min_hold);
        let own = |p: &LeaseRange| p.owner == session && p.lane == want.lane;
        let has_ranges = self.inodes.get(&want.ino).is_some_and(|inode| inode.ranges.iter().any(own));
        let Some(state) = self.sessions.get_mut(&session) else { return };
        let reads_all = want.span == Span::ALL && !has_ranges || self.readers.has(key, state.bit);
        if want.mode == Mode::Shared && reads_all {
            state.leases += usize::from(self.readers.insert(key, state.bit));
        } else {
            let bit = state.bit;
            self.expand(key, &[bit]);
            self.update_ranges(session, want.ino, |ranges| {
                ranges.insert(LeaseRange::new(session, want, now), hold)
            });
        }
    }

    /// Converts the shared leases that could conflict with `want` from their compact form, one bit per
    /// session, into `LeaseRange` records that can be recalled.
    pub(super) fn expand_conflicting(&mut self, want: &LeaseSpec) {
        if want.mode == Mode::Exclusive {
            let key = (want.ino, want.lane);
            self.expand(key, &self.readers.of(key));
        }
    }

    pub(super) fn expand_all(&mut self) {
        while let Some(key) = self.readers.first() {
            self.expand(key, &self.readers.of(key));
        }
    }

    /// Converts the given sessions' shared leases from their compact form, one bit per session, into
    /// `LeaseRange` records. Returns the new records.
    pub(super) fn expand(&mut self, (ino, lane): LaneKey, bits: &[SessionBit]) -> Vec<LeaseRange> {
        let want = LeaseSpec { ino, lane, span: Span::ALL, mode: Mode::Shared };
        let held = bits.iter().filter(|&&bit| self.readers.remove((ino, lane), bit));
        let owners = held.filter_map(|&bit| self.session_bits.session_of(bit));
        let ranges: Vec<LeaseRange> = owners.map(|owner| LeaseRange::new(owner, &want, 0)).collect();
        if !ranges.is_empty() {
            self.inodes.entry(ino).or_default().ranges.extend(ranges.iter().copied());
        }
        ranges
    }
}
