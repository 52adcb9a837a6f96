//! Tells agents where the copies of services are, whenever that is news to them.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use super::agent_protocol::{Routes, Way};
use super::workers::Worker;

/// What agents were last told, as one of this machine has it, and which of them.
#[derive(Default)]
pub(super) struct Told {
    routes: Routes,
    workers: BTreeSet<u64>,
}

/// The addresses of this machine and of a worker's, if that is another one.
fn ends(worker: &Worker) -> Option<(IpAddr, IpAddr)> {
    worker.ends.filter(|(own, its)| own != its && !its.is_loopback())
}

/// Where this machine finds a port of a worker's.
pub(super) fn gate(worker: &Worker, port: u16) -> SocketAddr {
    SocketAddr::new(ends(worker).map_or(IpAddr::V4(Ipv4Addr::LOCALHOST), |(_, its)| its), port)
}

impl Told {
    /// One that has just come is told also that there are none: it may know some of an earlier daemon.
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
