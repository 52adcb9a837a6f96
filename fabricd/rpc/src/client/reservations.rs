//! Space reservations for buffered writes.
//!
//! A write reserves its space at the leader, so that a full pool fails the write and not the later flush.
//! Unless a quota is nearly used up, the client avoids most of these requests in two ways:
//!
//! - The first bytes of a file use a *credit*, which is space that the leader sets aside for the whole
//!   session.
//! - A series of writes reserves extra space in advance. The next flush releases the unused part.

use kos_types::{Ino, Kind, Result};

use super::Client;
use crate::limits::RESERVE_AHEAD_MAX;
use crate::protocol::message::MountRequest;
use crate::protocol::trailer::{LeasePurpose, SpaceRule};

impl Client {
    /// Returns how writes to a file must reserve space, if the client knows.
    pub(super) fn space_rule(&self, ino: Ino) -> Option<SpaceRule> {
        if self.is_queued(ino) {
            Some(SpaceRule::SessionCredit)
        } else {
            self.metadata_cache.read(|cache, now| cache.space_rule(now, ino))
        }
    }

    pub(super) fn reserve_space(&self, ino: Ino, bytes: u64, grows: u64) -> Result<()> {
        let request = |more| MountRequest::Reserve { ino, bytes: bytes + more, grows: grows + more };
        if bytes != grows || !(1..RESERVE_AHEAD_MAX).contains(&bytes) {
            return self.call(&request(0)).map(drop);
        }
        let rule = self.space_rule(ino);
        let Some(more) = self.reservations.take(ino, bytes, rule.unwrap_or(SpaceRule::Exact)) else {
            self.metadata_cache.read(|cache, _| cache.spend_credit(bytes));
            return Ok(());
        };
        let reserve = |more| match rule {
            Some(SpaceRule::Exact) => self.call(&request(more)),
            _ => self.call_about(&request(more), ino, LeasePurpose::Write),
        };
        let ahead = match reserve(more) {
            Err(e) if more > 0 && matches!(e.kind(), Kind::NoSpace | Kind::QuotaExceeded) => {
                reserve(0).map(|_| 0)
            }
            reserved => reserved.map(|_| more),
        }?;
        let mut files = self.reservations.files.lock(ino.0);
        let file = files.entry(ino).or_default();
        (file.used, file.ahead) = (file.used + bytes, file.ahead + ahead);
        file.is_ahead_refused |= ahead < more;
        Ok(())
    }

    pub(super) fn release_space(&self, ino: Ino, bytes: u64) {
        let bytes = if bytes > 0 { self.reservations.release(ino, bytes) } else { 0 };
        if bytes > 0 {
            // Ignore a failure to release the space. If the server has stopped, the space is free anyway,
            // because reservations do not survive a restart.
            drop(self.call_once(&MountRequest::Release { ino, bytes }));
        }
    }
}
