//! End-to-end tests of the `kos` command line.
//!
//! The tests run the real binaries as a user would, and check exit codes, messages and the resulting files.
//! Each test has its own data directories and mount point (see `place`), so tests can run in parallel.
//! `cluster` runs several nodes on the host, and `machines` simulates separate machines with namespaces.

mod back;
mod backups;
mod cluster;
mod commands;
mod config;
mod disk;
mod gpu_memory;
mod ground;
mod guests;
mod jobs;
mod life;
mod machines;
mod near;
mod netns;
mod place;
mod redundancy;
mod refusals;
mod service;
mod session;
mod snap;
mod supervisor;
mod users;
