//! The kosfs FUSE mount. It implements POSIX file semantics and write buffering on top of `trait Fabric`, the
//! interface to the node, and must not depend on how that trait is implemented. An *embedded mount* runs
//! inside a standalone daemon, and a *client mount* runs as a separate `mount.kosfs` process.
//!
//! A FUSE backend (`backend`) receives a request from the kernel and acquires the necessary leases, which are
//! the leader's permissions to cache or buffer data. It then calls the file operations in `fs`. Written data
//! is buffered in `file` until it is flushed as stripes. `leases` keeps caches coherent between mounts, and
//! `control` and `jobs` provide the virtual files. `mount` starts and stops all of these.
//!
//! A request that waits for a lease, a file lock or the end of a job does not block a serving thread. It is
//! *parked*: stored and answered later. State that must survive a crash is in shared memory (`arena`), which
//! the `supervisor` passes to the restarted process together with the FUSE connection. See
//! docs/design/mount.md for the design.
#![cfg_attr(not(test), deny(clippy::print_stderr))]

mod arena;
mod backend;
mod control;
mod file;
mod fs;
mod jobs;
mod kernel_cache;
mod leases;
mod metrics;
mod mount;
mod parallel;
mod pause;
pub mod probe;
mod queries;
mod settings;
pub mod supervisor;
#[cfg(test)]
mod tests;
mod waiting;

pub use arena::LAYOUT;
pub use control::{ControlFile, FIND, QueryControl, SETTINGS, SettingsEdit, WriteControl};
pub use jobs::{jobs_table, search_table};
pub use metrics::take_call_metrics;
pub use mount::{
    AddControl, FuseBackendKind, MountFlags, MountOptions, MountRecall, Mounted, detach_dead, fusermount,
    mount,
};
