//! Stores the most common leases compactly, as one bit per session.
//!
//! A lease covers one aspect of an inode, called a *lane*: its data, its attributes or its directory entries.
//! Most leases are shared, cover a whole lane, and are never recalled. One bit is enough to record such a
//! lease. If the lease does have to be recalled, the bit is converted to a full `LeaseRange` record.
//!
//! A session never has both a bit and `LeaseRange` records for the same lane of an inode.

use alloc::vec::Vec;

use kos_types::{Ino, SessionId};

use super::holders::SessionBit;
use super::ranges::LeaseRange;
use super::table::LeaseTable;
use super::{Lane, LeaseSpec, Mode, Span};

/// Identifies what a shared lease covers: an inode, and one aspect of it (data, attributes or directory
/// entries). There is one bitmap of lease holders per key.
pub(super) type LaneKey = (Ino, Lane);

impl LeaseTable {
    /// Records that a session now holds the given lease. If possible, the lease is stored compactly, as one
    /// bit in `self.readers`. The caller must have checked for conflicts.
    pub(super) fn record_lease(&mut self, now: u64, session: SessionId, want: &LeaseSpec) {
        if cfg!(debug_assertions) {
            self.assert_no_conflict(session, want);
        }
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

    /// Finds the shared leases that could conflict with the requested lease, and converts them to
    /// `LeaseRange` records. Shared leases are normally stored as one bit per session. They need a full
    /// record before they can be recalled.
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
