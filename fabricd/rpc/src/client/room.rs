//! Room for buffered writes. Who writes small pieces in a row is given some ahead, which counts for as long as neither the file nor
//! a quota changes. What is left of it goes back with the next flush.

use kos_types::fabric::Files as _;
use kos_types::xattr::{USAGE, is_quota};
use kos_types::{Ino, Kind, ROOT, Result, lock};

use super::Client;
use crate::kept::Moment;
use crate::limits::{ROOM_AHEAD_FROM, ROOM_AHEAD_MAX};
use crate::message::Request;

/// Of one file, since room was last given back.
#[derive(Default)]
pub(super) struct Room {
    /// Bytes that writes have asked for.
    taken: u64,
    /// Set aside and not used; and since when.
    ahead: u64,
    since: Moment,
    /// The same, of before a change.
    void: u64,
    /// It is under a quota, or more than was needed was refused.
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

    /// Quotas are exact, so nothing is set aside ahead under one. Those of users are set on the root.
    fn may_have_quota(&self, ino: Ino) -> Result<bool> {
        match self.xattr(ino, USAGE) {
            Err(e) if e.kind() == Kind::NoAttr => Ok(self.xattrs(ROOT)?.iter().any(|name| is_quota(name))),
            usage => usage.map(|_| true),
        }
    }

    /// Use what was set aside ahead. Where that is not enough, answers how much more to ask for than is needed.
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

    /// The present moment, if this client hears of each change of the file and of quotas from now on.
    fn unchanged_since(&self, ino: Ino) -> Option<Moment> {
        self.keeping.with(|kept, now| {
            kept.lacks_policies(now, ino);
            let since = kept.moment();
            kept.is_unchanged(now, ino, since).then_some(since)
        })
    }

    /// A write has its room: it is flushed one day, or gives that back at once.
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
            // A daemon that is away has forgotten it anyway.
            drop(self.ask_once(&Request::Release { ino, bytes: bytes + unused }));
        }
    }
}
