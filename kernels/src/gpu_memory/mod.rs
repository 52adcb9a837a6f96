//! The GPU memory service, which keeps data in GPU memory between the programs that use it.
//!
//! One process per node holds the memory through file descriptors. Each allocation is either the cached
//! contents of a sealed file or a buffer that programs write. The service passes a descriptor only to the
//! file's owner or to root. It never loads CUDA itself: short-lived helper processes make all CUDA calls
//! (`mover`).
//!
//! `serve` accepts connections, `holder` handles requests, `table` decides what to evict, and `ask` is the
//! node's client.

mod ask;
mod file;
mod handle;
mod holder;
mod mover;
mod packet;
mod place;
mod serve;
mod table;

pub use ask::{Held, Status, ask, loads, status};
pub use place::{FILE, VARIABLE, line, socket};
pub use serve::{Listener, listen};

use std::time::Duration;

/// The maximum number of client connections. Each connection has a thread.
const CLIENTS_MAX: usize = 1024;
/// The maximum number of connections per non-root user, so that one user cannot lock out the others.
const CLIENTS_OF_ONE_MAX: usize = 512;
/// The maximum number of GPU allocations. Each allocation holds a file descriptor.
const COPIES_MAX: usize = 16_384;
/// The capacity of the preload queue. Files that do not fit are loaded on first use instead.
const LOADS_MAX: usize = 4096;
/// The stack size of the connection and forwarding threads, which only pass messages.
const STACK_BYTES: usize = 256 << 10;
/// The timeout for requests to the service that involve no GPU work.
const ANSWER_LIMIT: Duration = Duration::from_secs(5);
