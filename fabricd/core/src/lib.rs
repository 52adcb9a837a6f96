//! Decisions: a deterministic state machine over ordered tables. It owns what every command means
//! and what every read answers; it has no clock, thread, socket, file or randomness.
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
