//! Lists jobs as Slurm does, with one entry per plain job and one per task of an array job.

use super::state::SlurmState;
use super::step::ledger::StepRecord;
use super::step_entries;
use crate::cli::{Failure, Outcome};
use crate::jobs::find::find_task;
use crate::jobs::ps;
use crate::jobs::tree::JobsDir;
use kos_core::job::spec::Spec;
use kos_view::status::StatusFields;
use std::cell::OnceCell;
use std::collections::{HashMap, HashSet};
use std::rc::Rc;

/// A job's status, and its specification, which is loaded on first use.
#[derive(Debug)]
pub(super) struct SlurmJob {
    pub(super) status: StatusFields,
    spec: OnceCell<Spec>,
}

/// The `#SBATCH` options that kosfs uses only to display and filter jobs, not to schedule them.
#[derive(Debug, Clone, Copy)]
pub(super) enum Label {
    Partition,
    Account,
    Qos,
}

impl SlurmJob {
    /// Returns the partition, account or QOS that the job's script sets. kosfs treats these Slurm options
    /// only as labels. Returns `None` if the option is not set or the job has been removed.
    pub(super) fn label(&self, tree: &JobsDir, label: Label) -> Option<&str> {
        let slurm = self.spec(tree).slurm.as_ref()?;
        match label {
            Label::Partition => &slurm.partition,
            Label::Account => &slurm.account,
            Label::Qos => &slurm.qos,
        }
        .as_deref()
    }

    /// Returns the job's specification as far as the caller may read it, or a default specification if reading or
    /// parsing fails. Parsing can fail if another version of kosfs accepted the job.
    pub(super) fn spec(&self, tree: &JobsDir) -> &Spec {
        self.spec.get_or_init(|| tree.job(self.status.count("id")).public_spec().unwrap_or_default())
    }
}

/// One row of Slurm output: a plain job, one task of an array job, or a step of either.
#[derive(Debug, Clone)]
pub(super) struct SlurmEntry {
    pub(super) job: Rc<SlurmJob>,
    /// The unique numeric ID of this job or task.
    pub(super) number: u64,
    /// The task's array index, or `None` for a plain job.
    pub(super) task: Option<u32>,
    /// If the job is an element of an array, the array's ID and the element's number.
    pub(super) element: Option<(u64, u32)>,
    pub(super) state: SlurmState,
    pub(super) exit: Option<u64>,
    /// The node on which the job or task runs or ran.
    pub(super) node: Option<String>,
    pub(super) step: Option<StepRecord>,
}

impl SlurmEntry {
    /// Returns the Slurm job ID: `12` for a job, `12_3` for an array task, or `12.0` for a step.
    pub(super) fn id(&self) -> String {
        let step = self.step.as_ref().map(|step| format!(".{}", step.id)).unwrap_or_default();
        self.in_array().map_or_else(|| self.number.to_string(), |(array, task)| format!("{array}_{task}"))
            + &step
    }

    /// Returns the ID of the entry's array and its number there.
    pub(super) fn in_array(&self) -> Option<(u64, u32)> {
        self.element.or_else(|| Some((self.job.status.count("id"), self.task?)))
    }
}

/// The filters of a Slurm command. An empty list matches everything.
#[derive(Debug, Default)]
pub(super) struct SlurmFilter<'a> {
    /// IDs of jobs (`12`), array tasks (`12_3`) or job steps (`12.0`).
    pub(super) jobs: Vec<&'a str>,
    pub(super) uids: Vec<u64>,
    pub(super) names: Vec<&'a str>,
    /// Slurm state names, in short or long form.
    pub(super) states: Vec<&'a str>,
    /// Whether to include finished jobs.
    pub(super) includes_finished: bool,
}

impl SlurmFilter<'_> {
    fn matches_job(&self, job: &StatusFields) -> bool {
        (self.includes_finished || !job.has_ended())
            && (self.uids.is_empty() || self.uids.contains(&job.count("uid")))
            && (self.names.is_empty() || self.names.contains(&&*job.display("name")))
    }

    fn matches_entry(&self, entry: &SlurmEntry) -> bool {
        let state = |&state: &&str| entry.state.matches_name(state);
        (self.includes_finished || !entry.state.is_ended())
            && (self.states.is_empty() || self.states.iter().any(state))
    }
}

/// Returns the jobs that the user may read.
///
/// This lists the `jobs` directory itself. Listing the per-state directories could miss a job that is just
/// changing state, and Slurm clients treat a missing job as finished.
fn readable(tree: &JobsDir, includes_finished: bool) -> Outcome<Vec<StatusFields>> {
    let finished = ps::listed(tree, |index| !includes_finished && index >= ps::UNFINISHED_VIEWS)?;
    let ids = tree.ids(".")?.into_iter().filter(|id| !finished.contains_key(id));
    let mut jobs = ps::statuses(tree, ids.map(|id| (id, ".")).collect())?;
    jobs.retain(|job| job.0.contains_key("name"));
    Ok(jobs)
}

/// Reads each job once, however many of its tasks a command names.
#[derive(Default)]
struct EntryCache {
    /// The entries of each job.
    jobs: std::collections::BTreeMap<u64, Vec<SlurmEntry>>,
}

impl EntryCache {
    /// Returns the entries for an ID such as `12` or `12_3`, or `None` if there is no such job or task.
    fn entries(&mut self, tree: &JobsDir, id: &str) -> Option<&[SlurmEntry]> {
        let (word, index) = id.split_once('_').map_or((id, None), |(job, index)| (job, Some(index)));
        let number = kos_types::units::digits(word)?;
        let known = self
            .jobs
            .range(..=number)
            .next_back()
            .filter(|(_, all)| all.last().is_some_and(|last| number <= last.number));
        let job = known.map(|(&job, _)| job).or_else(|| Some(find_task(tree, word).ok()?.job.id))?;
        if let std::collections::btree_map::Entry::Vacant(slot) = self.jobs.entry(job) {
            slot.insert(job_entries(tree, tree.job(job).status().ok()?));
        }
        let all = &self.jobs[&job];
        let position = match index {
            None if number == job => return Some(all),
            None => (number - job - 1) as usize,
            Some(index) if number == job && all.first()?.in_array().is_some() => {
                let wanted = Some((job, index.parse().ok()?));
                all.binary_search_by_key(&wanted, SlurmEntry::in_array).ok()?
            }
            Some(index) if number == job => {
                all.first()?.job.spec(tree).tasks().index(index.parse().ok()?)? as usize
            }
            Some(_) => return None,
        };
        // The tasks of a job that is not a Slurm array have no entries of their own.
        Some(all.get(position..=position).filter(|found| found[0].in_array().is_some()).unwrap_or_default())
    }
}

/// Returns the entries that match the filter, and the requested job IDs that do not exist.
pub(super) fn find<'a>(tree: &JobsDir, filter: &SlurmFilter<'a>) -> Outcome<(Vec<SlurmEntry>, Vec<&'a str>)> {
    let (mut entries, mut missing) = (Vec::new(), Vec::new());
    if filter.jobs.is_empty() {
        let jobs =
            readable(tree, filter.includes_finished)?.into_iter().filter(|job| filter.matches_job(job));
        jobs.for_each(|job| entries.extend(job_entries(tree, job)));
        // An element is listed both as a job and by its array.
        let tasks: HashSet<_> =
            entries.iter().filter(|entry| entry.task.is_some()).map(|entry| entry.number).collect();
        let mut elements = HashSet::new();
        entries.retain(|entry| {
            entry.element.is_none() || !tasks.contains(&entry.number) && elements.insert(entry.number)
        });
    }
    let mut cache = EntryCache::default();
    for &id in &filter.jobs {
        if let Some((job, step)) = id.split_once('.') {
            // Skip a step that has a name instead of a number, such as `12.batch`. kosfs records only
            // numbered steps.
            let Ok(step) = step.parse() else { continue };
            let (uids, names) = (filter.uids.clone(), filter.names.clone());
            let of_job =
                SlurmFilter { jobs: vec![job], uids, names, states: Vec::new(), includes_finished: true };
            let before = entries.len();
            for job in find(tree, &of_job)?.0 {
                let found = step_entries::find(tree, &job, step);
                entries.extend(found.map_err(|e| Failure::new(format!("cannot read step {id}: {e}")))?);
            }
            missing.extend((entries.len() == before).then_some(id));
            continue;
        }
        match cache.entries(tree, id) {
            Some(found) => {
                entries.extend(found.iter().filter(|entry| filter.matches_job(&entry.job.status)).cloned())
            }
            None => missing.push(id),
        }
    }
    entries.retain(|entry| filter.matches_entry(entry));
    Ok((entries, missing))
}

/// Returns one entry for a plain job, or one per task for an array job.
fn job_entries(tree: &JobsDir, status: StatusFields) -> Vec<SlurmEntry> {
    let first = status.count("first_task_id");
    let job = Rc::new(SlurmJob { status, spec: OnceCell::new() });
    if first > 0 {
        return array_entries(tree, &job, first);
    }
    let status = &job.status;
    let state = SlurmState::from_job(
        &status.display("state"),
        &status.display("reason"),
        status.0.get("started").is_some_and(|at| !at.is_null()),
    );
    let exit = status.0.get("exit").and_then(serde_json::Value::as_u64);
    let node = status.0.get("node").and_then(|node| Some(node.as_str()?.to_owned()));
    // Only a job with several tasks can be an element, so the others need no specification.
    let slurm = (status.count("tasks") > 1).then(|| job.spec(tree).slurm.as_ref()).flatten();
    let element = slurm.and_then(|slurm| slurm.element.as_ref());
    vec![SlurmEntry {
        element: element.map(|element| (element.array_id, element.array.number(element.index))),
        number: status.count("id"),
        step: None,
        task: None,
        state,
        exit,
        node,
        job: Rc::clone(&job),
    }]
}

/// Returns one entry for each task of an array job.
///
/// The job's `tasks` file lists only some tasks, so the state of the others is inferred. An unlisted task has
/// completed if its index is below the number of tasks started so far. Otherwise it has not started.
fn array_entries(tree: &JobsDir, job: &Rc<SlurmJob>, first: u64) -> Vec<SlurmEntry> {
    let status = &job.status;
    let text = tree.job(status.count("id")).read("tasks").unwrap_or_default();
    let lines: HashMap<u64, Vec<&str>> = text
        .lines()
        .skip(1)
        .map(|line| line.split('\t').collect::<Vec<_>>())
        .filter_map(|line| Some((line.first()?.parse().ok()?, line)))
        .collect();
    let requeued = lines.values().filter(|line| line.get(1) == Some(&"ready")).count() as u64;
    let started = requeued
        + ["tasks_running", "tasks_done", "tasks_failed"].map(|key| status.count(key)).iter().sum::<u64>();
    let (array, has_element_jobs) = (&job.spec(tree).array, job.spec(tree).has_element_jobs());
    let node = status.0.get("node").and_then(|node| Some(node.as_str()?.to_owned()));
    let entry = |index: u64| {
        let line = lines.get(&index);
        let field = |at: usize| line.and_then(|line| line.get(at)).copied().unwrap_or_default();
        // If the array runs again, a task that has not started yet still has the job of its earlier run.
        if has_element_jobs
            && index < started
            && !matches!(field(1), "ready" | "cancelled")
            && let Ok(element) = tree.job(first + index).status()
            && let Some(entry) = job_entries(tree, element).pop()
        {
            return entry;
        }
        let (state, exit, node) = match line {
            Some(_) => {
                let node = Some(field(4)).filter(|node| !node.is_empty()).map(str::to_owned);
                (SlurmState::from_job(field(1), field(6), field(1) != "ready"), field(3).parse().ok(), node)
            }
            None if index < started => (SlurmState::Completed, Some(0), node.clone()),
            None if status.has_ended() => (SlurmState::Cancelled, None, None),
            None => (SlurmState::Pending, None, None),
        };
        let task = u32::try_from(index).unwrap_or(u32::MAX);
        let number = array.as_ref().map_or(task, |array| array.number(task));
        SlurmEntry {
            job: Rc::clone(job),
            number: first + index,
            task: Some(number),
            element: None,
            step: None,
            state,
            exit,
            node,
        }
    };
    (0..status.count("tasks")).map(entry).collect()
}
