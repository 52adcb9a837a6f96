//! Counts the space that is reserved for each file's buffered writes, and decides when the client must ask
//! the leader for more. The `reservations` module sends those requests.

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};

use kos_types::Ino;
use kos_types::Partitioned;

use crate::limits::{RESERVE_AHEAD_MAX, RESERVE_AHEAD_THRESHOLD, SESSION_CREDIT_BYTES};
use crate::protocol::trailer::SpaceRule;

/// One file may use at most this many bytes of the session's *credit*, the space that the leader sets aside
/// for a mount's small writes.
const FILE_CREDIT_BYTES: u64 = SESSION_CREDIT_BYTES / 16;

/// The space for one file's buffered writes.
#[derive(Debug, Default)]
pub(super) struct FileSpace {
    /// The bytes taken from the session's *credit*, the space that the leader sets aside for a mount's small
    /// writes.
    on_credit: u64,
    /// The bytes that writes have reserved at the leader since the file's reserved space was last released.
    pub(super) used: u64,
    /// The bytes reserved in advance and not yet used.
    pub(super) ahead: u64,
    /// True if the leader has refused to reserve space for future writes. Releasing the file's reserved space
    /// resets this flag.
    pub(super) is_ahead_refused: bool,
}

#[derive(Debug, Default)]
pub(super) struct WriteReservations {
    pub(super) files: Partitioned<HashMap<Ino, FileSpace>>,
    /// The total of all files' `on_credit` bytes.
    on_credit: AtomicU64,
}

impl WriteReservations {
    /// Tries to cover a write with space that the client already has, and returns `None` on success.
    /// Otherwise returns the number of extra bytes that the caller should reserve in advance.
    pub(super) fn take(&self, ino: Ino, bytes: u64, rule: SpaceRule) -> Option<u64> {
        let mut files = self.files.lock(ino.0);
        let used_credit = files.get(&ino).map_or(0, |file| file.on_credit);
        let borrow = |total: u64| Some(total + bytes).filter(|&total| total <= SESSION_CREDIT_BYTES);
        if rule == SpaceRule::SessionCredit
            && used_credit + bytes <= FILE_CREDIT_BYTES
            && self.on_credit.try_update(Ordering::Relaxed, Ordering::Relaxed, borrow).is_ok()
        {
            files.entry(ino).or_default().on_credit += bytes;
            return None;
        }
        let Some(file) = files.get_mut(&ino).filter(|_| rule != SpaceRule::Exact) else {
            return Some(0);
        };
        if file.ahead >= bytes {
            (file.ahead, file.used) = (file.ahead - bytes, file.used + bytes);
            return None;
        }
        let written = file.used + file.on_credit;
        let is_due = !file.is_ahead_refused && written >= RESERVE_AHEAD_THRESHOLD;
        Some(if is_due { written.min(RESERVE_AHEAD_MAX.saturating_sub(file.ahead)) } else { 0 })
    }

    /// Releases `bytes` of a file's reserved space, plus all space that was reserved for it in advance.
    /// Returns the number of bytes to release at the leader, which excludes the bytes that return to the
    /// session's credit.
    pub(super) fn release(&self, ino: Ino, bytes: u64) -> u64 {
        let mut files = self.files.lock(ino.0);
        let file = files.remove(&ino).unwrap_or_default();
        let repaid = file.on_credit.min(bytes);
        self.on_credit.fetch_sub(repaid, Ordering::Relaxed);
        if file.on_credit > repaid {
            files.entry(ino).or_default().on_credit = file.on_credit - repaid;
        }
        bytes - repaid + file.ahead
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn credit_is_bounded_per_file_and_per_session_and_is_repaid() {
        let space = WriteReservations::default();
        assert_eq!(space.take(Ino(0), 1, SpaceRule::InAdvance), Some(0));
        let fits = |&ino: &u64| space.take(Ino(ino), FILE_CREDIT_BYTES, SpaceRule::SessionCredit).is_none();
        assert_eq!((0..100).filter(fits).count(), 16);
        assert_eq!([space.release(Ino(0), 10), space.release(Ino(0), FILE_CREDIT_BYTES)], [0, 10]);
        assert_eq!(space.take(Ino(1), 1, SpaceRule::SessionCredit), Some(FILE_CREDIT_BYTES));
        assert_eq!(space.take(Ino(1), 1, SpaceRule::Exact), Some(0));
        assert_eq!(space.take(Ino(99), FILE_CREDIT_BYTES, SpaceRule::SessionCredit), None);
    }
}
