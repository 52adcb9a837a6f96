//! The messages between `srun` and the nodes of its step. Machines may run different versions during an
//! upgrade, so enum variants may only be appended.

use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::ffi::OsString;

/// The maximum number of bytes of a task's input or output to read at once. Longer output lines are split.
pub(super) const CHUNK_BYTES: usize = 64 << 10;
/// The maximum number of events queued for `srun`. When the queue is full, tasks block on writing their
/// output.
pub(super) const EVENTS_MAX: usize = 64;

pub(crate) type Environment = BTreeMap<OsString, OsString>;

/// The request to start a step's tasks on one node.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Launch {
    pub(crate) command: Vec<String>,
    pub(crate) environment: Environment,
    /// True if `srun` runs outside the job. Variables that `environment` lacks are then taken from the job's
    /// environment on the node.
    pub(crate) is_external: bool,
    pub(crate) directory: OsString,
    /// True if the user chose the directory, so that a task must not start anywhere else.
    pub(crate) requires_directory: bool,
    /// True if stdout and stderr have the same destination. One pipe for both preserves the order of writes.
    pub(crate) merges_output: bool,
    pub(crate) tasks: Vec<TaskLaunch>,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct TaskLaunch {
    pub(crate) rank: u32,
    pub(crate) variables: Vec<(String, String)>,
    /// The task's GPUs, as indexes into the job's GPUs on the node. `None` means all of them.
    pub(crate) gpus: Option<Vec<u32>>,
    pub(crate) input: Input,
}

/// The source of a task's standard input.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Input {
    Empty,
    File(String),
    /// The task inherits the standard input of `srun`, which runs on the same node.
    Inherited,
    /// `srun` sends the task a copy of its input.
    Forwarded,
    /// Like `Forwarded`, but through a pseudo-terminal, which also receives the task's output.
    Terminal(WindowSize),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct WindowSize {
    pub(crate) rows: u16,
    pub(crate) columns: u16,
}

/// A message from `srun` to a node.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) enum Control {
    Input(Vec<u8>),
    InputEnd,
    Signal(i32),
    Resize(WindowSize),
}

/// A message from a node to `srun`.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Event {
    Output {
        rank: u32,
        stream: Stream,
        bytes: Vec<u8>,
    },
    /// Acknowledges this many more bytes of standard input. Every task on the node has either received them
    /// or closed its input.
    InputConsumed(usize),
    /// A task's last event. `status` is the exit code, or 128 plus the number of the fatal signal.
    Exited {
        rank: u32,
        status: u8,
    },
    Warning(String),
    /// The step cannot continue.
    Failed(String),
}

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(super) enum Stream {
    Stdout,
    Stderr,
}
