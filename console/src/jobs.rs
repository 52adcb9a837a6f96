//! Lists and counts jobs, using `sched/find` and `sched/counts`.
//!
//! A leader of an older version lacks those files. The fallback reads the newest world-readable jobs from
//! `sched/jobs`, and older jobs from the directories in `jobs/`.

use crate::source::Source;
use kos_core::job::sched::is_nowhere;
use kos_view::status::{Status, unix_seconds};
use kos_view::{uid_of, users};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::collections::{HashMap, HashSet};
use std::fmt::Write as _;
use std::io;
use std::time::{SystemTime, UNIX_EPOCH};
use utoipa::IntoParams;

/// The number of jobs per page.
pub(crate) const ROWS: usize = 50;
/// The maximum number of jobs that one `sched/find` query returns.
const FOUND_MAX: usize = 1000;
/// The value of the state filter that selects the private jobs that the user may read.
pub(crate) const CLOSED: &str = "closed";
/// The maximum number of jobs whose `status` files are read individually to fill one page.
const LOOKED_MAX: usize = 500;
/// `sched/jobs` may be truncated if it has this many jobs, or at least `TABLE_BYTES_NEAR` bytes. The latter
/// is the file's size limit minus a margin that exceeds the length of any line.
const TABLE_JOBS_MAX: usize = 10_000;
const TABLE_BYTES_NEAR: usize = (3 << 20) - (64 << 10);

/// The subdirectories of `jobs/` that list jobs by state, each with the states that it includes.
pub(crate) const VIEWS: [(&str, &[&str]); 4] = [
    ("running", &["running"]),
    ("queued", &["new", "waiting", "ready", "suspended"]),
    ("failed", &["failed", "cancelled", "lost"]),
    ("done", &["done"]),
];

/// The groups in which pages count and list jobs. Unlike the [`VIEWS`], they keep cancelled jobs apart from failed jobs.
pub(crate) const GROUPS: [(&str, &[&str]); 5] =
    [VIEWS[0], VIEWS[1], ("failed", &["failed", "lost"]), ("cancelled", &["cancelled"]), VIEWS[3]];

/// Which jobs somebody wants to see: all of them, where nothing is said.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, IntoParams)]
#[serde(default)]
#[into_params(parameter_in = Query)]
pub(crate) struct Wanted {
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

impl Wanted {
    /// Returns the job states that the filter selects, or `None` if it names an unknown state.
    fn states(&self) -> Option<Vec<&str>> {
        let all = || VIEWS.iter().flat_map(|(_, states)| states.iter().copied());
        match VIEWS.iter().find(|(view, _)| *view == self.state) {
            _ if self.state.is_empty() || self.state == CLOSED => Some(all().collect()),
            // `failed` names both a state and a directory. Use the directory, which includes more states.
            Some((_, states)) => Some(states.to_vec()),
            None => self.state.split(',').map(|wanted| all().find(|state| *state == wanted)).collect(),
        }
    }

    /// Returns the filter that pages use, in which the name of one of the [`GROUPS`] is expanded to exactly
    /// the states of that group.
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
pub(crate) struct Found {
    pub(crate) jobs: Vec<Status>,
    /// The `after` value for the next page, if there may be more jobs.
    pub(crate) next: Option<u64>,
}

/// The jobs listed in `sched/jobs`, newest first.
#[derive(Debug, Clone)]
pub(crate) struct Table {
    pub(crate) jobs: Vec<Status>,
    /// Whether the list reached its size limit, so that older jobs may be missing.
    pub(crate) is_cut: bool,
}

impl Table {
    pub(crate) fn of(source: &Source) -> io::Result<Self> {
        let text = source.read("sched/jobs")?;
        let jobs: Vec<_> = Status::rows(&text).collect();
        let is_cut = jobs.len() >= TABLE_JOBS_MAX || text.len() >= TABLE_BYTES_NEAR;
        Ok(Self { jobs, is_cut })
    }

    /// The number of jobs that are in any of these states.
    fn count(&self, states: &[&str]) -> usize {
        self.jobs.iter().filter(|job| states.contains(&&*job.word("state"))).count()
    }

    /// Returns the waiting jobs, oldest first, with the jobs that no current node can run at the front.
    fn waiting(&self) -> Vec<&Status> {
        let mut jobs: Vec<_> =
            self.jobs.iter().filter(|job| ["ready", "waiting"].contains(&&*job.word("state"))).collect();
        jobs.sort_by_key(|job| (!will_never_run(job), job.count("id")));
        jobs
    }
}

/// Runs a `sched/find` query. Returns `None` if the query fails or the leader does not support it.
fn search(source: &Source, query: &str) -> Option<Vec<Status>> {
    source.newer(&format!("sched/find/{query}")).map(|text| Status::rows(&text).collect())
}

/// Job counts by state and by reason for waiting.
#[derive(Debug)]
pub(crate) struct Counts {
    /// The number of jobs in each of the [`GROUPS`].
    pub(crate) views: [u64; 5],
    /// The number of waiting jobs for each reason.
    pub(crate) why: Vec<(String, u64)>,
    /// Whether the counts come from a truncated list, and may therefore be too low.
    pub(crate) is_cut: bool,
}

impl Counts {
    pub(crate) fn of(source: &Source) -> io::Result<Self> {
        let Some(counts) = source.newer("sched/counts").map(|text| Status::parse(&text)) else {
            let table = Table::of(source)?;
            let why = vec![(
                "never".to_owned(),
                table.jobs.iter().filter(|job| will_never_run(job)).count() as u64,
            )];
            return Ok(Self {
                views: GROUPS.map(|(_, states)| table.count(states) as u64),
                why,
                is_cut: table.is_cut,
            });
        };
        let why =
            counts.0.keys().filter_map(|key| Some((key.strip_prefix("why_")?.to_owned(), counts.count(key))));
        let views = GROUPS.map(|(_, states)| states.iter().map(|state| counts.count(state)).sum());
        Ok(Self { views, why: why.collect(), is_cut: false })
    }

    /// Returns the number of jobs that no current node can run.
    pub(crate) fn never(&self) -> u64 {
        self.why.iter().find(|(kind, _)| kind == "never").map_or(0, |(_, number)| *number)
    }
}

/// Returns a limited number of waiting jobs, oldest first, with the jobs that no current node can run at the
/// front.
pub(crate) fn waiting(source: &Source, most: usize) -> io::Result<Vec<Status>> {
    let oldest = |term| search(source, &format!("{term},order=oldest,max={most}"));
    let mut jobs = match oldest("why=never").zip(oldest("state=ready+waiting")) {
        Some((never, all)) => {
            never.into_iter().chain(all.into_iter().filter(|job| !will_never_run(job))).collect()
        }
        None => Table::of(source)?.waiting().into_iter().take(most).cloned().collect::<Vec<_>>(),
    };
    jobs.truncate(most);
    Ok(jobs)
}

/// Returns a limited number of running jobs, oldest first.
pub(crate) fn running(source: &Source, most: usize) -> io::Result<Vec<Status>> {
    if let Some(jobs) = search(source, &format!("state=running,order=oldest,max={}", most.min(FOUND_MAX))) {
        return Ok(jobs);
    }
    Ok(Table::of(source)?
        .jobs
        .into_iter()
        .rev()
        .filter(|job| job.word("state") == "running")
        .take(most)
        .collect())
}

/// Returns the seconds from submission to start for the newest jobs that have started, in ascending order.
pub(crate) fn waits(source: &Source) -> io::Result<Vec<u64>> {
    let begun = search(source, &format!("state=running+done+failed,max={FOUND_MAX}"));
    let jobs = begun.map_or_else(|| Table::of(source).map(|table| table.jobs), Ok)?;
    let wait = |job: &Status| Some(time(job, "started")?.saturating_sub(time(job, "submitted")?));
    let mut waits: Vec<_> = jobs.iter().filter_map(wait).collect();
    waits.sort_unstable();
    Ok(waits)
}

/// Returns whether the job is ready but no current node can run it.
pub(crate) fn will_never_run(job: &Status) -> bool {
    job.word("state") == "ready" && job.0.get("why").and_then(Value::as_str).is_some_and(is_nowhere)
}

/// Returns the timestamp field `key` of a job in Unix seconds.
pub(crate) fn time(job: &Status, key: &str) -> Option<u64> {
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
pub(crate) fn find(source: &Source, wanted: &Wanted) -> io::Result<Found> {
    find_by(source, wanted, || Table::of(source))
}

fn query(states: &[&str], uid: Option<u64>, wanted: &Wanted) -> String {
    let mut query = format!("max={},state={}", ROWS + 1, states.join("+"));
    query.extend(uid.map(|uid| format!(",uid={uid}")));
    query.extend(wanted.after.map(|after| format!(",after={after}")));
    if !wanted.name.is_empty() {
        query += ",name=";
        for c in wanted.name.chars() {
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

impl Found {
    /// Builds a page from up to `ROWS + 1` jobs. The extra job only indicates that a next page exists.
    fn page(mut jobs: Vec<Status>) -> Self {
        let next = jobs.get(ROWS).map(|_| jobs[ROWS - 1].count("id"));
        jobs.truncate(ROWS);
        Self { jobs, next }
    }
}

fn find_by(source: &Source, wanted: &Wanted, table: impl FnOnce() -> io::Result<Table>) -> io::Result<Found> {
    let Some(states) = wanted.states() else { return Ok(Found::default()) };
    let users = if wanted.user.is_empty() { HashMap::new() } else { users() };
    let uid = uid_of(&wanted.user, &users);
    if uid.is_none() && !wanted.user.is_empty() {
        return Ok(Found::default());
    }
    let name = wanted.name.to_lowercase();
    let is_meant = |job: &Status| {
        states.contains(&&*job.word("state"))
            && uid.is_none_or(|uid| job.count("uid") == uid)
            && (name.is_empty() || job.word("name").to_lowercase().contains(&name))
    };
    let before = wanted.after.unwrap_or(u64::MAX);
    if wanted.state == CLOSED {
        return find_closed(source, before, is_meant);
    }
    if let Some(jobs) = search(source, &query(&states, uid, wanted)) {
        return Ok(Found::page(jobs));
    }
    let table = table()?;
    let known = table.jobs.iter().filter(|job| job.count("id") < before && is_meant(job));
    let mut jobs: Vec<_> = known.take(ROWS + 1).cloned().collect();
    if jobs.len() > ROWS || !table.is_cut {
        return Ok(Found::page(jobs));
    }
    let oldest = table.jobs.last().map_or(u64::MAX, |job| job.count("id"));
    let next = find_older(source, &states, before.min(oldest), is_meant, &mut jobs)?;
    Ok(Found { jobs, next })
}

/// Appends matching jobs that are too old to appear in `sched/jobs`. Returns the `after` value for the next
/// page, if there may be more.
fn find_older(
    source: &Source,
    states: &[&str],
    before: u64,
    is_meant: impl Fn(&Status) -> bool,
    jobs: &mut Vec<Status>,
) -> io::Result<Option<u64>> {
    let mut older = Vec::new();
    for (view, _) in VIEWS.iter().filter(|(_, own)| own.iter().any(|state| states.contains(state))) {
        older.extend(source.numbers(&format!("jobs/{view}"))?);
    }
    older.retain(|&id| id < before);
    older.sort_unstable_by(|one, other| other.cmp(one));
    older.dedup();
    Ok(look_at(source, &older, is_meant, jobs))
}

/// Returns one page of private jobs. No control file lists them, so this reads the jobs that appear in
/// `jobs/` but not in the public list.
fn find_closed(source: &Source, before: u64, is_meant: impl Fn(&Status) -> bool) -> io::Result<Found> {
    let mut ids = source.numbers("jobs")?;
    ids.retain(|&id| id < before);
    ids.sort_unstable_by(|one, other| other.cmp(one));
    let rest = ids.get(FOUND_MAX).map(|id| id + 1);
    ids.truncate(FOUND_MAX);
    // Bypass the cache: a new job would be missing from a stale list, and so would appear to be private.
    let all = format!("sched/find/after={},max={FOUND_MAX}", ids.first().map_or(1, |id| id + 1));
    let all = source.read_now(&all).or_else(|_earlier| source.read_now("sched/jobs"))?;
    let open: HashSet<u64> = all.lines().filter_map(|line| line.split('\t').next()?.parse().ok()).collect();
    ids.retain(|id| !open.contains(id));
    let mut jobs = Vec::new();
    let next = look_at(source, &ids, is_meant, &mut jobs).or(rest);
    Ok(Found { jobs, next })
}

/// Reads the status of each job in `older` and appends the matching jobs. If a limit stops the scan, returns
/// the `after` value for the next page.
fn look_at(
    source: &Source,
    older: &[u64],
    is_meant: impl Fn(&Status) -> bool,
    jobs: &mut Vec<Status>,
) -> Option<u64> {
    for (looked, &id) in older.iter().enumerate() {
        if jobs.len() == ROWS || looked == LOOKED_MAX {
            // The next page starts with this job, which has not been read yet.
            return Some(id + 1);
        }
        // Skip jobs that the user may not read, or that were removed concurrently.
        let Ok(text) = source.start_of(&format!("jobs/{id}/status"), 64 << 10) else {
            continue;
        };
        jobs.extend(Some(Status::parse(&text)).filter(&is_meant));
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;
    use kos_types::{JOBS_VIEWS, JobState};

    fn table(rows: &[(u64, &str, &str, u64)]) -> Table {
        let row = |(id, state, name, uid): &(u64, &str, &str, u64)| {
            Status::parse(&format!("id = {id}\nstate = \"{state}\"\nname = \"{name}\"\nuid = {uid}\n"))
        };
        Table { jobs: rows.iter().map(row).collect(), is_cut: false }
    }

    fn ids(table: &Table, wanted: &Wanted) -> (Vec<u64>, Option<u64>) {
        let found = find_by(&Source::new("/none".into(), None), wanted, || Ok(table.clone())).expect("found");
        (found.jobs.iter().map(|job| job.count("id")).collect(), found.next)
    }

    #[test]
    fn each_state_is_in_one_directory_that_there_is() {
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
        let wanted = |state: &str, user: &str, name: &str| {
            let wanted = Wanted { state: state.into(), user: user.into(), name: name.into(), after: None };
            ids(&table, &wanted).0
        };
        assert_eq!(wanted("", "", ""), [9, 8, 7]);
        assert_eq!((wanted("failed", "", ""), wanted("lost", "", "")), (vec![8, 7], vec![8]));
        assert_eq!((wanted("", "root", ""), wanted("", "5", "")), (vec![9, 7], vec![8]));
        assert_eq!((wanted("", "", "tRAIN"), wanted("running", "0", "train")), (vec![9, 7], vec![9]));
        assert_eq!([wanted("none", "", ""), wanted("", "nobody-is-called-so", "")], [[0; 0]; 2]);
    }

    #[test]
    fn a_page_ends_where_the_next_begins() {
        let rows: Vec<_> = (1..=120).rev().map(|id| (id, "done", "x", 0)).collect();
        let (table, mut all, mut after) = (table(&rows), Vec::new(), None);
        loop {
            let (page, next) = ids(&table, &Wanted { after, ..Wanted::default() });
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
    fn those_that_will_never_run_are_first() {
        let job = |id, why: &str| Status::parse(&format!("id = {id}\nstate = \"ready\"\nwhy = \"{why}\"\n"));
        let jobs = vec![
            job(9, "no node is large enough; needs 9 cpus"),
            job(8, "it is next"),
            job(7, "1 ahead of it"),
        ];
        let order: Vec<_> =
            Table { jobs, is_cut: false }.waiting().iter().map(|job| job.count("id")).collect();
        assert_eq!(order, [9, 7, 8]);
    }
}
