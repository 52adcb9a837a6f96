//! Limits that apply to a job as a whole, rather than to each task:
//!
//! - A Kubernetes Job or a Slurm job can have a deadline.
//! - Kubernetes Jobs and distributed jobs (`ranks`) limit the total number of task failures.

use kos_types::{Job, Time};

use super::spec::Spec;

/// The reason for the failure of a job with Slurm's `--deadline`.
pub const DEADLINE_MISSED: &str = "it could not end before its deadline";

fn misses_deadline(spec: &Spec, job: &Job, now: Time) -> bool {
    let Some(deadline) = spec.slurm.as_ref().and_then(|slurm| slurm.deadline) else { return false };
    let [submitted, now] = [job.submitted, now].map(|time| time.secs.max(0).cast_unsigned());
    let needed_secs = spec.time_secs.filter(|_| job.started.is_none()).unwrap_or(0);
    now + needed_secs > deadline.unix_secs(submitted)
}

/// If the job has exceeded a job-wide limit and must fail, returns the reason.
#[must_use]
pub fn exceeded_limit(spec: &Spec, job: &Job, now: Time) -> Option<&'static str> {
    if misses_deadline(spec, job, now) {
        return Some(DEADLINE_MISSED);
    }
    let deadline_secs = spec.kubernetes.as_ref().and_then(|asked| asked.deadline_secs);
    // The cast is safe because the parser limits the deadline to `u32::MAX`.
    let until = deadline_secs.zip(job.started).map(|(secs, at)| Time { secs: at.secs + secs as i64, ..at });
    if until.is_some_and(|until| until <= now) {
        return Some("its time was over");
    }
    // Skip the job-wide failure limit if the job has only one task. The per-task retry limit already covers
    // that case.
    if job.tasks.total == 1 || job.failures <= spec.retries {
        return None;
    }
    match (&spec.ranks, &spec.kubernetes) {
        (Some(_), _) => Some("one of its ranks failed, so all ranks were stopped"),
        (None, Some(_)) => Some("more of its tasks failed than its backoffLimit allows"),
        (None, None) => None,
    }
}
