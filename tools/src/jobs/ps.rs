//! `kos ps`: lists jobs.
//!
//! The command first collects job IDs from the per-state directories, such as `jobs/running`. The code calls
//! these directories *views*. It then reads the status of only those jobs that it will show. For a few jobs
//! it reads each job's own files, and for many it reads pages of `sched/find`.

use super::args::Ps;
use super::table;
use super::tree::{JobHandle, JobsDir};
use crate::cli::progress::terminal_width;
use crate::cli::{Exit, Failure, Outcome, print_error, print_line};
use kos_types::accounts::show_user;
use kos_types::{JOBS_VIEWS, JobState};
use kos_view::status::{StatusFields, format_span};
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::SystemTime;
use std::{fs, iter};

const GPU_HEAD: [&str; 8] = ["ID", "NAME", "USER", "STATE", "TIME", "GPU%", "GPU-GIB", "GPU-KWH"];
const HEAD: [&str; 9] = ["ID", "NAME", "USER", "STATE", "TASKS", "TIME", "NODE", "EXIT", "WHY"];
/// The maximum number of jobs whose status files are read one by one. For more jobs, the command asks `sched/find`.
const INDIVIDUAL_READS_MAX: usize = 64;
/// The number of per-state directories, such as `jobs/running`, that contain unfinished jobs. These
/// directories come first in the list `JOBS_VIEWS`.
pub(crate) const UNFINISHED_VIEWS: usize = 2;

/// The filters of `kos ps`. An empty filter matches all jobs.
struct PsFilter<'a> {
    states: &'a [JobState],
    uid: Option<u64>,
    name: Option<&'a str>,
}

impl PsFilter<'_> {
    fn is_all(&self) -> bool {
        self.states.is_empty() && self.uid.is_none() && self.name.is_none()
    }

    fn matches(&self, job: &StatusFields) -> bool {
        (self.states.is_empty() || self.states.iter().any(|state| state.to_string() == job.display("state")))
            && self.uid.is_none_or(|uid| job.0.get("uid").and_then(Value::as_u64) == Some(uid))
            && self.name.is_none_or(|name| job.0.get("name").and_then(Value::as_str) == Some(name))
    }
}

pub(super) fn run(args: &Ps) -> Outcome {
    let tree = JobsDir::open(&args.place)?;
    let uid = args.user.as_ref().map(|user| uid_of(user)).transpose()?;
    let filter = PsFilter { states: &args.is, uid, name: args.name.as_deref() };
    let all = args.all || args.is.iter().any(|state| state.is_ended());
    let (mut jobs, left_out) = if filter.is_all() {
        find(&tree, all, args.last)?
    } else {
        let listed = listed(&tree, |index| {
            if args.is.is_empty() {
                all || index < UNFINISHED_VIEWS
            } else {
                args.is.iter().any(|&state| view_of(state) == index)
            }
        })?;
        let mut jobs = statuses(&tree, listed)?;
        jobs.retain(|job| filter.matches(job));
        let left_out = jobs.len().saturating_sub(args.last);
        if left_out > 0 {
            jobs.sort_by_key(|job| (job.display("state") == "running", job.count("id")));
            jobs.drain(..left_out);
            jobs.sort_by_key(|job| job.count("id"));
        }
        (jobs, left_out)
    };
    if left_out > 0 {
        print_error(format_args!(
            "{left_out} older jobs are not shown; to list them, add -n {}",
            jobs.len() + left_out
        ));
    }
    for job in jobs.iter_mut().filter(|_| args.gpus) {
        // A private or removed job shows no figures.
        let metrics = StatusFields::parse(&tree.job(job.count("id")).read("metrics").unwrap_or_default());
        job.0.extend(metrics.0.into_iter().filter(|(key, _)| key.starts_with("gpu_")));
    }
    if args.json {
        let jobs: Value = jobs.into_iter().map(|job| Value::Object(job.0)).collect();
        print_line(format_args!("{jobs:#}"));
    } else if args.gpus {
        let rows: Vec<_> = iter::once(GPU_HEAD.map(str::to_owned)).chain(jobs.iter().map(gpu_row)).collect();
        print_line(table::render(&rows, terminal_width(&io::stdout())));
    } else {
        let now = SystemTime::now();
        let rows = jobs.iter().map(|job| row(job, now));
        let rows: Vec<_> = iter::once(HEAD.map(str::to_owned)).chain(rows).collect();
        print_line(table::render(&rows, terminal_width(&io::stdout())));
    }
    Ok(Exit::Done)
}

/// Returns the status of at most `max` jobs, and the number of jobs omitted. `all` includes finished jobs.
pub(crate) fn find(tree: &JobsDir, all: bool, max: usize) -> Outcome<(Vec<StatusFields>, usize)> {
    let listed = listed(tree, |index| all || index < UNFINISHED_VIEWS)?;
    let left_out = listed.len().saturating_sub(max);
    Ok((statuses(tree, newest(listed, max))?, left_out))
}

/// Returns the index in `JOBS_VIEWS` of the directory that lists a state.
const fn view_of(state: JobState) -> usize {
    match state {
        JobState::New | JobState::Ready | JobState::Waiting | JobState::Suspended => 0,
        JobState::Running => 1,
        JobState::Done => 2,
        JobState::Failed | JobState::Cancelled | JobState::Lost => 3,
    }
}

/// Returns the jobs in the selected per-state directories, each with its directory.
pub(crate) fn listed(
    tree: &JobsDir,
    is_selected: impl Fn(usize) -> bool,
) -> Outcome<BTreeMap<u64, &'static str>> {
    let mut listed = BTreeMap::new();
    // Read the directories in the order of a job's lifecycle. If a job advances during the listing, it then moves to a
    // directory that is read later, and is not missed.
    for (_, (view, _)) in JOBS_VIEWS.iter().enumerate().filter(|&(index, _)| is_selected(index)) {
        listed.extend(tree.ids(view)?.into_iter().map(|id| (id, *view)));
    }
    Ok(listed)
}

pub(crate) fn statuses(tree: &JobsDir, shown: BTreeMap<u64, &str>) -> Outcome<Vec<StatusFields>> {
    let mut known = read_job_pages(tree, &shown);
    let statuses = shown.into_iter().map(|(id, view)| match known.remove(&id) {
        Some(status) => Ok(Some(status)),
        None => read_status(tree, &tree.job(id), view),
    });
    statuses.filter_map(Outcome::transpose).collect()
}

/// Reads the status of many jobs in pages. The caller must read the missing ones singly, such as private jobs.
fn read_job_pages(tree: &JobsDir, shown: &BTreeMap<u64, &str>) -> HashMap<u64, StatusFields> {
    const PAGE_ROWS: u64 = 1000;
    let (mut found, mut end) = (HashMap::new(), u64::MAX);
    while let Some((&top, _)) = shown.range(..end).next_back() {
        end = top.saturating_sub(PAGE_ROWS - 1);
        if shown.range(end..=top).count() > INDIVIDUAL_READS_MAX {
            let text =
                fs::read_to_string(tree.dir.join(format!("../sched/find/after={},max={PAGE_ROWS}", top + 1)))
                    .unwrap_or_default();
            let page = StatusFields::parse_table(&text, |id| shown.contains_key(&id));
            end = page.keys().copied().fold(end, u64::min);
            found.extend(page);
        }
    }
    for status in found.values_mut() {
        status.0.remove("why_kind");
        let why = status.0.get("why").filter(|why| !why.is_null()).or_else(|| status.0.get("reason"));
        let why = why.cloned().unwrap_or_default();
        status.0.insert("why".to_owned(), why);
    }
    found
}

/// Returns the IDs of a user's jobs: the finished jobs if `has_ended` is true, and otherwise the unfinished
/// jobs.
///
/// A job normally has a link in a per-state directory such as `jobs/running`. That link may have been
/// deleted, or may be moving between directories. For a job without a link, the function reads the job's
/// status instead.
pub(crate) fn owned_by(tree: &JobsDir, uid: u32, has_ended: bool) -> Outcome<Vec<u64>> {
    let mut others: BTreeSet<u64> = tree.ids(".")?.into_iter().collect();
    let mut own = Vec::new();
    for (at, (view, _)) in JOBS_VIEWS.iter().enumerate() {
        for id in tree.ids(view)? {
            others.remove(&id);
            if (at >= UNFINISHED_VIEWS) == has_ended && owner(&tree.dir.join(view), id) == Some(uid) {
                own.push(id);
            }
        }
    }
    let is_match = |&id: &u64| {
        owner(&tree.dir, id) == Some(uid)
            && tree.job(id).status().is_ok_and(|status| status.has_ended() == has_ended)
    };
    own.extend(others.into_iter().filter(is_match));
    Ok(own)
}

/// Returns the UID of a job's owner. This works even if the job's files are not readable.
fn owner(dir: &Path, id: u64) -> Option<u32> {
    fs::symlink_metadata(dir.join(id.to_string())).ok().map(|entry| entry.uid())
}

/// Selects at most `max` jobs, preferring running jobs and then the newest.
fn newest(listed: BTreeMap<u64, &str>, max: usize) -> BTreeMap<u64, &str> {
    let mut jobs: Vec<_> = listed.into_iter().collect();
    jobs.sort_by_key(|&(id, view)| (view == "running", id));
    jobs.split_off(jobs.len().saturating_sub(max)).into_iter().collect()
}

/// Reads a job's status. Adds a `why` field, which says why the job is not running. Returns `None` if the job
/// was removed. If the user may not read the job, returns only its ID, state and owner.
fn read_status(tree: &JobsDir, job: &JobHandle, view: &str) -> Outcome<Option<StatusFields>> {
    let is_gone = |e: &io::Error| matches!(e.kind(), ErrorKind::NotFound | ErrorKind::StaleNetworkFileHandle);
    let mut status = match job.read("status") {
        Ok(text) => StatusFields::parse(&text),
        Err(e) if is_gone(&e) => return Ok(None),
        Err(e) if e.kind() == ErrorKind::PermissionDenied => {
            let owner = owner(&tree.dir.join(view), job.id);
            let known = [("id", job.id.into()), ("state", view.into()), ("uid", owner.into())];
            return Ok(Some(StatusFields(
                known.map(|(key, value)| (key.to_owned(), value)).into_iter().collect(),
            )));
        }
        Err(e) => return Err(Failure::io("read", &job.dir.join("status"), &e)),
    };
    let mut why = status.0.get("reason").cloned().unwrap_or_default();
    if view == "queued" {
        why = job.read("why").map_or(Value::Null, |why| why.lines().next().unwrap_or_default().into());
    }
    status.0.insert("why".to_owned(), why);
    Ok(Some(status))
}

fn row(job: &StatusFields, now: SystemTime) -> [String; HEAD.len()] {
    let [id, name, uid, state, node, exit, why] =
        ["id", "name", "uid", "state", "node", "exit", "why"].map(|key| job.display(key));
    let user = show_user(&uid);
    let tasks = format!("{}/{}", job.count("tasks_done"), job.count("tasks"));
    [id, name, user, state, tasks, format_span(job.seconds(now)), node, exit, why]
}

fn gpu_row(job: &StatusFields) -> [String; GPU_HEAD.len()] {
    let [id, name, user, state, _, time, ..] = row(job, SystemTime::now());
    let scaled = |key: &str, unit: u32| {
        job.0
            .get(key)
            .and_then(Value::as_f64)
            .map_or_else(|| job.display(key), |value| format!("{:.3}", value / f64::from(unit)))
    };
    [
        id,
        name,
        user,
        state,
        time,
        job.display("gpu_percent"),
        scaled("gpu_memory_bytes", 1 << 30),
        scaled("gpu_joules", 3_600_000),
    ]
}

/// Resolves a user name or numeric user ID to a UID.
pub(crate) fn uid_of(user: &str) -> Outcome<u64> {
    let none = || Failure::new(format!("{user}: no such user on this machine; use the numeric user ID"));
    let found = kos_types::accounts::uid_of(user).map_err(|e| Failure::new(format!("{user}: {e}")))?;
    found.map(u64::from).ok_or_else(none)
}
