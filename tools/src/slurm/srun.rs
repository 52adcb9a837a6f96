//! `srun`: runs a program as a step of a job. Outside a job, it first creates one.

use super::error::{SlurmResult, print_slurm_error};
use super::interactive::InteractiveJob;
use super::mpi;
use super::request::directives;
use super::srun_options::SrunOptions;
use super::step::allocation::Allocation;
use super::step::ledger::{RunningStep, StepRecord};
use super::step::messages::{Input, Launch, TaskLaunch};
use super::step::output::{Destination, OutputStyle, StepOutput};
use super::step::plan::{JobShape, StepPlan, StepRequest};
use super::step::{environment, server, supervisor, terminal};
use crate::jobs::submit::default_name;
use crate::jobs::tree::JobsDir;
use kos_core::job::spec::file_pattern::{PatternValues, StepValues, fill_for_step};
use std::io::{self, IsTerminal};
use std::path::PathBuf;
use std::{env, fs};

/// Runs `srun` with the arguments `words`, and returns the highest exit status of its tasks.
pub(super) fn run(tree: &JobsDir, words: &[String]) -> SlurmResult<u8> {
    let current = Allocation::current(tree)?;
    match (&current, words) {
        (Some(job), [mode]) if mode == "--serve" => return Ok(server::run(job, None)?),
        (Some(job), [mode, task]) if mode == "--serve" => return Ok(server::run(job, task.parse().ok())?),
        (Some(job), [mode]) if mode == super::ssh::SERVE => return super::ssh::serve(job),
        _ => {}
    }
    let mut options = SrunOptions::parse(words)?;
    use_host_names(tree, &mut options.request);
    let named =
        options.given.parsed.value("jobid").map(str::to_owned).or_else(|| env::var("SLURM_JOB_ID").ok());
    let job = match (current, named) {
        (Some(job), Some(id)) if id.parse() == Ok(job.slurm_id()) => Some(job),
        (_, Some(id)) => Some(super::enter::attach(tree, &id)?),
        (current, None) => current,
    };
    for name in options.ineffective(job.is_none()) {
        print_slurm_error("srun", &format!("warning: --{name} has no effect on a step"));
    }
    if let Some(job) = job {
        check_container(&job, &options)?;
        return run_step(&job, &options);
    }
    let header = directives([("job-name", Some(step_name(&options)))].into_iter().chain(options.for_job()))?;
    let (is_quiet, wait_max) = (options.given.parsed.has("quiet"), options.wait_max);
    InteractiveJob { command: "srun", header, is_quiet, wait_max }.run(tree, |job| run_step(job, &options))
}

/// Replaces the other names of machines with their host names, by which a job knows them.
fn use_host_names(tree: &JobsDir, request: &mut StepRequest) {
    if request.required.is_empty() && request.excluded.is_empty() {
        return;
    }
    // A job that declares its files cannot read the list of machines, so only host names work in it.
    let workers = super::workers::all(tree).unwrap_or_default();
    for name in request.required.iter_mut().chain(&mut request.excluded) {
        if let Some(worker) = workers.iter().find(|worker| worker.is_named(name) && !worker.host.is_empty()) {
            name.clone_from(&worker.host);
        }
    }
}

/// Refuses container options that differ from the job's, because a step runs in the job's sandbox.
fn check_container(job: &Allocation, options: &SrunOptions) -> SlurmResult<()> {
    let lines = directives(
        options.for_job().filter(|(name, _)| matches!(*name, "container-image" | "container-mounts")),
    )?;
    if lines.is_empty() && options.given.parsed.has("container-name") && job.job.spec()?.image.is_none() {
        return Err(
            "error: --container-name: the job has no container; add --container-image to its script".into()
        );
    }
    if lines.is_empty() {
        return Ok(());
    }
    let asked = kos_core::job::spec::parse(format!("#!/bin/sh\n{}\n", lines.join("\n")).as_bytes())
        .map_err(|e| format!("error: {e}"))?;
    let [asked, own] =
        [asked, job.job.spec()?].map(|spec| (spec.image, spec.slurm.unwrap_or_default().container.mounts));
    if asked.0 == own.0 && asked.1.iter().all(|mount| own.1.contains(mount)) {
        return Ok(());
    }
    Err(format!("error: a step runs in its job's container; add to the job's script:\n{}", lines.join("\n"))
        .into())
}

fn step_name(options: &SrunOptions) -> &str {
    let program = &options.given.parsed.positional[0];
    options.given.parsed.value("job-name").unwrap_or_else(|| default_name(program))
}

pub(super) fn run_step(job: &Allocation, options: &SrunOptions) -> SlurmResult<u8> {
    let parsed = &options.given.parsed;
    let shape = JobShape {
        hosts: &job.hosts,
        cores: job.number("KOS_CPUS").unwrap_or(1),
        gpus: job.number("SLURM_GPUS_ON_NODE").unwrap_or(0),
        tasks: job.number("SLURM_NTASKS").unwrap_or(job.hosts.len() as u32),
        cpus_per_task: job.number("SLURM_CPUS_PER_TASK").unwrap_or(1),
    };
    let plan = StepPlan::new(shape, &options.request).map_err(|why| format!("error: {why}"))?;
    // A step inside another step must share resources, because it would otherwise wait for its parent forever.
    let overlaps = job.text("SLURM_STEP_NUM_TASKS").is_some()
        || ["overlap", "oversubscribe", "external-launcher", "interactive"]
            .iter()
            .any(|name| parsed.has(name));
    let directory = env::current_dir()?
        .join(parsed.value("container-workdir").or_else(|| parsed.value("chdir")).unwrap_or_default());
    if plan.tasks > 1 {
        mpi::check(parsed.value("mpi"), &parsed.positional[0], &directory)?;
    }
    let running =
        job.ledger.begin((step_name(options), overlaps), options.wait_max, |taken| plan.place(taken))?;
    let status = PlacedStep { job, options, plan: &plan, record: &running.record, directory }.run(&running);
    let finished = job.ledger.finish(running, *status.as_ref().unwrap_or(&1));
    Ok(status.and_then(|status| finished.map(|()| status))?)
}

/// A step (one call of `srun`) that has been assigned an ID and nodes. In its methods, `position` is an index
/// into the step's list of nodes.
struct PlacedStep<'a> {
    job: &'a Allocation,
    options: &'a SrunOptions,
    plan: &'a StepPlan<'a>,
    record: &'a StepRecord,
    directory: PathBuf,
}

impl PlacedStep<'_> {
    fn run(&self, running: &RunningStep) -> io::Result<u8> {
        let parsed = &self.options.given.parsed;
        let mut destinations = vec![[Destination::Stdout, Destination::Stderr]; self.plan.tasks as usize];
        for (position, share) in self.record.shares.iter().enumerate() {
            for &rank in &share.ranks {
                let patterns =
                    [parsed.value("output"), parsed.value("error").or_else(|| parsed.value("output"))];
                for (destination, pattern) in destinations[rank as usize].iter_mut().zip(patterns) {
                    if let Some(file) = self.redirection(pattern, position, rank) {
                        *destination = Destination::File(self.directory.join(file));
                    }
                }
            }
        }
        let style = OutputStyle {
            appends: parsed.value("open-mode").is_some_and(|mode| mode.starts_with('a')),
            labels: parsed.has("label"),
            is_unbuffered: parsed.has("unbuffered") || parsed.has("pty"),
        };
        let output = StepOutput::open(&destinations, style)?;
        let is_merged = output.is_merged();
        let launches = (0..self.record.shares.len()).map(|position| self.launch(position, is_merged));
        supervisor::run(self.job, running, launches.collect(), (output, self.options.limits))
    }

    /// Returns the file that the value of `--output`, `--error` or `--input` selects for a task. Returns
    /// `None` if the task uses the stream of `srun`.
    fn redirection(&self, pattern: Option<&str>, position: usize, rank: u32) -> Option<String> {
        let (job, pattern) = (self.job, pattern.filter(|&pattern| pattern != "all")?);
        let only_task = pattern.parse::<u32>().ok().filter(|&task| task < self.plan.tasks);
        if pattern == "none" || only_task.is_some() {
            return (only_task != Some(rank)).then(|| "/dev/null".to_owned());
        }
        let values = PatternValues {
            job: job.text("SLURM_ARRAY_JOB_ID").and_then(|id| id.parse().ok()).unwrap_or(job.job.id),
            id: job.slurm_id(),
            task: job.number("SLURM_ARRAY_TASK_ID"),
            name: job.text("SLURM_JOB_NAME").unwrap_or_default(),
            user: job.text("SLURM_JOB_USER").unwrap_or_default(),
            node: &job.hosts[self.record.shares[position].node],
        };
        fill_for_step(
            pattern,
            &values,
            Some(StepValues { step: self.record.id, node: position as u32, rank }),
        )
    }

    fn input(&self, position: usize, rank: u32) -> Input {
        let parsed = &self.options.given.parsed;
        let is_local = self.job.local_node == Some(self.record.shares[position].node);
        match self.redirection(parsed.value("input"), position, rank) {
            Some(file) => Input::File(file),
            None if parsed.has("pty") && rank == 0 => Input::Terminal(terminal::window_size()),
            None if parsed.has("pty") => Input::Empty,
            None if is_local && self.plan.tasks == 1 && !io::stdin().is_terminal() => Input::Inherited,
            None if fs::read_link("/proc/self/fd/0").is_ok_and(|file| file.as_os_str() == "/dev/null") => {
                Input::Empty
            }
            None => Input::Forwarded,
        }
    }

    fn launch(&self, position: usize, merges_output: bool) -> Launch {
        let (parsed, share) = (&self.options.given.parsed, &self.record.shares[position]);
        let is_external = self.job.local_node.is_none();
        let mut environment = environment::exported(&parsed.list("export"), is_external);
        environment::propagate_limits(&mut environment, &self.options.propagated);
        mpi::guard(&mut environment, self.plan.tasks > 1 && !parsed.has("mpi"));
        // Do not set the step's and the task's environment variables for an interactive shell. Like a batch
        // script, it gets only those of the job.
        let is_shell = parsed.has("interactive");
        if !is_shell {
            let (step, preserves_size) = ((self.plan, self.record), parsed.has("preserve-env"));
            environment.extend(environment::node_variables(self.job, step, position, preserves_size));
        }
        let task = |(local, &rank): (u32, &u32)| TaskLaunch {
            rank,
            variables: if is_shell { Vec::new() } else { environment::task_variables(rank, local) },
            gpus: self.plan.visible_gpus(share, local, self.options.bound_gpus),
            input: self.input(position, rank),
        };
        let mut launch = Launch {
            command: parsed.positional.clone(),
            environment,
            is_external,
            directory: self.directory.clone().into(),
            requires_directory: parsed.has("chdir") || parsed.has("container-workdir"),
            merges_output,
            tasks: (0..).zip(&share.ranks).map(task).collect(),
        };
        if !is_shell && self.job.hosts.len() > 1 {
            environment::add_pytorch_defaults(&mut launch, self.record, position);
        }
        launch
    }
}
