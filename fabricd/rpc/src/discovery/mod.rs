//! Finds the current leader. `leader_locator` tries the configured `hosts` and the addresses saved in
//! `leader_hints`, and any node can point a joining machine to the leader (`leader_redirect`). Addresses are
//! only hints: the TLS handshake proves which machine has answered.

pub(crate) mod address;
pub(crate) mod hosts;
pub(crate) mod leader_hints;
pub(crate) mod leader_locator;
pub(crate) mod leader_redirect;
