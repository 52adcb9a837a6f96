//! Lists and counts jobs, using the control files `sched/find` and `sched/counts`.
//!
//! Those files do not exist if the leader runs an older kosfs version. This module then reads the newest
//! world-readable jobs from `sched/jobs`, and older jobs from the directories in `jobs/`.

use crate::source::MountAccess;
use kos_core::job::sched;
use kos_view::status::{StatusFields, unix_seconds};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::collections::HashSet;
use std::fmt::Write as _;
use std::io;
use std::time::{SystemTime, UNIX_EPOCH};
use utoipa::IntoParams;

/// The number of jobs per page.
pub(crate) const ROWS: usize = 50;
/// The maximum number of jobs that one `sched/find` query returns.
const FIND_RESULTS_MAX: usize = 1000;
/// A special value for `JobFilter::state`. It selects private jobs, limited to those that the user may read.
pub(crate) const PRIVATE: &str = "closed";
/// The maximum number of jobs whose `status` files are read individually to fill one page.
const SCANNED_MAX: usize = 500;
/// Thresholds for detecting that the file `sched/jobs` was truncated. Jobs may be missing if the file has at
/// least `TABLE_JOBS_MAX` jobs or `TABLE_BYTES_THRESHOLD` bytes. The byte threshold is set below the file's
/// real size limit, with a margin of more than one line.
const TABLE_JOBS_MAX: usize = 10_000;
const TABLE_BYTES_THRESHOLD: usize = (3 << 20) - (64 << 10);

/// The subdirectories of `jobs/` that list jobs by state, each with the states that it includes.
pub(crate) const VIEWS: [(&str, &[&str]); 4] = [
    ("running", &["running"]),
    ("queued", &["new", "waiting", "ready", "suspended"]),
    ("failed", &["failed", "cancelled", "lost"]),
    ("done", &["done"]),
];

/// The categories under which the web pages count and list jobs, each with its job states. They match the
/// subdirectories of `jobs/` ([`VIEWS`]), except that cancelled jobs have their own category.
pub(crate) const GROUPS: [(&str, &[&str]); 5] =
    [VIEWS[0], VIEWS[1], ("failed", &["failed", "lost"]), ("cancelled", &["cancelled"]), VIEWS[3]];

/// Which jobs somebody wants to see: all of them, where nothing is said.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, IntoParams)]
#[serde(default)]
#[into_params(parameter_in = Query)]
pub(crate) struct JobFilter {
    /// A job state, or a comma-separated list of states. On their own, `queued` and `failed` select all jobs in that directory of
    /// `jobs/`, so `failed` includes cancelled and lost jobs. `closed` selects the private jobs that you may read.
    pub(crate) state: String,
    /// The owner's user name or user ID.
    pub(crate) user: String,
    /// A substring of the job name.
    pub(crate) name: String,
    /// Return only jobs that are older than the job with this ID.
    pub(crate) after: Option<u64>,
}

impl JobFilter {
    /// Returns the job states that the filter selects, or `None` if it names an unknown state.
    fn states(&self) -> Option<Vec<&str>> {
        let all = || VIEWS.iter().flat_map(|(_, states)| states.iter().copied());
        match VIEWS.iter().find(|(view, _)| *view == self.state) {
            _ if self.state.is_empty() || self.state == PRIVATE => Some(all().collect()),
            // The filter names a subdirectory of `jobs/`, so select all states that the subdirectory lists.
            // For example, `failed` also selects cancelled and lost jobs.
            Some((_, states)) => Some(states.to_vec()),
            None => self.state.split(',').map(|filter| all().find(|state| *state == filter)).collect(),
        }
    }

    /// Removes the spaces around the name and the user, which pasting or a phone's keyboard may add.
    pub(crate) fn trimmed(self) -> Self {
        Self { name: self.name.trim().to_owned(), user: self.user.trim().to_owned(), ..self }
    }

    /// Returns a copy of this filter for use by the web pages. If `state` names one of the [`GROUPS`], the
    /// copy lists that group's states instead. For example, `failed` becomes `failed,lost`.
    pub(crate) fn by_group(&self) -> Self {
        let group = GROUPS.iter().find(|(name, _)| *name == self.state);
        Self {
            state: group.map_or_else(|| self.state.clone(), |(_, states)| states.join(",")),
            ..self.clone()
        }
    }
}

/// One page of jobs, newest first.
#[derive(Debug, Default)]
pub(crate) struct JobSearchPage {
    pub(crate) jobs: Vec<StatusFields>,
    /// The cursor for the next page, to be passed as `JobFilter::after`. `None` if there are no more jobs.
    pub(crate) next: Option<u64>,
}

/// The jobs listed in `sched/jobs`, newest first.
#[derive(Debug, Clone)]
pub(crate) struct JobListing {
    pub(crate) jobs: Vec<StatusFields>,
    /// Whether the list reached its size limit, so that older jobs may be missing.
    pub(crate) is_truncated: bool,
}

impl JobListing {
    pub(crate) fn of(source: &MountAccess) -> io::Result<Self> {
        let text = source.read("sched/jobs")?;
        let jobs: Vec<_> = StatusFields::rows(&text).collect();
        let is_truncated = jobs.len() >= TABLE_JOBS_MAX || text.len() >= TABLE_BYTES_THRESHOLD;
        Ok(Self { jobs, is_truncated })
    }

    /// The number of jobs that are in any of these states.
    fn count(&self, states: &[&str]) -> usize {
        self.jobs.iter().filter(|job| states.contains(&&*job.display("state"))).count()
    }

    /// Returns the waiting jobs. Jobs that cannot run on any current node come first. Otherwise the order is
    /// oldest first.
    fn waiting(&self) -> Vec<&StatusFields> {
        let mut jobs: Vec<_> =
            self.jobs.iter().filter(|job| ["ready", "waiting"].contains(&&*job.display("state"))).collect();
        jobs.sort_by_key(|job| (!is_unschedulable(job), job.count("id")));
        jobs
    }
}

/// Runs a `sched/find` query. Returns `None` if the query fails or the leader does not support it.
fn search(source: &MountAccess, query: &str) -> Option<Vec<StatusFields>> {
    source.read_optional(&format!("sched/find/{query}")).map(|text| StatusFields::rows(&text).collect())
}

/// Job counts by state and by reason for waiting.
#[derive(Debug)]
pub(crate) struct JobCounts {
    /// The number of jobs in each category of [`GROUPS`], such as running or queued.
    pub(crate) views: [u64; 5],
    /// The number of waiting jobs for each reason.
    pub(crate) why: Vec<(String, u64)>,
    /// Whether the counts come from a truncated list, and may therefore be too low.
    pub(crate) is_truncated: bool,
}

impl JobCounts {
    pub(crate) fn of(source: &MountAccess) -> io::Result<Self> {
        let Some(counts) = source.read_optional("sched/counts").map(|text| StatusFields::parse(&text)) else {
            let table = JobListing::of(source)?;
            let why = vec![(
                "never".to_owned(),
                table.jobs.iter().filter(|job| is_unschedulable(job)).count() as u64,
            )];
            return Ok(Self {
                views: GROUPS.map(|(_, states)| table.count(states) as u64),
                why,
                is_truncated: table.is_truncated,
            });
        };
        let why =
            counts.0.keys().filter_map(|key| Some((key.strip_prefix("why_")?.to_owned(), counts.count(key))));
        let views = GROUPS.map(|(_, states)| states.iter().map(|state| counts.count(state)).sum());
        Ok(Self { views, why: why.collect(), is_truncated: false })
    }

    pub(crate) const fn running(&self) -> usize {
        self.views[0] as usize
    }

    pub(crate) const fn queued(&self) -> usize {
        self.views[1] as usize
    }

    /// Returns the number of jobs that no current node can run.
    pub(crate) fn unschedulable(&self) -> u64 {
        self.why.iter().find(|(kind, _)| kind == "never").map_or(0, |(_, number)| *number)
    }
}

/// Returns up to `limit` waiting jobs. Jobs that no current node can run come before the rest, and each of
/// the two groups is sorted oldest first.
pub(crate) fn waiting(source: &MountAccess, limit: usize) -> io::Result<Vec<StatusFields>> {
    let oldest = |term| search(source, &format!("{term},order=oldest,max={limit}"));
    let mut jobs = match oldest("why=never").zip(oldest("state=ready+waiting")) {
        Some((never, all)) => {
            never.into_iter().chain(all.into_iter().filter(|job| !is_unschedulable(job))).collect()
        }
        None => JobListing::of(source)?.waiting().into_iter().take(limit).cloned().collect::<Vec<_>>(),
    };
    jobs.truncate(limit);
    Ok(jobs)
}

/// Returns a limited number of running jobs, oldest first.
pub(crate) fn running(source: &MountAccess, limit: usize) -> io::Result<Vec<StatusFields>> {
    if let Some(jobs) =
        search(source, &format!("state=running,order=oldest,max={}", limit.min(FIND_RESULTS_MAX)))
    {
        return Ok(jobs);
    }
    Ok(JobListing::of(source)?
        .jobs
        .into_iter()
        .rev()
        .filter(|job| job.display("state") == "running")
        .take(limit)
        .collect())
}

/// Returns the newest jobs in the given states, which are separated by `+`.
pub(crate) fn newest(source: &MountAccess, states: &str, limit: usize) -> Vec<StatusFields> {
    search(source, &format!("state={states},max={limit}")).unwrap_or_default()
}

/// Returns how long recent jobs waited between submission and start, in seconds, shortest wait first. Jobs
/// that have not started are left out.
pub(crate) fn queue_times(source: &MountAccess) -> io::Result<Vec<u64>> {
    let begun = search(source, &format!("state=running+done+failed,max={FIND_RESULTS_MAX}"));
    let jobs = begun.map_or_else(|| JobListing::of(source).map(|table| table.jobs), Ok)?;
    let wait = |job: &StatusFields| Some(time(job, "started")?.saturating_sub(time(job, "submitted")?));
    let mut waits: Vec<_> = jobs.iter().filter_map(wait).collect();
    waits.sort_unstable();
    Ok(waits)
}

/// Returns whether the job is ready but no current node can run it.
pub(crate) fn is_unschedulable(job: &StatusFields) -> bool {
    job.display("state") == "ready"
        && job.0.get("why").and_then(Value::as_str).is_some_and(sched::is_unschedulable)
}

/// Returns the timestamp field `key` of a job in Unix seconds.
pub(crate) fn time(job: &StatusFields, key: &str) -> Option<u64> {
    unix_seconds(job.0.get(key)?.as_str()?)
}

/// Returns the current time in Unix seconds.
pub(crate) fn now() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |now| now.as_secs())
}

/// Returns the seconds elapsed since the Unix time `at`.
pub(crate) fn since(at: u64) -> u64 {
    now().saturating_sub(at)
}

/// Returns one page of the jobs that match the filter. The page is empty if the filter names an unknown state
/// or user.
pub(crate) fn find(source: &MountAccess, filter: &JobFilter) -> io::Result<JobSearchPage> {
    find_by(source, filter, || JobListing::of(source))
}

/// Counts the jobs that match the filter's name and user in each of the [`GROUPS`]. Each count comes with whether
/// it may be too low. Returns `None` if the jobs cannot be searched.
pub(crate) fn count_matches(
    source: &MountAccess,
    filter: &JobFilter,
) -> io::Result<Option<Vec<(u64, bool)>>> {
    let uid = match &*filter.user {
        "" => None,
        user => match kos_types::accounts::uid_of(user)? {
            None => return Ok(Some(vec![(0, false); GROUPS.len()])),
            known => known.map(u64::from),
        },
    };
    let filter = JobFilter { after: None, ..filter.clone() };
    let count = |(_, states): &(&str, &[&str])| {
        let table =
            source.read_optional(&format!("sched/find/{}", query(states, uid, &filter, FIND_RESULTS_MAX)))?;
        let found = table.lines().skip(1).count();
        Some((found as u64, found == FIND_RESULTS_MAX))
    };
    Ok(GROUPS.iter().map(count).collect())
}

fn query(states: &[&str], uid: Option<u64>, filter: &JobFilter, max: usize) -> String {
    let mut query = format!("max={max},state={}", states.join("+"));
    query.extend(uid.map(|uid| format!(",uid={uid}")));
    query.extend(filter.after.map(|after| format!(",after={after}")));
    if !filter.name.is_empty() {
        query += ",name=";
        for c in filter.name.chars() {
            // Writing to a `String` cannot fail.
            let _ = if ",/%+=\0".contains(c) {
                write!(query, "%{:02X}", u32::from(c))
            } else {
                query.write_char(c)
            };
        }
    }
    query
}

impl JobSearchPage {
    /// Builds a page from up to `ROWS + 1` jobs. The extra job only indicates that a next page exists.
    fn page(mut jobs: Vec<StatusFields>) -> Self {
        let next = jobs.get(ROWS).map(|_| jobs[ROWS - 1].count("id"));
        jobs.truncate(ROWS);
        Self { jobs, next }
    }
}

fn find_by(
    source: &MountAccess,
    filter: &JobFilter,
    table: impl FnOnce() -> io::Result<JobListing>,
) -> io::Result<JobSearchPage> {
    let Some(states) = filter.states() else { return Ok(JobSearchPage::default()) };
    let uid =
        if filter.user.is_empty() { None } else { kos_types::accounts::uid_of(&filter.user)?.map(u64::from) };
    if uid.is_none() && !filter.user.is_empty() {
        return Ok(JobSearchPage::default());
    }
    let name = filter.name.to_lowercase();
    let matches = |job: &StatusFields| {
        states.contains(&&*job.display("state"))
            && uid.is_none_or(|uid| job.count("uid") == uid)
            && (name.is_empty() || job.display("name").to_lowercase().contains(&name))
    };
    let before = filter.after.unwrap_or(u64::MAX);
    if filter.state == PRIVATE {
        return find_private(source, before, matches);
    }
    if let Some(jobs) = search(source, &query(&states, uid, filter, ROWS + 1)) {
        return Ok(JobSearchPage::page(jobs));
    }
    let table = table()?;
    let known = table.jobs.iter().filter(|job| job.count("id") < before && matches(job));
    let mut jobs: Vec<_> = known.take(ROWS + 1).cloned().collect();
    if jobs.len() > ROWS || !table.is_truncated {
        return Ok(JobSearchPage::page(jobs));
    }
    let oldest = table.jobs.last().map_or(u64::MAX, |job| job.count("id"));
    let next = find_older(source, &states, before.min(oldest), matches, &mut jobs)?;
    Ok(JobSearchPage { jobs, next })
}

/// Appends matching jobs that are too old to appear in `sched/jobs`. If there may be more, returns the cursor
/// (`JobFilter::after`) for the next page.
fn find_older(
    source: &MountAccess,
    states: &[&str],
    before: u64,
    matches: impl Fn(&StatusFields) -> bool,
    jobs: &mut Vec<StatusFields>,
) -> io::Result<Option<u64>> {
    let mut older = Vec::new();
    for (view, _) in VIEWS.iter().filter(|(_, own)| own.iter().any(|state| states.contains(state))) {
        older.extend(source.numeric_entries(&format!("jobs/{view}"))?);
    }
    older.retain(|&id| id < before);
    older.sort_unstable_by(|one, other| other.cmp(one));
    older.dedup();
    Ok(scan_jobs(source, &older, matches, jobs))
}

/// Returns one page of private jobs. The control files list only public jobs. A job is therefore private if
/// it has a directory in `jobs/` but is missing from the public list.
fn find_private(
    source: &MountAccess,
    before: u64,
    matches: impl Fn(&StatusFields) -> bool,
) -> io::Result<JobSearchPage> {
    let mut ids = source.numeric_entries("jobs")?;
    ids.retain(|&id| id < before);
    ids.sort_unstable_by(|one, other| other.cmp(one));
    let rest = ids.get(FIND_RESULTS_MAX).map(|id| id + 1);
    ids.truncate(FIND_RESULTS_MAX);
    // Bypass the cache: a new job would be missing from a stale list, and so would appear to be private.
    let all = format!("sched/find/after={},max={FIND_RESULTS_MAX}", ids.first().map_or(1, |id| id + 1));
    let all = source.read_uncached(&all).or_else(|_earlier| source.read_uncached("sched/jobs"))?;
    let public: HashSet<u64> = all.lines().filter_map(|line| line.split('\t').next()?.parse().ok()).collect();
    ids.retain(|id| !public.contains(id));
    let mut jobs = Vec::new();
    let next = scan_jobs(source, &ids, matches, &mut jobs).or(rest);
    Ok(JobSearchPage { jobs, next })
}

/// Reads the `status` file of each job ID in `older`, and appends the matching jobs to `jobs`. Stops early if
/// the page is full or `SCANNED_MAX` jobs were read. In that case, returns the cursor (`after`) for the next
/// page.
fn scan_jobs(
    source: &MountAccess,
    older: &[u64],
    matches: impl Fn(&StatusFields) -> bool,
    jobs: &mut Vec<StatusFields>,
) -> Option<u64> {
    for (scanned, &id) in older.iter().enumerate() {
        if jobs.len() == ROWS || scanned == SCANNED_MAX {
            // Make the next page start with this unread job. A page lists the IDs below its cursor, so add 1.
            return Some(id + 1);
        }
        // Skip jobs that the user may not read, or that were removed concurrently.
        let Ok(text) = source.read_head(&format!("jobs/{id}/status"), 64 << 10) else {
            continue;
        };
        jobs.extend(Some(StatusFields::parse(&text)).filter(&matches));
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;
    use kos_types::{JOBS_VIEWS, JobState};

    fn table(rows: &[(u64, &str, &str, u64)]) -> JobListing {
        let row = |(id, state, name, uid): &(u64, &str, &str, u64)| {
            StatusFields::parse(&format!("id = {id}\nstate = \"{state}\"\nname = \"{name}\"\nuid = {uid}\n"))
        };
        JobListing { jobs: rows.iter().map(row).collect(), is_truncated: false }
    }

    fn ids(table: &JobListing, filter: &JobFilter) -> (Vec<u64>, Option<u64>) {
        let found =
            find_by(&MountAccess::new("/none".into(), None), filter, || Ok(table.clone())).expect("found");
        (found.jobs.iter().map(|job| job.count("id")).collect(), found.next)
    }

    #[test]
    fn each_state_maps_to_one_existing_directory() {
        for state in JobState::ALL {
            let own = VIEWS.iter().filter(|(_, states)| states.contains(&&*state.to_string()));
            assert_eq!(own.count(), 1, "{state}");
            let groups = GROUPS.iter().filter(|(_, states)| states.contains(&&*state.to_string()));
            assert_eq!(groups.count(), 1, "{state}");
        }
        assert!(VIEWS.iter().all(|(view, _)| JOBS_VIEWS.iter().any(|(known, _)| known == view)));
    }

    #[test]
    fn jobs_are_found_by_state_user_and_name() {
        let table = table(&[(9, "running", "Train", 0), (8, "lost", "sum", 5), (7, "failed", "train-2", 0)]);
        let filter = |state: &str, user: &str, name: &str| {
            let filter = JobFilter { state: state.into(), user: user.into(), name: name.into(), after: None };
            ids(&table, &filter).0
        };
        assert_eq!(filter("", "", ""), [9, 8, 7]);
        assert_eq!((filter("failed", "", ""), filter("lost", "", "")), (vec![8, 7], vec![8]));
        assert_eq!((filter("", "root", ""), filter("", "5", "")), (vec![9, 7], vec![8]));
        assert_eq!((filter("", "", "tRAIN"), filter("running", "0", "train")), (vec![9, 7], vec![9]));
        assert_eq!([filter("none", "", ""), filter("", "nobody-is-called-so", "")], [[0; 0]; 2]);
    }

    #[test]
    fn pagination_lists_each_job_once() {
        let rows: Vec<_> = (1..=120).rev().map(|id| (id, "done", "x", 0)).collect();
        let (table, mut all, mut after) = (table(&rows), Vec::new(), None);
        loop {
            let (page, next) = ids(&table, &JobFilter { after, ..JobFilter::default() });
            assert!(page.len() <= ROWS);
            all.extend(page);
            after = next;
            if after.is_none() {
                break;
            }
        }
        assert_eq!(all, (1..=120).rev().collect::<Vec<_>>());
    }

    #[test]
    fn unschedulable_jobs_sort_first() {
        let job =
            |id, why: &str| StatusFields::parse(&format!("id = {id}\nstate = \"ready\"\nwhy = \"{why}\"\n"));
        let jobs = vec![
            job(9, "no node is large enough; needs 9 cpus"),
            job(8, "it is next"),
            job(7, "1 ahead of it"),
        ];
        let order: Vec<_> =
            JobListing { jobs, is_truncated: false }.waiting().iter().map(|job| job.count("id")).collect();
        assert_eq!(order, [9, 7, 8]);
    }
}
