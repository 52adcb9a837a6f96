//! The names and values of the output columns of `squeue` and `sacct`.

use super::entries::{Label, SlurmEntry};
use super::options::PARTITION;
use super::state::SlurmState;
use super::times;
use crate::jobs::tree::JobsDir;
use kos_core::job::spec::file_pattern::{PatternValues, fill};
use kos_types::accounts::{show_group, show_user};
use kos_view::status::{StatusFields, unix_seconds};
use std::cell::OnceCell;
use std::collections::HashMap;
use std::fs;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Field {
    /// The Slurm job ID: `12` for a job, or `12_3` for an array task.
    Id,
    /// The unique numeric ID of a job or array task.
    Number,
    ArrayId,
    Task,
    Name,
    User,
    Uid,
    Gid,
    State,
    StateCompact,
    Reason,
    NodeOrReason,
    Nodes,
    FirstNode,
    NodeCount,
    Cores,
    Memory,
    Partition,
    Cluster,
    Used,
    UsedSeconds,
    Limit,
    Submitted,
    Started,
    Ended,
    Exit,
    Dir,
    /// The path of the script.
    Command,
    Stdout,
    Stderr,
    TimeLeft,
    Gpus,
    Account,
    Qos,
    Group,
    /// The cores of each task.
    TaskCores,
    Tasks,
    TmpDisk,
    /// The requested resources in Slurm's notation, such as `cpu=2,mem=512M,node=1`.
    Resources,
    CpuTime,
    MaxMemory,
    /// A field that has the same value for every job.
    Fixed(&'static str),
}

/// Each field with its `squeue -o` letter, `squeue -O` name, `squeue -o` heading and `sacct` name.
const FIELDS: &[(Field, char, &str, &str, &str)] = &[
    (Field::Id, 'i', "JobArrayID", "JOBID", "JobID"),
    (Field::Number, 'A', "JobID", "JOBID", ""),
    // Slurm prints a task's number here. The recorded calls of Snakemake (tests/slurm) expect `12_3`.
    (Field::Id, ' ', "", "", "JobIDRaw"),
    (Field::ArrayId, 'F', "ArrayJobID", "ARRAY_JOB_ID", ""),
    (Field::Task, 'K', "ArrayTaskID", "ARRAY_TASK_ID", ""),
    (Field::Name, 'j', "Name", "NAME", "JobName"),
    (Field::User, 'u', "UserName", "USER", "User"),
    (Field::Uid, 'U', "UserID", "UID", "UID"),
    (Field::Gid, 'G', "GroupID", "GROUP", "GID"),
    (Field::State, 'T', "State", "STATE", "State"),
    (Field::StateCompact, 't', "StateCompact", "ST", ""),
    (Field::Reason, 'r', "Reason", "REASON", "Reason"),
    (Field::NodeOrReason, 'R', "ReasonList", "NODELIST(REASON)", ""),
    (Field::Nodes, 'N', "NodeList", "NODELIST", "NodeList"),
    (Field::FirstNode, 'B', "BatchHost", "EXEC_HOST", ""),
    (Field::NodeCount, 'D', "NumNodes", "NODES", "NNodes"),
    (Field::NodeCount, ' ', "", "", "AllocNodes"),
    (Field::Cores, 'C', "NumCPUs", "CPUS", "AllocCPUS"),
    (Field::Cores, ' ', "", "", "NCPUS"),
    (Field::Memory, 'm', "MinMemory", "MIN_MEMORY", "ReqMem"),
    (Field::Partition, 'P', "Partition", "PARTITION", "Partition"),
    (Field::Cluster, ' ', "Cluster", "", "Cluster"),
    (Field::Used, 'M', "TimeUsed", "TIME", "Elapsed"),
    (Field::UsedSeconds, ' ', "", "", "ElapsedRaw"),
    (Field::Limit, 'l', "TimeLimit", "TIME_LIMIT", "Timelimit"),
    (Field::Submitted, 'V', "SubmitTime", "SUBMIT_TIME", "Submit"),
    (Field::Started, 'S', "StartTime", "START_TIME", "Start"),
    (Field::Ended, 'e', "EndTime", "END_TIME", "End"),
    (Field::Exit, ' ', "exit_code", "", "ExitCode"),
    (Field::Dir, 'Z', "WorkDir", "WORK_DIR", "WorkDir"),
    (Field::Command, 'o', "Command", "COMMAND", ""),
    (Field::Stdout, ' ', "STDOUT", "", ""),
    (Field::Stderr, ' ', "STDERR", "", ""),
    (Field::TimeLeft, 'L', "TimeLeft", "TIME_LEFT", ""),
    (Field::Gpus, 'b', "tres-per-node", "TRES_PER_NODE", ""),
    (Field::Account, 'a', "Account", "ACCOUNT", "Account"),
    (Field::Qos, 'q', "QOS", "QOS", "QOS"),
    (Field::Group, 'g', "GroupName", "GROUP", "Group"),
    (Field::Cores, ' ', "", "", "ReqCPUS"),
    (Field::TaskCores, 'c', "MinCpus", "MIN_CPUS", ""),
    (Field::Tasks, ' ', "NumTasks", "", "NTasks"),
    (Field::TmpDisk, 'd', "MinTmpDisk", "MIN_TMP_DISK", ""),
    (Field::Resources, ' ', "tres-alloc", "", "AllocTRES"),
    (Field::Resources, ' ', "", "", "ReqTRES"),
    (Field::CpuTime, ' ', "", "", "TotalCPU"),
    (Field::CpuTime, ' ', "", "", "AveCPU"),
    (Field::MaxMemory, ' ', "", "", "MaxRSS"),
    (Field::MaxMemory, ' ', "", "", "AveRSS"),
    // kosfs has no equivalents of the following fields, or does not report them.
    (Field::Fixed(""), 'k', "Comment", "COMMENT", "Comment"),
    (Field::Fixed(""), 'E', "Dependency", "DEPENDENCY", "WCKey"),
    (Field::Fixed(""), 'n', "ReqNodes", "REQ_NODES", ""),
    (Field::Fixed(""), 'x', "ExcNodes", "EXC_NODES", ""),
    (Field::Fixed("(null)"), 'f', "Feature", "FEATURES", ""),
    (Field::Fixed("(null)"), 'v', "Reservation", "RESERVATION", ""),
    (Field::Fixed("(null)"), 'w', "WCKey", "WCKEY", ""),
    (Field::Fixed("(null)"), 'W', "Licenses", "LICENSES", ""),
    (Field::Fixed("(null)"), 'Y', "SchedNodes", "SCHEDNODES", ""),
    (Field::Fixed("OK"), 'h', "OverSubscribe", "OVER_SUBSCRIBE", ""),
    (Field::Fixed("*"), 'H', "Sockets", "SOCKETS_PER_NODE", ""),
    (Field::Fixed("*"), 'I', "Cores", "CORES_PER_SOCKET", ""),
    (Field::Fixed("*"), 'J', "Threads", "THREADS_PER_CORE", ""),
    (Field::Fixed("*:*:*"), 'z', "SCT", "S:C:T", ""),
    (Field::Fixed("N/A"), 'X', "CoreSpec", "CORE_SPEC", ""),
    (Field::Fixed("0"), 'O', "Contiguous", "CONTIGUOUS", ""),
    (Field::Fixed("0"), 'Q', "PriorityLong", "PRIORITY", ""),
    (Field::Fixed("0"), 'y', "Nice", "NICE", ""),
];

/// Returns the field and heading for a format letter of `squeue -o`.
pub(super) fn by_letter(letter: char) -> Option<(Field, &'static str)> {
    let found = FIELDS.iter().find(|(_, own, ..)| *own == letter && letter != ' ');
    found.map(|&(field, _, _, heading, _)| (field, heading))
}

/// Returns the field for a name of `squeue -O`, ignoring case.
pub(super) fn by_name(name: &str) -> Option<Field> {
    let found = FIELDS.iter().find(|(_, _, own, ..)| !own.is_empty() && own.eq_ignore_ascii_case(name));
    found.map(|(field, ..)| *field)
}

/// Returns the field and heading for a column name of `sacct`, ignoring case.
pub(super) fn by_sacct_name(name: &str) -> Option<(Field, &'static str)> {
    let found = FIELDS.iter().find(|(.., own)| !own.is_empty() && own.eq_ignore_ascii_case(name));
    found.map(|&(field, .., own)| (field, own))
}

/// Formats field values, using lookup tables that all entries share.
pub(super) struct FieldFormatter<'a> {
    tree: &'a JobsDir,
    /// The rows of `sched/running`, loaded on first use.
    running: OnceCell<Vec<StatusFields>>,
    /// Host names by node name, loaded on first use.
    hosts: OnceCell<HashMap<String, String>>,
    /// The current time, in seconds since the Unix epoch.
    pub(super) now: u64,
}

impl<'a> FieldFormatter<'a> {
    pub(super) fn new(tree: &'a JobsDir) -> Self {
        Self { tree, running: OnceCell::new(), hosts: OnceCell::new(), now: times::now() }
    }

    pub(super) fn value(&self, entry: &SlurmEntry, field: Field) -> String {
        let value = match (&entry.step, field) {
            (Some(step), Field::Name) => step.name.clone(),
            (Some(step), Field::NodeCount) => step.shares.len().to_string(),
            (Some(step), Field::Cores) => {
                step.shares.iter().map(|share| share.cores).sum::<u32>().to_string()
            }
            _ => self.job_value(entry, field),
        };
        kos_types::printable(&value).into_owned()
    }

    fn job_value(&self, entry: &SlurmEntry, field: Field) -> String {
        let job = &entry.job.status;
        let spec = || entry.job.spec(self.tree);
        let time = |key| timestamp(entry, key).map_or_else(|| "Unknown".to_owned(), times::local);
        let label = |label| entry.job.label(self.tree, label);
        let machines = || {
            let asked = spec().slurm.as_ref().map_or(1, |slurm| slurm.nodes());
            spec().ranks.as_ref().map_or(asked, |ranks| ranks.count)
        };
        match field {
            Field::Id => entry.id(),
            Field::Number => entry.number.to_string(),
            Field::ArrayId => entry.in_array().map_or(entry.number, |(array, _)| array).to_string(),
            Field::Task => entry.in_array().map_or_else(|| "N/A".to_owned(), |(_, task)| task.to_string()),
            Field::Name => job.display("name"),
            Field::User => show_user(&job.display("uid")),
            Field::Uid => job.display("uid"),
            Field::Gid => job.display("gid"),
            Field::State => entry.state.names().0.to_owned(),
            Field::StateCompact => entry.state.names().1.to_owned(),
            Field::Reason if entry.state == SlurmState::Pending => self.why_pending(entry).to_owned(),
            Field::Reason => entry.state.reason().to_owned(),
            Field::NodeOrReason if entry.state == SlurmState::Running => self.value(entry, Field::Nodes),
            Field::NodeOrReason => format!("({})", self.value(entry, Field::Reason)),
            Field::Nodes => self.hosts_of(entry).join(","),
            Field::FirstNode => self.hosts_of(entry).into_iter().next().unwrap_or_default(),
            Field::NodeCount => machines().to_string(),
            Field::Cores => (spec().cores().unwrap_or(1) * machines()).to_string(),
            Field::Gpus if spec().gpus == 0 => "N/A".to_owned(),
            Field::Gpus => format!("gres:gpu:{}", spec().gpus),
            Field::TimeLeft => {
                let left = spec().time_secs.map(|limit| limit.saturating_sub(self.seconds(entry)));
                left.map_or_else(|| "UNLIMITED".to_owned(), format_duration)
            }
            Field::Memory => {
                spec().mem_bytes.map_or_else(|| "0".to_owned(), |bytes| format!("{}M", bytes >> 20))
            }
            Field::Partition => label(Label::Partition).unwrap_or(PARTITION).to_owned(),
            Field::Account => label(Label::Account).unwrap_or_default().to_owned(),
            Field::Qos => label(Label::Qos).unwrap_or_default().to_owned(),
            Field::Cluster => PARTITION.to_owned(),
            Field::Used => format_duration(self.seconds(entry)),
            Field::UsedSeconds => self.seconds(entry).to_string(),
            Field::Limit => spec().time_secs.map_or_else(|| "UNLIMITED".to_owned(), format_duration),
            Field::Submitted => time("submitted"),
            Field::Started => time("started"),
            Field::Ended => time("ended"),
            Field::Exit => exit(entry.exit.unwrap_or_default()),
            Field::Dir => {
                let recorded = spec().submission.as_ref().and_then(|submission| submission.work_dir.as_ref());
                let dir =
                    recorded.or_else(|| spec().slurm.as_ref()?.chdir.as_ref()).map_or("", String::as_str);
                let path = self.tree.job(job.count("id")).dir.join("work").join(dir);
                path.components().as_path().display().to_string()
            }
            Field::Command => {
                let script = spec().submission.as_ref().and_then(|submission| submission.script.clone());
                script.unwrap_or_else(|| "(null)".to_owned())
            }
            Field::Stdout => self.output_file(entry, spec().output.as_deref(), "stdout"),
            Field::Stderr => self.output_file(
                entry,
                spec().error.as_deref().or_else(|| spec().output.as_deref()),
                "stderr",
            ),
            Field::Group => show_group(&job.display("gid")),
            Field::TaskCores => spec().slurm.as_ref().map_or(1, |slurm| slurm.cpus_per_task).to_string(),
            Field::Tasks => spec().slurm.as_ref().map_or(1, |slurm| slurm.ntasks()).to_string(),
            Field::TmpDisk => spec().slurm.as_ref().map_or(0, |slurm| slurm.tmp_bytes >> 20).to_string(),
            Field::Resources => {
                let (cores, machines) = (self.value(entry, Field::Cores), u64::from(machines()));
                let mem = spec().mem_bytes.map(|bytes| format!(",mem={}M", (bytes >> 20) * machines));
                let gpus =
                    (spec().gpus > 0).then(|| format!(",gres/gpu={}", u64::from(spec().gpus) * machines));
                format!("cpu={cores}{},node={machines}{}", mem.unwrap_or_default(), gpus.unwrap_or_default())
            }
            Field::CpuTime => {
                self.usage(entry).map(|(secs, _)| format_duration(secs as u64)).unwrap_or_default()
            }
            Field::MaxMemory => {
                self.usage(entry).map(|(_, bytes)| format!("{}K", bytes >> 10)).unwrap_or_default()
            }
            Field::Fixed(value) => value.to_owned(),
        }
    }

    fn why_pending(&self, entry: &SlurmEntry) -> &'static str {
        let (state, spec) = (entry.job.status.display("state"), entry.job.spec(self.tree));
        let begins = spec.begin.zip(timestamp(entry, "submitted")).map(|(begin, at)| begin.unix_secs(at));
        let has_not_started = |&id: &u64| {
            let is_waiting = |status: StatusFields| !status.has_ended() && status.display("started") == "-";
            self.tree.job(id).status().is_ok_and(is_waiting)
        };
        if state == "suspended" || spec.is_held {
            "JobHeldUser"
        } else if state == "waiting"
            || spec.slurm.iter().flat_map(|slurm| &slurm.after_start).any(has_not_started)
        {
            "Dependency"
        } else if begins > Some(self.now) {
            "BeginTime"
        } else {
            entry.state.reason()
        }
    }

    /// Returns the path that a pattern of `--output` or `--error` names, or else that of the job's own file `own`.
    fn output_file(&self, entry: &SlurmEntry, pattern: Option<&str>, own: &str) -> String {
        let (status, array) = (&entry.job.status, entry.in_array());
        let values = PatternValues {
            job: array.map_or(entry.number, |(array, _)| array),
            id: entry.number,
            task: array.map(|(_, task)| task),
            name: &status.display("name"),
            user: &show_user(&status.display("uid")),
            node: entry.node.as_deref().unwrap_or("%N"),
        };
        let (dir, file) =
            (self.tree.job(status.count("id")).dir, pattern.and_then(|pattern| fill(pattern, &values)));
        file.map_or_else(|| dir.join(own), |file| dir.join("work").join(file)).display().to_string()
    }

    /// Returns the host names of the nodes that run a job or task. Slurm clients connect to these names, so
    /// kosfs node names would not work.
    pub(super) fn hosts_of(&self, entry: &SlurmEntry) -> Vec<String> {
        let Some(node) = entry.node.as_ref().filter(|_| entry.state != SlurmState::Pending) else {
            return Vec::new();
        };
        let job = &entry.job.status;
        // A distributed job lists the hosts of its processes in its `hosts` file. Other jobs have no such
        // file.
        if entry.task.is_none()
            && job.count("tasks") > 1
            && let Ok(ranks) = self.tree.job(job.count("id")).read("hosts")
        {
            let is_used = |node| {
                entry.step.as_ref().is_none_or(|step| step.shares.iter().any(|share| share.node == node))
            };
            return ranks
                .lines()
                .enumerate()
                .filter(|&(node, _)| is_used(node))
                .filter_map(|(_, line)| line.split_whitespace().nth(1))
                .map(str::to_owned)
                .collect();
        }
        vec![self.hosts.get_or_init(|| hosts(self.tree)).get(node).unwrap_or(node).clone()]
    }

    /// Returns the CPU-seconds and the memory that a job has used: the current memory while it runs, and afterwards the
    /// peak. Returns `None` for steps and array tasks, which are not measured separately.
    pub(super) fn usage(&self, entry: &SlurmEntry) -> Option<(f64, u64)> {
        let id = (entry.task.is_none() && entry.step.is_none()).then(|| entry.job.status.count("id"))?;
        let of = |row: &StatusFields| Some((row.0.get("cpu_seconds")?.as_f64()?, row.count("memory_bytes")));
        if entry.state.is_ended() {
            return of(&StatusFields::parse(&self.tree.job(id).read("metrics").ok()?));
        }
        let running = self.running.get_or_init(|| {
            let text = fs::read_to_string(self.tree.dir.join("../sched/running")).unwrap_or_default();
            StatusFields::rows(&text).collect()
        });
        let own = running.iter().filter(|row| row.count("id") == id).filter_map(of);
        own.reduce(|(secs, bytes), (more, other)| (secs + more, bytes.max(other)))
    }

    /// Returns how many seconds the entry's job has run.
    pub(super) fn seconds(&self, entry: &SlurmEntry) -> u64 {
        let ended = timestamp(entry, "ended").unwrap_or(self.now);
        timestamp(entry, "started").map_or(0, |from| ended.saturating_sub(from))
    }
}

/// Returns one of the job's timestamps, in seconds since the Unix epoch. `key` names the status field, such
/// as `started`.
pub(super) fn timestamp(entry: &SlurmEntry, key: &str) -> Option<u64> {
    match (&entry.step, key) {
        (Some(step), "started") => Some(step.started_secs),
        (Some(step), "ended") if step.end.is_some() => step.end.map(|(secs, _)| secs),
        _ => unix_seconds(entry.job.status.0.get(key)?.as_str()?),
    }
}

/// Reads the host name of each node from the `nodes` directory.
pub(super) fn hosts(tree: &JobsDir) -> HashMap<String, String> {
    let nodes = fs::read_dir(tree.dir.join("../nodes")).into_iter().flatten().flatten();
    let host = |node: fs::DirEntry| {
        let status = fs::read_to_string(node.path().join("status")).ok()?;
        let of = |line: &str| {
            line.strip_prefix("host ").or_else(|| line.strip_prefix("label host=")).map(str::to_owned)
        };
        Some((node.file_name().into_string().ok()?, status.lines().find_map(of)?))
    };
    nodes.filter_map(host).collect()
}

/// Formats a duration as `[D-]HH:MM:SS`.
pub(super) fn format_duration(seconds: u64) -> String {
    let (days, hours, minutes) = (seconds / 86_400, seconds / 3600 % 24, seconds / 60 % 60);
    let days = if days > 0 { format!("{days}-") } else { String::new() };
    format!("{days}{hours:02}:{minutes:02}:{:02}", seconds % 60)
}

/// Formats an exit status as Slurm's `STATUS:SIGNAL`.
fn exit(status: u64) -> String {
    // Linux has 64 signals.
    if (129..=192).contains(&status) { format!("0:{}", status - 128) } else { format!("{status}:0") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fields_are_found_by_the_names_of_both_programs() {
        assert_eq!(
            (by_letter('T'), by_letter(' '), by_letter('?')),
            (Some((Field::State, "STATE")), None, None)
        );
        assert_eq!((by_name("jobarrayid"), by_name("none")), (Some(Field::Id), None));
        assert_eq!((by_sacct_name("jobidraw"), by_sacct_name("")), (Some((Field::Id, "JobIDRaw")), None));
    }

    #[test]
    fn times_and_exit_codes_use_slurm_format() {
        assert_eq!([0, 61, 90_000].map(format_duration), ["00:00:00", "00:01:01", "1-01:00:00"]);
        assert_eq!([0, 3, 143].map(exit), ["0:0", "3:0", "0:15"]);
    }
}
