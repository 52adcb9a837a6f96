//! Moves the timers of unfinished jobs after a step of the clock. See [`crate::clock`].

use kos_types::{JobId, JobState, JobTask, Result, Time, limits};

use super::{read, record, requests};
use crate::clock::ClockStep;
use crate::{MetadataRead, Overlay, keys};

const JOBS_PER_SCAN: usize = 256;

pub(crate) fn move_timers<T: MetadataRead>(tables: &mut Overlay<'_, T>, step: ClockStep) -> Result<()> {
    let seq = crate::read::state(tables)?.seq;
    let mut after = JobId(0);
    // Limits the size of the change to that of restarting the largest array. A retry that is left out only begins early
    // or late.
    let mut retries_left = limits::JOB_TASKS_MAX;
    loop {
        let jobs = read::active(tables, after, JOBS_PER_SCAN)?;
        let Some(last) = jobs.last() else { return Ok(()) };
        after = last.id;
        for mut job in jobs.into_iter().filter(|job| job.tasks.started > 0) {
            for task in read::tasks(tables, job.id, 0, limits::JOB_TASKS_MAX as usize)? {
                let is_retry = task.state == JobState::Ready && retries_left > 0;
                retries_left -= u32::from(is_retry);
                if is_retry || task.state == JobState::Running {
                    tables.put(keys::job_task(job.id, task.index), record::encode_task(&moved(task, step)));
                }
            }
            // A deadline of the whole job counts from this time.
            job.started = job.started.map(|started| convert(started, step, 0));
            tables.put(keys::job(job.id), record::encode(seq, &job));
        }
    }
}

const fn convert(time: Time, step: ClockStep, ahead_max: u64) -> Time {
    Time { secs: step.convert(time.secs, ahead_max), ..time }
}

fn moved(mut task: JobTask, step: ClockStep) -> JobTask {
    task.started = convert(task.started, step, 0);
    task.not_before = convert(task.not_before, step, limits::JOB_BACKOFF_SECS_MAX);
    requests::convert_move_deadline(&mut task, step);
    task
}
