//! Keeps the history of each remote worker's outages while the worker is disconnected. This module does no I/O.

use std::collections::BTreeMap;
use std::time::Duration;

use kos_core::flapping::OutageHistory;

/// A worker that stays away for this long is forgotten, so that machines that come and go do not fill the table.
const RETENTION: Duration = Duration::from_hours(1);

#[derive(Default)]
struct Link {
    history: OutageHistory,
    pid: u32,
    /// The last contact with a worker that is disconnected.
    lost_at: Option<Duration>,
}

/// The links by the workers' names. Times are monotonic.
#[derive(Default)]
pub(super) struct WorkerLinks(BTreeMap<String, Link>);

impl WorkerLinks {
    pub(super) fn on_connected(&mut self, name: &str, pid: u32, now: Duration) {
        self.0.retain(|_, link| link.lost_at.is_none_or(|lost_at| now < lost_at + RETENTION));
        let link = self.0.entry(name.to_owned()).or_default();
        if let Some(lost_at) = link.lost_at.take().filter(|_| link.pid == pid) {
            link.history.record_return(now, now.saturating_sub(lost_at));
        }
        link.pid = pid;
    }

    pub(super) fn on_disconnected(&mut self, name: &str, last_contact: Duration) {
        if let Some(link) = self.0.get_mut(name) {
            link.lost_at = Some(last_contact);
        }
    }

    /// Forgets a worker that has announced its exit.
    pub(super) fn on_removed(&mut self, name: &str) {
        if self.0.get(name).is_some_and(|link| link.lost_at.is_none()) {
            self.0.remove(name);
        }
    }

    pub(super) fn backoff_left(&self, name: &str, now: Duration) -> Duration {
        self.0.get(name).map_or(Duration::ZERO, |link| link.history.backoff_left(now))
    }

    /// Whether the worker's current outage follows a recent one.
    pub(super) fn is_flapping(&self, name: &str, now: Duration) -> bool {
        self.0.get(name).is_some_and(|link| link.history.is_unstable(link.lost_at.unwrap_or(now)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flapping_worker_is_avoided_but_a_restarted_one_is_not() {
        for restarts in [false, true] {
            let mut links = WorkerLinks::default();
            let mut now = Duration::ZERO;
            links.on_connected("node-2", 1, now);
            for nth in 1..=3 {
                links.on_disconnected("node-2", now);
                links.on_removed("node-2");
                now += Duration::from_secs(9);
                assert_eq!(links.is_flapping("node-2", now), !restarts && nth > 1);
                links.on_connected("node-2", if restarts { 1 + nth } else { 1 }, now);
                assert_eq!(links.backoff_left("node-2", now).is_zero(), restarts || nth < 3);
            }
        }
    }
}
