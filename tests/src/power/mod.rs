//! An in-memory FUSE filesystem that simulates power cuts and hung disks.
//!
//! The filesystem keeps two states: what programs see, and what is durable. Changes become durable as
//! follows:
//! - fsync or fdatasync on a file makes only its data and size durable.
//! - fsync on a directory makes its entries durable.
//! - Owners, modes and timestamps are durable immediately, because no code under test relies on them.
//!
//! At a power cut, a random seed decides which unsynced changes survive (see [`PowerCut`]). POSIX allows
//! every possible outcome. The model gives no stronger guarantees than common filesystems do.
//!
//! A test can also stall a directory. I/O under that directory then blocks until the test ends the stall (see
//! [`StallGuard`]).
//!
//! The modules `content`, `disk` and `cut` implement the model and do no I/O. The module `mount` connects the
//! model to FUSE.

mod content;
mod cut;
mod disk;
mod mount;
mod stall;

pub use cut::PowerCut;
pub use disk::SimulatedDisk;
pub use mount::PowerFs;
pub use stall::StallGuard;
