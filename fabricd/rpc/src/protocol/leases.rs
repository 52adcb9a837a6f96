//! The callbacks through which lease messages pass between a client and the leader. The messages travel on a
//! full-duplex connection, whose ends are in `client::lease_link` and `server::lease_connection`.

use std::fmt;

use kos_types::lease::LeaseOffer;
use kos_types::lease::{Epoch, ToClient};
use kos_types::{Error, Kind, SessionId};

/// A callback that sends a lease message to a client. It must preserve message order and must not block.
pub type LeaseOutbox = Box<dyn FnMut(Epoch, ToClient) + Send>;

/// The client-side handler for events on the lease connection.
pub trait LeaseHandler: Send + Sync + 'static {
    /// Whether the handler has a session. Until it does, the link closes each new connection unused.
    fn has_session(&self) -> bool;

    /// Called when a session's lease connection has been established. `term` is the connected leader's term.
    /// Returning false closes the connection.
    fn connected(&self, session: SessionId, term: u64) -> bool;

    /// Called for each lease message that the leader sends to `session`.
    fn received(&self, session: SessionId, epoch: Epoch, message: ToClient);

    /// Called with the leases that arrive in the response to a request. It runs on the requesting thread.
    fn offered(&self, offer: LeaseOffer);

    /// Called when the connection is lost or cannot be established.
    fn disconnected(&self);

    /// Called when no process listens on the Unix socket, which proves that no leader is running.
    fn leaderless(&self);
}

/// Builds the error for an unexpected response to `MountRequest::Leases`.
pub(crate) fn unexpected_lease_response(answer: &impl fmt::Debug) -> Error {
    Error::new(Kind::Io, format!("leases: unexpected answer {answer:?}"))
}
