//! The protocol that every storage node serves over TLS.
//!
//! The leader and other nodes use it to write, read, sync and delete shards. It also carries status queries,
//! sealed cache transfers, backups and metadata replication. Mounts use a restricted subset, with which they
//! can never overwrite or delete a shard.
//!
//! `message` defines the wire format, and `client` and `server` implement the two sides. `fence` ensures that
//! a delayed request cannot delete a shard that is needed again.

pub(crate) mod client;
pub(crate) mod fence;
pub(crate) mod message;
pub(crate) mod server;
pub(crate) mod shard_transport;
pub(crate) mod stripe_range;
#[cfg(test)]
mod tests;
pub(crate) mod transport_requests;
