//! Server addresses, and connecting to them over a Unix socket or TLS.

use std::fmt;
use std::io::ErrorKind;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};

use kos_types::{Error, Kind, Result};

use crate::client::Refused;
use crate::joined::Belonging;
use crate::limits::FRAME_DEADLINE;
use crate::machine::{Machine, PROTOCOL};
use crate::socket;
use crate::stream::Stream;
use crate::tls::Identity;

/// How a client reaches the metadata server.
#[derive(Debug, Clone)]
pub enum Address {
    /// A Unix socket on this machine.
    Socket(PathBuf),
    /// The Unix socket of a standalone node. Once the node joins a cluster, connections go to the cluster's
    /// leader instead.
    Beside(PathBuf, Arc<OnceLock<Arc<Machine>>>),
    /// The leader of a cluster, reached over TLS.
    Machine(Arc<Machine>),
}

/// Whether an IP address is reachable only within one machine: a loopback address, or an address in the
/// reserved range 240.0.0.0/4, which nodes in network namespaces use.
#[must_use]
pub fn is_of_one_machine(ip: IpAddr) -> bool {
    ip.is_loopback() || matches!(ip, IpAddr::V4(ip) if ip.octets()[0] >= 240)
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Socket(path) | Self::Beside(path, _) => path.display().fmt(f),
            Self::Machine(machine) => machine.name().fmt(f),
        }
    }
}

impl Address {
    /// Returns the address of a cluster's leader, which is discovered through the hosts in `name`
    /// (`HOST:PORT,…`).
    ///
    /// # Errors
    /// `Invalid` if `identity` cannot be used for TLS.
    pub fn machine(name: &str, identity: Identity) -> Result<Self> {
        Machine::new(name, identity, PROTOCOL).map(Arc::new).map(Self::Machine)
    }

    /// Returns the address of the local node that owns `socket`. If the node belongs to a cluster, now or
    /// later, the address refers to the cluster's leader.
    ///
    /// # Errors
    /// `Invalid` if the node belongs to a cluster but has no valid certificate.
    pub fn beside(socket: PathBuf) -> Result<Self> {
        Ok(cluster_of(&socket)?.map_or_else(|| Self::Beside(socket, Arc::default()), Self::Machine))
    }

    /// Whether a connection to the leader can be established. No request is sent.
    #[must_use]
    pub fn answers(&self) -> bool {
        self.connect().is_ok()
    }

    /// Returns the leader locator, or `None` if the server is reached through a Unix socket.
    pub(crate) fn as_machine(&self) -> Option<&Machine> {
        match self {
            Self::Socket(_) => None,
            Self::Beside(_, cluster) => cluster.get().map(|machine| &**machine),
            Self::Machine(machine) => Some(machine),
        }
    }

    pub(crate) fn connect(&self) -> std::result::Result<Stream, Refused> {
        match self {
            Self::Socket(path) => connect_here(path),
            Self::Beside(path, cluster) => {
                if cluster.get().is_none()
                    && let Some(found) = cluster_of(path).map_err(|e| Refused::ForNow(e.to_string()))?
                {
                    cluster.get_or_init(|| found);
                }
                cluster.get().map_or_else(|| connect_here(path), connect_there)
            }
            Self::Machine(machine) => connect_there(machine),
        }
    }
}

/// Returns a leader locator if the data directory that contains `socket` belongs to a cluster.
fn cluster_of(socket: &Path) -> Result<Option<Arc<Machine>>> {
    let state = socket.parent().unwrap_or(socket);
    let Some(joined) = Belonging::of(state)? else { return Ok(None) };
    Machine::new(&joined.host, Identity::of(state)?, PROTOCOL).map(|machine| Some(Arc::new(machine)))
}

fn connect_here(path: &Path) -> std::result::Result<Stream, Refused> {
    let stream = socket::connect(path).map_err(|e| match e.kind() {
        ErrorKind::PermissionDenied => {
            Refused::ForGood(Error::new(Kind::NotPermitted, "only root may connect"))
        }
        ErrorKind::NotFound | ErrorKind::ConnectionRefused => Refused::Nobody(e.to_string()),
        _ => Refused::ForNow(e.to_string()),
    })?;
    stream.set_write_timeout(Some(FRAME_DEADLINE)).map_err(|e| Refused::ForNow(e.to_string()))?;
    Ok(Stream::Local(Arc::new(stream)))
}

/// Connects to the leader over TLS. A refused connection never yields `Refused::Nobody`, because the refusal
/// may come from a router and does not prove that the server is down.
fn connect_there(machine: &Arc<Machine>) -> std::result::Result<Stream, Refused> {
    machine.connect().map(Stream::Remote).map_err(|e| Refused::by_network(&e))
}
