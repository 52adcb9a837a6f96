//! Handles reads of a job's virtual `wait` file. Such a read blocks until the job ends or the reader receives
//! a signal.

use std::sync::Arc;

use kos_types::{Error, Fabric, Job, JobId, Kind};

use super::{Deliver, InterruptTracker, Requester, WaitList, WaitSource, Waiter};

/// The blocked reads of `wait` files. Each job has such a virtual file, and reading it blocks until the job
/// ends.
pub(crate) struct JobWaiters {
    interrupts: Arc<InterruptTracker>,
    waiting: WaitList<JobId, Vec<u8>>,
}

/// Returns the contents of a finished job's `wait` file.
pub(crate) fn exit_status(job: &Job) -> Vec<u8> {
    format!("{}\n", job.exit.unwrap_or_default()).into_bytes()
}

fn interrupted() -> Error {
    Error::new(Kind::Interrupted, "wait: interrupted by a signal")
}

impl JobWaiters {
    pub(crate) fn new(signals: Arc<InterruptTracker>) -> Self {
        Self { interrupts: signals, waiting: WaitList::new() }
    }

    /// Fails a waiting read with EINTR.
    pub(crate) fn interrupt(&self, request: u64) {
        if let Some(waiter) = self.waiting.interrupt(request) {
            (waiter.deliver)(Err(interrupted()));
        }
    }

    /// Answers a read of a job's `wait` file, which contains the job's exit status. The reply goes to the
    /// callback `deliver`. If the job has not ended yet, the reply is delayed until it ends.
    pub(crate) fn read<F: Fabric>(
        &self,
        fabric: &F,
        job: JobId,
        requester: Requester,
        off: u64,
        deliver: Deliver<Vec<u8>>,
    ) {
        let deliver: Deliver<_> = Box::new(move |text| {
            let skip = usize::try_from(off).unwrap_or(usize::MAX);
            deliver(text.map(|text: Vec<u8>| text.get(skip..).unwrap_or_default().to_vec()));
        });
        match fabric.job(job) {
            Ok(found) if found.state.is_ended() => return deliver(Ok(exit_status(&found))),
            Ok(_) => (),
            Err(e) => return deliver(Err(e)),
        }
        if let Some(waiter) = self.waiting.add(Waiter { target: job, requester, deliver }) {
            (waiter.deliver)(Err(Error::new(Kind::Busy, "wait: too many readers wait")));
        }
    }
}

impl WaitSource for JobWaiters {
    const NAME: &str = "jobs";
    type Target = JobId;
    type Answer = Vec<u8>;

    fn waiting(&self) -> &WaitList<JobId, Vec<u8>> {
        &self.waiting
    }

    fn answer_ready<F: Fabric>(&self, fabric: &F) {
        self.waiting.recheck(|waiter| {
            let answer = match fabric.job(waiter.target) {
                Ok(job) if job.state.is_ended() => Ok(exit_status(&job)),
                Ok(_) if self.interrupts.is_interrupted(waiter.requester) => Err(interrupted()),
                Ok(_) => return Some(waiter),
                Err(e) => Err(e),
            };
            (waiter.deliver)(answer);
            None
        });
    }
}
