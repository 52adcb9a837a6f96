//! What a job is held to as a whole: one of Kubernetes to its deadline, and to the failures of all its tasks; so are the parts of one
//! program.

use kos_types::{Job, Time};

use super::spec::Spec;

/// Why it ends as failed now, whatever its tasks do.
#[must_use]
pub fn over(spec: &Spec, job: &Job, now: Time) -> Option<&'static str> {
    let deadline_secs = spec.kubernetes.as_ref().and_then(|asked| asked.deadline_secs);
    // A year at most, as the schema has it.
    let until = deadline_secs.zip(job.started).map(|(secs, at)| Time { secs: at.secs + secs as i64, ..at });
    if until.is_some_and(|until| until <= now) {
        return Some("its time was over");
    }
    // A single task fails by itself.
    if job.tasks.total == 1 || job.failures <= spec.retries {
        return None;
    }
    match (&spec.ranks, &spec.kubernetes) {
        (Some(_), _) => Some("one of its ranks failed, so all ranks were stopped"),
        (None, Some(_)) => Some("more of its tasks failed than its backoffLimit allows"),
        (None, None) => None,
    }
}
