//! The mutable state of an open or dirty file: its write buffer, flush errors and descriptors.

use std::sync::Arc;
use std::time::{Instant, SystemTime, UNIX_EPOCH};

use kos_types::sizing::Sizing;
use kos_types::{Attr, Consistency, Error, Seal, SessionId, Time};

use super::buffered_attrs::BufferedAttrs;
use super::dirty::DirtyRanges;
use super::opens::DescriptorCounts;
use super::read_ahead::Streams;
use super::writers::Writers;
use crate::arena::Note;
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
    /// The data that was written since the last flush began.
    pub(super) dirty: DirtyRanges,
    /// The data that is being flushed right now. The `dirty` field may hold newer data for the same offsets.
    pub(super) flushing: Arc<DirtyRanges>,
    /// The file size according to the buffered writes. It is set only if those writes may have extended the
    /// file.
    pub(super) size: Option<u64>,
    /// True if the mount has given up a lease on the file's contents, and has not checked the kernel's cached size since.
    pub(crate) may_have_shrunk: bool,
    /// A lower bound on the file size. It is cleared whenever the mount gives up a lease on the file's
    /// contents, because another mount may then truncate the file.
    pub(crate) size_min: Option<u64>,
    /// The time of the last write, if it is not committed yet.
    pub(super) mtime: Option<Time>,
    /// Attribute changes that will be committed together with the buffered data.
    pub(super) attrs: Option<BufferedAttrs>,
    /// True if this mount created the file, and has not yet tried to commit any data to it.
    pub(crate) is_new: bool,
    /// True if this mount has set the size of an existing file, which a writer may still be refilling.
    pub(super) was_resized: bool,
    /// True if a writer has closed the file since its last flush began.
    pub(super) is_closed: bool,
    /// The users who have written to the file or opened it for writing since it was last idle, each once.
    pub(crate) written_by: Vec<u32>,
    /// When the file became dirty, or `None` if it is clean.
    pub(crate) dirty_since: Option<Instant>,
    /// Counts flushes and other changes to the committed file. A read restarts if the count changes while it
    /// runs.
    pub(super) flushes: u64,
    /// The latest flush error. The next field, `errors`, counts all flush errors so far.
    pub(super) error: Option<Error>,
    pub(super) errors: u64,
    /// True if buffered writes of this file were discarded. The mount normally clears the `error` field when
    /// it recovers from a lost session. This flag prevents that, so that the loss is still reported.
    pub(super) has_lost: bool,
    /// Set if the mount lost its session with the leader while this file had buffered writes. The value is
    /// the ID of the lost session. The writes must not be flushed while this is set, because another mount
    /// may have changed the file.
    pub(super) suspended: Option<SessionId>,
    /// True if a file lock was released although the buffered writes could not be committed. If the mount
    /// then loses its session, it must discard the writes. Committing them late could change the file in the
    /// middle of the next lock holder's transaction.
    pub(super) missed_unlock: bool,
    /// The threads that wrote the buffered data.
    pub(crate) writers: Writers,
    /// True if the last flush failed. This ensures that only the first of several consecutive failures is
    /// reported to the node.
    pub(super) failing: bool,
    /// Set if some data was buffered although it exceeded a space or quota limit. The value is the error that
    /// was ignored. This happens for writes that the mount cannot refuse, such as the write-back of mapped
    /// pages.
    pub(super) overcommit_error: Option<Error>,
    /// Whether the next open of the file must fail with `overcommit_error`. The program that wrote the data
    /// may have exited, so the error goes to the next program that opens the file.
    pub(super) error_unreported: bool,
    pub(super) streams: Streams,
    /// A copy of `attrs`, `suspended` and `missed_unlock` that survives a crash of this process.
    pub(super) note: Note,
    pub(crate) opens: DescriptorCounts,
    pub(crate) users: FileUsers,
    /// True if the file is unlinked and no longer in use, so its data must not be flushed.
    pub(super) deleted: bool,
    /// Whether a truncation, hole punch or clone is in progress. The committed data and the buffer may
    /// disagree, so reads and writes must wait.
    pub(super) truncating: bool,
}

/// The state that all descriptors of a file share.
///
/// The counters ensure that the file is not written while it is being sealed (made immutable). Sealing waits
/// for the writers to close the file. A new writer waits for sealing to finish.
#[derive(Debug, Clone, Default)]
pub(crate) struct FileUsers {
    /// Number of descriptors that are open for writing.
    pub(crate) writers: u32,
    /// The number of writable descriptors for which the mount is currently handling a RELEASE request.
    pub(crate) closing: u32,
    /// True if a descriptor of the file has been closed since the last write.
    pub(crate) closed_since_write: bool,
    /// The number of running operations that may seal the file. A request to open the file for writing waits
    /// until this is zero.
    pub(crate) sealing: u32,
    /// The passthrough backing file that all descriptors read, if any.
    pub(crate) backing: Option<Backing>,
    /// The file's consistency mode at its first open.
    pub(crate) consistency: Consistency,
    /// The `Seal` and attributes that a sealed (immutable) file had when it was last opened.
    ///
    /// A `Seal` identifies a version of the file's contents. It changes if another mount unseals, modifies
    /// and reseals the file. This field is set only while other mounts exist.
    pub(crate) sealed: Option<(Seal, Attr)>,
    /// True if, at its last open, the file was in an upstream directory (one that mirrors a bucket or model
    /// hub).
    pub(crate) is_upstream: bool,
    /// If true, blocks of zeros are stored as data, not as holes. Files that kosfs downloads from a bucket or
    /// model hub need this, because the leader treats a hole in such a file as lost data.
    pub(crate) keeps_zeros: bool,
}

impl FileState {
    /// Returns the number of buffered bytes, including those that are being flushed.
    pub(crate) fn bytes(&self) -> usize {
        self.dirty.bytes() + self.flushing.bytes()
    }

    /// Whether the buffer is large enough to be flushed immediately. This is always false if the last flush
    /// failed. The retry then waits until the buffer is old enough for a periodic flush.
    pub(crate) fn is_large(&self) -> bool {
        self.dirty.bytes() >= Sizing::local().flush_bytes && !self.failing
    }

    pub(crate) const fn is_clean(&self) -> bool {
        self.dirty_since.is_none()
    }

    /// Discards the mtime of the buffered writes, including the copy that is kept for crash recovery. Called
    /// when the committed mtime is newer.
    pub(super) fn forget_mtime(&mut self) {
        self.mtime = None;
        self.dirty.clear_mtime();
    }

    /// Applies the size and mtime of the buffered writes to the committed attributes `attr`.
    pub(super) fn overlay(&self, mut attr: Attr) -> Attr {
        attr.size = attr.size.max(self.size.unwrap_or(0));
        attr.bytes += self.bytes() as u64;
        if let Some(time) = self.mtime {
            attr.mtime = attr.mtime.after_write(time, now());
            attr.ctime = attr.ctime.max(time);
        }
        self.attrs.iter().for_each(|attrs| attrs.apply(&mut attr));
        attr
    }

    /// Marks the file as clean if nothing is left to flush.
    pub(super) fn clean_if_empty(&mut self) {
        if self.dirty.is_empty() && self.size.is_none() && self.mtime.is_none() && self.attrs.is_none() {
            (self.dirty_since, self.suspended, self.note) = (None, None, Note::default());
        }
    }
}
