//! The agent's support for services: health checks and a load-balancing TCP proxy.
//!
//! The agent listens on each service's loopback port (a *frontend*), and forwards connections to a healthy
//! instance on any machine. Other agents reach this agent's instances through its *gateway* port, with a
//! secret token. The routes come from the leader, and the last routes stay in use while there is no leader.
//!
//! `table` holds the routes, `health` checks local instances, `lead` sets up connections, and `relay` copies
//! their data.

mod health;
mod lead;
mod listener;
mod relay;
mod table;

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpStream};
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::thread;

use fabricd::agent_protocol::{Routes, Serving};
use kos_kernels::{Attempt, Service};
use kos_types::{Error, Result};
use rustix::rand::{GetRandomFlags, getrandom};

use listener::Listener;
use table::Table;

/// The agent's service proxy: its routing table and its listening ports.
pub(super) struct Services {
    table: Arc<Table>,
    /// The listener on each service's loopback port, or the error from opening it, keyed by port.
    fronts: BTreeMap<u16, io::Result<Listener>>,
    /// The gateway listener for other agents, and whether it is bound to loopback only.
    gate: Option<(Listener, bool)>,
    /// The numbers of open connections on all frontends, and on the gateway.
    at_fronts: Arc<AtomicUsize>,
    at_gate: Arc<AtomicUsize>,
}

/// Generates an unguessable token of [`lead::WORD_BYTES`] hex digits.
fn word() -> Result<String> {
    let mut bytes = [0; lead::WORD_BYTES / 2];
    getrandom(&mut bytes, GetRandomFlags::empty())
        .map_err(|e| Error::io("agent: cannot get random bytes", &e.into()))?;
    Ok(format!("{:032x}", u128::from_le_bytes(bytes)))
}

impl Services {
    /// Creates a proxy without routes. Background threads call `changed` whenever the result of
    /// [`Self::serving`] may have changed.
    pub(super) fn new(changed: impl Fn() + Send + Sync + 'static) -> Self {
        let (at_fronts, at_gate) = Default::default();
        Self { table: Arc::new(Table::new(changed)), fronts: BTreeMap::new(), gate: None, at_fronts, at_gate }
    }

    /// Registers a service instance that is about to start locally: assigns the socket name through which its
    /// sandbox is reached, and starts its health checks.
    pub(super) fn start(&self, attempt: Attempt, service: &mut Service) -> Result<()> {
        service.door = format!("kosfs-{}", word()?);
        self.table.add(attempt, service.clone(), word()?);
        let (table, service) = (Arc::clone(&self.table), service.clone());
        let watch = move || health::watch(&service, |health| table.note(attempt, health));
        thread::Builder::new()
            .name("health".into())
            .spawn(watch)
            .map(drop)
            .map_err(|e| Error::io("thread", &e))
    }

    pub(super) fn ended(&self, attempt: Attempt) {
        self.table.remove(attempt);
    }

    pub(super) fn route(&self, routes: Routes) {
        self.table.route(routes);
    }

    /// Opens and closes listeners to match the current routes and local instances. If `is_alone` returns
    /// true, there are no other machines and the gateway binds to loopback only.
    pub(super) fn listen(&mut self, is_alone: impl FnOnce() -> bool) {
        let ports = self.table.ports();
        self.fronts.retain(|port, front| front.is_ok() && ports.contains(port));
        for port in ports {
            let table = Arc::clone(&self.table);
            let serve = move |client: &TcpStream| lead::from_front(&table, port, client);
            let open = || Listener::open((Ipv4Addr::LOCALHOST, port).into(), &self.at_fronts, serve);
            self.fronts.entry(port).or_insert_with(open);
        }
        let wanted = self.table.has_own().then(is_alone);
        if wanted == self.gate.as_ref().map(|(_, is_alone)| *is_alone) {
            return;
        }
        self.gate = wanted.and_then(|is_alone| {
            let gate = if is_alone {
                self.open_gate(Ipv4Addr::LOCALHOST.into())
            } else {
                // Not every machine has IPv6.
                self.open_gate(Ipv6Addr::UNSPECIFIED.into())
                    .or_else(|_| self.open_gate(Ipv4Addr::UNSPECIFIED.into()))
            };
            let gate = gate.inspect_err(|e| {
                kos_types::log!("fabricd: agent: cannot open a port for services: {e}; retrying")
            });
            Some((gate.ok()?, is_alone))
        });
    }

    fn open_gate(&self, at: IpAddr) -> io::Result<Listener> {
        let table = Arc::clone(&self.table);
        Listener::open(SocketAddr::new(at, 0), &self.at_gate, move |agent| lead::from_gate(&table, agent))
    }

    /// Builds the report for the leader: the gateway port, the local instances, and the ports that could not
    /// be opened.
    pub(super) fn serving(&self) -> Serving {
        let deaf =
            self.fronts.iter().filter_map(|(&port, front)| Some((port, front.as_ref().err()?.to_string())));
        let gate = self.gate.as_ref().map(|(gate, _)| gate.port());
        Serving { gate, copies: self.table.own(), deaf: deaf.collect() }
    }
}
