//! Decides which machines may connect.
//!
//! - `authority` is the cluster's own certificate authority (CA).
//! - `token` and `joining` let a new machine exchange a join token for a certificate, and `leader_search` finds the
//!   leader for it.
//! - `join_messages` defines the requests for that exchange, and `join_client` sends them.
//! - `certificate` inspects certificates, and `identity` loads the machine's own.
//! - `tls` presents the machine's certificate on every later connection.
//! - `verifier` checks a server's certificate, even if an older or newer CA key has signed it.
//! - `revocation` removes machines, and `allowlist` keeps removed machines out.
//! - `keys` chooses the algorithm of each key.
//! - `renewal` reissues certificates after the CA key has changed.
//! - `gateway` encrypts the traffic of services. Like `joining`, it checks certificates with `pinning`.
//! - `rights` confines guests to one directory.

pub(crate) mod allowlist;
pub(crate) mod authority;
pub(crate) mod certificate;
pub(crate) mod gateway;
pub(crate) mod identity;
mod join_client;
pub(crate) mod join_messages;
pub(crate) mod joining;
mod keys;
mod leader_search;
mod node_ids;
mod pinning;
pub(crate) mod renewal;
pub(crate) mod revocation;
pub(crate) mod rights;
pub(crate) mod tls;
pub(crate) mod token;
mod verifier;
