//! Decides when to pause, checkpoint or stop an *attempt*, which is one run of a task. For example, an
//! attempt is stopped if it times out, if it is preempted, or if its job is cancelled. Starting tasks is the
//! scheduler's responsibility.

use kos_types::{Job, JobId};

/// How long a task has to exit after it is asked to terminate, before it is killed, unless its job sets `grace`.
pub const GRACE_SECS: u64 = 30;
/// The limit on `grace`, which lets a task keep its resources beyond its time limit.
pub const GRACE_SECS_MAX: u64 = 3600;

/// One run (attempt) of a task, in progress on a worker. Timestamps are Unix milliseconds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ActiveAttempt {
    pub id: JobId,
    /// The task's index in the job.
    pub task: u32,
    /// The attempt's number, starting at 1.
    pub attempt: u32,
    /// The limit on the attempt's run time.
    pub limit_ms: Option<u64>,
    /// The run time between two checkpoints.
    pub checkpoint_ms: Option<u64>,
    /// The attempt's total run time at its last checkpoint.
    pub last_checkpoint_ms: u64,
    /// The run time that the task had accumulated when it was last frozen or resumed. The method `ran_by`
    /// adds the time that it has run since then.
    pub ran_ms: u64,
    /// The time at which this run of the task last started or resumed. `None` while the task is frozen
    /// (suspended).
    pub since_ms: Option<u64>,
    /// True if the task's processes are suspended because its job is paused.
    pub paused: bool,
    /// True if the attempt is being preempted, and its task will be requeued.
    pub is_preempted: bool,
    /// The time at which the attempt was asked to terminate.
    pub terminate_sent_ms: Option<u64>,
    /// How long the attempt has to exit after that.
    pub grace_ms: u64,
    /// The attempt is not killed before this time, even if its usual grace period is over.
    pub spared_until_ms: u64,
    /// True if the attempt was killed and its exit has not been reported yet.
    pub is_killed: bool,
}

/// An action to take on an attempt, which is one run of a task.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AttemptAction {
    /// Suspend the task's processes, because its job is paused.
    Pause,
    /// Allow the scheduler to resume the suspended task, because its job is no longer paused.
    Resume,
    /// Signal the attempt to write a checkpoint.
    Checkpoint,
    /// Ask the attempt to terminate gracefully.
    Terminate,
    /// Kill the attempt.
    Kill,
}

impl ActiveAttempt {
    /// Returns the attempt's total run time at `now_ms`.
    #[must_use]
    pub fn ran_by(&self, now_ms: u64) -> u64 {
        self.ran_ms + self.since_ms.map_or(0, |since| now_ms.saturating_sub(since))
    }

    /// Returns true if the attempt has reached its time limit.
    #[must_use]
    pub fn is_timed_out(&self, now_ms: u64) -> bool {
        self.limit_ms.is_some_and(|limit| limit <= self.ran_by(now_ms))
    }

    /// Records that the task was frozen (suspended) or resumed. Time spent frozen does not count as run time.
    pub fn set_frozen(&mut self, is_frozen: bool, now_ms: u64) {
        self.ran_ms = self.ran_by(now_ms);
        self.since_ms = (!is_frozen).then_some(now_ms);
    }

    /// Compensates for a forward clock jump of `ms` milliseconds, during which nothing ran. Moves the
    /// timestamps forward by the same amount, so that the jump does not count as elapsed time.
    pub fn skip(&mut self, ms: u64) {
        for at in [&mut self.since_ms, &mut self.terminate_sent_ms].into_iter().flatten() {
            *at += ms;
        }
    }

    /// Returns the action that is due for this attempt, if any. `job` is `None` if the job has been removed.
    #[must_use]
    pub fn next_action(&self, now_ms: u64, job: Option<&Job>) -> Option<AttemptAction> {
        match (job, self.terminate_sent_ms) {
            _ if self.is_killed => None,
            // The job was removed, so kill the task at once. A grace period would be pointless, because the
            // directory for the task's output no longer exists.
            (None, _) => Some(AttemptAction::Kill),
            (_, Some(asked)) => (self.kill_ms(asked) <= now_ms).then_some(AttemptAction::Kill),
            (Some(job), None) if job.cancel || self.is_preempted || self.is_timed_out(now_ms) => {
                Some(AttemptAction::Terminate)
            }
            (Some(job), None) if job.pause != self.paused => {
                Some(if job.pause { AttemptAction::Pause } else { AttemptAction::Resume })
            }
            (Some(_), None) => {
                (self.until_checkpoint_ms(now_ms) == Some(0)).then_some(AttemptAction::Checkpoint)
            }
        }
    }

    fn kill_ms(&self, asked_ms: u64) -> u64 {
        asked_ms.saturating_add(self.grace_ms).max(self.spared_until_ms)
    }

    /// Returns the run time left until the next checkpoint, or `None` if the attempt is frozen or has no
    /// checkpoints.
    fn until_checkpoint_ms(&self, now_ms: u64) -> Option<u64> {
        let every_ms = self.checkpoint_ms.filter(|_| self.since_ms.is_some())?;
        Some((self.last_checkpoint_ms + every_ms).saturating_sub(self.ran_by(now_ms)))
    }

    /// Returns the attempt's next deadline: its time limit, its next checkpoint, or the end of its grace
    /// period.
    #[must_use]
    pub fn due_ms(&self) -> Option<u64> {
        match self.terminate_sent_ms {
            _ if self.is_killed => None,
            Some(asked) => Some(self.kill_ms(asked)),
            None => {
                let since_ms = self.since_ms?;
                let next_ms =
                    [self.limit_ms, self.checkpoint_ms.map(|every| self.last_checkpoint_ms + every)];
                let next_ms = next_ms.into_iter().flatten().min()?;
                Some(since_ms.saturating_add(next_ms.saturating_sub(self.ran_ms)))
            }
        }
    }
}
