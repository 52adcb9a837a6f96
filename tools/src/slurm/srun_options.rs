//! Parses and validates the options of `srun`.

use super::options::ParsedArgs;
use super::request::Request;
use super::step::plan::{GpuRequest, StepRequest};
use super::step::supervisor::StepLimits;
use kos_core::job::spec::slurm_options::{Command, Effect};
use kos_core::job::spec::{bound_gpus, expand_hostlist, file_pattern, is_cyclic, time_limit_secs};
use kos_types::resource_limits;
use std::time::Duration;

pub(super) struct SrunOptions {
    pub(super) given: Request,
    pub(super) request: StepRequest,
    /// How many of the step's GPUs on a node each task sees, or `None` for all.
    pub(super) bound_gpus: Option<u32>,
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
        let given = Request::parse(Command::Srun, words)?;
        let parsed = &given.parsed;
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
            gpus: gpus(parsed)?,
            required: hosts("nodelist")?,
            excluded: hosts("exclude")?,
            first_node: option("relative", 0)?.unwrap_or(0) as usize,
            overcommits: parsed.has("overcommit"),
            takes_whole_nodes: parsed.has("whole"),
            is_cyclic: is_cyclic(parsed.value("distribution").unwrap_or("block"))
                .map_err(|why| format!("error: --distribution={why}"))?,
        };
        let bound_gpus = match (parsed.value("gpu-bind"), request.gpus) {
            (Some(value), _) => bound_gpus(value).map_err(|why| format!("error: --gpu-bind={why}"))?,
            (None, Some(GpuRequest::PerTask(count))) => Some(count),
            (None, _) => None,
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
        Ok(Self { wait_max: immediate(parsed)?, propagated, given, bound_gpus, request, limits })
    }

    /// Returns the command-line options to apply to the job, for when `srun` has to create one.
    pub(super) fn for_job(&self) -> impl Iterator<Item = (&str, Option<&str>)> {
        self.given.with_effect(&[Effect::Job, Effect::Both])
    }

    /// Returns the names of the given options that have no effect.
    pub(super) fn ineffective(&self, creates_job: bool) -> impl Iterator<Item = &str> {
        let options = self.given.with_effect(if creates_job {
            &[Effect::Inert]
        } else {
            &[Effect::Inert, Effect::Job]
        });
        let disables_binding = |&(name, value): &(&str, Option<&str>)| {
            name.ends_with("-bind") && matches!(value, Some("q" | "quiet" | "no" | "none"))
        };
        options.filter(move |option| !disables_binding(option)).map(|(name, _)| name)
    }
}
