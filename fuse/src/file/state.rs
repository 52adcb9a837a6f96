//! The mutable state of an open or dirty file: its write buffer, flush errors and descriptors.

use std::sync::Arc;
use std::time::{Instant, SystemTime, UNIX_EPOCH};

use kos_types::{Attr, Consistency, Error, Seal, SessionId, Time};

use super::dirty::DirtyRanges;
use super::opens::DescriptorCounts;
use super::writers::Writers;
use crate::kernel_cache::Backing;

pub(crate) fn now() -> Time {
    match SystemTime::now().duration_since(UNIX_EPOCH) {
        Ok(since) => Time { secs: since.as_secs().cast_signed(), nanos: since.subsec_nanos() },
        Err(_) => Time::default(),
    }
}

/// The state of an `OpenFile` that its mutex protects.
#[derive(Debug, Default)]
pub(crate) struct FileState {
    /// Written since the last flush began.
    pub(super) dirty: DirtyRanges,
    /// The data of the flush in progress. `dirty` is newer where the two overlap.
    pub(super) flushing: Arc<DirtyRanges>,
    /// The file size implied by buffered writes, if it may exceed the committed size.
    pub(super) size: Option<u64>,
    /// A lower bound on the file size, valid until a data lease on the file is returned.
    pub(crate) size_min: Option<u64>,
    /// The time of the last write, if it is not committed yet.
    pub(super) mtime: Option<Time>,
    /// When the file became dirty, or `None` if it is clean.
    pub(crate) dirty_since: Option<Instant>,
    /// Counts flushes and other changes to the committed file. A read restarts if the count changes while it
    /// runs.
    pub(super) flushes: u64,
    /// The latest flush error. `errors` counts all errors so far.
    pub(super) error: Option<Error>,
    pub(super) errors: u64,
    /// A buffer of this file was discarded, so `error` must not be withdrawn.
    pub(super) has_lost: bool,
    /// The fenced session in which the buffer was written. While this is set, the buffer must not be flushed,
    /// because another mount may have changed the file.
    pub(super) suspended: Option<SessionId>,
    /// A lock was released although the buffer could not be committed. After a fence, a commit could land inside the next
    /// holder's transaction.
    pub(super) missed_unlock: bool,
    /// The threads that wrote what is buffered.
    pub(crate) writers: Writers,
    /// The last flush failed, and that was reported.
    pub(super) failing: bool,
    /// The space or quota error that was overridden to buffer data that could not be refused, such as
    /// write-back of mapped pages.
    pub(super) overcommit_error: Option<Error>,
    /// Whether the next open must report the error in `beyond`. The program that wrote the data may have
    /// exited.
    pub(super) error_unreported: bool,
    pub(crate) opens: DescriptorCounts,
    pub(crate) users: FileUsers,
    /// The file is unlinked and unused: nothing is to be written.
    pub(super) deleted: bool,
    /// Whether a truncation, hole punch or clone is in progress. The committed data and the buffer may
    /// disagree, so reads and writes must wait.
    pub(super) truncating: bool,
}

/// The state that a file's descriptors share, including the counts that opens and seal operations wait on.
#[derive(Debug, Clone, Default)]
pub(crate) struct FileUsers {
    /// Number of descriptors that are open for writing.
    pub(crate) writers: u32,
    /// Number of writable descriptors whose release is in progress.
    pub(crate) closing: u32,
    /// A descriptor was closed since the last write.
    pub(crate) closed_since_write: bool,
    /// Number of operations in progress that may seal the file. Opens for writing wait until it is zero.
    pub(crate) sealing: u32,
    /// The passthrough backing file that all descriptors read, if any.
    pub(crate) backing: Option<Backing>,
    /// The file's consistency mode at its first open.
    pub(crate) consistency: Consistency,
    /// The seal and attributes at the last open. Recorded only while other mounts, which could reseal the
    /// file, exist.
    pub(crate) sealed: Option<(Seal, Attr)>,
}

impl FileState {
    /// Bytes held in memory.
    pub(crate) fn bytes(&self) -> usize {
        self.dirty.bytes() + self.flushing.bytes()
    }

    /// Whether the buffer is large enough to flush immediately. After a failed flush, the retry waits for the
    /// age limit instead.
    pub(crate) fn is_large(&self) -> bool {
        self.dirty.bytes() >= super::FLUSH_BYTES && !self.failing
    }

    pub(crate) const fn is_clean(&self) -> bool {
        self.dirty_since.is_none()
    }

    /// Discards the buffered mtime, including its record in the arena, because the committed mtime is newer.
    pub(super) fn forget_mtime(&mut self) {
        self.mtime = None;
        self.dirty.clear_mtime();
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
            (self.dirty_since, self.suspended) = (None, None);
        }
    }
}
