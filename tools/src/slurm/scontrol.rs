//! `scontrol`: the queries that workflow tools use, and commands that change jobs and drain machines.

use super::entries::{SlurmFilter, find};
use super::error::SlurmResult;
use super::fields::{Field, FieldFormatter};
use super::options::PARTITION;
use super::state::SlurmState;
use super::{options, times, workers};
use crate::cli::{Failure, Outcome, print_line};
use crate::files::cluster_status;
use crate::files::maintenance::{self, Expiry};
use crate::jobs::tree::{JobHandle, JobsDir};
use kos_core::job::spec::expand_hostlist;
use kos_core::job::spec::{
    HOLD_UPDATE, PRIVILEGED_UPDATE_ATTRIBUTE, UPDATE_ATTRIBUTE, apply_update, time_limit_secs,
};
use rustix::fs::{XattrFlags, setxattr};
use rustix::io::Errno;

const OPTIONS: &str =
    "all,a clusters=M details,d future,F help,h hide, oneliner,o quiet,Q uid=u verbose,v version,V";
/// The output of `scontrol show config`, from which clients read the maximum array size and how long finished
/// jobs stay visible.
const CONFIG: &str = "MaxArraySize            = 1001\nMinJobAge               = 300 sec";
const SHOWN: [(&str, Field); 22] = [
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
    ("BatchHost", Field::FirstNode),
    ("Partition", Field::Partition),
    ("NumNodes", Field::NodeCount),
    ("NumCPUs", Field::Cores),
    ("NumTasks", Field::Tasks),
    ("CPUs/Task", Field::TaskCores),
    ("Command", Field::Command),
    ("WorkDir", Field::Dir),
    ("StdErr", Field::Stderr),
    ("StdOut", Field::Stdout),
];
const SHOWN_IN_ARRAYS: [(&str, Field); 2] = [("ArrayJobId", Field::ArrayId), ("ArrayTaskId", Field::Task)];

pub(super) fn run(tree: &JobsDir, words: &[String]) -> SlurmResult {
    let parsed = options::parse(OPTIONS, words, false)?;
    parsed.refuse("help uid version")?;
    let separator = if parsed.has("oneliner") { " " } else { "\n   " };
    let mut words: Vec<&str> = parsed.positional.iter().map(String::as_str).collect();
    if let ["show", entity, ..] = &mut words[..] {
        let is_abbreviated = |full: &&str| entity.len() > 1 && full.starts_with(&entity.to_ascii_lowercase());
        *entity = ["config", "hostnames", "jobs", "nodes", "partitions"]
            .into_iter()
            .find(is_abbreviated)
            .unwrap_or(entity);
    }
    match words[..] {
        ["update", ref fields @ ..]
            if fields.iter().any(|field| is_node_name(field.split('=').next().unwrap_or_default())) =>
        {
            update_nodes(tree, fields)?
        }
        ["update", ref fields @ ..] => update(tree, fields)?,
        ["ping"] => print_line("Slurmctld(primary) is UP"),
        ["show", "config"] => print_line(format_args!("{CONFIG}\nClusterName             = {PARTITION}")),
        ["show", "hostnames"] => {
            let list = std::env::var("SLURM_JOB_NODELIST").or_else(|_unset| std::env::var("SLURM_NODELIST"));
            let list =
                list.map_err(|_unset| "error: no host list was given, and SLURM_JOB_NODELIST is not set")?;
            expand_hostlist(&list)?.iter().for_each(print_line);
        }
        ["show", "hostnames", list] => expand_hostlist(list)?.iter().for_each(print_line),
        ["show", "jobs", ref ids @ ..] => show(tree, ids, separator)?,
        ["show", "nodes", ref names @ ..] => show_nodes(tree, &names.join(","), separator)?,
        ["show", "partitions"] => show_partition(tree, PARTITION, separator)?,
        ["show", "partitions", name] => show_partition(tree, name, separator)?,
        [command @ ("suspend" | "resume" | "hold" | "release" | "requeue"), ref ids @ ..]
            if !ids.is_empty() =>
        {
            ids.iter().flat_map(|ids| ids.split(',')).try_for_each(|id| send_command(tree, id, command))?;
        }
        _ => return Err(format!("error: unsupported command: {}", words.join(" ")).into()),
    }
    Ok(())
}

fn show(tree: &JobsDir, ids: &[&str], separator: &str) -> SlurmResult {
    let (entries, missing) =
        find(tree, &SlurmFilter { jobs: ids.to_vec(), includes_finished: true, ..SlurmFilter::default() })?;
    if !missing.is_empty() {
        return Err("slurm_load_jobs error: Invalid job id specified".into());
    }
    let formatter = FieldFormatter::new(tree);
    for entry in &entries {
        let in_array = SHOWN_IN_ARRAYS.iter().filter(|_| entry.in_array().is_some());
        let fields = SHOWN[..1].iter().chain(in_array).chain(&SHOWN[1..]);
        let fields: Vec<_> =
            fields.map(|&(name, field)| format!("{name}={}", formatter.value(entry, field))).collect();
        print_line(fields.join(separator));
    }
    Ok(())
}

fn show_nodes(tree: &JobsDir, list: &str, separator: &str) -> SlurmResult {
    let (names, workers) = (expand_hostlist(list)?, workers::all(tree)?);
    if let Some(name) = names.iter().find(|name| !workers.iter().any(|worker| worker.is_named(name))) {
        return Err(format!("Node {name} not found").into());
    }
    for worker in workers.iter().filter(|worker| worker.is_among(&names)) {
        let workers::Worker { name, host, cores, cores_used, .. } = worker;
        let (state, mem_mib) = (worker.long_state().to_ascii_uppercase(), worker.mem_bytes >> 20);
        let fields = format!(
            "NodeName={name} NodeHostName={host} CPUAlloc={cores_used} CPUTot={cores} State={state} RealMemory={mem_mib}"
        );
        let reason =
            worker.reason.as_ref().map(|(text, _)| format!("{separator}Reason={text}")).unwrap_or_default();
        print_line(fields.replace(' ', separator) + &reason);
    }
    Ok(())
}

fn is_node_name(field: &str) -> bool {
    ["nodename", "node"].iter().any(|known| field.eq_ignore_ascii_case(known))
}

/// Begins or ends the maintenance of machines. As in Slurm, a drain needs a reason and does not expire.
fn update_nodes(tree: &JobsDir, words: &[&str]) -> SlurmResult {
    let (mut names, mut state, mut reason) = (Vec::new(), String::new(), "");
    for word in words {
        match word.split_once('=') {
            Some((field, list)) if is_node_name(field) => names.extend(expand_hostlist(list)?),
            Some((field, value)) if field.eq_ignore_ascii_case("state") => state = value.to_ascii_lowercase(),
            Some((field, text)) if field.eq_ignore_ascii_case("reason") => reason = text.trim_matches('"'),
            _ => {
                return Err(format!(
                    "error: {word:?}: only the State and the Reason of a node can be changed"
                )
                .into());
            }
        }
    }
    let mount = tree.dir.join("..");
    let status = cluster_status(&mount)?;
    let machines =
        names.iter().map(|name| maintenance::find_machine(&status, name)).collect::<Outcome<Vec<_>>>()?;
    match &*state {
        _ if machines.is_empty() => return Err("error: NodeName names no node".into()),
        "drain" if reason.is_empty() => return Err("error: a drain needs a reason; add Reason=TEXT".into()),
        "drain" => machines
            .iter()
            .try_for_each(|machine| maintenance::begin(&mount, machine, Expiry(None), reason))?,
        "resume" | "undrain" | "idle" => {
            machines.iter().try_for_each(|machine| maintenance::end(&mount, machine))?
        }
        _ => return Err("error: expected State=drain or State=resume".into()),
    }
    Ok(())
}

/// Prints a Slurm partition. The output always lists all nodes, because kosfs treats a partition only as a
/// label on jobs.
fn show_partition(tree: &JobsDir, name: &str, separator: &str) -> SlurmResult {
    let workers = workers::all(tree)?;
    let nodes = workers.iter().map(|worker| &*worker.name).collect::<Vec<_>>().join(",");
    let (count, cores) = (workers.len(), workers.iter().map(|worker| worker.cores).sum::<u64>());
    let fields = format!(
        "PartitionName={name} MaxTime=UNLIMITED Nodes={nodes} State=UP TotalCPUs={cores} TotalNodes={count}"
    );
    print_line(fields.replace(' ', separator));
    Ok(())
}

/// Changes a job's settings. Each word has the form `Field=value`, and one of the fields is `JobId`.
fn update(tree: &JobsDir, words: &[&str]) -> SlurmResult {
    let (mut id, mut lines, mut more_secs) = (None, String::new(), None);
    for word in words {
        let pair = word.split_once('=').filter(|_| !word.contains('\n'));
        let (field, value) = pair.ok_or_else(|| format!("error: {word:?}: expected Field=value"))?;
        match &*field.to_ascii_lowercase() {
            "jobid" | "job" => id = value.parse().ok(),
            "timelimit" | "timelimit+" if value.starts_with('+') || field.ends_with('+') => {
                more_secs = time_limit_secs(value.trim_start_matches('+'))
                    .map_err(|why| format!("error: {field}={why}"))?;
            }
            // Store an absolute time, because a relative time would count from the job's submission.
            "starttime" => {
                let time =
                    times::resolve(value, times::now()).map_err(|why| format!("error: {field}={why}"))?;
                lines += &format!("{field}={}\n", kos_types::utc(time.cast_signed()));
            }
            _ => lines += &format!("{word}\n"),
        }
    }
    let id = id
        .filter(|_| !lines.is_empty() || more_secs.is_some())
        .ok_or("error: usage: scontrol update JobId=NUMBER Field=value...")?;
    let job = tree.job(id);
    if job.status()?.has_ended() {
        return Err(format!("error: job {id} has already finished").into());
    }
    if let Some((more, limit)) = more_secs.zip(job.spec()?.time_secs) {
        lines += &format!("TimeLimit=0:{}\n", limit + more);
    }
    // Validate the update before sending it, to get a useful message. The mount would return only an error
    // number.
    apply_update(&mut job.spec()?, lines.as_bytes()).map_err(|e| format!("error: {e}"))?;
    store_update(&job, &(job.stored_update()? + &lines))
}

fn store_update(job: &JobHandle, text: &str) -> SlurmResult {
    let id = job.id;
    let set = |attribute| setxattr(&job.dir, attribute, text.as_bytes(), XattrFlags::empty());
    match set(UPDATE_ATTRIBUTE).or_else(|e| if e == Errno::PERM { set(PRIVILEGED_UPDATE_ATTRIBUTE) } else { Err(e) }) {
        Err(Errno::PERM) => Err(format!(
            "error: job {id} has started, so it cannot get a new start time, and only root can give it more time"
        )
        .into()),
        result => Ok(result.map_err(|e| Failure::io("update", &job.dir, &e.into()))?),
    }
}

/// Keeps a job's waiting tasks from starting, or lets them start again. Running tasks are not affected.
fn set_hold(job: &JobHandle, is_held: bool) -> SlurmResult {
    let stored = job.stored_update()?;
    if stored.contains(HOLD_UPDATE) != is_held {
        store_update(job, &if is_held { stored + HOLD_UPDATE } else { stored.replace(HOLD_UPDATE, "") })?;
    }
    // `sbatch --hold` suspends a job before it has started.
    if !is_held && job.status()?.count("tasks_running") == 0 {
        job.write_ctl("resume")?;
    }
    Ok(())
}

/// Applies a command to a job or to one task of an array. The elements of an array may be jobs of their own.
fn send_command(tree: &JobsDir, id: &str, command: &str) -> SlurmResult {
    let (mut entries, _) = find(tree, &SlurmFilter { jobs: vec![id], ..SlurmFilter::default() })?;
    if entries.is_empty() {
        let job = id.parse().ok().map(|id| tree.job(id));
        return match job.filter(|job| job.status().is_ok_and(|status| status.has_ended())) {
            Some(job) if command == "requeue" => Ok(job.write_ctl("rerun")?),
            Some(_) => Err(format!("error: job {id} has already finished").into()),
            None => Err("error: Invalid job id specified".into()),
        };
    }
    if command == "requeue" && entries.iter().any(|entry| entry.element.is_some()) {
        entries.retain(|entry| entry.state == SlurmState::Running || entry.id() == id);
    }
    entries.dedup_by_key(|entry| entry.job.status.count("id"));
    for entry in entries {
        let status = &entry.job.status;
        let job = tree.job(status.count("id"));
        match (entry.task.filter(|_| id.parse() != Ok(job.id)), command) {
            (None, "hold" | "release") => set_hold(&job, command == "hold")?,
            (None, _) => job.write_ctl(command)?,
            (Some(_), "requeue") => {
                job.write_ctl(&format!("requeue {}", entry.number - status.count("first_task_id")))?
            }
            (Some(_), _) => {
                return Err(format!(
                    "error: {id}: only requeue accepts a single task; name the whole job instead"
                )
                .into());
            }
        }
    }
    Ok(())
}
