//! The tests of kos-core, which all run in memory.
//!
//! - `model` runs random commands on both the real state machine and a simple reference model (`spec`). After
//!   each command, it compares the results and runs the checks in `invariants`.
//! - `cluster`, `lease` and `sched` are deterministic simulations.
//! - The other modules test features that the reference model omits.
//!
//! A failing random test prints the `KOS_SEED` that reproduces it.

mod audit_log;
mod auto_snapshots;
mod backlog;
mod cache_dirs;
mod cache_eviction;
mod clock;
mod cluster;
mod compact;
mod consistency;
mod deferred;
mod destage;
mod extents;
mod fetch_queue;
mod fs;
mod id_counters;
mod inline;
mod inputs;
mod invariants;
mod job;
mod job_privacy;
mod job_values;
mod large_inputs;
mod lease;
mod limits;
mod listing;
mod model;
mod ops;
mod overlay;
mod pack;
mod placement;
mod policy;
mod pool;
mod quotas;
mod ranks;
mod recode;
mod rerun;
mod rng;
mod sched;
mod sealed_cache;
mod services;
mod sessions;
mod shares;
mod slurm;
mod snapshots;
mod spec;
mod tree_removal;
mod unnamed;
mod upstreams;
