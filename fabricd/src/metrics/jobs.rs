//! An in-memory index for filtering and counting jobs. It is loaded from the metadata store once, and then
//! updated incrementally. It uses about 100 bytes per job.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::ops::Bound::{Excluded, Unbounded};

use kos_core::MetadataRead;
use kos_core::job::{self, JobListFilter, NOT_YET_SCHEDULED, WHY_KINDS, why_kind};
use kos_types::{Ino, Job, JobId, JobState, Kind, Result};

use crate::jobs::changes::ChangedJobs;

/// How many jobs are processed at a time, both when loading job records and when rechecking which jobs are
/// visible to all users.
const SCAN: usize = 256;
const DAY_SECS: i64 = 86_400;

/// Explains why jobs that are ready to run have not started. Each entry is (job ID, category of the reason,
/// message). The list is sorted by job ID.
pub(super) type WaitReasons = Vec<(JobId, &'static str, String)>;

struct IndexedJob {
    state: JobState,
    uid: u32,
    /// The job's name in lower case, for case-insensitive search.
    name: Box<str>,
    /// The tasks that have not started, or that wait for another attempt.
    tasks_waiting: u32,
    ended: i64,
    dir: Ino,
    /// Whether the job was visible to all users when its permissions were last checked.
    is_public: bool,
}

impl IndexedJob {
    fn kind(&self, id: JobId, reasons: &WaitReasons) -> Option<&'static str> {
        match self.state {
            JobState::Ready => {
                reason(id, reasons).map_or_else(|| why_kind(NOT_YET_SCHEDULED), |(kind, _)| Some(kind))
            }
            state => job::state_kind(state),
        }
    }

    fn matches(&self, id: JobId, filter: &JobListFilter, reasons: &WaitReasons) -> bool {
        (filter.states.is_empty() || filter.states.contains(&self.state))
            && filter.uid.is_none_or(|uid| uid == u64::from(self.uid))
            && filter.id.is_none_or(|one| one == id)
            && (filter.name.is_empty() || self.name.contains(&filter.name))
            && (filter.kinds.is_empty()
                || self.kind(id, reasons).is_some_and(|own| filter.kinds.contains(&own)))
    }
}

fn reason(id: JobId, reasons: &WaitReasons) -> Option<(&'static str, &str)> {
    let (_, kind, line) = &reasons[reasons.binary_search_by_key(&id, |(id, ..)| *id).ok()?];
    Some((kind, line))
}

#[derive(Default)]
pub(super) struct JobIndex {
    jobs: BTreeMap<JobId, IndexedJob>,
    /// True once all jobs have been loaded from the metadata store.
    is_loaded: bool,
    /// The ID of the last job that `recheck_private` examined. The next call to that function starts after
    /// this job.
    recheck_cursor: u64,
}

impl JobIndex {
    /// Brings the index up to date with the metadata store. A full reload stops early if `should_continue` returns
    /// false.
    pub(super) fn catch_up<T: MetadataRead>(
        &mut self,
        tables: &T,
        changed: &ChangedJobs,
        should_continue: impl Fn() -> bool,
    ) -> Result<()> {
        let read = match changed.take().filter(|_| self.is_loaded) {
            Some(records) => {
                let mut jobs = records.into_iter().filter(|(_, task)| task.is_none());
                jobs.try_for_each(|(id, _)| self.refresh(tables, id))
            }
            None => self.read(tables, should_continue),
        };
        read.inspect_err(|_| self.is_loaded = false)
    }

    fn read<T: MetadataRead>(&mut self, tables: &T, should_continue: impl Fn() -> bool) -> Result<()> {
        *self = Self::default();
        while !self.is_loaded && should_continue() {
            let after = self.jobs.keys().next_back().copied().unwrap_or(JobId(0));
            let jobs = job::all(tables, after, SCAN)?;
            self.is_loaded = jobs.len() < SCAN;
            jobs.iter().for_each(|job| self.put(tables, job));
        }
        Ok(())
    }

    fn refresh<T: MetadataRead>(&mut self, tables: &T, id: JobId) -> Result<()> {
        match find(tables, id)? {
            Some(job) => self.put(tables, &job),
            None => drop(self.jobs.remove(&id)),
        }
        Ok(())
    }

    fn put<T: MetadataRead>(&mut self, tables: &T, job: &Job) {
        let Job { id, state, dir, .. } = *job;
        let name = String::from_utf8_lossy(&job.name).to_lowercase().into();
        let tasks_waiting = job.tasks.total.saturating_sub(job.tasks.started) + job.tasks.requeued;
        let (uid, ended) = (job.submitter.uid, job.ended.map_or(0, |ended| ended.secs));
        self.jobs.insert(
            id,
            IndexedJob {
                state,
                uid,
                name,
                tasks_waiting,
                ended,
                dir,
                is_public: job::is_public(tables, dir),
            },
        );
    }

    /// Checks whether private jobs have become visible to all users. Each call examines the next batch of up
    /// to `SCAN` jobs.
    ///
    /// Visibility depends on the permissions of the job's directory. Polling is necessary because a `chmod`
    /// does not change the job's record, so the index is not notified.
    fn recheck_private<T: MetadataRead>(&mut self, tables: &T) {
        let from = JobId(std::mem::take(&mut self.recheck_cursor));
        let private = self.jobs.range_mut((Excluded(from), Unbounded)).filter(|(_, entry)| !entry.is_public);
        for (nth, (id, entry)) in (1..=SCAN).zip(private) {
            entry.is_public = job::is_public(tables, entry.dir);
            self.recheck_cursor = if nth == SCAN { id.0 } else { 0 };
        }
    }

    /// Returns the jobs that match `filter`. Only jobs that all users may see are included. A waiting job is
    /// paired with its reason for waiting.
    pub(super) fn find<T: MetadataRead>(
        &mut self,
        tables: &T,
        filter: &JobListFilter,
        reasons: &WaitReasons,
    ) -> Result<Vec<(Job, String)>> {
        self.recheck_private(tables);
        let after = filter.after.map_or(Unbounded, Excluded);
        let all: Box<dyn Iterator<Item = _>> = if filter.oldest_first {
            Box::new(self.jobs.range_mut((after, Unbounded)))
        } else {
            Box::new(self.jobs.range_mut((Unbounded, after)).rev())
        };
        let mut found = Vec::new();
        for (&id, entry) in all.filter(|(id, entry)| entry.is_public && entry.matches(**id, filter, reasons))
        {
            entry.is_public = job::is_public(tables, entry.dir);
            // Check the state again, because the job may have changed since the index was updated.
            let is_still = |job: &Job| filter.states.is_empty() || filter.states.contains(&job.state);
            let Some(job) = find(tables, id)?.filter(|job| entry.is_public && is_still(job)) else {
                continue;
            };
            let why = match job.state {
                JobState::Ready => reason(id, reasons).map_or(NOT_YET_SCHEDULED, |(_, line)| line).to_owned(),
                state => job::state_kind(state).and_then(|_| job::why(&job)).unwrap_or_default(),
            };
            found.push((job, why));
            if found.len() == filter.max {
                break;
            }
        }
        Ok(found)
    }

    /// Renders job counts as TOML. The output gives the number of jobs in each state. It also groups the
    /// waiting jobs by why they are waiting.
    pub(super) fn counts(&self, reasons: &WaitReasons, now: i64) -> String {
        let (mut states, mut kinds) = ([0; JobState::ALL.len()], BTreeMap::<_, u64>::new());
        let (mut done, mut failed, mut tasks) = (0, 0, BTreeMap::<_, u64>::new());
        for (&id, entry) in &self.jobs {
            states[entry.state as usize] += 1;
            // An array counts as running from its first task on, while its other tasks may still wait.
            let of_running = || Some(reason(id, reasons).filter(|_| entry.state == JobState::Running)?.0);
            if let Some(kind) = entry.kind(id, reasons).or_else(of_running) {
                *tasks.entry(kind).or_default() += u64::from(entry.tasks_waiting);
            }
            if let Some(kind) = entry.kind(id, reasons) {
                *kinds.entry(kind).or_default() += 1;
            } else if entry.state.is_ended() && entry.ended > now - DAY_SECS {
                *(if entry.state == JobState::Done { &mut done } else { &mut failed }) += 1;
            }
        }
        let mut text = format!("jobs = {}\n", self.jobs.len());
        for state in JobState::ALL {
            let _ = writeln!(text, "{state} = {}", states[state as usize]);
        }
        let _ = writeln!(text, "done_last_day = {done}\nfailed_last_day = {failed}");
        for kind in WHY_KINDS {
            let _ = writeln!(text, "why_{kind} = {}", kinds.get(kind).unwrap_or(&0));
        }
        for kind in WHY_KINDS {
            let _ = writeln!(text, "tasks_why_{kind} = {}", tasks.get(kind).unwrap_or(&0));
        }
        text
    }
}

/// Reads a job's record. Returns `None` if the job has been removed.
pub(super) fn find<T: MetadataRead>(tables: &T, id: JobId) -> Result<Option<Job>> {
    match job::job(tables, id) {
        Err(e) if e.kind() == Kind::NotFound => Ok(None),
        found => found.map(Some),
    }
}
