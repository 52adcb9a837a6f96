//! Waits for a *pass*, which is a listing of an upstream directory or an upload of an export directory's changes.

use super::link::LinkTarget;
use crate::cli::print_error;
use crate::cli::progress::{Progress, Unit};
use kos_link::calls;
use kos_link::export::{PassReport, request_flush, requested_flush};
use kos_types::Time;
use kos_types::upstream::{FetcherCommand, LinkDirection, LinkStatus, SyncSummary};
use std::fs::File;
use std::os::unix::fs::MetadataExt as _;
use std::time::Duration;
use std::time::Instant;
use std::{io, thread};

pub(super) const POLL: Duration = Duration::from_millis(25);
/// How long to wait before requesting another export if some files were not ready to be uploaded.
const PENDING_PAUSE: Duration = Duration::from_secs(2);

/// How long `kos export --wait` waits for a program to close a file that it has overwritten.
const CLOSE_WAIT: Duration = Duration::from_secs(60);

/// Detects the end of a requested pass (one listing or export of a directory) by counting the passes that
/// end. Counting is needed because the leader reports only the end time of the latest pass, and a failover
/// can lose the request.
struct PassCounter {
    was_syncing: bool,
    last_end: Option<Time>,
    ends: u32,
}

impl PassCounter {
    fn has_new_pass(&mut self, last_end: Option<Time>, is_syncing: bool) -> bool {
        self.ends += u32::from(last_end != self.last_end);
        self.last_end = last_end;
        // Discount one end if a pass was already running before the request. Discount another while a pass is
        // still outstanding, because after a failover the earlier pass's end may be reported late or twice.
        self.ends > u32::from(self.was_syncing) + u32::from(is_syncing)
    }
}

/// Polls a directory's status, and shows its progress and warnings.
pub(super) struct LinkWatcher {
    handle: File,
    progress: Progress,
    last_warning: String,
}

impl LinkWatcher {
    pub(super) fn new(dir: &File) -> io::Result<Self> {
        let handle = calls::open_handle(dir)?;
        let status = calls::status(&handle)?;
        let label = if status.direction == LinkDirection::Upstream { "listing" } else { "exporting" };
        Ok(Self {
            handle,
            progress: Progress::new(label, Unit::Items("entries")),
            last_warning: status.error,
        })
    }

    /// Sleeps briefly, and returns the directory's status. Fails if the latest listing or export has failed
    /// and no other is under way.
    pub(super) fn poll(&mut self) -> io::Result<LinkStatus> {
        thread::sleep(POLL);
        let status = calls::status(&self.handle)?;
        if status.has_sync_failed && !status.is_syncing {
            return Err(io::Error::other(status.error));
        }
        if !status.error.is_empty() {
            self.warn(&status.error);
        }
        self.progress.update(status.inodes, 0);
        Ok(status)
    }

    fn warn(&mut self, message: &str) {
        if self.last_warning != message {
            message.clone_into(&mut self.last_warning);
            self.progress.clear();
            print_error(format_args!("waiting: {message}"));
        }
    }

    /// Waits until a new upstream or export directory has finished its first listing or export pass.
    pub(super) fn first_pass(mut self) -> io::Result<SyncSummary> {
        loop {
            if let Some((_, summary)) = self.poll()?.synced {
                return Ok(summary);
            }
        }
    }

    /// Requests a new pass, and waits for it.
    pub(super) fn refresh(&mut self) -> io::Result<SyncSummary> {
        loop {
            if let Some(summary) = self.request_pass()? {
                return Ok(summary);
            }
        }
    }

    /// Waits until an export has uploaded what its directory contains now, and prints what it has left out.
    pub(super) fn flush(mut self, target: &LinkTarget) -> io::Result<SyncSummary> {
        let (mut request, mut deadline) = (request_flush(&target.dir)?, None);
        // The caller's own output stays open until the caller ends, so waiting for it is pointless.
        let outputs = [1, 2].map(|number| {
            std::fs::metadata(format!("/proc/self/fd/{number}")).ok().map(|found| (found.dev(), found.ino()))
        });
        let device = target.dir.metadata()?.dev();
        loop {
            let (summary, report) = (self.refresh()?, PassReport::load(&target.keys_dir, target.ino)?);
            // A later request by somebody else covers this one.
            let is_flushed = summary.pending == 0
                || [Some(request), requested_flush(&target.dir)?].contains(&report.flushed);
            match report.overwritten.iter().find(|(_, ino)| !outputs.contains(&Some((device, *ino)))) {
                _ if !is_flushed => {
                    self.warn(&format!("files that are not uploaded yet: {}", summary.pending))
                }
                None => {
                    self.progress.clear();
                    print_omissions(&report, summary.skipped);
                    return Ok(summary);
                }
                Some((path, _)) => {
                    let why = format!("{path} was overwritten and is still open, so it may be incomplete");
                    if Instant::now() > *deadline.get_or_insert_with(|| Instant::now() + CLOSE_WAIT) {
                        return Err(io::Error::other(format!(
                            "{why}; close or exclude it (all closed files are uploaded)"
                        )));
                    }
                    self.warn(&why);
                    request = request_flush(&target.dir)?;
                }
            }
            thread::sleep(PENDING_PAUSE);
        }
    }

    /// Requests one listing or export, waits for it, and returns its summary. Returns `None` if a failover
    /// may have lost the request.
    fn request_pass(&mut self) -> io::Result<Option<SyncSummary>> {
        let before = calls::status(&self.handle)?;
        let mut counter =
            PassCounter { was_syncing: before.is_syncing, last_end: before.synced.unzip().0, ends: 0 };
        calls::send(&self.handle, &FetcherCommand::Refresh)?;
        loop {
            let status = self.poll()?;
            let (last_end, summary) = status.synced.unzip();
            if counter.has_new_pass(last_end, status.is_syncing) {
                return Ok(summary);
            }
            if !status.is_syncing {
                return Ok(None);
            }
        }
    }
}

fn print_omissions(report: &PassReport, skipped: u64) {
    for (path, why) in &report.skipped {
        print_error(format_args!("{path} is not exported: {why}"));
    }
    if let more @ 1.. = skipped.saturating_sub(report.skipped.len() as u64) {
        print_error(format_args!("{more} more paths are not exported"));
    }
    for (path, _) in &report.overwritten {
        print_error(format_args!("{path} was overwritten, and will be uploaded when it is closed"));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn earlier_and_lost_passes_do_not_count() {
        let first_success = |was_syncing, polls: &[(i64, bool)]| {
            let mut counter = PassCounter { was_syncing, last_end: Some(Time::default()), ends: 0 };
            polls.iter().position(|&(secs, is_syncing)| {
                counter.has_new_pass(Some(Time { secs, nanos: 0 }), is_syncing)
            })
        };
        assert_eq!(first_success(false, &[(0, true), (1, false)]), Some(1));
        assert_eq!(first_success(false, &[(0, true), (0, false)]), None);
        assert_eq!(first_success(true, &[(0, true), (1, false)]), None);
        assert_eq!(first_success(true, &[(1, true), (2, false)]), Some(1));
        assert_eq!(first_success(true, &[(1, true), (2, true), (3, true)]), Some(2));
    }
}
