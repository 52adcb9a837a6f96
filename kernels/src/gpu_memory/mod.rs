//! The GPU memory service, which keeps data in GPU memory after a program exits, for later programs to reuse.
//!
//! The service is one process per node. It keeps each allocation alive by holding a file descriptor for it.
//! An allocation is either the cached contents of a sealed (immutable) file or a buffer that programs write.
//! Any process that has a descriptor can write to the memory, so each user gets a separate copy of a file.
//!
//! The main modules are:
//! - `serve` accepts connections, and `service` handles their requests.
//! - `table` decides what to evict.
//! - `checkpoint` stores a client's memory as a file.
//! - `mover` runs the helper processes that make all CUDA calls. The service never loads CUDA itself.
//! - `client` sends requests from the node's other processes.

mod checkpoint;
mod client;
mod credentials;
mod file;
mod handle;
mod mover;
mod packet;
mod safetensors;
mod serve;
mod service;
mod socket_path;
mod table;

pub use client::{
    GpuMemoryStatus, GpuResidentFile, pending_checkpoints, send_command, spawn_preloader, status,
};
pub(crate) use client::{reserve, vacate};
pub use serve::{GpuMemoryListener, RunningService, listen};
pub use socket_path::{FILE, VARIABLE, control_file_text, socket};

use std::time::Duration;

/// The maximum number of client connections. Each connection has a thread.
const CLIENTS_MAX: usize = 1024;
/// The maximum number of connections per non-root user, so that one user cannot lock out the others.
const CLIENTS_PER_USER_MAX: usize = 512;
/// The maximum number of GPU allocations. Each allocation holds a file descriptor.
const ALLOCATIONS_MAX: usize = 16_384;
/// The maximum number of files that wait to be preloaded into GPU memory. If the queue is full, a file is
/// loaded on first use instead.
const PRELOADS_MAX: usize = 4096;
/// The stack size of the connection and forwarding threads, which only pass messages.
const STACK_BYTES: usize = 256 << 10;
/// The timeout for requests to the service that involve no GPU work.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
