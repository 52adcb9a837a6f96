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

mod auth;
mod client;
mod discovery;
pub mod limits;
mod peer;
mod protocol;
mod server;
mod statedir;
mod transport;
pub mod version;

pub use auth::allowlist::RevocationTarget;
pub use auth::authority::CertificateAuthority;
pub use auth::gateway::GatewayIdentity;
pub use auth::identity::Identity;
pub use auth::joining::{WORKER_PREFIX, announce_worker};
pub use auth::joining::{announce, join, list_tokens, rejoin, request_token, withdraw_token};
pub use auth::revocation::{revoke_absent_workers, revoke_machine};
pub use auth::rights::GuestRights;
pub use auth::token::{ActiveToken, JoinToken};
pub use client::lease_link::LeaseLink;
pub use client::{Client, ClientOptions, SessionHandoff};
pub use discovery::address::{Address, is_host_local};
pub use discovery::hosts::{local_hostname, normalize_hosts};
pub use discovery::leader_hints::save_leader_addr;
pub use peer::client::{CacheChunkStream, PendingShardResponse, ShardClient};
pub use peer::fence::ClusterTerm;
pub use peer::message::{
    LegacyReplicaRequest, LegacyReplicaState, MachinePart, PackedPart, PeerAnnouncement, RemovalEpoch,
    RepairReport, RepairTask, SealedCacheAssignment, SealedCacheStatus, ShardName, ShardSource, ShardStatus,
    TierBytes, TierMove, TierTraffic,
};
pub use peer::server::{ShardIo, ShardServer, ShardStore, serve_shards};
pub use peer::stripe_range::{ShardDigest, StripeRange};
pub use peer::transport_requests::peer_transports;
pub use protocol::agent_connection::{AgentConnection, AgentResponse, AgentSendQueue};
pub use protocol::leases::{LeaseHandler, LeaseOutbox};
pub use protocol::message::{ControlInfo, DECODERS, Decoder, RepeatedCreate, SessionClaim, StripeLocations};
pub use protocol::sealed_dirs::{SealedEntry, SealedFile, SealedPage};
pub use protocol::trailer::{
    Deferral, DirMetadata, InheritedSettings, InodeMetadata, LeaseGrants, LeasePurpose, SpaceRule, SpareOpen,
};
pub use server::backend::{ClientSession, MountPeer, RpcBackend};
pub use server::listener_dispatch::ListenerDispatch;
pub use server::{NetworkListener, Remote, Server, serve};
pub use statedir::access_records;
pub use statedir::agent_command::AgentCommand;
pub use statedir::backups;
pub use statedir::cluster_files;
pub use statedir::disks;
pub use statedir::disks::Disks;
pub use statedir::first_dir;
pub use statedir::hint_files::saved_leader_addr;
pub use statedir::joined::JoinSettings;
pub use statedir::local_nodes;
pub use statedir::members::{MemberEntry, MemberList};
pub use statedir::rack::{is_valid_rack, rack, set_rack};
pub use statedir::sealed_cache_paths;
pub use statedir::transport_setting::TransportSetting;
pub use transport::connect_error::ConnectError;
