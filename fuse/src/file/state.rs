//! What is known of one open or dirty file: its buffer, and who uses it.

use std::sync::Arc;
use std::time::{Instant, SystemTime, UNIX_EPOCH};

use kos_types::{Attr, Consistency, Error, Seal, SessionId, Time};

use super::dirty::Dirty;
use super::opens::Opens;
use super::writers::Writers;
use crate::kernel_cache::Backing;

pub(crate) fn now() -> Time {
    match SystemTime::now().duration_since(UNIX_EPOCH) {
        Ok(since) => Time { secs: since.as_secs().cast_signed(), nanos: since.subsec_nanos() },
        Err(_) => Time::default(),
    }
}

/// What a file's buffer holds.
#[derive(Debug, Default)]
pub(crate) struct State {
    /// Written since the last flush began.
    pub(super) dirty: Dirty,
    /// What the flush in progress writes; under `dirty`.
    pub(super) flushing: Arc<Dirty>,
    /// The size, where it is beyond the committed one.
    pub(super) size: Option<u64>,
    /// The least size, known until a lease on the bytes is given back.
    pub(crate) size_least: Option<u64>,
    /// When it was last written, where that is not committed.
    pub(super) mtime: Option<Time>,
    /// Since when it is dirty.
    pub(crate) since: Option<Instant>,
    /// Flushes done: a read that saw another number starts anew.
    pub(super) flushes: u64,
    /// The last flush error and its number.
    pub(super) error: Option<Error>,
    pub(super) errors: u64,
    /// A buffer of this file was discarded, so `error` must not be withdrawn.
    pub(super) has_lost: bool,
    /// The buffer was written in this session, which was fenced. It must not be flushed until it is resolved.
    pub(super) suspended: Option<SessionId>,
    /// A lock was released although the buffer could not be committed. After a fence, a commit could land inside the next
    /// holder's transaction.
    pub(super) missed_unlock: bool,
    /// The threads that wrote what is buffered.
    pub(crate) writers: Writers,
    /// The last flush failed, and that was reported.
    pub(super) failing: bool,
    /// Why there is no space for bytes that were taken all the same, because no program could be refused them.
    pub(super) beyond: Option<Error>,
    /// The next open reports it: the program that stored them has ended by now.
    pub(super) untold: bool,
    pub(crate) opens: Opens,
    pub(crate) users: Users,
    /// The file is unlinked and unused: nothing is to be written.
    pub(super) dropped: bool,
    /// The committed bytes are being cut, and the buffer is not yet: nobody may read either, nor write.
    pub(super) cutting: bool,
}

/// Who has a file open, as far as others wait for it.
#[derive(Debug, Clone, Default)]
pub(crate) struct Users {
    /// Opens for writing.
    pub(crate) writers: u32,
    /// Of the writers, those that are closing.
    pub(crate) leaving: u32,
    /// A descriptor was closed since the last write.
    pub(crate) quiet: bool,
    /// Seals and last closes under way: until they end, nobody begins to write.
    pub(crate) sealing: u32,
    /// The copy that all of them read.
    pub(crate) backing: Option<Backing>,
    /// As the first open found it.
    pub(crate) consistency: Consistency,
    /// The seal that the last open found, and the attributes, where others could have taken an earlier one off.
    pub(crate) sealed: Option<(Seal, Attr)>,
}

impl State {
    /// Bytes held in memory.
    pub(crate) fn bytes(&self) -> usize {
        self.dirty.bytes() + self.flushing.bytes()
    }

    /// Worth a flush of its own now; one that failed waits as long as an old one.
    pub(crate) fn is_large(&self) -> bool {
        self.dirty.bytes() >= super::FLUSH_BYTES && !self.failing
    }

    pub(crate) const fn is_clean(&self) -> bool {
        self.since.is_none()
    }

    /// The committed time is the newest one, also for the next process.
    pub(super) fn forget_mtime(&mut self) {
        self.mtime = None;
        self.dirty.forget_written();
    }

    /// What stat shows: committed attributes with the buffer's size and time over them.
    pub(super) fn overlay(&self, mut attr: Attr) -> Attr {
        attr.size = attr.size.max(self.size.unwrap_or(0));
        attr.bytes += self.bytes() as u64;
        if let Some(time) = self.mtime {
            attr.mtime = attr.mtime.after_write(time, now());
            attr.ctime = attr.ctime.max(time);
        }
        attr
    }

    /// Mark the file clean if a change has left nothing to flush.
    pub(super) fn clean_if_empty(&mut self) {
        if self.dirty.is_empty() && self.size.is_none() && self.mtime.is_none() {
            (self.since, self.suspended) = (None, None);
        }
    }
}
