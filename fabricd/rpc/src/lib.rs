//! The network protocols of kosfs. The crate knows nothing about FUSE, or about how metadata and shards are
//! stored.
//!
//! - Mounts: `serve` exposes a [`kos_types::Fabric`] over a Unix socket or TLS, and `Client` implements that
//!   trait by calling the server. The client finds the leader, caches metadata and survives failovers.
//! - Shards: `ShardClient` and `serve_shards` transfer shards and other messages between machines.
//! - Membership: a certificate authority, join tokens and an allowlist control which machines may connect.
//! - Data directories: `disks`, `backups` and `site` define files that both the daemon and the tools use.
//!
//! A request connection carries one request at a time, so a client has one connection for each request in
//! flight. Stripe data follows the encoded message as raw bytes, so that each side copies it only once.
//! Message types may only be extended, so that different releases can communicate during a rolling upgrade.

mod address;
mod answer;
mod authority;
pub mod backups;
mod buffers;
mod client;
pub mod disks;
mod duplex;
mod following;
mod forgetting;
mod frame;
mod greeting;
mod held;
mod host;
mod hosts;
mod joined;
mod joining;
mod keeping;
mod kept;
mod leases;
pub mod limits;
mod line;
mod loans;
mod lobby;
mod machine;
mod members;
mod message;
mod mounts;
pub mod near;
mod rack;
mod renewing;
mod rights;
mod roster;
mod server;
mod shards;
mod signpost;
pub mod site;
mod socket;
mod stream;
mod tls;
mod tls_greeting;
mod tls_records;
mod tls_stream;
mod token;
#[cfg(test)]
mod versions;

pub use address::{Address, is_of_one_machine};
pub use authority::Authority;
pub use client::{Client, Options, Refused, Standing};
pub use disks::Disks;
pub use following::{follow, followed};
pub use forgetting::forget;
pub use host::{Host, Numbered, Peer};
pub use hosts::{hosts, own_host};
pub use joined::Belonging;
pub use joining::{announce, ask_for_token, join, join_again};
pub use leases::{LeaseEnd, LeaseLink, LeaseOutbox};
pub use line::{Line, Outbox, Told};
pub use lobby::Lobby;
pub use members::{Cluster, Member};
pub use message::{Claim, ControlInfo, DECODERS, Decoder, Scattered};
pub use rack::{is_rack, put_in_rack, rack};
pub use rights::Rights;
pub use roster::Leaver;
pub use server::{Entrance, Remote, Server, serve};
pub use shards::client::{Asked, Pieces, ShardClient};
pub use shards::fence::Leadership;
pub use shards::message::{
    Here, MachinePart, NearFile, NearStatus, RemovalEpoch, ShardName, ShardStatus, TablesRequest, TablesState,
};
pub use shards::server::{ShardHost, ShardServer, Shelf, serve_shards};
pub use tls::Identity;
pub use token::Token;
