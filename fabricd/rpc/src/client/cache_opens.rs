//! Tells the leader which files were opened, for their access times and for the order of eviction from cache
//! directories. A mount can open a file without sending any request.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use kos_types::limits::CACHE_OPENS_MAX;
use kos_types::{Ino, lock};

use super::Client;
use crate::protocol::message::MountRequest;

/// How long opens are collected before they are reported.
const REPORT_DELAY: Duration = Duration::from_millis(100);
/// The maximum number of files that wait to be reported. Further opens are not reported.
const UNREPORTED_MAX: usize = 16 * CACHE_OPENS_MAX;

#[derive(Default)]
pub(super) struct UnreportedOpens {
    counts: HashMap<Ino, u32>,
    /// The time of the oldest unreported open.
    since: Option<Instant>,
}

impl UnreportedOpens {
    pub(super) fn add(&mut self, opens: &[(Ino, u32)]) {
        self.since.get_or_insert_with(Instant::now);
        for &(ino, times) in opens.iter().take(UNREPORTED_MAX - self.counts.len()) {
            let count = self.counts.entry(ino).or_default();
            *count = count.saturating_add(times);
        }
    }

    /// Forgets the opens of a file whose access time a program has set, so that a late report cannot replace that time.
    pub(super) fn forget(&mut self, ino: Ino) {
        self.counts.remove(&ino);
    }

    fn take_if_due(&mut self) -> Vec<(Ino, u32)> {
        let is_due = self.since.take_if(|since| since.elapsed() >= REPORT_DELAY).is_some();
        if is_due { self.counts.drain().collect() } else { Vec::new() }
    }
}

impl Client {
    pub(crate) fn report_cache_opens(&self) {
        let opens = lock(&self.cache_opens).take_if_due();
        for report in opens.chunks(CACHE_OPENS_MAX) {
            // Do not retry after a failure. The file's next open is reported again.
            if self.call_once(&MountRequest::CacheOpens(report.to_vec())).is_err() {
                return;
            }
        }
    }
}
