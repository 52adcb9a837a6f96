//! The kosfs FUSE mount. It implements POSIX file semantics and write buffering on top of `trait Fabric`, the
//! interface to the node, and must not depend on how that trait is implemented. A mount runs either inside
//! the daemon or as a *client mount* in its own process.
//!
//! A FUSE backend (`session`) receives a request from the kernel, acquires the leases that it needs, and
//! calls the file operations in `fs`. Written data is buffered in `file` until it is flushed as stripes.
//! `leases` keeps caches coherent between mounts, and `control` and `jobs` provide the virtual files. `mount`
//! starts and stops all of these.
//!
//! A request that needs a lease, a file lock or the end of a job is parked instead of blocking a serving
//! thread. State that must survive a crash is in shared memory (`arena`), which the `supervisor` passes to
//! the next process together with the FUSE connection. See docs/design/mount.md for the design.
#![cfg_attr(not(test), deny(clippy::print_stderr))]

mod arena;
mod control;
mod file;
mod fs;
mod jobs;
mod kernel_cache;
mod leases;
mod meter;
mod mount;
mod pause;
pub mod probe;
mod questions;
mod session;
mod settings;
mod side_by_side;
pub mod supervisor;
#[cfg(test)]
mod tests;
mod waiting;

pub use arena::LAYOUT;
pub use control::{AskControl, ControlFile, Edit, FIND, SETTINGS, WriteControl};
pub use jobs::{found_table, jobs_table};
pub use meter::take_calls;
pub use mount::{
    AddControl, MountFlags, MountOptions, Mounted, Recall, SessionKind, detach_dead, fusermount, mount,
};
