//! The runner: a thread that gives jobs to workers and logs how they end. Whose turn it is, and where, is decided by
//! [`kos_core::job::sched`].

mod active_jobs;
pub mod agent_connection;
pub mod agent_lock;
pub mod agent_protocol;
pub(crate) mod changes;
mod inputs;
mod ranks;
mod routes;
mod runner;
pub(crate) mod schedule;
mod services;
mod slurm;
mod task;
mod user;
pub(crate) mod workers;

use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use kos_types::{Error, NodeId, Result};

use self::runner::Work;
use self::workers::Workers;
use crate::committer::NodeState;

/// Time between two rounds at the most.
const PERIOD: Duration = Duration::from_millis(500);

/// Writes out what programs wrote: called before an end is logged, for the user whose job it is, and with whether that ran
/// on another machine.
type Flush = Box<dyn Fn(u32, bool) -> Result<()> + Send>;

/// Whether the mount of another node was given up within the last so long.
type HasLost = Box<dyn Fn(NodeId, Duration) -> bool + Send>;

/// How to run jobs.
pub struct RunnerOptions {
    /// When this process began: no earlier daemon has renewed an agent's lease since.
    pub began: Instant,
    /// Who runs them.
    pub workers: Arc<Workers>,
    /// Where jobs find their files on this machine.
    pub mount: PathBuf,
    /// Writes out what programs wrote.
    pub flush: Flush,
    /// Says where that may have come too late.
    pub has_lost: HasLost,
}

impl fmt::Debug for RunnerOptions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RunnerOptions").field("mount", &self.mount).finish_non_exhaustive()
    }
}

/// Runs jobs until it is dropped; its workers end with it.
pub struct Runner {
    node: Arc<NodeState>,
    stop: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

impl fmt::Debug for Runner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Runner").finish_non_exhaustive()
    }
}

/// A round after which the next one does not follow at once.
const LONG: Duration = Duration::from_millis(1);

impl Runner {
    /// Run the node's jobs.
    ///
    /// # Errors
    /// `Io` when its thread cannot be started.
    pub(crate) fn start(node: Arc<NodeState>, options: RunnerOptions) -> Result<Self> {
        let stop = Arc::new(AtomicBool::new(false));
        let mut work = Work::new(Arc::clone(&node), options)?;
        let stopped = Arc::clone(&stop);
        let run = move || {
            let mut seen = 0;
            while !stopped.load(Ordering::SeqCst) {
                let began = Instant::now();
                let (left, took) = (work.round(), began.elapsed());
                let left = left.unwrap_or_else(|e| {
                    kos_types::log!("fabricd: jobs: {e}; retrying in {PERIOD:?}");
                    thread::sleep(PERIOD);
                    PERIOD
                });
                // A round looks at all jobs: with many it leaves the processor to others for as long as it took.
                if took > LONG {
                    thread::sleep(took.min(PERIOD));
                }
                seen = work.wait(seen, left);
            }
            work.finish();
        };
        let thread = thread::Builder::new().name("jobs".into()).spawn(run);
        Ok(Self {
            node,
            stop,
            thread: Some(thread.map_err(|e| Error::io("cannot start the job runner thread", &e))?),
        })
    }
}

impl Drop for Runner {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::SeqCst);
        self.node.jobs_changed.increase();
        if self.thread.take().is_some_and(|thread| thread.join().is_err()) {
            kos_types::log!("fabricd: the job runner panicked");
        }
    }
}
