//! Holds the reads that wait for data to be downloaded from a bucket or model hub. Also holds the requests
//! with which fetchers, the processes that do the downloading, wait for work.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use kos_types::upstream::{BATCH_MAX, PIECE_BYTES, RangeState, UpstreamRequest, UpstreamResponse};
use kos_types::{Error, Fabric, Ino, Kind, Result, caller, lock};

use super::{Deliver, PERIOD, Requester, WaitList, WaitSource, Waiter};

/// How long an idle download process (a fetcher) waits to be notified of work before it polls the leader
/// anyway.
const FETCHER_WAIT: Duration = Duration::from_millis(800);

/// A byte range, as (file, offset, length).
type FileRange = (Ino, u64, u64);

pub(crate) enum FetchWait {
    /// A read is waiting for `range` to be downloaded. `checked` is when the reading program was last seen to
    /// be alive.
    Data { range: FileRange, checked: Instant },
    /// An idle download process is waiting for work. It wakes when the leader's count of download events
    /// differs from `seen`.
    Work { seen: u64, since: Instant },
}

pub(crate) struct FetchWaiters {
    waiting: WaitList<FetchWait, RangeState>,
    /// The last known value of the leader's change counter, which increases whenever a download is requested
    /// or ends.
    changes: AtomicU64,
}

/// Sends `request` to the leader. Returns the download state of each requested range, and the leader's count
/// of download events.
fn ask(fabric: &impl Fabric, request: UpstreamRequest) -> Result<(Vec<RangeState>, u64)> {
    match fabric.upstream(request)? {
        UpstreamResponse::Ranges { states, changes } => Ok((states, changes)),
        other => Err(Error::new(Kind::Io, format!("upstream: unexpected response {other:?}"))),
    }
}

/// Waits up to `wait` for a download to be requested or to end. Returns the leader's count of such events.
/// `seen` is the last count that the caller knows.
pub(crate) fn fetches_changed<F: Fabric>(fabric: &F, seen: u64, wait: Duration) -> Result<u64> {
    ask(fabric, UpstreamRequest::Changed { seen, wait }).map(|(_, changes)| changes)
}

impl FetchWaiters {
    pub(crate) fn new() -> Self {
        Self { waiting: WaitList::new(), changes: AtomicU64::new(0) }
    }

    /// Asks the leader for a file range to be downloaded. Calls `deliver` once the data is present or the
    /// download has failed.
    pub(crate) fn await_data(
        &self,
        fabric: &impl Fabric,
        (ino, off, len): FileRange,
        requester: Requester,
        deliver: Deliver<RangeState>,
    ) {
        // Files are downloaded in aligned pieces of `PIECE_BYTES`. If the read lies within one piece, ask
        // only for that piece's first byte. All reads of the piece then wait for the same range, so the mount
        // needs to check it only once.
        let start = off - off % PIECE_BYTES;
        let range = if off + len <= start + PIECE_BYTES { (ino, start, 1) } else { (ino, off, len) };
        match ask(fabric, UpstreamRequest::Want(vec![range])).map(|(mut states, _)| states.pop()) {
            Ok(Some(state)) if state != RangeState::Fetching => deliver(Ok(state)),
            Err(e) if e.kind() != Kind::Fenced => deliver(Err(e)),
            _ => self.park(Waiter {
                target: FetchWait::Data { range, checked: Instant::now() },
                requester,
                deliver,
            }),
        }
    }

    /// Calls `deliver` once the leader may have new work for a download process, which is when its change
    /// counter differs from `seen`.
    pub(crate) fn await_work(&self, seen: u64, requester: Requester, deliver: Deliver<RangeState>) {
        if self.changes.load(Ordering::SeqCst) != seen {
            return deliver(Ok(RangeState::Present));
        }
        self.park(Waiter { target: FetchWait::Work { seen, since: Instant::now() }, requester, deliver });
    }

    /// Stores `changes`, the leader's count of download events, which a download process has just received by
    /// polling. `before` is the value that was stored when the poll began.
    pub(crate) fn polled(&self, before: u64, changes: u64) {
        // If another thread has updated the counter during the poll, keep its value, which may be newer.
        _ = self.changes.compare_exchange(before, changes, Ordering::SeqCst, Ordering::SeqCst);
    }

    pub(crate) fn changes(&self) -> u64 {
        self.changes.load(Ordering::SeqCst)
    }

    fn park(&self, waiter: Waiter<FetchWait, RangeState>) {
        if let Some(waiter) = self.waiting.add(waiter) {
            (waiter.deliver)(Err(Error::new(Kind::Busy, "too many reads are waiting for an upstream")));
        }
    }

    /// Asks the leader about the ranges that reads are waiting for. This also renews the requests after a failover.
    fn range_states(&self, fabric: &impl Fabric) -> Result<BTreeMap<FileRange, RangeState>> {
        let range = |waiter: &Waiter<FetchWait, RangeState>| match waiter.target {
            FetchWait::Data { range, .. } => Some(range),
            FetchWait::Work { .. } => None,
        };
        let mut ranges: Vec<_> =
            lock(&self.waiting.state).list.iter().filter_map(range).take(BATCH_MAX).collect();
        ranges.sort_unstable();
        ranges.dedup();
        let (states, changes) = ask(fabric, UpstreamRequest::Want(ranges.clone()))?;
        self.changes.store(changes, Ordering::SeqCst);
        Ok(ranges.into_iter().zip(states).collect())
    }
}

impl WaitSource for FetchWaiters {
    const NAME: &str = "fetches";
    type Target = FetchWait;
    type Answer = RangeState;

    fn waiting(&self) -> &WaitList<FetchWait, RangeState> {
        &self.waiting
    }

    fn answer_ready<F: Fabric>(&self, fabric: &F) {
        let states = match self.range_states(fabric) {
            // The mount has lost its session with the leader, and is about to get a new one. Let the reads
            // keep waiting instead of failing them.
            Err(e) if e.kind() == Kind::Fenced => Ok(BTreeMap::new()),
            states => states,
        };
        self.waiting.recheck(|mut waiter| {
            let answer = match (&mut waiter.target, &states) {
                (FetchWait::Work { seen, since }, _) => (*seen != self.changes()
                    || since.elapsed() >= FETCHER_WAIT)
                    .then_some(Ok(RangeState::Present)),
                (FetchWait::Data { .. }, Err(e)) => Some(Err(e.clone())),
                (FetchWait::Data { range, checked }, Ok(states)) => match states.get(range) {
                    Some(&state) if state != RangeState::Fetching => Some(Ok(state)),
                    _ if checked.elapsed() < PERIOD => None,
                    // Interrupt the read only if its program is being killed. The read may come from a page
                    // fault, and failing it for any other signal would kill the program with SIGBUS.
                    _ => {
                        *checked = Instant::now();
                        caller::is_killed(waiter.requester.thread)
                            .then(|| Err(Error::new(Kind::Interrupted, "read")))
                    }
                },
            };
            let Some(answer) = answer else { return Some(waiter) };
            (waiter.deliver)(answer);
            None
        });
    }
}
