//! The settings of the job runner.

use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use kos_types::Result;

use super::workers::Workers;

/// The maximum time between two scheduling rounds.
pub(super) const PERIOD: Duration = Duration::from_millis(500);

/// A callback that flushes buffered writes before a task's result is recorded. Its argument is the job's UID.
pub(crate) type Flush = Box<dyn Fn(u32) -> Result<()> + Send>;

/// The settings and callbacks with which the job runner starts.
pub struct RunnerOptions {
    /// When this leader started. No earlier leader can have renewed an agent's lease after that time.
    pub began: Instant,
    /// The registry of the workers that run tasks.
    pub workers: Arc<Workers>,
    /// The kosfs mount point on this machine.
    pub mount: PathBuf,
    /// Flushes a finished task's buffered writes.
    pub flush: Flush,
}

impl fmt::Debug for RunnerOptions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RunnerOptions").field("mount", &self.mount).finish_non_exhaustive()
    }
}
