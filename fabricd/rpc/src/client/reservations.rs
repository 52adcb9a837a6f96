//! Space reservations for buffered writes.
//!
//! For a series of small writes that grow a file, the client reserves extra space in advance to save
//! requests. The advance reservation is valid while neither the file nor a quota changes. The next flush
//! releases the unused part.

use kos_types::fabric::Files as _;
use kos_types::xattr::{USAGE, is_quota};
use kos_types::{Ino, Kind, ROOT, Result, lock};

use super::Client;
use crate::client::metadata_cache::GrantCounter;
use crate::limits::{RESERVE_AHEAD_MAX, RESERVE_AHEAD_THRESHOLD};
use crate::protocol::message::MountRequest;

/// Tracks the space reserved for one file's buffered writes. The counts restart each time the space is
/// released.
#[derive(Default)]
pub(super) struct WriteReservation {
    /// The reserved bytes that writes have used.
    used: u64,
    /// The bytes reserved in advance and not yet used.
    ahead: u64,
    since: GrantCounter,
    /// Bytes that were reserved in advance but can no longer be used, because the file or a quota has
    /// changed. They still have to be released.
    invalidated: u64,
    /// If true, the client reserves no space for future writes to this file. Set if a quota applies, or if
    /// the leader has refused such a reservation.
    is_ahead_disabled: bool,
}

impl Client {
    pub(super) fn reserve_space(&self, ino: Ino, bytes: u64, grows: u64) -> Result<()> {
        let reserve = |more| {
            self.call(&MountRequest::Reserve { ino, bytes: bytes + more, grows: grows + more }).map(drop)
        };
        if bytes != grows || !(1..RESERVE_AHEAD_MAX).contains(&bytes) {
            return reserve(0);
        }
        let Some(more) = self.use_reservation(ino, bytes) else { return Ok(()) };
        if let Some(since) = (more > 0).then(|| self.unchanged_since(ino)).flatten() {
            match (!self.may_have_quota(ino)?).then(|| reserve(more)) {
                Some(Ok(())) => {
                    self.record_reservation(ino, bytes, (more, since));
                    return Ok(());
                }
                Some(Err(e)) if !matches!(e.kind(), Kind::NoSpace | Kind::QuotaExceeded) => return Err(e),
                _ => {
                    _ = lock(&self.reservations)
                        .entry(ino)
                        .and_modify(|reservation| reservation.is_ahead_disabled = true)
                }
            }
        }
        reserve(0).inspect(|()| self.record_reservation(ino, bytes, (0, GrantCounter::default())))
    }

    /// Whether a directory quota or a user quota may apply to the file. If so, the client must not reserve
    /// space in advance, because quotas are enforced exactly. User quotas are stored as extended attributes
    /// of the root directory.
    fn may_have_quota(&self, ino: Ino) -> Result<bool> {
        match self.xattr(ino, USAGE) {
            Err(e) if e.kind() == Kind::NoAttr => Ok(self.xattrs(ROOT)?.iter().any(|name| is_quota(name))),
            usage => usage.map(|_| true),
        }
    }

    /// Tries to take the space for a write from the space reserved in advance. Returns `None` on success.
    ///
    /// `Some(n)` means that the caller must ask the leader for space. It should request the size of the
    /// write, plus `n` bytes for future writes.
    fn use_reservation(&self, ino: Ino, bytes: u64) -> Option<u64> {
        let mut reservations = lock(&self.reservations);
        let Some(reservation) = reservations.get_mut(&ino) else { return Some(0) };
        if reservation.ahead > 0
            && !self.metadata_cache.with(|cache, now| cache.is_unchanged(now, ino, reservation.since))
        {
            reservation.invalidated += std::mem::take(&mut reservation.ahead);
        }
        if reservation.ahead >= bytes {
            (reservation.ahead, reservation.used) = (reservation.ahead - bytes, reservation.used + bytes);
            return None;
        }
        let is_due = !reservation.is_ahead_disabled && reservation.used >= RESERVE_AHEAD_THRESHOLD;
        Some(if is_due { reservation.used.min(RESERVE_AHEAD_MAX - reservation.ahead) } else { 0 })
    }

    /// Returns the metadata cache's current logical time. The caller can later ask the cache whether the file
    /// or any quota has changed since that time. Returns `None` if the client lacks the read leases needed to
    /// detect such changes.
    fn unchanged_since(&self, ino: Ino) -> Option<GrantCounter> {
        self.metadata_cache.with(|cache, now| {
            cache.miss_with_policies(now, ino);
            let since = cache.grant_counter();
            cache.is_unchanged(now, ino, since).then_some(since)
        })
    }

    /// Records space that the leader has reserved for a file. `bytes` is the amount for the current write,
    /// and `more` is the amount for future writes. The record is removed when the write is flushed or
    /// abandoned.
    fn record_reservation(&self, ino: Ino, bytes: u64, (more, since): (u64, GrantCounter)) {
        let mut reservations = lock(&self.reservations);
        let reservation = reservations.entry(ino).or_default();
        if more > 0 {
            reservation.since = if reservation.ahead == 0 { since } else { reservation.since.min(since) };
        }
        (reservation.ahead, reservation.used) = (reservation.ahead + more, reservation.used + bytes);
    }

    pub(super) fn release_space(&self, ino: Ino, bytes: u64) {
        if bytes > 0 {
            let unused = lock(&self.reservations)
                .remove(&ino)
                .map_or(0, |reservation| reservation.ahead + reservation.invalidated);
            // Ignore a failure to release the space. If the server has stopped, the space is free anyway,
            // because reservations do not survive a restart.
            drop(self.call_once(&MountRequest::Release { ino, bytes: bytes + unused }));
        }
    }
}
