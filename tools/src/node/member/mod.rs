//! This machine as a cluster member, which it is if its data directory contains `joined.toml`.
//!
//! - `membership` reads and writes that file.
//! - `start`, `mount` and `agents` control the member's processes, and `supervise` keeps them running.
//! - `local` runs several members on one machine.
//! - `convert`, `rejoin` and `recover` turn a data directory into that of a working member.
//! - `status` and `leaderless` check the member for `kos status`.

pub(crate) mod address;
mod agents;
mod convert;
mod leaderless;
pub(crate) mod status;

mod local;
pub(crate) mod local_metadata;
pub(crate) mod membership;
pub(crate) mod mount;
pub(crate) mod recover;
pub(crate) mod rejoin;
pub(crate) mod start;
mod supervise;

pub(crate) use convert::{Conversion, migrate};
