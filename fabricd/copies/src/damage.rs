//! Detection of damaged blocks in a replica. A follower never reads its replica, so a background scrub does.

use std::fs;
use std::path::Path;
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::time::{Duration, Instant};

use crate::Member;

/// A file in the directory of a damaged replica. It makes the next start replace the replica.
pub(crate) const MARK: &str = "KOSFS-RESYNC";
/// The time between two scrubs.
const PERIOD: Duration = Duration::from_hours(6);
/// A scrub reads this many records, then pauses.
const RECORDS: usize = 4096;
const PAUSE: Duration = Duration::from_millis(50);
const IDLE: Duration = Duration::from_secs(1);

/// Marks the replica in `dir` as damaged.
pub(crate) fn mark(dir: &Path, why: &str) {
    kos_types::log!("kos-copies: the metadata replica in {} is damaged: {why}", dir.display());
    if let Err(e) = fs::write(dir.join(MARK), why) {
        kos_types::log!("kos-copies: cannot mark {} as damaged: {e}", dir.display());
    }
}

/// Reads the whole replica at the start, every six hours, and after a failed compaction, until `stop` is disconnected.
pub fn scrub(member: &Member, stop: &Receiver<()>) {
    let (mut next, mut began, mut errors) = (Some(Vec::new()), Instant::now(), 0);
    while stop.recv_timeout(if next.is_some() { PAUSE } else { IDLE }) == Err(RecvTimeoutError::Timeout) {
        // The replica is unavailable during a resync.
        let Ok(tables) = member.tables() else { continue };
        if let Some(from) = &next {
            next = tables.verify(from, RECORDS).unwrap_or_else(|e| {
                kos_types::log!("kos-copies: {e}");
                None
            });
        } else if began.elapsed() > PERIOD || tables.background_errors() != errors {
            (next, began, errors) = (Some(Vec::new()), Instant::now(), tables.background_errors());
        }
    }
}
