//! Distributes the service routing table, which tells agents how to reach each service instance. The table is
//! sent when it changes and when an agent connects.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use super::agent_protocol::{PublicAddresses, RouteState, Routes};
use super::workers::Worker;

/// The most recently sent routing table for services, and the workers that received it. The addresses in the
/// table are as seen from this machine.
#[derive(Default)]
pub(super) struct PublishedRoutes {
    addresses: PublicAddresses,
    routes: Routes,
    workers: BTreeSet<u64>,
}

/// Returns the local and the peer address of a worker's connection, or `None` if the worker is on this
/// machine.
fn remote_endpoints(worker: &Worker) -> Option<(IpAddr, IpAddr)> {
    worker.endpoints.filter(|(local, its)| local != its && !its.is_loopback())
}

/// Returns the socket address that this machine uses to connect to the given port on a worker.
pub(super) fn gateway_addr(worker: &Worker, port: u16) -> SocketAddr {
    SocketAddr::new(remote_endpoints(worker).map_or(IpAddr::V4(Ipv4Addr::LOCALHOST), |(_, its)| its), port)
}

impl PublishedRoutes {
    /// Sends the routing table to all workers if it has changed, and otherwise only to newly connected
    /// workers. Even an empty table is sent, because a worker may still have routes from an earlier leader.
    pub(super) fn publish(&mut self, routes: Routes, addresses: PublicAddresses, workers: &[Worker]) {
        let is_new = routes != self.routes || addresses != self.addresses;
        for worker in workers.iter().filter(|worker| is_new || !self.workers.contains(&worker.id)) {
            let mut its = routes.clone();
            for route in its.iter_mut().flat_map(|(_, instances)| instances) {
                if let (RouteState::Open(gateway, _), Some((local, _))) =
                    (&mut route.way, remote_endpoints(worker))
                    && gateway.ip().is_loopback()
                {
                    gateway.set_ip(local);
                }
            }
            worker.executor.send_public_addresses(addresses.clone());
            worker.executor.send_routes(its);
        }
        *self = Self { addresses, routes, workers: workers.iter().map(|worker| worker.id).collect() };
    }
}
