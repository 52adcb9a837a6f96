//! Space reservations for buffered writes.
//!
//! For a series of small writes that grow a file, the client reserves extra space in advance to save
//! requests. The advance reservation is valid while neither the file nor a quota changes. The next flush
//! releases the unused part.

use kos_types::fabric::Files as _;
use kos_types::xattr::{USAGE, is_quota};
use kos_types::{Ino, Kind, ROOT, Result, lock};

use super::Client;
use crate::kept::Moment;
use crate::limits::{ROOM_AHEAD_FROM, ROOM_AHEAD_MAX};
use crate::message::Request;

/// The space reserved for one file since its reservation was last released.
#[derive(Default)]
pub(super) struct Room {
    /// The reserved bytes that writes have used.
    taken: u64,
    /// The bytes reserved in advance and not yet used.
    ahead: u64,
    since: Moment,
    /// The bytes reserved in advance that a change to the file or to a quota has invalidated. They still have
    /// to be released.
    void: u64,
    /// Disables advance reservations, because a quota applies or the leader has refused one.
    is_short: bool,
}

impl Client {
    pub(super) fn reserve_room(&self, ino: Ino, bytes: u64, grows: u64) -> Result<()> {
        let reserve =
            |more| self.ask(&Request::Reserve { ino, bytes: bytes + more, grows: grows + more }).map(drop);
        if bytes != grows || !(1..ROOM_AHEAD_MAX).contains(&bytes) {
            return reserve(0);
        }
        let Some(more) = self.take_room(ino, bytes) else { return Ok(()) };
        if let Some(since) = (more > 0).then(|| self.unchanged_since(ino)).flatten() {
            match (!self.may_have_quota(ino)?).then(|| reserve(more)) {
                Some(Ok(())) => {
                    self.note_room(ino, bytes, (more, since));
                    return Ok(());
                }
                Some(Err(e)) if !matches!(e.kind(), Kind::NoSpace | Kind::QuotaExceeded) => return Err(e),
                _ => _ = lock(&self.rooms).entry(ino).and_modify(|room| room.is_short = true),
            }
        }
        reserve(0).inspect(|()| self.note_room(ino, bytes, (0, Moment::default())))
    }

    /// Whether a directory quota or a user quota may apply to the file. Quotas are enforced exactly, so they
    /// rule out advance reservations. User quotas are attributes of the root directory.
    fn may_have_quota(&self, ino: Ino) -> Result<bool> {
        match self.xattr(ino, USAGE) {
            Err(e) if e.kind() == Kind::NoAttr => Ok(self.xattrs(ROOT)?.iter().any(|name| is_quota(name))),
            usage => usage.map(|_| true),
        }
    }

    /// Tries to cover a write from the advance reservation, and returns `None` on success. Otherwise returns
    /// how many extra bytes to reserve along with the write.
    fn take_room(&self, ino: Ino, bytes: u64) -> Option<u64> {
        let mut rooms = lock(&self.rooms);
        let Some(room) = rooms.get_mut(&ino) else { return Some(0) };
        if room.ahead > 0 && !self.keeping.with(|kept, now| kept.is_unchanged(now, ino, room.since)) {
            room.void += std::mem::take(&mut room.ahead);
        }
        if room.ahead >= bytes {
            (room.ahead, room.taken) = (room.ahead - bytes, room.taken + bytes);
            return None;
        }
        let is_due = !room.is_short && room.taken >= ROOM_AHEAD_FROM;
        Some(if is_due { room.taken.min(ROOM_AHEAD_MAX - room.ahead) } else { 0 })
    }

    /// Returns the cache's current grant counter, if the client holds the read leases that will reveal any
    /// later change to the file or to quotas.
    fn unchanged_since(&self, ino: Ino) -> Option<Moment> {
        self.keeping.with(|kept, now| {
            kept.lacks_policies(now, ino);
            let since = kept.moment();
            kept.is_unchanged(now, ino, since).then_some(since)
        })
    }

    /// Records a reservation of `bytes` for a write, plus `more` bytes in advance. The record is removed when
    /// the write is flushed or abandoned.
    fn note_room(&self, ino: Ino, bytes: u64, (more, since): (u64, Moment)) {
        let mut rooms = lock(&self.rooms);
        let room = rooms.entry(ino).or_default();
        if more > 0 {
            room.since = if room.ahead == 0 { since } else { room.since.min(since) };
        }
        (room.ahead, room.taken) = (room.ahead + more, room.taken + bytes);
    }

    pub(super) fn release_room(&self, ino: Ino, bytes: u64) {
        if bytes > 0 {
            let unused = lock(&self.rooms).remove(&ino).map_or(0, |room| room.ahead + room.void);
            // Ignore a failure: reservations do not survive a restart of the server.
            drop(self.ask_once(&Request::Release { ino, bytes: bytes + unused }));
        }
    }
}
