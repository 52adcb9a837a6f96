//! `scontrol`: the queries that workflow tools use, and commands that suspend, resume and requeue jobs.

use super::entries::{SlurmFilter, find};
use super::fields::{Field, FieldFormatter};
use super::{PARTITION, SlurmResult, options};
use crate::cli::{Failure, print_line};
use crate::jobs::tree::JobsDir;

const OPTIONS: &str =
    "all,a clusters=M details,d future,F help,h hide, oneliner,o quiet,Q uid=u verbose,v version,V";
/// The output of `scontrol show config`, from which clients read the maximum array size and how long finished
/// jobs stay visible.
const CONFIG: &str = "MaxArraySize            = 1001\nMinJobAge               = 300 sec";
const SHOWN: [(&str, Field); 13] = [
    ("JobId", Field::Number),
    ("JobName", Field::Name),
    ("UserId", Field::User),
    ("JobState", Field::State),
    ("Reason", Field::Reason),
    ("ExitCode", Field::Exit),
    ("RunTime", Field::Used),
    ("TimeLimit", Field::Limit),
    ("SubmitTime", Field::Submitted),
    ("StartTime", Field::Started),
    ("EndTime", Field::Ended),
    ("NodeList", Field::Nodes),
    ("NumCPUs", Field::Cores),
];

pub(super) fn run(tree: &JobsDir, words: &[String]) -> SlurmResult {
    let parsed = options::parse(OPTIONS, words, false)?;
    let words: Vec<&str> = parsed.positional.iter().map(String::as_str).collect();
    match words[..] {
        ["ping"] => print_line("Slurmctld(primary) is UP"),
        ["show", "config"] => print_line(format_args!("{CONFIG}\nClusterName             = {PARTITION}")),
        ["show", "hostnames"] => {
            let list = std::env::var("SLURM_JOB_NODELIST").or_else(|_unset| std::env::var("SLURM_NODELIST"));
            let list =
                list.map_err(|_unset| "error: no host list was given, and SLURM_JOB_NODELIST is not set")?;
            expand_hostlist(&list)?.iter().for_each(print_line);
        }
        ["show", "hostnames", list] => expand_hostlist(list)?.iter().for_each(print_line),
        ["show", "job" | "jobs", ref ids @ ..] => show(tree, ids, parsed.has("oneliner"))?,
        [command @ ("suspend" | "resume" | "hold" | "release" | "requeue"), ref ids @ ..]
            if !ids.is_empty() =>
        {
            let command = match command {
                "hold" => "suspend",
                "release" => "resume",
                command => command,
            };
            ids.iter().flat_map(|ids| ids.split(',')).try_for_each(|id| send_command(tree, id, command))?;
        }
        _ => return Err(format!("error: unsupported command: {}", words.join(" ")).into()),
    }
    Ok(())
}

fn show(tree: &JobsDir, ids: &[&str], in_a_line: bool) -> SlurmResult {
    let (entries, missing) =
        find(tree, &SlurmFilter { jobs: ids.to_vec(), includes_finished: true, ..SlurmFilter::default() })?;
    if !missing.is_empty() {
        return Err("slurm_load_jobs error: Invalid job id specified".into());
    }
    let formatter = FieldFormatter::new(tree);
    for entry in &entries {
        let fields = SHOWN.map(|(name, field)| format!("{name}={}", formatter.value(entry, field)));
        print_line(fields.join(if in_a_line { " " } else { "\n   " }));
    }
    Ok(())
}

/// Sends a `ctl` command to a job or to one task of an array.
fn send_command(tree: &JobsDir, id: &str, command: &str) -> SlurmResult {
    let (entries, _) = find(tree, &SlurmFilter { jobs: vec![id], ..SlurmFilter::default() })?;
    let entry = entries.first().ok_or("error: Invalid job id specified")?;
    let job = &entry.job.status;
    let is_whole = id.parse() == Ok(job.count("id"));
    let command = match entry.task {
        Some(_) if !is_whole && command != "requeue" => {
            return Err(Failure::new(format!(
                "{id}: only requeue accepts a single task; name the whole job instead"
            ))
            .into());
        }
        Some(_) if !is_whole => format!("{command} {}", entry.number - job.count("first_task_id")),
        _ => command.to_owned(),
    };
    Ok(tree.job(job.count("id")).write_ctl(&command)?)
}

/// Expands a Slurm host list such as `a,node[1-3,07]` to individual names.
fn expand_hostlist(list: &str) -> Result<Vec<String>, String> {
    const HOSTS_MAX: usize = 100_000;
    let wrong = || format!("error: Invalid hostlist: {list}");
    let (mut hosts, mut rest) = (Vec::new(), list);
    while !rest.is_empty() {
        let end = rest.find([',', '[']).unwrap_or(rest.len());
        let (name, mut left) = rest.split_at(end);
        if let Some(ranges) = left.strip_prefix('[') {
            let (ranges, behind) = ranges.split_once(']').ok_or_else(wrong)?;
            for range in ranges.split(',') {
                let (first, last) = range.split_once('-').unwrap_or((range, range));
                let ends = first.parse::<usize>().ok().zip(last.parse::<usize>().ok());
                let (from, to) =
                    ends.filter(|(from, to)| from <= to && to - from < HOSTS_MAX).ok_or_else(wrong)?;
                hosts
                    .extend((from..=to).map(|number| format!("{name}{number:0width$}", width = first.len())));
            }
            left = behind;
        } else if !name.is_empty() {
            hosts.push(name.to_owned());
        }
        rest = match left.strip_prefix(',') {
            Some(rest) => rest,
            None if left.is_empty() => left,
            None => return Err(wrong()),
        };
    }
    Ok(hosts)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hostlists_are_expanded() {
        let all = |list: &str| expand_hostlist(list).map(|hosts| hosts.join(" "));
        assert_eq!(all("node[1-3]").as_deref(), Ok("node1 node2 node3"));
        assert_eq!(all("a,n[08-10,2],b-1").as_deref(), Ok("a n08 n09 n10 n2 b-1"));
        for wrong in ["n[1-", "n[3-1]", "n[x]", "n[1]x", "n[0-9999999]"] {
            assert!(expand_hostlist(wrong).is_err(), "{wrong}");
        }
    }
}
