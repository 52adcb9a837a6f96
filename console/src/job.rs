//! Reads the details of one job from the files in its directory.

use crate::output::{JobOutput, first_lines};
use crate::service::Service;
use crate::source::{MountAccess, bytes};
use kos_core::job::spec::{self, Array, Spec};
use kos_view::status::StatusFields;
use std::io;

/// The maximum number of bytes read from each of a job's status files.
const TEXT_BYTES_MAX: u64 = 64 << 10;
/// The maximum size of a job specification.
const SPEC_BYTES_MAX: u64 = 1 << 20;
const ADDRESS_BYTES_MAX: u64 = 64;
/// The maximum number of tasks or result files that are listed individually.
const LISTED_MAX: usize = 10;
/// The number of result files at which counting stops.
const RESULTS_MAX: usize = 10_000;

#[derive(Debug)]
pub(crate) struct JobDetails {
    pub(crate) status: StatusFields,
    /// The lines of the job's `why` file. They explain why the job is not running, and which of its settings
    /// kosfs ignores.
    pub(crate) why: Vec<String>,
    pub(crate) metrics: StatusFields,
    pub(crate) stdout: JobOutput,
    pub(crate) stderr: JobOutput,
    pub(crate) spec: String,
    /// The parsed job specification. It has only the public fields if the viewer may not read the job file.
    pub(crate) parsed_spec: Option<Spec>,
    pub(crate) nodes: Vec<String>,
    /// The tasks that failed or await a retry, up to a limit.
    pub(crate) tasks: Vec<TaskRow>,
    /// Whether more tasks may have failed or await a retry.
    pub(crate) has_more_tasks: bool,
    /// Where the job is running, as `(task number, node)`. A distributed job has one entry per running process
    /// (rank). A service has one entry per running instance.
    pub(crate) placements: Vec<(String, String)>,
    /// The tasks that have been restarted at least once. The list may be truncated.
    pub(crate) restarted: Vec<TaskRow>,
    pub(crate) service: Option<Service>,
    pub(crate) results: ResultFiles,
}

/// One row of a job's `tasks` file.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct TaskRow {
    /// The number that the task saw in `KOS_TASK`.
    pub(crate) number: u32,
    pub(crate) state: String,
    pub(crate) attempt: u64,
    pub(crate) exit: String,
    pub(crate) node: String,
    pub(crate) reason: String,
}

/// A summary of the files in a job's `result` directory.
#[derive(Debug, Default)]
pub(crate) struct ResultFiles {
    pub(crate) files: Vec<(String, u64)>,
    pub(crate) count: usize,
    pub(crate) is_truncated: bool,
}

impl JobDetails {
    /// Reads job `id`. Fails with `PermissionDenied` for another user's private job, and with `NotFound` if
    /// the job does not exist.
    pub(crate) fn of(source: &MountAccess, id: u64) -> io::Result<Self> {
        let path = |file: &str| format!("jobs/{id}/{file}");
        let status = StatusFields::parse(&source.read_head(&path("status"), TEXT_BYTES_MAX)?);
        // Treat the job's other files as empty if they cannot be read, because the job can be removed
        // concurrently.
        let text = |file: &str, max| source.read_head(&path(file), max).unwrap_or_default();
        let printed = |file: &str| JobOutput::of(source.open(&path(file)));
        let spec_bytes =
            source.open(&path("spec")).and_then(|spec| bytes(&spec, SPEC_BYTES_MAX)).unwrap_or_default();
        let parsed_spec = spec::parse(&spec_bytes).ok().or_else(|| public_spec(source, id));
        let tasks = text("tasks", SPEC_BYTES_MAX);
        let array = parsed_spec.as_ref().map(Spec::tasks);
        let array = array.as_ref();
        let is_placed = parsed_spec
            .as_ref()
            .is_some_and(|parsed_spec| parsed_spec.ranks.is_some() || parsed_spec.service.is_some());
        let placements = all_tasks(&tasks, array).filter(|task| is_placed && task.state == "running");
        let is_text = !spec_bytes.contains(&0);
        Ok(Self {
            why: text("why", TEXT_BYTES_MAX).lines().map(str::to_owned).collect(),
            metrics: StatusFields::parse(&text("metrics", TEXT_BYTES_MAX)),
            stdout: printed("stdout"),
            stderr: printed("stderr"),
            spec: if is_text { first_lines(&String::from_utf8_lossy(&spec_bytes)) } else { String::new() },
            parsed_spec,
            nodes: text("nodes", TEXT_BYTES_MAX).lines().map(str::to_owned).collect(),
            tasks: failed_tasks(&tasks, array).take(LISTED_MAX).collect(),
            has_more_tasks: failed_tasks(&tasks, array).nth(LISTED_MAX).is_some()
                || tasks.len() as u64 >= SPEC_BYTES_MAX,
            restarted: all_tasks(&tasks, array).filter(|task| task.attempt > 1).take(LISTED_MAX).collect(),
            placements: placements.map(|task| (task.number.to_string(), task.node)).collect(),
            service: Service::of(source, &status),
            results: results(source, id).unwrap_or_default(),
            status,
        })
    }
}

/// Returns the fields of a job's specification that every user may see.
fn public_spec(source: &MountAccess, id: u64) -> Option<Spec> {
    let (dir, mut text) = (source.dir(&format!("jobs/{id}")).ok()?, vec![0; TEXT_BYTES_MAX as usize]);
    let len = rustix::fs::fgetxattr(&dir.0, kos_types::JOB_SUMMARY_XATTR, &mut text[..]).ok()?;
    Some(spec::from_summary(&String::from_utf8_lossy(&text[..len])))
}

/// Returns the address at which a job accepts connections, if it is a service.
pub(crate) fn address_of(source: &MountAccess, id: u64) -> Option<String> {
    let text = source.read_head(&format!("jobs/{id}/address"), ADDRESS_BYTES_MAX).ok()?;
    text.trim_end().parse::<std::net::SocketAddr>().ok().map(|address| address.to_string())
}

/// Returns the job's rows of `sched/running`, one for each worker on which it runs.
pub(crate) fn running_rows(source: &MountAccess, status: &StatusFields) -> Vec<StatusFields> {
    // Reading the table makes the daemon scan all jobs, so avoid it if the job cannot be listed.
    if status.count("tasks_running") == 0 {
        return Vec::new();
    }
    source.rows("sched/running").into_iter().filter(|row| row.count("id") == status.count("id")).collect()
}

/// Returns the tasks in a `tasks` file that failed or await a retry.
fn failed_tasks(table: &str, array: Option<&Array>) -> impl Iterator<Item = TaskRow> {
    all_tasks(table, array).filter(|task| task.state != "running")
}

/// Parses a `tasks` file. The file counts tasks from 0, and `array` maps those indexes to task numbers.
fn all_tasks(table: &str, array: Option<&Array>) -> impl Iterator<Item = TaskRow> {
    let task = move |line: &str| {
        let [index, state, attempt, exit, node, _, reason] =
            <[&str; 7]>::try_from(line.splitn(7, '\t').collect::<Vec<_>>()).ok()?;
        let index: u32 = index.parse().ok()?;
        let number = array.filter(|array| index < array.batches()).map_or(index, |array| array.number(index));
        let [state, exit, node, reason] = [state, exit, node, reason].map(str::to_owned);
        Some(TaskRow { number, state, attempt: attempt.parse().unwrap_or_default(), exit, node, reason })
    };
    table.lines().skip(1).filter_map(task)
}

fn results(source: &MountAccess, id: u64) -> io::Result<ResultFiles> {
    let mut results = ResultFiles::default();
    let dir = source.dir(&format!("jobs/{id}/result"))?;
    for name in dir.names()? {
        if results.count == RESULTS_MAX {
            results.is_truncated = true;
            break;
        }
        results.count += 1;
        let name = name?;
        if results.files.len() < LISTED_MAX
            && let Some(found) = dir.stat(&name)?
        {
            results.files.push((name.to_string_lossy().into_owned(), found.st_size.unsigned_abs()));
        }
    }
    results.files.sort();
    Ok(results)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failed_tasks_are_listed() {
        let table = "task\tstate\tattempt\texit\tnode\tstarted\treason\n3\trunning\t1\t-\tn1\tnow\t\n\
                     4\tfailed\t2\t7\tn1\tnow\tit failed\twith a tab\n5\n";
        let array = Array { first: 1, step: 10, count: 5, ..Array::ONE };
        let tasks: Vec<_> = failed_tasks(table, Some(&array)).collect();
        let [task] = &tasks[..] else { panic!("one task") };
        assert_eq!((task.number, &*task.exit, &*task.reason), (41, "7", "it failed\twith a tab"));
    }
}
