//! What the state machine promises: the same as a simple model under random commands, and what the
//! model is too small for. A failure of the random tests prints the seed that repeats it.

mod automatic;
mod cluster;
mod compact;
mod destage;
mod extents;
mod fs;
mod inline;
mod inputs;
mod invariants;
mod job;
mod lease;
mod limits;
mod listing;
mod model;
mod near;
mod numbers;
mod ops;
mod overlay;
mod placement;
mod policy;
mod quotas;
mod ranks;
mod rng;
mod sched;
mod services;
mod sessions;
mod shares;
mod slurm;
mod snapshots;
mod spec;
mod unnamed;
