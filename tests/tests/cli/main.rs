//! End-to-end tests of the `kos` command line.
//!
//! The tests run the real binaries as a user would, and check exit codes, messages and the resulting files.
//! Each test has its own data directories and mount point (a `TestEnv`), so tests can run in parallel.
//!
//! The `cluster` module runs several nodes on the host. The `machines` module simulates separate machines
//! with namespaces.

mod backups;
mod bench;
mod check;
mod cluster;
mod commands;
mod config;
mod disk;
mod encryption;
mod extremes;
mod fuse_backend;
mod gpu_memory;
mod guests;
mod jobs;
mod layout;
mod lifecycle;
mod machines;
mod mirror;
mod mixed_nodes;
mod mount_point;
mod netns;
mod operations;
mod other_users;
mod read_only;
mod redundancy;
mod refusals;
mod restore;
mod sealed_cache;
mod service;
mod snap;
mod supervisor;
mod test_env;
mod users;
