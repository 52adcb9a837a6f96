//! The page of one job: its output, failed tasks, requested and used resources, and result files.

use super::jobs::{bar, seconds_left, sign};
use super::overview::path;
use super::{PageFrame, truncated};
use crate::amount::{Bar, count, counted, size};
use crate::cluster::ClusterStatus;
use crate::job::{JobDetails, TaskRow, running_rows};
use crate::job_action::operator_commands;
use crate::job_history::{UsageSample, combined};
use crate::jobs::{now, since, time};
use crate::metrics::Chart;
use crate::output::JobOutput;
use crate::response::{HttpError, HttpResult};
use crate::service::Service;
use crate::source::MountAccess;
use askama::Template;
use kos_types::accounts::show_user;
use kos_view::status::{StatusFields, format_span};
use serde_json::Value;
use std::collections::BTreeMap;
use std::time::SystemTime;

const NAME_MAX: usize = 120;
/// The maximum length of three lists on the page: the job's nodes, the ranks (processes) on each node, and
/// the lines from the job's `why` file.
const LISTED_NODES_MAX: usize = 16;

#[derive(Debug, Template)]
#[template(path = "job.html")]
pub(crate) struct JobPage {
    pub(crate) frame: PageFrame,
    pub(crate) id: u64,
    pub(crate) name: String,
    pub(crate) sign: &'static str,
    pub(crate) class: &'static str,
    pub(crate) timeline: String,
    /// When the job was submitted, started and ended, as `[label, timestamp, time for display]`.
    pub(crate) times: Vec<[String; 3]>,
    charts: Vec<Chart>,
    pub(crate) why: Vec<String>,
    /// The actions that apply to the job in its current state.
    pub(crate) commands: Vec<OfferedAction>,
    /// A message that explains why the page shows this user no buttons to control the job. Empty if the user
    /// may control the job.
    pub(crate) may_not: String,
    pub(crate) service: Option<Service>,
    /// The explanation that replaces the output if the viewer may not read it.
    pub(crate) private: Option<String>,
    /// The page section that shows where the job runs, as `(heading, rows)`. Each row has a node and the
    /// ranks or service instances on that node.
    pub(crate) places: Option<(&'static str, Vec<(String, String)>)>,
    pub(crate) stdout: JobOutput,
    pub(crate) stderr: JobOutput,
    pub(crate) spec: String,
    /// The progress bar and task counts of a job that has several tasks.
    pub(crate) tasks: Option<(Bar, String)>,
    pub(crate) troubled: Vec<TaskRow>,
    pub(crate) used: Vec<UsageRow>,
    pub(crate) results: Vec<(String, String)>,
    pub(crate) results_count: String,
}

/// An action that the job's page offers, such as cancelling the job.
#[derive(Debug)]
pub(crate) struct OfferedAction {
    pub(crate) what: &'static str,
    /// The equivalent shell command.
    pub(crate) line: String,
    /// The button for the action, as `(verb in its URL, keyboard shortcut)`. `None` if the user may not
    /// perform the action.
    pub(crate) button: Option<(&'static str, char)>,
    /// The confirmation prompt of a destructive action. Empty for other actions.
    pub(crate) question: String,
}

/// One row of a job's resource usage, compared with the requested amount if that is known.
#[derive(Debug)]
pub(crate) struct UsageRow {
    pub(crate) name: &'static str,
    pub(crate) text: String,
    pub(crate) bar: Option<Bar>,
}

impl JobPage {
    pub(crate) fn of(source: &MountAccess, id: u64, history: &[UsageSample]) -> HttpResult<Self> {
        let cluster = ClusterStatus::of(source)?;
        let job =
            JobDetails::of(source, id).map_err(|why| HttpError::for_reading(&format!("job {id}"), why))?;
        let (status, state) = (&job.status, job.status.display("state"));
        let (name, (sign, class)) = (truncated(&status.display("name"), NAME_MAX), sign(&state));
        let (tasks, results) = (status.count("tasks"), &job.results);
        let running = running_rows(source, status);
        // Samples from before the submission belong to a job of a filesystem that was since wiped.
        let submitted = time(status, "submitted").unwrap_or_default();
        let mut samples: Vec<_> = history.iter().copied().filter(|sample| sample.time >= submitted).collect();
        samples.extend((!running.is_empty()).then(|| UsageSample::of(now(), &running)));
        let mut frame = PageFrame::new(source, &cluster, "/jobs", format!("{name} {id}"));
        add_notes(&mut frame, &job, id);
        let filesystem =
            crate::load::of_job(source, status).map(|text| UsageRow { name: "Filesystem", text, bar: None });
        let more = if results.is_truncated { "more than " } else { "" };
        Ok(Self {
            frame,
            times: clock_times(status),
            charts: Chart::of_job(&samples),
            timeline: timeline(&job, &state),
            why: restarts(&job).into_iter().chain(why(&job, &state)).collect(),
            commands: commands(status, &state, source),
            may_not: may_not(status, source),
            places: places(&job),
            private: private(&job),
            tasks: (tasks > 1 && job.service.is_none()).then(|| (bar(status), tasks_text(status))),
            used: current_usage(&running, job.service.is_some())
                .into_iter()
                .chain(used(&job))
                .chain(filesystem)
                .collect(),
            results: results
                .files
                .iter()
                .map(|(name, bytes)| (truncated(name, NAME_MAX), size(*bytes)))
                .collect(),
            results_count: format!("{more}{}", counted(results.count as u64, "file")),
            id,
            name,
            sign,
            class,
            stdout: job.stdout,
            stderr: job.stderr,
            spec: job.spec,
            troubled: job
                .tasks
                .into_iter()
                .map(|task| TaskRow { reason: truncated(&task.reason, 200), ..task })
                .collect(),
            service: job.service,
        })
    }
}

/// Adds a note for each list that the page shortens.
fn add_notes(frame: &mut PageFrame, job: &JobDetails, id: u64) {
    let dir = format!("{}/jobs/{id}", frame.mount);
    if job.has_more_tasks {
        frame.notes.push(format!("Not all tasks are shown. See {dir}/tasks, which counts them from 0."));
    }
    if job.parsed_spec.is_none() && job.status.count("tasks") > 1 {
        frame.notes.push("The job file is not readable, so this page counts tasks from 0.".to_owned());
    }
    if job.results.count > job.results.files.len() {
        frame.notes.push(format!("Not all result files are shown. See {dir}/result."));
    }
    if job.why.len() > LISTED_NODES_MAX {
        frame.notes.push(format!("See {dir}/why for the full explanation of the job's state."));
    }
}

fn clock_times(status: &StatusFields) -> Vec<[String; 3]> {
    let row = |(label, key): (&str, &str)| {
        let stamp = status.0.get(key)?.as_str()?;
        let (day, clock) = stamp.split_once('T')?;
        Some([label.to_owned(), stamp.to_owned(), format!("{day} {} UTC", clock.get(..8)?)])
    };
    [("Submitted", "submitted"), ("Started", "started"), ("Ended", "ended")]
        .into_iter()
        .filter_map(row)
        .collect()
}

/// Returns the lines that explain why the job is waiting or failed, and which of its settings kosfs ignores.
fn why(job: &JobDetails, state: &str) -> Vec<String> {
    // If the job has started, skip the first line of its `why` file. That line would repeat the summary at
    // the top of the page.
    let has_started = ["running", "done", "failed", "cancelled", "lost"].contains(&state);
    let reason = Some(job.status.display("reason")).filter(|reason| reason != "-");
    let lines = job.why.iter().skip(usize::from(has_started)).take(LISTED_NODES_MAX);
    reason.iter().chain(lines).map(|line| truncated(line, 400)).collect()
}

/// A sentence that reports the restarts of the job or of its tasks, if there were any.
fn restarts(job: &JobDetails) -> Option<String> {
    // In a job with several tasks, this is the attempt number of the most recently started task.
    let attempt = job.status.count("attempt");
    if job.status.count("tasks") <= 1 {
        return (attempt > 1).then(|| format!("This job was restarted {}.", counted(attempt - 1, "time")));
    }
    let tasks: Vec<_> =
        job.restarted.iter().map(|task| format!("#{} (attempt {})", task.number, task.attempt)).collect();
    if tasks.is_empty() {
        (attempt > 1).then(|| "At least one task of this job was restarted.".to_owned())
    } else {
        Some(format!("Restarted tasks include {}.", tasks.join(", ")))
    }
}

/// Returns the job's summary line, such as `failed with exit status 1 on node-2 after 14m00s, 3h02m ago,
/// submitted by bob`.
fn timeline(job: &JobDetails, state: &str) -> String {
    let status = &job.status;
    let uid = status.display("uid");
    let user = show_user(&uid);
    let ran = format_span(status.seconds(SystemTime::now()));
    let at = match (state, &job.nodes[..]) {
        (_, []) => String::new(),
        (_, [one]) => format!(" on {one}"),
        (_, [one, others @ ..]) => format!(" on {one} and {}", counted(others.len() as u64, "other node")),
    };
    let ago =
        |key| time(status, key).map(|at| format!(", {} ago", format_span(since(at)))).unwrap_or_default();
    match state {
        "running" => format!("running{at} for {ran}, submitted by {user}"),
        "done" | "failed" | "cancelled" | "lost" => {
            let exit = status.0.get("exit").and_then(Value::as_u64).filter(|&exit| exit > 0);
            let exit = exit.map(|exit| format!(" with exit status {exit}")).unwrap_or_default();
            format!("{state}{exit}{at} after {ran}{}, submitted by {user}", ago("ended"))
        }
        // The status does not record when a job was suspended or queued again.
        _ if state == "suspended" || time(status, "started").is_some() => {
            format!("{state}, submitted by {user}{}", ago("submitted"))
        }
        _ => format!("{state} for {ran}, submitted by {user}"),
    }
}

fn private(job: &JobDetails) -> Option<String> {
    (job.stdout == JobOutput::Private && job.stderr == JobOutput::Private).then(|| {
        let owner = show_user(&job.status.display("uid"));
        format!("Its output, job file and results belong to {owner}, who has not shared them with you.")
    })
}

/// Returns the actions that apply in `state`. The ownership check here only selects which buttons to show;
/// file permissions are enforced when a button is pressed.
fn commands(status: &StatusFields, state: &str, source: &MountAccess) -> Vec<OfferedAction> {
    let (id, uid) = (status.count("id"), source.uid.map(u64::from));
    let is_own = uid == Some(status.count("uid"));
    let action = |what, line: String, word, key, question: String| {
        let may = is_own
            || (uid == Some(0) && word != "again")
            || (word == "cancel" && operator_commands(source).is_some());
        OfferedAction { what, line, button: may.then_some((word, key)), question }
    };
    let by_kos = |what, word, key, question| action(what, format!("kos {word} {id}"), word, key, question);
    let cancel = by_kos("Cancel", "cancel", 'x', cancel_question(status));
    match state {
        "done" | "failed" | "cancelled" | "lost" => {
            let question = format!("Remove job {id}, including its output and results?");
            vec![
                action("Run again", format!("kos rerun {id}"), "again", 'a', String::new()),
                action("Remove", format!("kos rm {id}"), "remove", 'd', question),
            ]
        }
        "suspended" => vec![by_kos("Resume", "resume", 's', String::new()), cancel],
        "running" => {
            let question = format!("Move job {id}? It restarts, and loses any work that it has not saved.");
            let suspend = by_kos("Suspend", "suspend", 's', String::new());
            vec![suspend, by_kos("Move", "move", 'm', question), cancel]
        }
        _ => vec![by_kos("Suspend", "suspend", 's', String::new()), cancel],
    }
}

fn cancel_question(status: &StatusFields) -> String {
    let [id, all, running, done, failed] =
        ["id", "tasks", "tasks_running", "tasks_done", "tasks_failed"].map(|key| status.count(key));
    if all < 2 {
        return format!("Cancel job {id}? Its output and results are kept.");
    }
    let never = counted(all.saturating_sub(running + done + failed), "queued task");
    format!(
        "Cancel job {id}? This stops {} and skips {never}. Output and results are kept.",
        counted(running, "running task")
    )
}

fn may_not(status: &StatusFields, source: &MountAccess) -> String {
    match source.uid.map(u64::from) {
        None => "To control this job from the console, log in with `kos login`.".to_owned(),
        Some(uid) if uid == 0 || uid == status.count("uid") => String::new(),
        Some(_) if operator_commands(source).is_some() => {
            "As an operator, you can only cancel this job.".to_owned()
        }
        Some(_) => "Only the job's owner and root can control this job.".to_owned(),
    }
}

fn places(job: &JobDetails) -> Option<(&'static str, Vec<(String, String)>)> {
    let mut nodes: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    job.placements.iter().for_each(|(task, node)| nodes.entry(node).or_default().push(task));
    let (heading, noun) =
        if job.service.is_some() { ("Running replicas", "replica") } else { ("Running ranks", "rank") };
    let line = |(node, tasks): (&&str, &Vec<&str>)| {
        let numbers = truncated(&tasks.join(", #"), 4 * LISTED_NODES_MAX);
        ((*node).to_owned(), format!("{} (#{numbers})", counted(tasks.len() as u64, noun)))
    };
    let mut lines: Vec<_> = nodes.iter().take(LISTED_NODES_MAX).map(line).collect();
    if nodes.len() > LISTED_NODES_MAX {
        lines.push((counted((nodes.len() - LISTED_NODES_MAX) as u64, "other node"), "not shown".to_owned()));
    }
    (!lines.is_empty()).then_some((heading, lines))
}

/// Returns the current total resource usage of the job's running tasks, omitting values that are not
/// measured.
fn current_usage(places: &[StatusFields], is_service: bool) -> Vec<UsageRow> {
    let sum = |key: &str| combined(places, key);
    let cores = sum("cores_used").zip(sum("cores_asked")).map(|(used, requested)| UsageRow {
        name: "Current cores",
        // A service reserves no cores, so there is no requested amount to show.
        text: if requested > 0.0 { format!("{used:.1} of {requested}") } else { format!("{used:.1}") },
        bar: (requested > 0.0).then(|| Bar::new(&[("", (used * 100.0) as u64)], (requested * 100.0) as u64)),
    });
    let memory = sum("memory_bytes").map(|used| used as u64).map(|used| {
        let requested = sum("memory_bytes_asked").map(|requested| requested as u64);
        let of = requested.map(|requested| format!(" of {}", size(requested))).unwrap_or_default();
        UsageRow {
            name: "Current memory",
            text: size(used) + &of,
            bar: requested.map(|requested| Bar::used(used, requested)),
        }
    });
    // Show no remaining time for a service, because a service runs until it is cancelled.
    let left = seconds_left(places).filter(|_| !is_service).map(|left| UsageRow {
        name: "Time left",
        text: format!("about {}", format_span(left)),
        bar: None,
    });
    let row = |name, text| UsageRow { name, text, bar: None };
    let gpu = combined(places, "gpu_percent").map(|percent| row("Current GPU use", format!("{percent:.0}%")));
    let gpu_memory = sum("gpu_memory_bytes").map(|bytes| row("Current GPU memory", size(bytes as u64)));
    let energy = sum("gpu_joules").map(|joules| row("GPU energy", format!("{:.1} Wh", joules / 3600.0)));
    [cores, memory, gpu, gpu_memory, energy, left].into_iter().flatten().collect()
}

fn tasks_text(status: &StatusFields) -> String {
    let [all, done, running, failed] =
        ["tasks", "tasks_done", "tasks_running", "tasks_failed"].map(|key| count(status.count(key)));
    // For a cancelled job, label the count "cancelled or failed". The scheduler counts cancelled tasks as
    // failed.
    let unfinished = if status.display("state") == "cancelled" { "cancelled or failed" } else { "failed" };
    format!("{done} of {all} done, {running} running, {failed} {unfinished}")
}

/// Returns the job's recorded usage and requested resources. No usage is recorded until the first task has
/// ended.
fn used(job: &JobDetails) -> Vec<UsageRow> {
    let (metrics, requested) = (&job.metrics, job.parsed_spec.as_ref());
    let memory = metrics.count("memory_bytes");
    let mut used = Vec::new();
    let mut add = |name, text: String, bar| used.push(UsageRow { name, text, bar });
    if memory > 0 {
        match requested.and_then(|requested| requested.mem_bytes) {
            Some(limit) => add(
                "Peak memory",
                format!("{} of {}", size(memory), size(limit)),
                Some(Bar::used(memory, limit)),
            ),
            None => add("Peak memory", size(memory), None),
        }
        add("CPU time", format!("{} s", metrics.display("cpu_seconds")), None);
        let [read, written] = ["read_bytes", "written_bytes"].map(|key| size(metrics.count(key)));
        add("I/O", format!("{read} read, {written} written"), None);
    }
    if let Some(joules) = metrics.0.get("gpu_joules").and_then(Value::as_f64) {
        add("Mean GPU use", format!("{}%", metrics.display("gpu_percent")), None);
        add("Peak GPU memory", size(metrics.count("gpu_memory_bytes")), None);
        add("Total GPU energy", format!("{:.1} Wh", joules / 3600.0), None);
    }
    let [waited, ran] = ["wait_seconds", "run_seconds"].map(|key| metrics.display(key));
    if waited != "-" {
        let ran = if ran == "-" { String::new() } else { format!(", ran for {ran} s") };
        add("Time", format!("queued for {waited} s{ran}"), None);
    }
    if let Some(requested) = requested {
        let cores = requested.cpus.map(|cpus| counted(cpus.into(), "core"));
        let gpus = (requested.gpus > 0).then(|| match requested.gpu_share_milli {
            Some(milli) => format!("{} of a GPU", f64::from(milli) / 1000.0),
            None => counted(requested.gpus.into(), "GPU"),
        });
        let time = requested.time_secs.map(|secs| format!("time limit {}", format_span(secs)));
        let words: Vec<_> = [cores, gpus, time].into_iter().flatten().collect();
        if !words.is_empty() {
            add("Requested per task", words.join(", "), None);
        }
    }
    used
}
