//! The commands that form and change a cluster: `kos init`, `kos join`, `kos drain`, `kos forget` and `kos
//! recover`. Each has a module of the same name.
//!
//! A machine is a cluster member if and only if its data directory contains `joined.toml`. The module
//! `membership` reads and writes that file, and the module `join` starts a member's processes.
//!
//! The module `take_over` turns a running node into a member without unmounting. The module `finalize`
//! completes an upgrade.

pub(crate) mod address;
pub(crate) mod drain;
pub(crate) mod failure_timeout;
pub(crate) mod finalize;
pub(crate) mod forget;
pub(crate) mod init;
pub(crate) mod join;
pub(crate) mod local_metadata;
pub(crate) mod membership;
pub(crate) mod rack;
pub(crate) mod recover;
pub(crate) mod rejoin;
pub(crate) mod take_over;
