//! How long a request waits while the leader is unreachable.

use std::time::{Duration, Instant};

use kos_types::{caller, detection_time, lock};

use super::Client;

/// How long a stopping mount waits for an unreachable leader, regardless of the `timeout=` mount option.
const STOPPING_WAIT: Duration = Duration::from_secs(30);
/// How long the leader may be unreachable before the client closes the connections that are waiting for a
/// response. The client then retries those requests on new connections.
const IN_FLIGHT_WAIT: Duration = Duration::from_secs(5);

#[derive(Default)]
pub(super) struct Outage {
    /// When the leader became unreachable, or `None` if it is reachable. This is the time of the first failed
    /// attempt to open the lease connection.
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
            // Close the connections in use, so that their requests are retried. In a network partition, the
            // sockets report no error. The requests would then fail when their response timeout expires. With
            // retries, they can wait for the mount's much longer timeout instead.
            lock(&self.pool).end_in_flight(|_| true);
        }
    }

    /// Whether the current request should fail early instead of waiting for an unreachable leader. There are
    /// two such cases:
    ///
    /// - The mount is stopping and has waited long enough.
    /// - The caller has abandoned the request.
    pub(super) fn should_give_up(&self) -> bool {
        let Outage { since: Some(since), stopping_since } = *lock(&self.outage) else { return false };
        stopping_since.is_some_and(|stopping| stopping.max(since).elapsed() > STOPPING_WAIT)
            || caller::is_abandoned(since.elapsed())
    }
}
