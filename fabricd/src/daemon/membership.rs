//! Lets a request wait until its change to the members, join tokens or guests is committed. The request only
//! changes files. The leader's main loop applies and replicates such changes, one batch at a time.

use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::thread;
use std::time::{Duration, Instant};

use kos_types::{Error, Kind, NodeId, Result};

/// The maximum number of queued requests. Further requests wait for room.
pub(super) const WAITERS_MAX: usize = 256;
/// How long a request waits for its membership change to be committed. This is below the ten seconds after
/// which the requesting machine gives up.
const TIMEOUT: Duration = Duration::from_secs(8);
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// The channel on which a waiting request receives the outcome of a commit.
/// The outcome lists the reachable replicas that lack the changed files.
pub(super) type CommitWaiter = SyncSender<Result<Vec<NodeId>>>;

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
    /// If `has_new_key`, every reachable replica must also have received the cluster's new signing key.
    pub(super) fn commit(&self, has_new_key: bool) -> Result<()> {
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
                Ok(Ok(lacking)) if has_new_key && !lacking.is_empty() => {
                    if Instant::now() + TIMEOUT / 4 > until {
                        let names: Vec<_> = lacking.into_iter().map(NodeId::name).collect();
                        return Err(Error::new(
                            Kind::Io,
                            format!(
                                "the machine was removed, but the new signing key has not reached {}; the leader keeps sending it, so check the disks and logs there",
                                names.join(", ")
                            ),
                        ));
                    }
                    thread::sleep(RETRY_DELAY);
                }
                Ok(Err(_)) if Instant::now() + RETRY_DELAY < until => thread::sleep(RETRY_DELAY),
                Ok(done) => return done.map(drop).map_err(|e| failed(e.step())),
                Err(_) => return Err(failed("the leader is stopping or has no quorum")),
            }
        }
    }
}
