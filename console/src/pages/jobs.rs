//! The job list page, which shows each job's state, its progress and its reason for waiting.

use super::{PageFrame, truncated};
use crate::amount::{Bar, count, counted};
use crate::cluster::ClusterStatus;
use crate::job::address_of;
use crate::jobs::{
    GROUPS, JobCounts, JobFilter, PRIVATE, count_matches, find, is_unschedulable, since, time,
};
use crate::metrics::integer;
use crate::source::MountAccess;
use askama::Template;
use askama::filters::urlencode;
use kos_types::accounts::show_user;
use kos_view::status::{StatusFields, format_span};
use std::io;
use std::time::SystemTime;

const NAME_MAX: usize = 60;
const WHY_MAX: usize = 160;

#[derive(Debug, Template)]
#[template(path = "jobs.html")]
pub(crate) struct JobsPage {
    pub(crate) frame: PageFrame,
    pub(crate) sentence: String,
    /// The number of queued jobs that no current node can run.
    pub(crate) never: u64,
    /// A sentence that summarizes what the queued jobs are waiting for.
    pub(crate) reasons: String,
    pub(crate) wanted: JobFilter,
    pub(crate) chips: Vec<FilterChip>,
    pub(crate) rows: Vec<JobRow>,
    /// The ID of the job after which the next page starts.
    pub(crate) after: Option<u64>,
    /// The URL of the next page.
    pub(crate) next: Option<String>,
}

#[derive(Debug)]
pub(crate) struct FilterChip {
    pub(crate) href: String,
    pub(crate) word: &'static str,
    pub(crate) number: String,
    pub(crate) is_on: bool,
}

/// One row of a job list, formatted for display.
#[derive(Debug)]
pub(crate) struct JobRow {
    pub(crate) id: u64,
    pub(crate) name: String,
    pub(crate) user: String,
    pub(crate) state: String,
    pub(crate) sign: &'static str,
    pub(crate) class: &'static str,
    pub(crate) bar: Option<Bar>,
    pub(crate) progress: String,
    pub(crate) time: String,
    /// The time since the job's submission.
    pub(crate) age: String,
    pub(crate) never: bool,
    pub(crate) why: String,
}

impl JobRow {
    pub(super) fn new(job: &StatusFields) -> Self {
        let (uid, state) = (job.display("uid"), job.display("state"));
        let (sign, class) = sign(&state);
        let tasks = job.count("tasks");
        let is_array = tasks > 1;
        Self {
            id: job.count("id"),
            name: truncated(&job.display("name"), NAME_MAX),
            user: show_user(&uid),
            sign,
            class,
            bar: is_array.then(|| bar(job)),
            progress: if is_array {
                format!("{} of {}", count(job.count("tasks_done")), count(tasks))
            } else {
                String::new()
            },
            time: format_span(job.seconds(SystemTime::now())),
            age: format_span(time(job, "submitted").map_or(0, since)),
            never: is_unschedulable(job),
            why: truncated(&joined([why(job, &state), restart_note(job)]), WHY_MAX),
            state,
        }
    }
}

/// Returns a progress bar of the job's finished, running and failed tasks.
pub(super) fn bar(job: &StatusFields) -> Bar {
    let unfinished = if job.display("state") == "cancelled" { "rest" } else { "act" };
    let parts = [("", "tasks_done"), ("rest", "tasks_running"), (unfinished, "tasks_failed")];
    Bar::new(&parts.map(|(class, key)| (class, job.count(key))), job.count("tasks"))
}

/// Returns the symbol for a job state, and the CSS class that colours it.
pub(super) fn sign(state: &str) -> (&'static str, &'static str) {
    match state {
        "running" => ("●", "on"),
        "suspended" => ("‖", ""),
        "done" => ("✓", ""),
        "failed" | "lost" => ("✕", "act"),
        "cancelled" => ("–", ""),
        _ => ("○", ""),
    }
}

/// Returns the details column of a job: why it is waiting, where it is running, or why it failed.
fn why(job: &StatusFields, state: &str) -> String {
    let known = |key: &str| Some(job.display(key)).filter(|word| word != "-");
    let (running, failed) = (job.count("tasks_running"), job.count("tasks_failed"));
    match state {
        "running" if job.count("tasks") > 1 => {
            let failed = if failed > 0 { format!(", {} failed", count(failed)) } else { String::new() };
            format!("{} running{failed}", counted(running, "task"))
        }
        "running" => known("node").map(|node| format!("on {node}")).unwrap_or_default(),
        "done" => String::new(),
        "cancelled" => known("reason").unwrap_or_else(|| state.to_owned()),
        "failed" | "lost" => {
            let exit = known("exit").map(|exit| format!("exit status {exit}"));
            known("reason").or(exit).unwrap_or_default()
        }
        _ => known("why").unwrap_or_default(),
    }
}

/// Returns a note that the job was restarted, or an empty string if it was not.
fn restart_note(job: &StatusFields) -> String {
    match job.count("attempt") {
        0 | 1 => String::new(),
        attempt => format!("restarted (attempt {attempt})"),
    }
}

/// Joins the parts that are not empty with semicolons.
fn joined(parts: [String; 2]) -> String {
    parts.into_iter().filter(|part| !part.is_empty()).collect::<Vec<_>>().join("; ")
}

/// Returns the longest estimated remaining time among these rows of `sched/running`, in seconds. Returns
/// `None` if there is no estimate. An estimate of zero also gives `None`: it means that the job has already
/// run longer than predicted.
pub(super) fn seconds_left<'a>(rows: impl IntoIterator<Item = &'a StatusFields>) -> Option<u64> {
    rows.into_iter().filter_map(|row| integer(row, "seconds_left")).max().filter(|&left| left > 0)
}

/// Returns the URL of the job list with the same user and name filters, but with the given state and page.
fn href(wanted: &JobFilter, state: &str, after: Option<u64>) -> String {
    let text = |word: &str| {
        let Ok(word) = urlencode(word);
        word.0.to_string()
    };
    let fields = [("state", state), ("user", &wanted.user), ("name", &wanted.name)];
    let fields = fields.into_iter().filter(|(_, word)| !word.is_empty());
    let mut words: Vec<_> = fields.map(|(key, word)| format!("{key}={}", text(word))).collect();
    words.extend(after.map(|after| format!("after={after}")));
    if words.is_empty() { "/jobs".to_owned() } else { format!("/jobs?{}", words.join("&")) }
}

impl JobsPage {
    pub(crate) fn of(source: &MountAccess, wanted: JobFilter) -> io::Result<Self> {
        let wanted = wanted.trimmed();
        let (cluster, counts) = (ClusterStatus::of(source)?, JobCounts::of(source)?);
        let found = find(source, &wanted.by_group())?;
        let numbers = if wanted.name.is_empty() && wanted.user.is_empty() {
            Some(counts.views.map(|number| (number, counts.is_truncated)).to_vec())
        } else {
            count_matches(source, &wanted)?
        };
        let total =
            numbers.iter().flatten().copied().reduce(|one, other| (one.0 + other.0, one.1 || other.1));
        let chip = |view: &'static str, word, number: Option<(u64, bool)>| FilterChip {
            href: href(&wanted, view, None),
            word,
            number: number
                .map(|(number, has_more)| count(number) + if has_more { "+" } else { "" })
                .unwrap_or_default(),
            is_on: wanted.state == view,
        };
        let views = GROUPS.iter().zip(["Running", "Queued", "Failed", "Cancelled", "Done"]).enumerate();
        let views =
            views.map(|(nth, ((view, _), word))| chip(view, word, numbers.as_ref().map(|all| all[nth])));
        let private = source.uid.map(|_| chip(PRIVATE, "Private", None));
        let mut rows: Vec<_> = found.jobs.iter().map(JobRow::new).collect();
        add_running_details(source, &mut rows);
        let mut frame = PageFrame::new(source, &cluster, "/jobs", "Jobs");
        if wanted.state != PRIVATE {
            frame
                .notes
                .push("This list omits private jobs. They have their own filter after a login.".to_owned());
        }
        Ok(Self {
            frame,
            sentence: sentence(counts.views[0], counts.views[1]),
            never: counts.unschedulable(),
            reasons: reasons(&counts),
            chips: [chip("", "All", total)].into_iter().chain(views).chain(private).collect(),
            rows,
            after: found.next,
            next: found.next.map(|after| href(&wanted, &wanted.state, Some(after))),
            wanted,
        })
    }
}

/// Adds details to the rows of running jobs: the address of a service, or the estimated time left of any
/// other job.
fn add_running_details(source: &MountAccess, rows: &mut [JobRow]) {
    let mut running = rows.iter_mut().filter(|row| row.state == "running").peekable();
    let placements = if running.peek().is_some() { source.rows("sched/running") } else { Vec::new() };
    for row in running {
        let own = placements.iter().filter(|placement| placement.count("id") == row.id);
        if let Some(address) = address_of(source, row.id) {
            (row.why, row.bar, row.progress) =
                (format!("service at {address}; {}", row.why), None, String::new());
        } else if let Some(left) = seconds_left(own) {
            row.why += &format!("; about {} left", format_span(left));
        }
    }
}

/// Returns a sentence such as `Queued jobs are waiting for: free resources (2), quota (1).`
fn reasons(counts: &JobCounts) -> String {
    let words = [
        ("room", "free resources"),
        ("turn", "their turn"),
        ("quota", "quota"),
        ("after", "another job"),
        ("data", "their input data"),
        ("retry", "a retry"),
        ("suspended", "`kos resume`"),
    ];
    let reason = |(kind, word)| {
        let (_, number) = counts.why.iter().find(|(known, number)| known == kind && *number > 0)?;
        Some(format!("{word} ({})", count(*number)))
    };
    let reasons: Vec<_> = words.into_iter().filter_map(reason).collect();
    if reasons.is_empty() {
        String::new()
    } else {
        format!("Queued jobs are waiting for: {}.", reasons.join(", "))
    }
}

fn sentence(running: u64, queued: u64) -> String {
    match (running, queued) {
        (0, 0) => "No jobs are running or queued.".to_owned(),
        _ => format!("{} running, {} queued.", counted(running, "job"), count(queued)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn summary_counts_running_and_queued_jobs() {
        assert_eq!(sentence(0, 0), "No jobs are running or queued.");
        assert_eq!(sentence(1, 0), "1 job running, 0 queued.");
        assert_eq!(sentence(0, 2), "0 jobs running, 2 queued.");
        assert_eq!(sentence(6, 1), "6 jobs running, 1 queued.");
    }

    #[test]
    fn href_escapes_filter_values() {
        let wanted = JobFilter { user: "a&b".into(), name: "x y#".into(), ..JobFilter::default() };
        assert_eq!(href(&wanted, "done", Some(7)), "/jobs?state=done&user=a%26b&name=x%20y%23&after=7");
        assert_eq!(href(&JobFilter::default(), "", None), "/jobs");
    }
}
