//! Reads of jobs' `wait` files, which return when the job ends or when a signal is pending for the reader.

use std::sync::Arc;

use kos_types::{Error, Fabric, Job, JobId, Kind};

use super::{Awaited, Deliver, Requester, Signals, Waiter, Waiting};

/// The parked reads of jobs' `wait` files.
pub(crate) struct JobEnds {
    signals: Arc<Signals>,
    waiting: Waiting<JobId, Vec<u8>>,
}

/// Returns the contents of a finished job's `wait` file.
pub(crate) fn exit_status(job: &Job) -> Vec<u8> {
    format!("{}\n", job.exit.unwrap_or_default()).into_bytes()
}

fn interrupted() -> Error {
    Error::new(Kind::Interrupted, "wait: interrupted by a signal")
}

impl JobEnds {
    pub(crate) fn new(signals: Arc<Signals>) -> Self {
        Self { signals, waiting: Waiting::new() }
    }

    /// Fails a parked read with EINTR.
    pub(crate) fn interrupt(&self, request: u64) {
        if let Some(waiter) = self.waiting.interrupt(request) {
            (waiter.deliver)(Err(interrupted()));
        }
    }

    /// Delivers the job's exit status from offset `off`, immediately or when the job ends.
    pub(crate) fn read<F: Fabric>(
        &self,
        fabric: &F,
        job: JobId,
        who: Requester,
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
        if let Some(waiter) = self.waiting.add(Waiter { what: job, who, deliver }) {
            (waiter.deliver)(Err(Error::new(Kind::Busy, "wait: too many readers wait")));
        }
    }
}

impl Awaited for JobEnds {
    const NAME: &str = "jobs";
    type What = JobId;
    type Answer = Vec<u8>;

    fn waiting(&self) -> &Waiting<JobId, Vec<u8>> {
        &self.waiting
    }

    fn answer_ready<F: Fabric>(&self, fabric: &F) {
        self.waiting.recheck(|waiter| {
            let answer = match fabric.job(waiter.what) {
                Ok(job) if job.state.is_ended() => Ok(exit_status(&job)),
                Ok(_) if self.signals.interrupts(waiter.who) => Err(interrupted()),
                Ok(_) => return Some(waiter),
                Err(e) => Err(e),
            };
            (waiter.deliver)(answer);
            None
        });
    }
}
