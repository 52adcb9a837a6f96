//! How long a request waits while the leader is unreachable.

use std::time::{Duration, Instant};

use kos_types::{caller, detection_time, lock};

use super::Client;

/// A mount that is stopping waits this long for the leader, whatever its `timeout=` says.
const STOPPING_WAIT: Duration = Duration::from_secs(30);
/// After this time without a leader, requests in flight leave their connections and wait for new ones.
const IN_FLIGHT_WAIT: Duration = Duration::from_secs(5);

#[derive(Default)]
pub(super) struct Outage {
    /// Since when the connection for leases cannot be made.
    since: Option<Instant>,
    stopping_since: Option<Instant>,
}

impl Client {
    /// The mount is stopping: from now on an outage ends its requests after 30 s.
    pub fn begin_stopping(&self) {
        lock(&self.outage).stopping_since.get_or_insert_with(Instant::now);
    }

    pub(super) fn leader_reached(&self) {
        lock(&self.outage).since = None;
    }

    /// An attempt to reach the leader that started at this time has failed.
    pub(super) fn leader_missed(&self, attempt: Instant) {
        let since = *lock(&self.outage).since.get_or_insert(attempt);
        if since.elapsed() > detection_time(IN_FLIGHT_WAIT) {
            // A cut cable reports nothing, so these would fail at their answer's deadline, long before the mount's timeout.
            lock(&self.pool).end_in_flight(|_| true);
        }
    }

    /// Whether the calling thread's request should fail before its timeout.
    pub(super) fn gives_up(&self) -> bool {
        let Outage { since: Some(since), stopping_since } = *lock(&self.outage) else { return false };
        stopping_since.is_some_and(|stopping| stopping.max(since).elapsed() > STOPPING_WAIT)
            || caller::is_abandoned(since.elapsed())
    }
}
