//! The fabric over a unix socket or the network: frames, a server for any [`kos_types::Fabric`], and a client that
//! is one; shards over the network; and how machines come to believe each other. It knows nothing of what stands behind
//! either end.
//!
//! A connection carries one request at a time; a client has as many connections as it has
//! requests in flight. Bytes of stripes follow a frame's message as they are, so that each end
//! copies them once.

mod address;
mod answer;
mod authority;
pub mod backups;
mod buffers;
mod client;
pub mod disks;
mod door;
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
pub use door::Door;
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
