//! Explains a job's status in one line, and classifies the reasons why jobs wait.

use alloc::borrow::ToOwned;
use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;

use kos_types::{Job, JobId, JobState, Result};

use super::{environment, read, sched, spec};
use crate::MetadataRead;

/// The maximum number of dependencies listed in an explanation.
const NAMED_MAX: usize = 8;

/// The explanation for a job that the scheduler has not seen yet.
pub const NOT_YET_SCHEDULED: &str = "it has just come in and has not been scheduled yet";
/// The warning for a job that asks for temporary disk space in a cluster that has none.
pub const TMP_IN_MEMORY: &str = "--tmp has no effect, because the job's /tmp is not on a disk of its own; an \
    administrator can set tmp_dir in sched/policy";
/// The warning for a command that should inherit its submitter's environment, but cannot.
pub const ENVIRONMENT_UNKNOWN: &str = "the job does not inherit your environment, because the mount cannot see your \
    process; set its variables with --env NAME=VALUE";
/// The categories of reasons why a job waits, as used in job filters.
pub const WHY_KINDS: [&str; 9] =
    ["never", "quota", "room", "turn", "data", "retry", "after", "suspended", "open"];
/// Maps each message about why a job waits to a category. The entries are `(message prefix, category)`.
///
/// Two kinds of message are recognized separately, and are not listed here:
///
/// - Messages that give the job's position in the queue.
/// - Messages that say that no node can run the job ([`sched::is_unschedulable`]).
const KIND_BY_PREFIX: [(&str, &str); 9] = [
    ("sched/quotas: ", "quota"),
    ("it waits for ", "data"),
    ("its last attempt failed", "retry"),
    ("it begins after ", "after"),
    ("suspended: ", "suspended"),
    ("its file is still open", "open"),
    ("it is to be started next", "turn"),
    ("it has just come", "turn"),
    ("its user's account ", "data"),
];

/// Returns the category of a message that explains why a job waits. The categories are listed in
/// [`WHY_KINDS`]. Returns `None` if the message describes a running or finished job.
#[must_use]
pub fn why_kind(line: &str) -> Option<&'static str> {
    let (first, rest) = line.split_once("; ").unwrap_or((line, ""));
    if let Some((_, kind)) = KIND_BY_PREFIX.iter().find(|(begins, _)| line.starts_with(begins)) {
        Some(kind)
    } else if first == "it is next"
        || !first.starts_with("it ") && (first.ends_with(" it is next") || first.ends_with(" ahead of it"))
    {
        Some(if rest.starts_with("needs ") { "room" } else { "turn" })
    } else {
        (!line.starts_with("it is ") && sched::is_unschedulable(line)).then_some("never")
    }
}

/// Returns why a job in this state is waiting, as one of [`WHY_KINDS`]. Returns `None` if the state alone
/// does not tell.
#[must_use]
pub const fn state_kind(state: JobState) -> Option<&'static str> {
    match state {
        JobState::New => Some("open"),
        JobState::Waiting => Some("after"),
        JobState::Suspended => Some("suspended"),
        _ => None,
    }
}

/// Explains a job's status, using only the job's record. Returns `None` if the job is ready to run but has
/// not started. Only the scheduler knows why such a job is waiting.
#[must_use]
pub fn why(job: &Job) -> Option<String> {
    let tasks = job.tasks;
    Some(match job.state {
        JobState::New => {
            "its file is still open: the job is queued when the last writer closes the file".to_owned()
        }
        JobState::Ready => return None,
        JobState::Waiting => {
            let mut after: Vec<_> = job.after.iter().take(NAMED_MAX).map(|id| id.0.to_string()).collect();
            if job.after.len() > NAMED_MAX {
                after.push("…".to_owned());
            }
            format!("it begins after these jobs have finished: {}", after.join(", "))
        }
        JobState::Suspended => {
            format!("suspended: to continue, run `kos resume {}` or write resume to ctl", job.id.0)
        }
        JobState::Running if tasks.total == 1 && job.data.is_empty() => format!("it runs on {}", job.node),
        JobState::Running if tasks.total == 1 => {
            format!("it runs on {}, which had cached {}", job.node, job.data)
        }
        JobState::Running => {
            format!("{} of {} tasks are running, {} are done", tasks.running, tasks.total, tasks.done)
        }
        JobState::Done | JobState::Failed | JobState::Cancelled | JobState::Lost if job.reason.is_empty() => {
            format!("it is {}", job.state)
        }
        JobState::Done | JobState::Failed | JobState::Cancelled | JobState::Lost => {
            format!("it is {}: {}", job.state, job.reason.replace(char::is_control, " "))
        }
    })
}

/// Returns warnings about settings in a job file that have no effect, one per line. The warnings cover these
/// cases:
///
/// - A Slurm option is ignored.
/// - The job should inherit the submitter's environment, but that environment is unknown.
///
/// # Errors
/// `Io` if the metadata cannot be read.
pub fn spec_warnings<T: MetadataRead>(tables: &T, id: JobId, text: &[u8]) -> Result<String> {
    const ENVIRONMENT: &str = "\n--export=ALL has no effect: the submitter's environment is unknown; \
        submit with `kos submit` or cp to pass it";
    // Return no warnings if the job file does not parse. That can happen if a different kosfs version
    // accepted the job.
    let Ok(spec) = spec::parse(text) else { return Ok(String::new()) };
    let unused = spec.slurm.as_ref().map(|slurm| slurm.ignored.join(", ")).unwrap_or_default();
    let mut unmet = if unused.is_empty() { unused } else { format!("\nignored Slurm options: {unused}") };
    if spec.slurm.as_ref().is_some_and(|slurm| slurm.tmp_bytes > 0)
        && read::policy(tables).is_ok_and(|policy| policy.isolation.tmp_dir.is_none())
    {
        unmet += &format!("\n{TMP_IN_MEMORY}");
    }
    if environment(tables, id, &spec)?.is_none() {
        unmet += &if spec.inherits_all { format!("\n{ENVIRONMENT_UNKNOWN}") } else { ENVIRONMENT.into() };
    }
    Ok(unmet)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn explanations_are_classified_by_kind() {
        for (line, kind) in [
            ("it is next", Some("turn")),
            ("3 ahead of it; about 40 s", Some("turn")),
            ("queued with 3 ahead of it; expected to start in about 40 s", Some("turn")),
            ("frozen on n1, with 3 ahead of it; needs 4 cpus, 2 are free on n1", Some("room")),
            ("it has just come", Some("turn")),
            (NOT_YET_SCHEDULED, Some("turn")),
            ("frozen on n1, it is next; needs 4 cpus, 2 are free on n1", Some("room")),
            ("no node is large enough; needs 9 cpus, 2 are free on n1", Some("never")),
            ("its 3 tasks start together, and the nodes are too small for that", Some("never")),
            (
                "it waits for n1, which has cached its input data, until 2026-01-01T00:00:00Z at the latest",
                Some("data"),
            ),
            ("it is failed: 3 ahead of it", None),
            ("2 of 9 tasks are running, 1 are done", None),
            ("", None),
        ] {
            assert_eq!(why_kind(line), kind, "{line}");
        }
    }
}
