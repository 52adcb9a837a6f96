//! The core logic of kosfs, without any I/O.
//!
//! The filesystem's metadata is a deterministic state machine over an ordered key-value store (`Tables`).
//! `apply` turns one command into a reply and a set of changes, which the caller writes atomically. The crate
//! is `no_std` and has no clock, threads, sockets, files or randomness, so the same code runs in the daemon
//! and in simulations.
//!
//! - `keys` and `record` define the stored format, and `read` implements queries.
//! - `namespace`, `extents`, `quota`, `history` and `session` implement the commands.
//! - `attributes` validates the `user.kos.*` attributes, and `policy` resolves their inheritance.
//! - `job` has the job lifecycle and the scheduler.
//! - `lease` keeps the caches of mounts coherent.
//! - `cluster` has the rules for replication and failover.
//! - `near` decides which nodes cache sealed files.
#![no_std]
extern crate alloc;

mod acl;
mod apply;
mod as_of;
mod attributes;
pub mod automatic;
pub mod cluster;
mod extents;
pub mod fences;
mod held;
mod history;
pub mod job;
pub mod keys;
pub mod lease;
mod namespace;
pub mod near;
pub mod numbers;
pub mod policy;
pub mod quota;
pub mod read;
pub mod record;
pub mod rights;
mod session;
pub mod settings;
mod site;
mod tables;
mod txn;
mod units;
mod usage;

pub use apply::{Applied, apply, initialise, initialise_for};
pub use as_of::AsOf;
pub use held::{HeldBy, held_by_snapshots};
pub use history::snapshots;
pub use session::outcome_of_fenced;
pub use site::shares;
pub use tables::{Changes, MemTables, Overlay, Pair, Tables};
pub use txn::Effect;
