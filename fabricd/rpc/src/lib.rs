//! The network protocols of kosfs. The crate knows nothing about FUSE, or about how metadata and shards are
//! stored.
//!
//! - Mounts: `serve` exposes a [`kos_types::Fabric`] over a Unix socket or TLS, and `Client` implements that
//!   trait by calling the server. The client finds the leader, caches metadata and survives failovers.
//! - Shards: `ShardClient` and `serve_shards` transfer shards and other messages between machines.
//! - Membership: a certificate authority, join tokens and an allowlist control which machines may connect.
//! - Data directories: `disks`, `backups` and `cluster_files` define files that both the daemon and the tools use.
//!
//! A request connection carries one request at a time, so a client has one connection for each request in
//! flight. Stripe data follows the encoded message as raw bytes, so that each side copies it only once.
//! Message types may only be extended, so that different releases can communicate during a rolling upgrade.

mod address;
mod agent_connection;
mod allowlist;
mod authority;
mod backend;
pub mod backups;
mod borrowed_copies;
mod buffers;
mod client;
pub mod cluster_files;
pub mod disks;
mod dispatch;
mod duplex;
mod frame;
mod hosts;
mod joined;
mod joining;
mod leader_hints;
mod leader_locator;
mod leader_redirect;
mod leases;
pub mod limits;
mod listener_dispatch;
mod lock_set;
mod members;
mod message;
mod metadata_cache;
mod mounts;
mod preamble;
mod rack;
mod renewal;
mod revocation;
mod rights;
pub mod sealed_cache_paths;
mod server;
mod shards;
mod shared_cache;
mod socket;
mod stream;
mod tls;
mod tls_handshake;
mod tls_records;
mod tls_stream;
mod token;
#[cfg(test)]
mod versions;

pub use address::{Address, is_host_local};
pub use agent_connection::{AgentConnection, AgentResponse, AgentSendQueue};
pub use allowlist::RevocationTarget;
pub use authority::CertificateAuthority;
pub use backend::{ClientSession, MountPeer, RpcBackend};
pub use client::{Client, ClientOptions, ConnectError, SessionHandoff};
pub use disks::Disks;
pub use hosts::{local_hostname, normalize_hosts};
pub use joined::JoinSettings;
pub use joining::{announce, join, rejoin, request_token};
pub use leader_hints::{save_leader_addr, saved_leader_addr};
pub use leases::{LeaseHandler, LeaseLink, LeaseOutbox};
pub use listener_dispatch::ListenerDispatch;
pub use members::{MemberEntry, MemberList};
pub use message::{ControlInfo, DECODERS, Decoder, SessionClaim, StripeLocations};
pub use rack::{is_valid_rack, rack, set_rack};
pub use revocation::revoke_machine;
pub use rights::GuestRights;
pub use server::{NetworkListener, Remote, Server, serve};
pub use shards::client::{CacheChunkStream, PendingShardResponse, ShardClient};
pub use shards::fence::ClusterTerm;
pub use shards::message::{
    LegacyReplicaRequest, LegacyReplicaState, MachinePart, PeerAnnouncement, RemovalEpoch,
    SealedCacheAssignment, SealedCacheStatus, ShardName, ShardStatus,
};
pub use shards::server::{ShardIo, ShardServer, ShardStore, serve_shards};
pub use tls::Identity;
pub use token::JoinToken;
