//! The leader's job runner: a thread that assigns tasks to workers and records their results.
//! [`kos_core::job::sched`] decides which task runs when and where.
//!
//! The runner works in rounds (see `runner`). A change to a job or a worker triggers a round. Each execution
//! of a task is called an *attempt*, and two rules apply:
//!
//! - An attempt runs only after its start is durably recorded in the metadata.
//! - A task is restarted elsewhere only when its previous attempt can no longer be running.
//!
//! A new leader rebuilds the runner's state from the metadata and the agents' reports.
//!
//! `workers` lists the connected agents, `agent_protocol` defines their messages, `task` builds a task's
//! command and environment, and `services` manages service instances.

mod active_jobs;
pub mod agent_connection;
pub mod agent_lock;
pub mod agent_protocol;
pub(crate) mod changes;
mod claims;
mod hardware;
mod inputs;
mod links;
mod options;
mod ranks;
mod routes;
mod runner;
pub(crate) mod schedule;
mod services;
mod slurm;
pub(crate) mod slurm_scripts;
mod task;
mod task_context;
mod upstream_inputs;
mod user;
pub(crate) mod workers;

use std::fmt;
use std::panic::{self, AssertUnwindSafe};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use kos_types::{Error, Result};

pub(crate) use self::options::Flush;
use self::options::PERIOD;
pub use self::options::RunnerOptions;
use self::runner::RunnerState;
use crate::committer::NodeState;

/// The handle of the job runner thread. Dropping it stops the thread and the job agents on this machine.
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

/// The runner pauses after a scheduling round that takes longer than this, so that a long job queue cannot
/// keep a core fully busy.
const SLOW_ROUND: Duration = Duration::from_millis(1);

impl Runner {
    /// Starts the job runner thread.
    ///
    /// # Errors
    /// `Io` if the thread cannot be started.
    pub(crate) fn start(node: Arc<NodeState>, options: RunnerOptions) -> Result<Self> {
        let stop = Arc::new(AtomicBool::new(false));
        let mut work = RunnerState::new(Arc::clone(&node), options)?;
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
                // After a slow round, sleep for as long as the round took, up to `PERIOD`. Each round
                // examines every active job, so a long job queue would otherwise keep a core fully busy.
                if took > SLOW_ROUND {
                    thread::sleep(took.min(PERIOD));
                }
                seen = work.wait(seen, left);
            }
            work.shut_down();
        };
        // Without this thread no job would ever start again, so let the supervisor restart the daemon.
        let run = || {
            if panic::catch_unwind(AssertUnwindSafe(run)).is_err() {
                kos_types::flush_log();
                std::process::abort();
            }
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
