//! Job steps. A *step* is one call of `srun`, which runs a program as one or more *tasks* on a job's nodes.
//!
//! `srun` chooses the nodes (`plan`), records the step in the job's directory (`ledger`), and supervises
//! it (`supervisor`). It starts the tasks of its own node itself (`tasks`). On every other node, a *step
//! server* (`server`) starts them. `srun` and the servers exchange messages through files (`mailbox`).

pub(super) mod allocation;
pub(super) mod environment;
pub(super) mod ledger;
mod mailbox;
pub(super) mod messages;
pub(super) mod output;
pub(super) mod plan;
pub(super) mod server;
pub(super) mod supervisor;
mod tasks;
pub(super) mod terminal;

use std::{io, thread};

/// Starts a detached thread. Unlike `thread::spawn`, returns an error if the job is at its process limit.
fn spawn(work: impl FnOnce() + Send + 'static) -> io::Result<()> {
    const STACK_BYTES: usize = 256 << 10;
    thread::Builder::new().stack_size(STACK_BYTES).spawn(work).map(drop)
}
