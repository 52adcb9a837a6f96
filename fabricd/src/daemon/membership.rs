//! Lets a request wait until its change to the members, join tokens or guests is committed. The request only
//! changes files. The leader's main loop applies and replicates such changes, one batch at a time.

use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::thread;
use std::time::{Duration, Instant};

use kos_types::{Error, Kind, Result};

/// The maximum number of queued requests. Further requests wait for room.
pub(super) const WAITERS_MAX: usize = 256;
/// How long a request waits for its membership change to be committed. This is below the ten seconds after
/// which the requesting machine gives up.
const TIMEOUT: Duration = Duration::from_secs(8);
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// The channel on which a waiting request receives the outcome of a commit.
pub(super) type CommitWaiter = SyncSender<Result<()>>;

/// The queue through which requests ask the main loop for a commit.
pub(super) struct MembershipCommits(SyncSender<CommitWaiter>);

impl MembershipCommits {
    /// Returns the queue and the main loop's end of it. Dropping that end fails all waiting requests.
    pub(super) fn new() -> (Self, Receiver<CommitWaiter>) {
        let (sender, receiver) = sync_channel(WAITERS_MAX);
        (Self(sender), receiver)
    }

    /// Asks the leader's main loop to commit all membership changes made before this call, and waits for the
    /// result.
    pub(super) fn commit(&self) -> Result<()> {
        let until = Instant::now() + TIMEOUT;
        let failed = |why: &str| {
            Error::new(
                Kind::TimedOut,
                format!("the change is not confirmed, but may still take effect: {why}"),
            )
        };
        loop {
            let (waiter, outcome) = sync_channel(1);
            self.0.send(waiter).map_err(|_| failed("the leader is stopping"))?;
            match outcome.recv_timeout(until.saturating_duration_since(Instant::now())) {
                Ok(Err(_)) if Instant::now() + RETRY_DELAY < until => thread::sleep(RETRY_DELAY),
                Ok(done) => return done.map_err(|e| failed(e.step())),
                Err(_) => return Err(failed("the leader is stopping or has no quorum")),
            }
        }
    }
}
