//! The thread that starts *fetchers*: the jobs that download files from external storage into an *upstream*
//! directory, or upload them from an *export* directory. Each such directory gets a fetcher when it has work.
//! The thread also schedules the uploads, and applies the timeouts of the fetch queues. Times are values of
//! `uptime`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use kos_core::upstream::{LinkRecord, needs_closing};
use kos_core::{job, read, visibility};
use kos_types::upstream::{LinkDirection, UpstreamOp};
use kos_types::{Error, Ino, Job, JobId, JobState, Kind, Op, Result, lock, overload_factor};

use crate::committer::{NodeState, now};
use crate::storage::upstreams::{EXPORT_DELAY, SECOND, SYNC_RETRY_DELAY, uptime};
use crate::sync::thread::Worker;

const PERIOD: Duration = Duration::from_millis(50);
/// While no directory is linked to external storage, the thread checks at this interval whether that has
/// changed.
const DORMANT_PERIOD: Duration = Duration::from_millis(250);
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// If a fetcher (data transfer job) has not polled the leader for this long, the leader takes back the
/// transfers that it assigned to that fetcher.
const SILENCE_MAX: u64 = 5 * SECOND;
/// If a running fetcher (data transfer job) has not polled the leader for this long, it counts as hung and is
/// replaced.
const HANG_MAX: u64 = 15 * SECOND;
/// The minimum interval between two starts of a directory's fetcher (data transfer job).
const RESTART_DELAY: u64 = 2 * SECOND;
/// All machines help with a prefetch if it still has to download at least this many pieces of files. A piece
/// has up to `PIECE_BYTES` bytes. As much read-ahead also starts the fetchers, so that the reader's machine has one.
const LARGE_BACKLOG: usize = 32;

pub(crate) fn start(node: Arc<NodeState>) -> Result<Worker> {
    node.upstreams.request_reload();
    Worker::start("fetchers", move |stop| {
        let (mut monitors, mut pause) = (BTreeMap::new(), DORMANT_PERIOD);
        while stop.sleep(pause) {
            if !node.db.has_lease()
                || monitors.is_empty() && !node.upstreams.has_new_link.swap(false, Ordering::SeqCst)
            {
                pause = DORMANT_PERIOD;
                continue;
            }
            pause = PERIOD;
            if let Err(e) = round(&node, &mut monitors) {
                kos_types::log!(
                    "fabricd: cannot serve upstream directories: {e}; retrying in {RETRY_DELAY:?}"
                );
                node.upstreams.request_reload();
                pause = RETRY_DELAY;
            }
        }
    })
}

/// Checks each directory that is linked to external storage, and starts its transfer job if needed.
/// `monitors` is keyed by the `root` and `since` fields of each directory's `LinkRecord`.
fn round(node: &NodeState, monitors: &mut BTreeMap<(Ino, Ino), FetcherMonitor>) -> Result<()> {
    let links = LinkRecord::all(&*node.db)?;
    for ((root, since), _) in
        monitors.extract_if(.., |&key, _| links.iter().all(|link| (link.root, link.since) != key))
    {
        node.upstreams.forget(root, since);
    }
    schedule_exports(node, &links)?;
    for link in &links {
        let monitor =
            monitors.entry((link.root, link.since)).or_insert_with(|| FetcherMonitor::new(node, link));
        match monitor.serve(node, link) {
            // Ignore a directory that was just removed, or is no longer linked to external storage.
            Err(e) if e.kind() == Kind::Stale => {}
            Err(e) => node.report_link_error(link, &format!("cannot start the fetcher: {e}")),
            Ok(()) => {}
        }
    }
    Ok(())
}

/// Schedules an upload for each changed directory that is exported to external storage.
fn schedule_exports(node: &NodeState, links: &[LinkRecord]) -> Result<()> {
    let exports: Vec<_> = links.iter().filter(|link| link.direction == LinkDirection::Export).collect();
    node.upstreams.has_exports.store(!exports.is_empty(), Ordering::Relaxed);
    let changed = std::mem::take(&mut *lock(&node.upstreams.changed));
    for link in exports {
        let mut is_changed = changed.is_incomplete;
        for &ino in &changed.inodes {
            is_changed = is_changed || read::is_below(&*node.db, ino, link.root)?;
        }
        if is_changed {
            node.upstreams.with(link, |state| state.queue.request_sync(uptime() + EXPORT_DELAY));
        }
    }
    Ok(())
}

/// Starts and watches one directory's fetchers, the jobs that copy its files from or to external storage.
struct FetcherMonitor {
    /// When this leader last started the directory's main transfer job.
    started_at: Option<u64>,
    /// When this leader last started the extra job with which the other machines help in a large download.
    extra_started_at: Option<u64>,
    /// When the transfer job last polled the leader, was started or had no work. The timeout for a hung job
    /// counts from this time.
    healthy_at: u64,
    /// True from the start of the transfer job until it first polls the leader.
    is_starting: bool,
    /// True once this leader has made sure that the directory does not lend its credentials by default.
    is_access_checked: bool,
}

impl FetcherMonitor {
    /// Creates the monitor for a directory. If the directory refreshes its list of files from external
    /// storage periodically, also schedules the next refresh.
    fn new(node: &NodeState, link: &LinkRecord) -> Self {
        if let Some((interval, (listed, _))) = link.refresh_secs.zip(link.synced) {
            let left = interval.saturating_sub(now().secs.abs_diff(listed.secs));
            node.upstreams.with(link, |state| state.queue.request_sync(uptime() + left * SECOND));
        }
        Self {
            started_at: None,
            extra_started_at: None,
            healthy_at: uptime(),
            is_starting: false,
            is_access_checked: false,
        }
    }

    fn serve(&mut self, node: &NodeState, link: &LinkRecord) -> Result<()> {
        if !self.is_access_checked {
            match close_to_other_users(node, link) {
                // The mounts have not reconnected, or have not returned their leases. The next round tries again.
                Err(e) if e.kind() == Kind::TimedOut => return Ok(()),
                Err(e) if e.kind() == Kind::NotPermitted => {
                    node.report_link_error(link, &format!("cannot close the directory to other users: {e}"));
                }
                closed => closed?,
            }
            self.is_access_checked = true;
        }
        let (now, slowness) = (uptime(), u64::from(overload_factor()));
        let (has_work, backlog, polled_at) = node.upstreams.with(link, |state| {
            let is_far =
                state.reader.is_some() && state.queue.polled_at().is_some() && !state.has_fetcher_at_reader();
            let queue = &mut state.queue;
            queue.expire(now, SILENCE_MAX * slowness);
            queue.advance(&node.upstream_files(link.root))?;
            Result::Ok((
                queue.is_syncing(now) || queue.is_fetching(),
                queue.prefetch_backlog().max(if is_far { queue.read_ahead_backlog() } else { 0 }),
                queue.polled_at(),
            ))
        })?;
        self.is_starting &= polled_at <= self.started_at;
        self.healthy_at = if has_work { self.healthy_at.max(polled_at.unwrap_or(0)) } else { now };
        if !has_work {
            return Ok(());
        }
        let may_start = |last: Option<u64>| last.is_none_or(|last| now >= last + RESTART_DELAY);
        let is_silent = now >= self.healthy_at + HANG_MAX * slowness;
        let needs_start = match find_job(node, link.job)? {
            Some(job) if job.state == JobState::Running => is_silent,
            Some(job) if !job.state.is_ended() => {
                if is_silent {
                    give_up(node, link, &format!("no machine has started the fetcher, job {}", job.id.0));
                }
                false
            }
            Some(job) if job.state == JobState::Failed && std::mem::take(&mut self.is_starting) => {
                give_up(node, link, &format!("the fetcher, job {}, has failed: {}", job.id.0, job.reason));
                false
            }
            _ => true,
        };
        if needs_start && may_start(self.started_at) {
            (self.started_at, self.healthy_at, self.is_starting) = (Some(now), now, true);
            start_job(node, link.root, None)?;
        }
        let others =
            node.stripes.pool.nodes().all().iter().filter(|node| node.is_reachable()).skip(1).count();
        if backlog >= LARGE_BACKLOG
            && others > 0
            && may_start(self.extra_started_at)
            && find_job(node, link.extra_job)?.is_none_or(|job| job.state.is_ended())
        {
            self.extra_started_at = Some(now);
            start_job(node, link.root, Some(others as u32))?;
        }
        Ok(())
    }
}

/// Closes an upstream directory that uses credentials, if it was linked without being closed.
fn close_to_other_users(node: &NodeState, link: &LinkRecord) -> Result<()> {
    if !needs_closing(&*node.db, link)? {
        return Ok(());
    }
    let hooks =
        node.cache_dirs.hooks.get().ok_or_else(|| Error::new(Kind::TimedOut, "no mount is served yet"))?;
    let close = || node.propose(Op::Upstream { root: link.root, op: UpstreamOp::Close }).map(drop);
    hooks.change_dirs(&[link.root], &close)?;
    let name = visibility::public_name(&*node.db, link.root);
    node.events.add(
        "upstream",
        &format!("{name} is now closed to other users, because it uses credentials; its owner can share it with chmod"),
    );
    Ok(())
}

fn find_job(node: &NodeState, id: Option<JobId>) -> Result<Option<Job>> {
    match id.map(|id| job::job(&*node.db, id)).transpose() {
        Err(e) if matches!(e.kind(), Kind::NotFound | Kind::Stale) => Ok(None),
        found => found,
    }
}

fn start_job(node: &NodeState, root: Ino, extra: Option<u32>) -> Result<()> {
    let path = read::path_below_mount(&*node.db, root)
        .ok_or_else(|| Error::new(Kind::Stale, "the directory has no path"))?;
    node.propose(Op::Upstream { root, op: UpstreamOp::StartFetcher { path, extra } }).map(drop)
}

/// Reports that a directory's transfer job cannot run, and fails the listings and prefetches that wait for
/// it. Reads keep waiting until their own timeout.
fn give_up(node: &NodeState, link: &LinkRecord, error: &str) {
    node.report_link_error(link, error);
    node.upstreams.with(link, |state| {
        state.has_sync_failed |= state.queue.is_syncing(uptime());
        state.queue.give_up(error, uptime() + SYNC_RETRY_DELAY);
    });
}
