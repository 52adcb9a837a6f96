//! Acquires the lease for setting a file's size.
//!
//! The kernel writes back no page of a file while it sets the size. A mount with dirty pages thus cannot
//! complete a recall, although its own lease request may be queued behind that recall. The lease client
//! breaks this deadlock by failing the request with `Busy` whenever a recall is blocked. This module then tries
//! again.

use std::sync::Arc;
use std::time::{Duration, Instant};

use kos_types::lease::{HeldPages, LeaseSpec, Mode, Span};
use kos_types::{Error, Fabric, Ino, Kind};

use super::retrying::LeasedWork;
use crate::fs::Fs;
use crate::leases::whole_file;

/// How long to retry the lease request if the file would shrink and may have dirty pages. The time
/// is short because other mounts are blocked too if there is a deadlock.
const CHANGE_RETRY_LIMIT: Duration = Duration::from_millis(250);
/// How long to retry the lease request if the file does not shrink or has no dirty pages. This must
/// be less than the time that the leader allows for a recall.
const RETRY_LIMIT: Duration = Duration::from_secs(3);

/// Calls `run` under a lease that allows setting the file's size to `size`.
pub(super) fn acquire<F: Fabric + 'static>(fs: &Arc<Fs<F>>, ino: Ino, size: u64, run: LeasedWork<F>) {
    attempt(fs, (ino, size), Span::ALL, None, run);
}

fn attempt<F: Fabric + 'static>(
    fs: &Arc<Fs<F>>,
    (ino, size): (Ino, u64),
    span: Span,
    blocked_since: Option<Instant>,
    run: LeasedWork<F>,
) {
    let want = LeaseSpec { span, ..whole_file(ino, Mode::Exclusive) };
    fs.acquire_holding_pages(vec![want], HeldPages::WriteBack, None, move |fs, leased| {
        if leased.as_ref().map_or_else(|e| e.kind() != Kind::Busy, |()| span == Span::ALL) {
            return run(fs, leased);
        }
        // Unless the file shrinks, no data changes. It is then enough to lease the end of the file, which keeps
        // other mounts from changing or caching the size.
        let keeps_data = match fs.attr(ino) {
            Ok(attr) => attr.size <= size,
            Err(e) => return run(fs, Err(e)),
        };
        if keeps_data && leased.is_ok() {
            return run(fs, leased);
        }
        let since = blocked_since.unwrap_or_else(Instant::now);
        let may_deadlock = !keeps_data && fs.leases.may_have_dirty_pages(ino);
        if since.elapsed() > if may_deadlock { CHANGE_RETRY_LIMIT } else { RETRY_LIMIT } {
            let why = "cannot set the size while another mount waits for the file's mapped pages";
            return run(fs, Err(Error::new(Kind::Interrupted, why)));
        }
        attempt(fs, (ino, size), if keeps_data { Span::END } else { Span::ALL }, Some(since), run);
    });
}
