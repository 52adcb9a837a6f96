//! How long a request waits while the leader is unreachable.

use std::time::{Duration, Instant};

use kos_types::{caller, detection_time, lock};

use super::Client;

/// A mount that is stopping waits this long for the leader, whatever its `timeout=` says.
const STOPPING_WAIT: Duration = Duration::from_secs(30);
/// After the leader has been unreachable for this long, the connections of in-flight requests are closed, so
/// that the requests retry on new connections.
const IN_FLIGHT_WAIT: Duration = Duration::from_secs(5);

#[derive(Default)]
pub(super) struct Outage {
    /// When attempts to open the lease connection began to fail, or `None` if the leader is reachable.
    since: Option<Instant>,
    stopping_since: Option<Instant>,
}

impl Client {
    /// Marks the mount as stopping. From now on, requests fail once the leader has been unreachable for 30 s.
    pub fn begin_stopping(&self) {
        lock(&self.outage).stopping_since.get_or_insert_with(Instant::now);
    }

    pub(super) fn leader_reached(&self) {
        lock(&self.outage).since = None;
    }

    /// Records a failed attempt to reach the leader. `attempt` is the time at which the attempt started.
    pub(super) fn leader_unreachable(&self, attempt: Instant) {
        let since = *lock(&self.outage).since.get_or_insert(attempt);
        if since.elapsed() > detection_time(IN_FLIGHT_WAIT) {
            // Close the connections in use, so that their requests are retried. A network partition produces
            // no socket error, so these requests would otherwise fail at the response timeout, which is much
            // shorter than the mount's timeout.
            lock(&self.pool).end_in_flight(|_| true);
        }
    }

    /// Whether the calling thread's request should fail before its timeout.
    pub(super) fn should_give_up(&self) -> bool {
        let Outage { since: Some(since), stopping_since } = *lock(&self.outage) else { return false };
        stopping_since.is_some_and(|stopping| stopping.max(since).elapsed() > STOPPING_WAIT)
            || caller::is_abandoned(since.elapsed())
    }
}
