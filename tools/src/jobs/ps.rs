//! `kos ps`: the views say which jobs there are, so that only those that are shown are looked at: a few one by one, many in the
//! table of all.

use super::args::Ps;
use super::status::{Status, span};
use super::tree::{Job, Tree};
use super::{columns, table};
use crate::cli::{Exit, Failure, Outcome, complain, say};
use kos_types::{JOBS_VIEWS, JobState};
pub(crate) use kos_view::{names, users};
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::SystemTime;
use std::{fs, iter};

const HEAD: [&str; 9] = ["ID", "NAME", "USER", "STATE", "TASKS", "TIME", "NODE", "EXIT", "WHY"];
/// Jobs that are looked at one by one: then the table has more than is asked for.
const FEW: usize = 64;
/// Views of jobs that have not ended; they come first.
const LIVE: usize = 2;

/// Which jobs somebody wants to see; all of them, where nothing is said.
struct Wanted<'a> {
    states: &'a [JobState],
    uid: Option<u64>,
    name: Option<&'a str>,
}

impl Wanted<'_> {
    fn is_all(&self) -> bool {
        self.states.is_empty() && self.uid.is_none() && self.name.is_none()
    }

    fn takes(&self, job: &Status) -> bool {
        (self.states.is_empty() || self.states.iter().any(|state| state.to_string() == job.word("state")))
            && self.uid.is_none_or(|uid| job.0.get("uid").and_then(Value::as_u64) == Some(uid))
            && self.name.is_none_or(|name| job.0.get("name").and_then(Value::as_str) == Some(name))
    }
}

pub(super) fn run(args: &Ps) -> Outcome {
    let (tree, users) = (Tree::of(&args.place)?, users());
    let uid = args.user.as_ref().map(|user| uid_of(user, &users)).transpose()?;
    let wanted = Wanted { states: &args.is, uid, name: args.name.as_deref() };
    let all = args.all || args.is.iter().any(|state| state.is_ended());
    let (jobs, left_out) = if wanted.is_all() {
        find(&tree, all, args.last)?
    } else {
        let (mut jobs, _) = find(&tree, all, usize::MAX)?;
        jobs.retain(|job| wanted.takes(job));
        let left_out = jobs.len().saturating_sub(args.last);
        if left_out > 0 {
            jobs.sort_by_key(|job| (job.word("state") == "running", job.count("id")));
            jobs.drain(..left_out);
            jobs.sort_by_key(|job| job.count("id"));
        }
        (jobs, left_out)
    };
    if left_out > 0 {
        complain(format_args!(
            "{left_out} older jobs are not shown; to list them, add -n {}",
            jobs.len() + left_out
        ));
    }
    if args.json {
        let jobs: Value = jobs.into_iter().map(|job| Value::Object(job.0)).collect();
        say(format_args!("{jobs:#}"));
    } else {
        let now = SystemTime::now();
        let rows = jobs.iter().map(|job| row(job, &users, now));
        let rows: Vec<_> = iter::once(HEAD.map(str::to_owned)).chain(rows).collect();
        say(table::text(&rows, columns(&io::stdout())));
    }
    Ok(Exit::Done)
}

/// At most `max` jobs, and how many are left out.
pub(crate) fn find(tree: &Tree, all: bool, max: usize) -> Outcome<(Vec<Status>, usize)> {
    let mut listed = BTreeMap::new();
    // In the order in which a job passes through them: one that moves meanwhile is seen.
    for (view, _) in &JOBS_VIEWS[..if all { JOBS_VIEWS.len() } else { LIVE }] {
        listed.extend(tree.numbers(view)?.into_iter().map(|id| (id, *view)));
    }
    let left_out = listed.len().saturating_sub(max);
    let shown = newest(listed, max);
    let mut known = if shown.len() > FEW { table_of(tree, &shown) } else { HashMap::new() };
    let looked = shown.into_iter().map(|(id, view)| match known.remove(&id) {
        Some(status) => Ok(Some(status)),
        None => look(tree, &tree.job(id), view),
    });
    Ok((looked.filter_map(Outcome::transpose).collect::<Outcome<_>>()?, left_out))
}

/// What one file tells of many jobs, by number. It leaves out those that not everybody may look at, and an earlier node has none.
fn table_of(tree: &Tree, shown: &BTreeMap<u64, &str>) -> HashMap<u64, Status> {
    let text = fs::read_to_string(tree.dir.join("../sched/jobs")).unwrap_or_default();
    let mut found = Status::parse_table(&text, |id| shown.contains_key(&id));
    for status in found.values_mut() {
        let why = status.0.get("why").filter(|why| !why.is_null()).or_else(|| status.0.get("reason"));
        let why = why.cloned().unwrap_or_default();
        status.0.insert("why".to_owned(), why);
    }
    found
}

/// Jobs of a user that have ended, or that have not. Somebody may have removed the links of some, and others are in between two
/// views: those without one are looked at.
pub(crate) fn own(tree: &Tree, uid: u32, has_ended: bool) -> Outcome<Vec<u64>> {
    let mut others: BTreeSet<u64> = tree.numbers(".")?.into_iter().collect();
    let mut own = Vec::new();
    for (at, (view, _)) in JOBS_VIEWS.iter().enumerate() {
        for id in tree.numbers(view)? {
            others.remove(&id);
            if (at >= LIVE) == has_ended && owner(&tree.dir.join(view), id) == Some(uid) {
                own.push(id);
            }
        }
    }
    let is_one = |&id: &u64| {
        owner(&tree.dir, id) == Some(uid)
            && tree.job(id).status().is_ok_and(|status| status.has_ended() == has_ended)
    };
    own.extend(others.into_iter().filter(is_one));
    Ok(own)
}

/// Whose a job in a directory is, also where nothing else may be known.
fn owner(dir: &Path, id: u64) -> Option<u32> {
    fs::symlink_metadata(dir.join(id.to_string())).ok().map(|entry| entry.uid())
}

/// Those that run and the newest of the others, at most `max`.
fn newest(listed: BTreeMap<u64, &str>, max: usize) -> BTreeMap<u64, &str> {
    let mut jobs: Vec<_> = listed.into_iter().collect();
    jobs.sort_by_key(|&(id, view)| (view == "running", id));
    jobs.split_off(jobs.len().saturating_sub(max)).into_iter().collect()
}

/// Its status, and `why` it does not run. None when it was removed meanwhile. Of a job that others may not read its view tells.
fn look(tree: &Tree, job: &Job, view: &str) -> Outcome<Option<Status>> {
    let is_gone = |e: &io::Error| matches!(e.kind(), ErrorKind::NotFound | ErrorKind::StaleNetworkFileHandle);
    let mut status = match job.read("status") {
        Ok(text) => Status::parse(&text),
        Err(e) if is_gone(&e) => return Ok(None),
        Err(e) if e.kind() == ErrorKind::PermissionDenied => {
            let owner = owner(&tree.dir.join(view), job.id);
            let known = [("id", job.id.into()), ("state", view.into()), ("uid", owner.into())];
            return Ok(Some(Status(known.map(|(key, value)| (key.to_owned(), value)).into_iter().collect())));
        }
        Err(e) => return Err(Failure::at("read", &job.dir.join("status"), &e)),
    };
    let mut why = status.0.get("reason").cloned().unwrap_or_default();
    if view == "queued" {
        why = job.read("why").map_or(Value::Null, |why| why.lines().next().unwrap_or_default().into());
    }
    status.0.insert("why".to_owned(), why);
    Ok(Some(status))
}

fn row(job: &Status, users: &HashMap<String, String>, now: SystemTime) -> [String; HEAD.len()] {
    let [id, name, uid, state, node, exit, why] =
        ["id", "name", "uid", "state", "node", "exit", "why"].map(|key| job.word(key));
    let user = users.get(&uid).cloned().unwrap_or(uid);
    let tasks = format!("{}/{}", job.count("tasks_done"), job.count("tasks"));
    [id, name, user, state, tasks, span(job.seconds(now)), node, exit, why]
}

/// The number of a user who is named, or given by number.
pub(crate) fn uid_of(user: &str, users: &HashMap<String, String>) -> Outcome<u64> {
    let none = || Failure::new(format!("{user}: no such user on this machine; use the numeric user ID"));
    kos_view::uid_of(user, users).ok_or_else(none)
}
