//! `scancel`: cancels jobs and array tasks. Cancelling a job that has already finished is not an error.

use super::entries::{Entry, Wanted, find};
use super::options::{self, Typed};
use super::state::State;
use super::{PARTITION, Said, complain, users_of};
use crate::cli::say;
use crate::jobs::CANCEL;
use crate::jobs::tree::Tree;

const OPTIONS: &str = "account=A batch,b clusters=M ctld, full,f help, hurry,H interactive,i jobname=n name= me, nodelist=w \
    partition=p qos=q quiet,Q reservation=R signal=s state=t user=u verbose,v version,V wckey=";

const USAGE: &str =
    "Usage: scancel [-i] [-n NAME] [-p PARTITION] [-t STATE] [-u USER] [--me] [-w NODE,...] [JOB[_TASK]...]";

/// Refuses every filter that cannot be evaluated, because ignoring it would cancel too many jobs.
fn refuse_unsupported(typed: &Typed) -> Said {
    if let Some(name) = ["account", "qos", "reservation", "wckey"].into_iter().find(|name| typed.has(name)) {
        return Err(format!("error: --{name} is not supported; no job was cancelled").into());
    }
    let filters = ["clusters", "jobname", "name", "nodelist", "partition", "state", "user"];
    if let Some(name) = filters.into_iter().find(|name| typed.has(name) && typed.list(name).is_empty()) {
        return Err(format!("error: --{name} is empty; no job was cancelled").into());
    }
    if typed.list("clusters").iter().any(|cluster| !["all", PARTITION].contains(cluster)) {
        return Err(
            format!("error: --clusters: the only cluster is {PARTITION}; no job was cancelled").into()
        );
    }
    if typed.list("nodelist").iter().any(|node| node.contains(['[', '/'])) {
        return Err("error: --nodelist takes names separated by commas, not ranges or files".into());
    }
    Ok(())
}

/// Asks on standard input. Any answer but yes, and the end of the input, keeps the job.
fn confirms(job: &str) -> Said<bool> {
    say(format_args!("Cancel job_id={job} [y/n]?"));
    let mut answer = String::new();
    std::io::stdin().read_line(&mut answer).map_err(|e| format!("error: cannot read the answer: {e}"))?;
    Ok(["y", "yes"].contains(&answer.trim().to_ascii_lowercase().as_str()))
}

pub(super) fn run(tree: &Tree, words: &[String]) -> Said {
    let typed = options::parse(OPTIONS, words, false)?;
    if typed.has("help") {
        say(USAGE);
        return Ok(());
    }
    refuse_unsupported(&typed)?;
    let (partitions, nodes) = (typed.list("partition"), typed.list("nodelist"));
    let mut names = typed.list("name");
    names.extend(typed.list("jobname"));
    let jobs: Vec<_> = typed.words.iter().flat_map(|word| word.split(',')).collect();
    let (users, states) = (typed.list("user"), typed.list("state"));
    let is_nothing = [&jobs, &names, &users, &states, &partitions, &nodes].iter().all(|list| list.is_empty())
        && !typed.has("me");
    if is_nothing {
        return Err("error: No job identification provided".into());
    }
    let wanted = Wanted { jobs, uids: users_of(&users, typed.has("me"))?, names, states, ended: false };
    let (mut entries, missing) = find(tree, &wanted)?;
    let runs_there = |entry: &Entry| {
        entry.state == State::Running && entry.node.as_deref().is_some_and(|node| nodes.contains(&node))
    };
    entries.retain(|entry| {
        (nodes.is_empty() || runs_there(entry)) && entry.job.is_in_partition(tree, &partitions)
    });
    let signal = typed.value("signal").map_or("TERM", |signal| signal.trim_start_matches("SIG"));
    if !["TERM", "KILL", "15", "9"].contains(&signal) {
        return Err(format!(
            "error: --signal={signal} is not supported: scancel can only end jobs, with TERM and then KILL"
        )
        .into());
    }
    let mut told = Vec::new();
    for entry in &entries {
        let id = entry.job.status.count("id");
        // Cancel a whole array with one command instead of one per task.
        let is_whole = wanted.states.is_empty()
            && nodes.is_empty()
            && (wanted.jobs.is_empty() || wanted.jobs.iter().any(|job| job.parse() == Ok(id)));
        let order = match entry.task {
            Some(_) if !is_whole => {
                format!("{CANCEL} {}", entry.number - entry.job.status.count("first_task_id"))
            }
            _ => CANCEL.to_owned(),
        };
        if !told.contains(&(id, order.clone())) {
            let name = if is_whole { id.to_string() } else { entry.id() };
            if !typed.has("interactive") || confirms(&name)? {
                tree.job(id).write(&order)?;
            }
            told.push((id, order));
        }
    }
    let unknown = |id: &&str| format!("error: Kill job error on job id {id}: Invalid job id specified");
    let Some((last, others)) = missing.split_last() else { return Ok(()) };
    others.iter().for_each(|id| complain("scancel", &unknown(id)));
    Err(unknown(last).into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn filters_that_cannot_be_evaluated_are_refused() {
        let is_refused = |word: &str| {
            refuse_unsupported(&options::parse(OPTIONS, &[word.to_owned()], false).expect("an option"))
                .is_err()
        };
        assert!(["-Alab", "--qos=low", "--name=", "-Mother", "-wn[1-2]"].into_iter().all(is_refused));
        assert!(!["--clusters=all", "-pgpu", "-wn1,n2"].into_iter().any(is_refused));
    }
}
