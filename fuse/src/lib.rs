//! The kosfs FUSE mount. It implements POSIX file semantics and write buffering on top of `trait Fabric`, the
//! interface to the node. It must not depend on how that trait is implemented.
//!
//! An *embedded mount* runs inside a standalone daemon. A *client mount* runs as a separate `mount.kosfs`
//! process.
//!
//! The main modules are:
//! - `backend` receives requests from the kernel and acquires the necessary leases. A lease is the leader's
//!   permission to cache or buffer data.
//! - `fs` implements the file operations that the backend then calls.
//! - `file` buffers written data until it is flushed as stripes.
//! - `leases` keeps caches coherent between mounts.
//! - `notifier` sends cache invalidations to the kernel from a child process.
//! - `control` and `jobs` provide the virtual files.
//! - `mount` starts and stops all of the above.
//! - `arena` is shared memory for the state that must survive a crash.
//! - `supervisor` passes that memory and the FUSE connection to the restarted process.
//!
//! A request that waits for a lease, a file lock or the end of a job does not block a serving thread. It is
//! *parked*: stored and answered later. See docs/design/mount.md for the design.
#![cfg_attr(not(test), deny(clippy::print_stderr))]

mod arena;
mod backend;
mod control;
mod eviction_wait;
mod file;
mod fs;
mod jobs;
mod kernel_cache;
mod leases;
mod metrics;
mod mount;
pub mod notifier;
mod operators;
mod parallel;
mod pause;
pub mod probe;
pub mod progress;
mod queries;
mod settings;
pub mod supervisor;
#[cfg(test)]
mod tests;
mod thread_state;
mod waiting;

pub use arena::LAYOUT;
pub use control::{ControlFile, FIND, PersonalControl, QueryControl, SETTINGS, SettingsEdit, WriteControl};
pub use jobs::{jobs_table, search_table};
pub use metrics::take_call_metrics;
pub use mount::{
    FuseBackendKind, MountFlags, MountOptions, MountRecall, Mounted, SetControl, detach_dead, fusermount,
    mount,
};
