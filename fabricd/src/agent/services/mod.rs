//! The agent's support for services: health checks and a load-balancing TCP proxy.
//!
//! The agent listens on two kinds of port:
//!
//! - A *frontend* is one service's port on the loopback address, or its public address. Its connections are
//!   forwarded to a healthy instance on any machine.
//! - The *gateway* lets other agents reach the instances on this agent. They must present a secret token.
//!
//! The leader sends the routes to all instances. While there is no leader, the last routes stay in use.
//!
//! The submodule `table` holds the routes, `checks` checks local instances, `proxy` sets up connections, and
//! `relay` copies their data.

mod checks;
mod link;
mod listener;
mod proxy;
mod relay;
mod table;

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpStream};
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::thread;

use kos_kernels::{Attempt, ServiceEndpoint};
use kos_rpc::GatewayIdentity;
use kos_types::{Error, Kind, Result};
use rustix::rand::{GetRandomFlags, getrandom};

use listener::ServiceListener;
use table::RoutingTable;

use crate::agent_protocol::{PublicAddresses, Routes, Serving};

/// The agent's service proxy: its routing table and its listening ports.
pub(super) struct ServiceProxy {
    table: Arc<RoutingTable>,
    identity: GatewayIdentity,
    public_addresses: PublicAddresses,
    public_connections: Arc<AtomicUsize>,
    /// The listeners that accept clients, keyed by their address and by the port that identifies their service.
    /// If an address could not be opened, its entry holds the error.
    frontends: BTreeMap<(SocketAddr, u16), io::Result<ServiceListener>>,
    /// The listener for connections from other agents. The flag is true if it is bound to loopback only.
    gateway: Option<(ServiceListener, bool)>,
    /// The number of open client connections on all service ports together. The next field counts the
    /// connections from other agents.
    frontend_connections: Arc<AtomicUsize>,
    gateway_connections: Arc<AtomicUsize>,
}

/// Generates an unguessable token of [`proxy::TOKEN_BYTES`] hex digits.
fn random_token() -> Result<String> {
    let mut bytes = [0; proxy::TOKEN_BYTES / 2];
    getrandom(&mut bytes, GetRandomFlags::empty())
        .map_err(|e| Error::io("agent: cannot get random bytes", &e.into()))?;
    Ok(format!("{:032x}", u128::from_le_bytes(bytes)))
}

impl ServiceProxy {
    /// Creates a proxy without routes. Background threads call `changed` whenever the result of
    /// [`Self::report`] may have changed.
    pub(super) fn new(changed: impl Fn() + Send + Sync + 'static) -> Result<Self> {
        let failed =
            |e| Error::new(Kind::Io, format!("agent: cannot create a certificate for services: {e}"));
        Ok(Self {
            table: Arc::new(RoutingTable::new(changed)),
            identity: GatewayIdentity::generate().map_err(failed)?,
            public_addresses: Vec::new(),
            public_connections: Arc::default(),
            frontends: BTreeMap::new(),
            gateway: None,
            frontend_connections: Arc::default(),
            gateway_connections: Arc::default(),
        })
    }

    pub(super) fn set_public_addresses(&mut self, addresses: PublicAddresses) {
        self.public_addresses = addresses;
    }

    /// Registers a service instance that is about to start on this agent, and starts its health checks.
    ///
    /// Also chooses a random socket name and stores it in `service.door`. The proxy uses that socket to reach
    /// the instance inside its sandbox.
    pub(super) fn start(&self, attempt: Attempt, service: &mut ServiceEndpoint) -> Result<()> {
        service.door = format!("kosfs-{}", random_token()?);
        self.table.add(attempt, service.clone(), random_token()?);
        let (table, service) = (Arc::clone(&self.table), service.clone());
        let watch = move || checks::watch(&service, |health, error| table.set_health(attempt, health, error));
        thread::Builder::new()
            .name("health".into())
            .spawn(watch)
            .map(drop)
            .map_err(|e| Error::io("thread", &e))
    }

    pub(super) fn ended(&self, attempt: Attempt) {
        self.table.remove(attempt);
    }

    pub(super) fn set_routes(&self, routes: Routes) {
        self.table.set_routes(routes);
    }

    /// Opens and closes listening ports to match the current routes and this agent's service instances.
    ///
    /// This includes the gateway port, to which other agents connect. It is bound to the loopback address if
    /// `is_standalone` returns true, because there are no other machines then.
    pub(super) fn update_listeners(&mut self, is_standalone: impl FnOnce() -> bool) {
        let ports = self.table.ports();
        let public = self.public_addresses.iter().copied().filter(|(_, port)| ports.contains(port));
        let addresses: PublicAddresses =
            ports.iter().map(|&port| ((Ipv4Addr::LOCALHOST, port).into(), port)).chain(public).collect();
        self.frontends.retain(|key, frontend| frontend.is_ok() && addresses.contains(key));
        for (at, port) in addresses {
            let (table, identity) = (Arc::clone(&self.table), self.identity.clone());
            let serve = move |client: &TcpStream| proxy::serve_client(&table, &identity, port, client);
            let count = if at.port() == port { &self.frontend_connections } else { &self.public_connections };
            self.frontends.entry((at, port)).or_insert_with(|| ServiceListener::open(at, count, serve));
        }
        let wanted = self.table.has_local_instances().then(is_standalone);
        if wanted == self.gateway.as_ref().map(|(_, is_standalone)| *is_standalone) {
            return;
        }
        self.gateway = wanted.and_then(|is_standalone| {
            let gateway = if is_standalone {
                self.open_gateway(Ipv4Addr::LOCALHOST.into())
            } else {
                // Try IPv6 first, and fall back to IPv4 on a machine without IPv6.
                self.open_gateway(Ipv6Addr::UNSPECIFIED.into())
                    .or_else(|_| self.open_gateway(Ipv4Addr::UNSPECIFIED.into()))
            };
            let gateway = gateway.inspect_err(|e| {
                kos_types::log!("fabricd: agent: cannot open a port for services: {e}; retrying")
            });
            Some((gateway.ok()?, is_standalone))
        });
    }

    fn open_gateway(&self, at: IpAddr) -> io::Result<ServiceListener> {
        let (table, identity) = (Arc::clone(&self.table), self.identity.clone());
        ServiceListener::open(SocketAddr::new(at, 0), &self.gateway_connections, move |agent| {
            proxy::serve_gateway(&table, &identity, agent)
        })
    }

    /// Builds the report for the leader: the gateway port, the local instances, and the ports that could not
    /// be opened.
    pub(super) fn report(&self) -> Serving {
        let failed_ports = self.frontends.iter().filter_map(|(&(at, port), frontend)| {
            Some((port, format!("{at}: {}", frontend.as_ref().err()?)))
        });
        let gateway = self.gateway.as_ref().map(|(gateway, _)| gateway.port());
        Serving {
            gate: gateway,
            copies: self.table.local_instances(),
            deaf: failed_ports.collect(),
            fingerprint: Some(self.identity.fingerprint.clone()),
            check_errors: self.table.check_errors(),
        }
    }
}
