//! Server addresses, and connecting to them over a Unix socket or TLS.

use std::fmt;
use std::io::ErrorKind;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};

use kos_types::{Error, Kind, Result};

use crate::auth::identity::Identity;
use crate::discovery::leader_locator::{LeaderLocator, PROTOCOL};
use crate::first_dir;
use crate::limits::FRAME_DEADLINE;
use crate::statedir::joined::JoinSettings;
use crate::transport::connect_error::ConnectError;
use crate::transport::socket;
use crate::transport::stream::Stream;

/// How a client reaches the metadata server.
#[derive(Debug, Clone)]
pub enum Address {
    /// A Unix socket on this machine.
    Socket(PathBuf),
    /// The Unix socket of a standalone node. Once the node joins a cluster, connections go to the cluster's
    /// leader instead.
    LocalNode(PathBuf, Arc<OnceLock<Arc<LeaderLocator>>>),
    /// The leader of a cluster, reached over TLS.
    Cluster(Arc<LeaderLocator>),
}

/// Whether an IP address is reachable only within one machine. This is true for loopback addresses and for
/// the reserved range 240.0.0.0/4. Nodes that run in network namespaces use that range.
#[must_use]
pub fn is_host_local(ip: IpAddr) -> bool {
    ip.is_loopback() || matches!(ip, IpAddr::V4(ip) if ip.octets()[0] >= 240)
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Socket(path) | Self::LocalNode(path, _) => path.display().fmt(f),
            Self::Cluster(locator) => locator.hosts().fmt(f),
        }
    }
}

impl Address {
    /// Creates an address that stands for a cluster's current leader. The `name` argument lists the hosts at
    /// which to start looking for the leader, as `HOST:PORT,…`.
    ///
    /// # Errors
    /// `Invalid` if `identity` cannot be used for TLS.
    pub fn cluster(name: &str, identity: Identity) -> Result<Self> {
        LeaderLocator::new(name, identity, PROTOCOL).map(Arc::new).map(Self::Cluster)
    }

    /// Returns an address for the local node that listens on `socket`. While the node is standalone,
    /// connections go to that socket. Once it belongs to a cluster, they go to the cluster's leader.
    ///
    /// # Errors
    /// `Invalid` if the node belongs to a cluster but has no valid certificate.
    pub fn local_node(socket: PathBuf) -> Result<Self> {
        Ok(cluster_of(&first_dir::current_file(&socket))?
            .map_or_else(|| Self::LocalNode(socket, Arc::default()), Self::Cluster))
    }

    /// Whether a connection to the leader can be established. No request is sent.
    #[must_use]
    pub fn is_reachable(&self) -> bool {
        self.connect().is_ok()
    }

    /// Returns the object that finds the cluster's leader, or `None` if the metadata server is reached
    /// through a Unix socket.
    pub(crate) fn locator(&self) -> Option<&LeaderLocator> {
        match self {
            Self::Socket(_) => None,
            Self::LocalNode(_, cluster) => cluster.get().map(|locator| &**locator),
            Self::Cluster(locator) => Some(locator),
        }
    }

    pub(crate) fn connect(&self) -> std::result::Result<Stream, ConnectError> {
        match self {
            Self::Socket(path) => connect_local(path),
            Self::LocalNode(path, cluster) => {
                let path = &first_dir::current_file(path);
                if cluster.get().is_none()
                    && let Some(found) =
                        cluster_of(path).map_err(|e| ConnectError::Temporary(e.to_string()))?
                {
                    cluster.get_or_init(|| found);
                }
                cluster.get().map_or_else(|| connect_local(path), connect_remote)
            }
            Self::Cluster(locator) => connect_remote(locator),
        }
    }
}

/// Returns a leader locator for the local node's cluster, or `None` if the node has not joined a cluster. The
/// socket's parent directory is taken as the node's data directory.
fn cluster_of(socket: &Path) -> Result<Option<Arc<LeaderLocator>>> {
    let state = socket.parent().unwrap_or(socket);
    let Some(joined) = JoinSettings::load(state)? else { return Ok(None) };
    LeaderLocator::new(&joined.host, Identity::load(state)?, PROTOCOL).map(|locator| Some(Arc::new(locator)))
}

fn connect_local(path: &Path) -> std::result::Result<Stream, ConnectError> {
    let stream = socket::connect(path).map_err(|e| match e.kind() {
        ErrorKind::PermissionDenied => {
            ConnectError::Permanent(Error::new(Kind::NotPermitted, "only root may connect"))
        }
        ErrorKind::NotFound | ErrorKind::ConnectionRefused => ConnectError::NoServer(e.to_string()),
        _ => ConnectError::Temporary(e.to_string()),
    })?;
    stream.set_write_timeout(Some(FRAME_DEADLINE)).map_err(|e| ConnectError::Temporary(e.to_string()))?;
    Ok(Stream::Local(Arc::new(stream)))
}

/// Connects to the leader over TLS.
///
/// Never returns `ConnectError::NoServer`, which would mean that no server is running. A refused TCP
/// connection does not prove that, because the refusal may come from a router.
fn connect_remote(locator: &Arc<LeaderLocator>) -> std::result::Result<Stream, ConnectError> {
    locator.connect().map(Stream::Remote).map_err(|e| ConnectError::from_network_error(&e))
}
