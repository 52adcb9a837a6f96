//! Where a server is, and the way there.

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

/// Where a server is.
#[derive(Debug, Clone)]
pub enum Address {
    /// On this machine, at a socket.
    Socket(PathBuf),
    /// The same until the machine is one of several: from then on wherever their leader is.
    Beside(PathBuf, Arc<OnceLock<Arc<Machine>>>),
    /// On another one.
    Machine(Arc<Machine>),
}

/// Whether an address leads to no other machine: nodes with a network namespace have such that no network uses.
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
    /// The leader of a cluster, to which one of `HOST:PORT,…` leads, asked by a member of it.
    ///
    /// # Errors
    /// `Invalid` where `identity` is none.
    pub fn machine(name: &str, identity: Identity) -> Result<Self> {
        Machine::new(name, identity, PROTOCOL).map(Arc::new).map(Self::Machine)
    }

    /// The node with this socket in its state directory, or the cluster that it belongs to, also if it comes to later.
    ///
    /// # Errors
    /// `Invalid` where it does, and cannot prove it.
    pub fn beside(socket: PathBuf) -> Result<Self> {
        Ok(cluster_of(&socket)?.map_or_else(|| Self::Beside(socket, Arc::default()), Self::Machine))
    }

    /// Whether somebody there proves to be the leader, whatever else he says.
    #[must_use]
    pub fn answers(&self) -> bool {
        self.connect().is_ok()
    }

    /// The other machine, if it is one.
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

/// The leader of the machine whose state directory has this socket, where that is one of several.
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

/// That nobody listens there may be the word of somebody between: it says nothing of the server.
fn connect_there(machine: &Arc<Machine>) -> std::result::Result<Stream, Refused> {
    machine.connect().map(Stream::Remote).map_err(|e| Refused::by_network(&e))
}
