//! Finds the current leader.
//!
//! - `hosts` parses the configured host list.
//! - `leader_hints` saves the last known addresses.
//! - `leader_locator` searches for the leader, starting from both of those.
//! - `leader_redirect` lets any node point a joining machine to the leader.
//!
//! Addresses are only hints: the TLS handshake proves which machine has answered.

pub(crate) mod address;
pub(crate) mod hosts;
pub(crate) mod leader_hints;
pub(crate) mod leader_locator;
pub(crate) mod leader_redirect;
