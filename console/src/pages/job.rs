//! The page of one job: its output, failed tasks, requested and used resources, and result files.

use super::jobs::{bar, seconds_left, sign};
use super::{Frame, short};
use crate::amount::{Bar, count, counted, size};
use crate::answer::{Made, Refusal};
use crate::cluster::Cluster;
use crate::figures::number;
use crate::job::{Job, Task};
use crate::jobs::{since, time};
use crate::source::Source;
use askama::Template;
use kos_view::status::{Status, span};
use kos_view::users;
use serde_json::Value;
use std::collections::BTreeMap;
use std::time::SystemTime;

const NAME_MAX: usize = 120;
/// The maximum number of nodes listed. It also bounds each node's list of ranks and the number of explanation
/// lines.
const PLACES_MAX: usize = 16;

#[derive(Debug, Template)]
#[template(path = "job.html")]
pub(crate) struct One {
    pub(crate) frame: Frame,
    pub(crate) id: u64,
    pub(crate) name: String,
    pub(crate) sign: &'static str,
    pub(crate) class: &'static str,
    pub(crate) life: String,
    pub(crate) why: Vec<String>,
    /// The actions that apply to the job in its current state.
    pub(crate) commands: Vec<Action>,
    /// Explains why the user gets no buttons for the actions. Empty if the user may control the job.
    pub(crate) may_not: String,
    /// The address at which the job accepts connections, if it is a service.
    pub(crate) address: Option<String>,
    /// The section's heading, and the ranks or service instances that run on each node.
    pub(crate) places: Option<(&'static str, Vec<(String, String)>)>,
    pub(crate) stdout: String,
    pub(crate) stderr: String,
    pub(crate) spec: String,
    /// The progress bar and task counts of a job that has several tasks.
    pub(crate) tasks: Option<(Bar, String)>,
    pub(crate) troubled: Vec<Task>,
    pub(crate) used: Vec<Used>,
    pub(crate) results: Vec<(String, String)>,
    pub(crate) results_count: String,
}

/// An action that the job's page offers, such as cancelling the job.
#[derive(Debug)]
pub(crate) struct Action {
    pub(crate) what: &'static str,
    /// The equivalent shell command.
    pub(crate) line: String,
    /// The button's URL verb and keyboard shortcut, or `None` if the user may not perform the action.
    pub(crate) button: Option<(&'static str, char)>,
    /// The confirmation prompt of a destructive action. Empty for other actions.
    pub(crate) question: String,
}

/// One row of a job's resource usage, compared with the requested amount if that is known.
#[derive(Debug)]
pub(crate) struct Used {
    pub(crate) name: &'static str,
    pub(crate) text: String,
    pub(crate) bar: Option<Bar>,
}

impl One {
    pub(crate) fn of(source: &Source, id: u64) -> Made<Self> {
        let cluster = Cluster::of(source)?;
        let job = Job::of(source, id).map_err(|why| Refusal::at(&format!("job {id}"), why))?;
        let (status, state) = (&job.status, job.status.word("state"));
        let (name, (sign, class)) = (short(&status.word("name"), NAME_MAX), sign(&state));
        let (tasks, results) = (status.count("tasks"), &job.results);
        // Read the current usage only if tasks are running, because the node scans all jobs to report it.
        let now = if status.count("tasks_running") > 0 {
            used_now(source, id, job.address.is_some())
        } else {
            Vec::new()
        };
        let more = if results.is_more { "more than " } else { "" };
        Ok(Self {
            frame: Frame::new(source, &cluster, "/jobs", format!("{name} {id}")),
            life: life(&job, &state),
            why: restarts(&job).into_iter().chain(why(&job, &state)).collect(),
            commands: commands(status, &state, source),
            may_not: may_not(status, source),
            places: places(&job),
            tasks: (tasks > 1 && job.address.is_none()).then(|| (bar(status), tasks_text(status))),
            used: now.into_iter().chain(used(&job)).collect(),
            results: results
                .files
                .iter()
                .map(|(name, bytes)| (short(name, NAME_MAX), size(*bytes)))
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
                .map(|task| Task { reason: short(&task.reason, 200), ..task })
                .collect(),
            address: job.address,
        })
    }
}

/// Returns the lines that explain why the job is waiting or failed, and which of its settings kosfs ignores.
fn why(job: &Job, state: &str) -> Vec<String> {
    // Once the job has started, the first line of its `why` file only repeats the page's summary line.
    let has_begun = ["running", "done", "failed", "cancelled", "lost"].contains(&state);
    let reason = Some(job.status.word("reason")).filter(|reason| reason != "-");
    let lines = job.why.iter().skip(usize::from(has_begun)).take(PLACES_MAX);
    reason.iter().chain(lines).map(|line| short(line, 400)).collect()
}

/// A sentence that reports the restarts of the job or of its tasks, if there were any.
fn restarts(job: &Job) -> Option<String> {
    // The status has the attempt number of the task that started last.
    let attempt = job.status.count("attempt");
    if job.status.count("tasks") <= 1 {
        return (attempt > 1).then(|| format!("This job was restarted {}.", counted(attempt - 1, "time")));
    }
    let tasks: Vec<_> =
        job.restarted.iter().map(|task| format!("#{} (attempt {})", task.index, task.attempt)).collect();
    if tasks.is_empty() {
        (attempt > 1).then(|| "At least one task of this job was restarted.".to_owned())
    } else {
        Some(format!("Restarted tasks include {}.", tasks.join(", ")))
    }
}

/// Returns the job's summary line, such as `failed with exit status 1 on node-2 after 14m00s, 3h02m ago,
/// submitted by bob`.
fn life(job: &Job, state: &str) -> String {
    let status = &job.status;
    let uid = status.word("uid");
    let user = users().remove(&uid).unwrap_or(uid);
    let ran = span(status.seconds(SystemTime::now()));
    let at = match (state, &job.nodes[..]) {
        (_, []) => String::new(),
        (_, [one]) => format!(" on {one}"),
        (_, [one, others @ ..]) => format!(" on {one} and {}", counted(others.len() as u64, "other node")),
    };
    let ago = |key| time(status, key).map(|at| format!(", {} ago", span(since(at)))).unwrap_or_default();
    match state {
        "running" => format!("running{at} for {ran}, submitted by {user}"),
        "done" | "failed" | "cancelled" | "lost" => {
            let exit = status.0.get("exit").and_then(Value::as_u64).filter(|&exit| exit > 0);
            let exit = exit.map(|exit| format!(" with exit status {exit}")).unwrap_or_default();
            format!("{state}{exit}{at} after {ran}{}, submitted by {user}", ago("ended"))
        }
        _ => format!("{state} for {ran}, submitted by {user}"),
    }
}

/// Returns the actions that apply in `state`. The ownership check here only selects which buttons to show;
/// file permissions are enforced when a button is pressed.
fn commands(status: &Status, state: &str, source: &Source) -> Vec<Action> {
    let (id, uid) = (status.count("id"), source.uid.map(u64::from));
    let is_own = uid == Some(status.count("uid"));
    let action = |what, line: String, word, key, question: String| {
        let may = is_own || (uid == Some(0) && word != "again");
        Action { what, line, button: may.then_some((word, key)), question }
    };
    let by_kos = |what, word, key, question| action(what, format!("kos {word} {id}"), word, key, question);
    let cancel = by_kos("Cancel", "cancel", 'x', cancel_question(status));
    match state {
        "done" | "failed" | "cancelled" | "lost" => {
            let again = format!("kos submit {}/jobs/{id}/spec", source.mount.display());
            let question = format!("Remove job {id}, including its output and results?");
            vec![
                action("Run again", again, "again", 'a', String::new()),
                action("Remove", format!("kos rm {id}"), "remove", 'd', question),
            ]
        }
        "suspended" => vec![by_kos("Resume", "resume", 's', String::new()), cancel],
        _ => vec![by_kos("Suspend", "suspend", 's', String::new()), cancel],
    }
}

fn cancel_question(status: &Status) -> String {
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

fn may_not(status: &Status, source: &Source) -> String {
    match source.uid.map(u64::from) {
        None => "To control this job from the console, log in with `kos login`.".to_owned(),
        Some(uid) if uid == 0 || uid == status.count("uid") => String::new(),
        Some(_) => "Only the job's owner and root can control this job.".to_owned(),
    }
}

fn places(job: &Job) -> Option<(&'static str, Vec<(String, String)>)> {
    let mut nodes: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    job.places.iter().for_each(|(task, node)| nodes.entry(node).or_default().push(task));
    let (heading, noun) =
        if job.address.is_some() { ("Running replicas", "replica") } else { ("Running ranks", "rank") };
    let line = |(node, tasks): (&&str, &Vec<&str>)| {
        let numbers = short(&tasks.join(", #"), 4 * PLACES_MAX);
        ((*node).to_owned(), format!("{} (#{numbers})", counted(tasks.len() as u64, noun)))
    };
    let mut lines: Vec<_> = nodes.iter().take(PLACES_MAX).map(line).collect();
    if nodes.len() > PLACES_MAX {
        lines.push((counted((nodes.len() - PLACES_MAX) as u64, "other node"), "not shown".to_owned()));
    }
    (!lines.is_empty()).then_some((heading, lines))
}

/// Returns the current total resource usage of the job's running tasks, omitting values that are not
/// measured.
fn used_now(source: &Source, id: u64, is_service: bool) -> Vec<Used> {
    let mut places = source.rows("sched/running");
    places.retain(|place| place.count("id") == id);
    let sum = |key| places.iter().filter_map(|place| number(place, key)).reduce(|one, other| one + other);
    let cores = sum("cores_used").zip(sum("cores_asked")).map(|(used, asked)| Used {
        name: "Current cores",
        // A service reserves no cores, so there is no requested amount to show.
        text: if asked > 0.0 { format!("{used:.1} of {asked}") } else { format!("{used:.1}") },
        bar: (asked > 0.0).then(|| Bar::new(&[("", (used * 100.0) as u64)], (asked * 100.0) as u64)),
    });
    let memory = sum("memory_bytes").map(|used| used as u64).map(|used| {
        let asked = sum("memory_bytes_asked").map(|asked| asked as u64);
        let of = asked.map(|asked| format!(" of {}", size(asked))).unwrap_or_default();
        Used {
            name: "Current memory",
            text: size(used) + &of,
            bar: asked.map(|asked| Bar::used(used, asked)),
        }
    });
    // A service runs until it is cancelled, so the scheduler's estimate does not apply.
    let left = seconds_left(&places).filter(|_| !is_service).map(|left| Used {
        name: "Time left",
        text: format!("about {}", span(left)),
        bar: None,
    });
    [cores, memory, left].into_iter().flatten().collect()
}

fn tasks_text(status: &Status) -> String {
    let [all, done, running, failed] =
        ["tasks", "tasks_done", "tasks_running", "tasks_failed"].map(|key| count(status.count(key)));
    // The scheduler counts the tasks that a cancellation stopped together with the failed tasks.
    let unfinished = if status.word("state") == "cancelled" { "cancelled or failed" } else { "failed" };
    format!("{done} of {all} done, {running} running, {failed} {unfinished}")
}

/// Returns the job's recorded usage and requested resources. No usage is recorded until the first task has
/// ended.
fn used(job: &Job) -> Vec<Used> {
    let (known, asked) = (&job.metrics, job.asked.as_ref());
    let memory = known.count("memory_bytes");
    let mut used = Vec::new();
    let mut add = |name, text: String, bar| used.push(Used { name, text, bar });
    if memory > 0 {
        match asked.and_then(|asked| asked.mem_bytes) {
            Some(most) => add(
                "Peak memory",
                format!("{} of {}", size(memory), size(most)),
                Some(Bar::used(memory, most)),
            ),
            None => add("Peak memory", size(memory), None),
        }
        add("CPU time", format!("{} s", known.word("cpu_seconds")), None);
        let [read, written] = ["read_bytes", "written_bytes"].map(|key| size(known.count(key)));
        add("I/O", format!("{read} read, {written} written"), None);
    }
    let [waited, ran] = ["wait_seconds", "run_seconds"].map(|key| known.word(key));
    if waited != "-" {
        let ran = if ran == "-" { String::new() } else { format!(", ran for {ran} s") };
        add("Time", format!("queued for {waited} s{ran}"), None);
    }
    if let Some(asked) = asked {
        let cores = asked.cpus.map(|cpus| counted(cpus.into(), "core"));
        let gpus = (asked.gpus > 0).then(|| counted(asked.gpus.into(), "GPU"));
        let time = asked.time_secs.map(|secs| format!("time limit {}", span(secs)));
        let words: Vec<_> = [cores, gpus, time].into_iter().flatten().collect();
        if !words.is_empty() {
            add("Requested per task", words.join(", "), None);
        }
    }
    used
}
