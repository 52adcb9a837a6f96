//! What an agent does for services: it watches the copies that it runs, lets other agents reach them by its gate, and leads from
//! each service's address to a healthy copy, wherever that is. It goes on by what it was last told while no daemon answers.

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

/// See the module.
pub(super) struct Services {
    table: Arc<Table>,
    /// By the ports of addresses.
    fronts: BTreeMap<u16, io::Result<Listener>>,
    /// And whether it is for this machine alone.
    gate: Option<(Listener, bool)>,
    /// Connections at all addresses, and at the gate.
    at_fronts: Arc<AtomicUsize>,
    at_gate: Arc<AtomicUsize>,
}

/// One of [`lead::WORD_BYTES`] that nobody can guess.
fn word() -> Result<String> {
    let mut bytes = [0; lead::WORD_BYTES / 2];
    getrandom(&mut bytes, GetRandomFlags::empty())
        .map_err(|e| Error::io("agent: cannot get random bytes", &e.into()))?;
    Ok(format!("{:032x}", u128::from_le_bytes(bytes)))
}

impl Services {
    /// `changed` is called whenever [`Self::serving`] may say something else by itself.
    pub(super) fn new(changed: impl Fn() + Send + Sync + 'static) -> Self {
        let (at_fronts, at_gate) = Default::default();
        Self { table: Arc::new(Table::new(changed)), fronts: BTreeMap::new(), gate: None, at_fronts, at_gate }
    }

    /// A copy is about to begin here: it gets its door.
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

    /// Listen wherever it is to and does not yet, and nowhere else. `is_alone` says whether the cluster has no other machine.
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

    /// What the daemon is to know.
    pub(super) fn serving(&self) -> Serving {
        let deaf =
            self.fronts.iter().filter_map(|(&port, front)| Some((port, front.as_ref().err()?.to_string())));
        let gate = self.gate.as_ref().map(|(gate, _)| gate.port());
        Serving { gate, copies: self.table.own(), deaf: deaf.collect() }
    }
}
