//! The mount: kernel requests become calls of an `impl Fabric`, and written bytes are kept
//! until they are flushed as stripes. It owns file semantics and the write buffer; it must not
//! know how a fabric works.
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
