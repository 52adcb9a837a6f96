//! Lets two servers in this process share one TCP port: the shard server and the leader's RPC server.
//!
//! The shard server accepts all connections. While this process is the leader, it forwards those that use the
//! mount protocol or the join protocol to the RPC server.

use std::fmt;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};

use kos_types::lock;

use crate::auth::join_messages;
use crate::auth::tls::ServerConfig;
use crate::discovery::leader_locator;
use crate::peer::message::{MOUNT_PROTOCOL, PROTOCOL};
use crate::transport::tls_stream::TlsStream;

/// The ALPN protocols that the port offers while this process is the leader.
pub(crate) const PROTOCOLS: [&[u8]; 4] =
    [PROTOCOL, MOUNT_PROTOCOL, leader_locator::PROTOCOL, join_messages::PROTOCOL];

/// The interface through which the shard server hands accepted connections to the leader's RPC server. Both
/// servers run in this process and share a TCP port.
pub(crate) trait LeaderAcceptor: Send + Sync {
    /// Whether this process is currently the leader.
    fn is_leader(&self) -> bool;

    /// Takes over a connection whose TLS handshake is complete.
    fn accept(&self, stream: TlsStream, peer: SocketAddr);
}

/// The TLS configuration and connection handler of the leader's RPC server. The shard server uses them to
/// accept connections on that server's behalf.
#[derive(Clone)]
pub(crate) struct LeaderRegistration {
    pub(crate) config: Arc<ServerConfig>,
    pub(crate) leader: Arc<dyn LeaderAcceptor>,
}

impl LeaderRegistration {
    /// Whether the connection has negotiated a protocol that the leader serves.
    pub(crate) fn handles(&self, stream: &TlsStream) -> bool {
        [leader_locator::PROTOCOL, join_messages::PROTOCOL].contains(&&*stream.protocol())
    }
}

/// Routes connections from the node's TCP port to the leader's RPC server, if this process runs one. That
/// server registers itself here.
///
/// Without a registration, the node refuses the protocols that only a leader serves. Clients can still ask
/// the node for the leader's address.
#[derive(Default)]
pub struct ListenerDispatch(Mutex<Option<LeaderRegistration>>);

impl fmt::Debug for ListenerDispatch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ListenerDispatch").field("is_open", &self.active_leader().is_some()).finish()
    }
}

impl ListenerDispatch {
    /// Returns the registered handler for connections to the leader, if this process is currently the leader.
    pub(crate) fn active_leader(&self) -> Option<LeaderRegistration> {
        let registration = lock(&self.0).clone();
        registration.filter(|registration| registration.leader.is_leader())
    }

    pub(crate) fn set(&self, registration: Option<LeaderRegistration>) {
        // Drop the old registration only after releasing the mutex. The registration may hold the last
        // reference to the leader's connection handler, so dropping it can run that handler's destructor.
        let before = std::mem::replace(&mut *lock(&self.0), registration);
        drop(before);
    }
}
