//! `kos` as a user types it, each test on a state and a mount of its own.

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
