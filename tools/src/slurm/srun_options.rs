//! Parses and validates the options of `srun`.

use super::options::{self, ParsedArgs};
use super::step::plan::{GpuRequest, StepRequest};
use super::step::supervisor::StepLimits;
use kos_core::job::spec::expand_hostlist;
use kos_core::job::spec::{file_pattern, time_limit_secs};
use kos_types::resource_limits;
use std::time::Duration;

/// The options that apply only to a step.
const STEP_OPTIONS: &str = "chdir=D disable-status,X distribution=m error=e exact, export= external-launcher, immediate:I \
    input=i interactive, jobid= kill-on-bad-exit:K label,l mpi= open-mode= output=o overcommit,O overlap, preserve-env,E \
    propagate: pty, quiet,Q quit-on-interrupt, relative=r unbuffered,u wait=W whole,";
/// The options that apply to a step, and also to the job if `srun` has to create one.
const SHARED_OPTIONS: &str = "container-env= container-image= container-mount-home, container-mounts= container-name= \
    container-readonly, container-workdir= no-container-entrypoint, no-container-mount-home, no-container-remap-root, \
    cpus-per-task=c exclude=x exclusive: gpus=G gpus-per-node= gpus-per-task= gres= job-name=J \
    nodelist=w nodes=N ntasks=n ntasks-per-node= oversubscribe,s tasks-per-node= time=t";
/// The options that apply only if `srun` creates a job.
const JOB_OPTIONS: &str = "account=A begin=b comment= constraint=C cpus-per-gpu= dependency=d hold,H licenses=L mem= \
    mem-per-cpu= mem-per-gpu= ntasks-per-gpu= partition=p qos=q reservation= tmp=";
/// The tuning options that kosfs has no equivalent for. They cause a warning.
const TUNING_OPTIONS: &str = "accel-bind= acctg-freq= contiguous, cores-per-socket= cpu-bind= cpu-freq= gpu-bind= gpu-freq= \
    gres-flags= hint= mem-bind= msg-timeout= network= no-kill:k ntasks-per-core= ntasks-per-socket= priority= profile= \
    resv-ports: slurmd-debug= sockets-per-node= threads=T threads-per-core= time-min= tres-bind= tres-per-task= \
    use-min-nodes, verbose,v wckey=";

pub(super) struct SrunOptions {
    pub(super) parsed: ParsedArgs,
    pub(super) request: StepRequest,
    pub(super) limits: StepLimits,
    /// The names of the resource limits that the tasks get from `srun`.
    pub(super) propagated: Vec<&'static str>,
    /// `--immediate`: how long to wait for resources.
    pub(super) wait_max: Option<Duration>,
}

fn number(name: &str, value: &str, min: u32) -> Result<u32, String> {
    let number = value.parse().ok().filter(|&number| number >= min);
    number.ok_or_else(|| format!("error: --{name}={value}: expected a whole number of at least {min}"))
}

fn seconds(name: &str, value: &str) -> Result<u64, String> {
    kos_types::units::seconds(value).or_else(|_| number(name, value, 0).map(u64::from))
}

pub(super) fn immediate(parsed: &ParsedArgs) -> Result<Option<Duration>, String> {
    let secs = seconds("immediate", parsed.value("immediate").unwrap_or("1"))?;
    Ok(parsed.has("immediate").then(|| Duration::from_secs(secs)))
}

fn gpus(parsed: &ParsedArgs) -> Result<Option<GpuRequest>, String> {
    let count = |name, value: &str| number(name, value.rsplit(':').next().unwrap_or(value), 0);
    let option = |name| parsed.value(name).map(|value| count(name, value)).transpose();
    let generic = match parsed.value("gres") {
        None => None,
        Some("none") => Some(0),
        Some("gpu") => Some(1),
        // Default to one GPU if the value has a type but no count, as in `gpu:a100`.
        Some(value) if value.starts_with("gpu:") && !value.contains(',') => {
            Some(count("gres", value).unwrap_or(1))
        }
        Some(value) => {
            return Err(format!("error: --gres={value}: the only supported generic resource is gpu"));
        }
    };
    let per_node = option("gpus-per-node")?.or(generic).map(GpuRequest::PerNode);
    let total = option("gpus")?.map(GpuRequest::Total);
    Ok(option("gpus-per-task")?.map(GpuRequest::PerTask).or(per_node).or(total))
}

impl SrunOptions {
    pub(super) fn parse(words: &[String]) -> Result<Self, String> {
        let known = [STEP_OPTIONS, SHARED_OPTIONS, JOB_OPTIONS, TUNING_OPTIONS].join(" ");
        let mut parsed = options::parse(&known, words, true)?;
        parsed.add_environment(&known, "SRUN", "CPUS_PER_TASK EXPORT_ENV=export");
        let variables = "EXPORT_ENV=export KILL_BAD_EXIT=kill-on-bad-exit LABELIO=label OPEN_MODE OVERCOMMIT OVERLAP \
            UNBUFFEREDIO=unbuffered WAIT";
        parsed.add_environment(&known, "SLURM", variables);
        if parsed.positional.is_empty() {
            return Err("error: no program was given; usage: srun [OPTION…] PROGRAM [ARG…]".into());
        }
        for pattern in ["output", "error", "input"].into_iter().filter_map(|name| parsed.value(name)) {
            file_pattern::check(pattern).map_err(|why| format!("error: {why}"))?;
        }
        if parsed.value("open-mode").is_some_and(|mode| !["a", "append", "t", "truncate"].contains(&mode)) {
            return Err("error: --open-mode: expected append or truncate".into());
        }
        if parsed.has("pty") {
            parsed.refuse("input output error label").map_err(|why| format!("{why} with --pty"))?;
        }
        let option = |name, min| parsed.value(name).map(|value| number(name, value, min)).transpose();
        let hosts = |name| expand_hostlist(parsed.value(name).unwrap_or_default());
        let least_nodes = parsed.value("nodes").and_then(|range| range.split('-').next());
        let request = StepRequest {
            tasks: option("ntasks", 1)?,
            nodes: least_nodes.map(|least| number("nodes", least, 1)).transpose()?,
            tasks_per_node: option("ntasks-per-node", 1)?.or(option("tasks-per-node", 1)?),
            cpus_per_task: option("cpus-per-task", 1)?,
            gpus: gpus(&parsed)?,
            required: hosts("nodelist")?,
            excluded: hosts("exclude")?,
            first_node: option("relative", 0)?.unwrap_or(0) as usize,
            overcommits: parsed.has("overcommit"),
            takes_whole_nodes: parsed.has("whole"),
            is_cyclic: match parsed.value("distribution").and_then(|levels| levels.split([':', ',']).next()) {
                None | Some("block" | "*") => false,
                Some("cyclic") => true,
                Some(other) => {
                    return Err(format!("error: --distribution={other}: expected block or cyclic"));
                }
            },
        };
        let time = time_limit_secs(parsed.value("time").unwrap_or("0"));
        let limits = StepLimits {
            time_secs: time.map_err(|why| format!("error: --time={why}"))?,
            wait_secs: parsed
                .value("wait")
                .map(|value| seconds("wait", value))
                .transpose()?
                .filter(|&secs| secs > 0),
            ends_on_failure: parsed.has("kill-on-bad-exit") && option("kill-on-bad-exit", 0)? != Some(0),
        };
        let propagate = parsed.has("propagate").then(|| parsed.value("propagate").unwrap_or_default());
        let propagated =
            resource_limits::selected(propagate).map_err(|why| format!("error: --propagate={why}"))?;
        Ok(Self { wait_max: immediate(&parsed)?, propagated, parsed, request, limits })
    }

    /// Returns the command-line options to apply to the job, for when `srun` has to create one.
    pub(super) fn for_job(&self) -> impl Iterator<Item = (&str, Option<&str>)> {
        // With `--overcommit`, leave out the task counts. The tasks then share one core on each node, so the
        // job must not reserve a core for each task.
        let is_shared = |name: &str| {
            options::defines(SHARED_OPTIONS, name) && !(self.request.overcommits && name.contains("tasks"))
        };
        self.parsed
            .except(&[])
            .filter(move |(name, _)| is_shared(name) || options::defines(JOB_OPTIONS, name))
    }

    /// Returns the names of the given options that have no effect.
    pub(super) fn ineffective(&self, creates_job: bool) -> impl Iterator<Item = &str> {
        let is_ineffective = move |&(name, value): &(&str, Option<&str>)| {
            let disables_binding =
                name.ends_with("-bind") && matches!(value, Some("q" | "quiet" | "no" | "none"));
            options::defines(TUNING_OPTIONS, name) && !disables_binding
                || options::defines(JOB_OPTIONS, name) && !creates_job
        };
        self.parsed.except(&[]).filter(is_ineffective).map(|(name, _)| name)
    }
}
