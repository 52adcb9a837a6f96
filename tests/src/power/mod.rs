//! An in-memory FUSE filesystem that simulates power cuts and hung disks.
//!
//! The filesystem tracks the state that programs see separately from the durable state. fsync and fdatasync
//! on a file make only its data and size durable, and fsync on a directory makes its entries durable. Owners,
//! modes and timestamps are durable immediately, because no code under test relies on them.
//!
//! A power cut uses a seed to choose which unsynced changes survive (see [`PowerCut`]). Every outcome is allowed
//! by POSIX, and the model is no more forgiving than common filesystems. A test can also stall a directory,
//! so that I/O under it blocks until released (see [`StallGuard`]).
//!
//! `content`, `disk` and `cut` implement the model and do no I/O. `mount` connects the model to FUSE.

mod content;
mod cut;
mod disk;
mod mount;
mod stall;

pub use cut::PowerCut;
pub use disk::SimulatedDisk;
pub use mount::PowerFs;
pub use stall::StallGuard;
