//! Remembers the read-ahead requests that the mount has failed on purpose.
//!
//! After such a failure, the kernel requests each folio alone, and passes a second failure to the program. A large folio
//! looks like read-ahead, so the mount must recognize these requests by their range.

use std::collections::VecDeque;
use std::sync::Mutex;
use std::time::Instant;

use kos_types::lease::Span;
use kos_types::{Ino, lock};

use super::spans::page_bytes;

/// Beyond this number, the oldest failure is forgotten.
const FAILURES_MAX: usize = 4096;

#[derive(Default)]
pub(crate) struct FailedReads(Mutex<VecDeque<(Ino, Span, Instant)>>);

impl FailedReads {
    /// Whether a read into the page cache can fail without an error for the program. If so, the caller must fail it.
    pub(crate) fn try_fail(&self, ino: Ino, bytes: Span) -> bool {
        let mut failed = lock(&self.0);
        let is_retry = failed.iter().any(|&(file, span, _)| file == ino && span.intersection(bytes) == bytes);
        if is_retry || bytes.end - bytes.start <= page_bytes() {
            return false;
        }
        if failed.len() == FAILURES_MAX {
            failed.pop_front();
        }
        failed.push_back((ino, bytes, Instant::now()));
        true
    }

    /// Forgets the failures whose folios an invalidation, which began at `started`, has dropped.
    pub(crate) fn dropped(&self, ino: Ino, dropped: Span, started: Instant) {
        lock(&self.0)
            .retain(|&(file, span, at)| file != ino || at >= started || dropped.intersection(span) != span);
    }
}
