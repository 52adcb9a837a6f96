//! Describes the health of services, which are jobs that accept connections at an address.

use crate::job::address_of;
use crate::jobs::{newest, running, since, time};
use crate::source::MountAccess;
use kos_view::status::StatusFields;
use std::io;

/// To find services, at most this many running jobs are examined, and as many queued and as many failed jobs.
pub(crate) const CANDIDATES_MAX: usize = 64;
/// A failed service is listed for this many seconds.
const FAILED_SECONDS_MAX: u64 = 24 * 3600;

#[derive(Debug)]
pub(crate) struct Service {
    pub(crate) address: String,
    /// The line of the job's `why` file that counts the healthy replicas, or else the job's state.
    pub(crate) health: String,
    /// Whether at least one replica is healthy.
    pub(crate) is_serving: bool,
    has_ended: bool,
}

impl Service {
    /// Returns `None` if the job is not a service.
    pub(crate) fn of(source: &MountAccess, job: &StatusFields) -> Option<Self> {
        let id = job.count("id");
        let address = address_of(source, id)?;
        Some(Self::new(address, job, &source.read(&format!("jobs/{id}/why")).unwrap_or_default()))
    }

    fn new(address: String, job: &StatusFields, why: &str) -> Self {
        let state = job.display("state");
        let counted = why.lines().skip(1).find(|line| line.contains(" replicas are healthy"));
        let is_serving = state == "running" && counted.is_some_and(|line| !line.starts_with("0 "));
        let health = match counted {
            Some(line) if ["running", "ready"].contains(&&*state) => line.to_owned(),
            _ => format!("{state}; no replica is healthy"),
        };
        Self { address, health, is_serving, has_ended: job.has_ended() }
    }

    /// Says whether clients can use the service.
    pub(crate) fn sentence(&self) -> String {
        let address = &self.address;
        if self.is_serving {
            format!("The service accepts connections at {address} on every machine that runs jobs.")
        } else if self.has_ended {
            format!("The service has ended. Its address was {address}.")
        } else {
            format!("No replica of this job is healthy, so it answers no requests at {address}.")
        }
    }
}

/// Returns the services that have not ended, and those that failed recently and have no successor at their address.
pub(crate) fn all(source: &MountAccess) -> io::Result<Vec<(StatusFields, Service)>> {
    let is_recent =
        |job: &StatusFields| time(job, "ended").is_some_and(|ended| since(ended) < FAILED_SECONDS_MAX);
    let queued = newest(source, "ready+suspended", CANDIDATES_MAX);
    let failed = newest(source, "failed+lost", CANDIDATES_MAX).into_iter().filter(is_recent);
    let mut services: Vec<(StatusFields, Service)> = Vec::new();
    for job in running(source, CANDIDATES_MAX)?.into_iter().chain(queued).chain(failed) {
        let Some(service) = Service::of(source, &job) else { continue };
        if !service.has_ended || services.iter().all(|(_, other)| other.address != service.address) {
            services.push((job, service));
        }
    }
    services.sort_by_key(|(job, service)| (service.has_ended, service.is_serving, job.count("id")));
    Ok(services)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn service_accepts_connections_only_with_a_healthy_replica() {
        for (state, why, expected) in [
            ("running", "it runs\n10 of 12 replicas are healthy", "accepts connections"),
            ("running", "it runs\n0 of 2 replicas are healthy", "answers no requests"),
            ("ready", "its last attempt failed\n0 of 2 replicas are healthy", "answers no requests"),
            ("suspended", "suspended\n2 of 2 replicas are healthy", "answers no requests"),
            ("failed", "it is failed", "has ended"),
        ] {
            let job = StatusFields::parse(&format!("state = \"{state}\""));
            let sentence = Service::new("127.0.0.1:80".to_owned(), &job, why).sentence();
            assert!(sentence.contains(expected), "{state}: {sentence}");
        }
    }
}
