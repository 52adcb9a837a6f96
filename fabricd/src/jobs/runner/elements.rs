//! Drives the arrays whose elements are jobs of their own; see [`kos_core::job::elements`].

use kos_core::job;
use kos_core::job::elements::OWN_JOB;
use kos_types::{EndCause, Job, JobId, JobOp, JobState, JobTask, Kind, Result, Usage, limits};

use super::{ArrayState, RunnerState};
use crate::jobs::active_jobs::millis;
use crate::jobs::agent_protocol::EXIT_LOST;

/// How many elements of one array may wait for machines. The others exist only as tasks.
const WAITING_MAX: usize = 8;

impl RunnerState {
    /// Returns whether anything has changed.
    pub(super) fn drive_arrays(&mut self) -> Result<bool> {
        let arrays = self.active.jobs.values().filter(|entry| entry.spec.has_element_jobs());
        let arrays: Vec<Job> = arrays.map(|entry| entry.job.clone()).collect();
        // After an error, the states that are left here are read again.
        let mut known = std::mem::take(&mut self.arrays);
        let mut has_changed = false;
        for array in arrays {
            let mut state = known.remove(&array.id).map_or_else(|| self.read_array(&array), Ok)?;
            has_changed |= self.follow_elements(&array, &mut state)?;
            has_changed |= self.start_elements(array.id, &mut state)?;
            self.arrays.insert(array.id, state);
        }
        // An array that is gone while tasks run has been removed.
        for (array, state) in known {
            self.cancel(state.running.iter().map(|&index| JobId(array.0 + 1 + u64::from(index))).collect())?;
        }
        Ok(has_changed)
    }

    fn read_array(&self, array: &Job) -> Result<ArrayState> {
        let tasks = job::tasks(&*self.node.db, array.id, 0, limits::JOB_TASKS_MAX as usize)?;
        let running = tasks.iter().filter(|task| task.state == JobState::Running).map(|task| task.index);
        Ok(ArrayState { running: running.collect(), is_paused: false })
    }

    /// Passes cancellation and suspension on to the elements, and ends the tasks whose elements have ended.
    fn follow_elements(&self, array: &Job, state: &mut ArrayState) -> Result<bool> {
        let mut has_changed = false;
        for index in state.running.clone() {
            let id = array.task_job_id(index);
            let is_cancelled = array.cancel || self.active.jobs[&array.id].cancelled.contains_key(&index);
            let op = match self.active.jobs.get(&id).map(|element| &element.job) {
                Some(element) if is_cancelled => (!element.cancel).then_some(JobOp::Cancel(id)),
                Some(_) => (array.pause != state.is_paused).then_some(JobOp::Pause(id, array.pause)),
                None => self.end_of_task(array, index)?,
            };
            if let Some(op) = op {
                if matches!(op, JobOp::End { .. }) {
                    state.running.remove(&index);
                }
                has_changed |= self.propose(op)?.is_some();
            }
        }
        state.is_paused = array.pause;
        Ok(has_changed)
    }

    /// Returns the operation that gives a task the result of its element, or `None` if the element has not ended.
    fn end_of_task(&self, array: &Job, index: u32) -> Result<Option<JobOp>> {
        let (exit, reason, usage) = match job::job(&*self.node.db, array.task_job_id(index)) {
            Ok(element) if !element.state.is_ended() => return Ok(None),
            Ok(Job { state: JobState::Done, usage, .. }) => (0, String::new(), usage),
            Ok(Job { id, state, exit, usage, .. }) => {
                (exit.unwrap_or(EXIT_LOST), format!("its element, job {}, is {state}", id.0), usage)
            }
            Err(e) if e.kind() == Kind::NotFound => {
                (EXIT_LOST, "the job of its element was removed".to_owned(), Usage::default())
            }
            Err(e) => return Err(e),
        };
        let (id, cause) = (array.id, EndCause::Exited);
        let end =
            |JobTask { attempt, .. }| JobOp::End { id, task: index, attempt, exit, reason, cause, usage };
        Ok(job::task(&*self.node.db, id, index)?.map(end))
    }

    fn start_elements(&self, id: JobId, state: &mut ArrayState) -> Result<bool> {
        let entry = &self.active.jobs[&id];
        let is_waiting = |&&index: &&u32| {
            let element = self.active.jobs.get(&entry.job.task_job_id(index));
            element.is_none_or(|element| element.job.started.is_none())
        };
        let room = WAITING_MAX.saturating_sub(state.running.iter().filter(is_waiting).count());
        let room = if self.active.delay(entry).is_some() { 0 } else { room };
        let mut has_changed = false;
        for task in entry.queued(millis(crate::committer::now()), room).0 {
            match self.propose(JobOp::Start { id, task, node: OWN_JOB.to_owned(), data: String::new() }) {
                Ok(started) => has_changed |= started.is_some() && state.running.insert(task),
                // A retry would fail again, and keep the other jobs from being scheduled.
                Err(e) if e.kind() == Kind::Invalid => {
                    kos_types::log!("fabricd: jobs: cancelling job {}: cannot create its element: {e}", id.0);
                    return self.propose(JobOp::Cancel(id)).map(|_| true);
                }
                Err(e) => return Err(e),
            }
        }
        Ok(has_changed)
    }
}
