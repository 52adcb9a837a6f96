//! Sends the routes to service instances to the agents, when the routes change or an agent connects.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use super::agent_protocol::{Routes, Way};
use super::workers::Worker;

/// The routes that were last published, with addresses as seen from this machine, and the workers that
/// received them.
#[derive(Default)]
pub(super) struct Told {
    routes: Routes,
    workers: BTreeSet<u64>,
}

/// Returns the local and the peer address of a worker's connection, or `None` if the worker is on this
/// machine.
fn ends(worker: &Worker) -> Option<(IpAddr, IpAddr)> {
    worker.ends.filter(|(own, its)| own != its && !its.is_loopback())
}

/// Returns the address at which this machine reaches a worker's gateway `port`.
pub(super) fn gate(worker: &Worker, port: u16) -> SocketAddr {
    SocketAddr::new(ends(worker).map_or(IpAddr::V4(Ipv4Addr::LOCALHOST), |(_, its)| its), port)
}

impl Told {
    /// Sends `routes` to each worker that does not have them. A new worker receives even an empty list,
    /// because it may still have routes from an earlier leader.
    pub(super) fn tell(&mut self, routes: Routes, workers: &[Worker]) {
        let is_new = routes != self.routes;
        for worker in workers.iter().filter(|worker| is_new || !self.workers.contains(&worker.id)) {
            let mut its = routes.clone();
            for route in its.iter_mut().flat_map(|(_, copies)| copies) {
                if let (Way::Open(gate, _), Some((own, _))) = (&mut route.way, ends(worker))
                    && gate.ip().is_loopback()
                {
                    gate.set_ip(own);
                }
            }
            worker.executor.route(its);
        }
        *self = Self { routes, workers: workers.iter().map(|worker| worker.id).collect() };
    }
}
