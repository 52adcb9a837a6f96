//! `kos shell`: opens an interactive shell in a new or running job.

use super::error::{SlurmError, SlurmResult};
use super::interactive::InteractiveJob;
use super::srun;
use super::srun_options::SrunOptions;
use super::step::allocation::Allocation;
use crate::cli::{Exit, Failure, Outcome};
use crate::jobs::MountSelector;
use crate::jobs::tree::JobsDir;
use std::io::{self, IsTerminal};

/// The options of a step that keeps the variables and the working directory of its job.
pub(super) const AS_THE_JOB: [&str; 2] = ["--export=TERM", "--chdir=/proc/self/cwd"];
const DEFAULT_SHELL: &str = "/bin/bash";

#[derive(Debug, clap::Args)]
#[command(
    after_help = "Exit codes: the shell's exit status. Otherwise 1 failure, 2 usage error, 3 not running."
)]
pub(crate) struct Shell {
    /// Command to run instead of your shell, with its arguments
    #[arg(last = true, value_name = "PROGRAM")]
    command: Vec<String>,
    /// Open the shell inside this running job or task, with its environment variables and working directory
    #[arg(long, value_name = "JOB", conflicts_with = "Resources")]
    job: Option<String>,
    #[command(flatten)]
    resources: Resources,
    #[command(flatten)]
    place: MountSelector,
}

#[derive(Debug, clap::Args)]
pub(super) struct Resources {
    /// Number of CPU cores
    #[arg(long, value_name = "N")]
    cpus: Option<String>,
    /// Number of GPUs
    #[arg(long, value_name = "N")]
    gpus: Option<String>,
    /// Memory limit, such as 16G
    #[arg(long, value_name = "SIZE")]
    mem: Option<String>,
    /// Time limit, such as 2h
    #[arg(long, value_name = "TIME")]
    time: Option<String>,
    /// Labels that the node must have, such as host=gpu1
    #[arg(long, value_name = "LABEL,…")]
    on: Option<String>,
    /// Container image: a path on the mount, or docker://REGISTRY/NAME:TAG. It must contain /bin/bash
    #[arg(long, value_name = "PATH")]
    image: Option<String>,
    /// End the job when its GPUs have been unused for this long
    #[arg(long, value_name = "TIME")]
    idle: Option<String>,
}

impl Resources {
    /// Returns the given options as `--key=value`.
    pub(super) fn options(&self) -> Outcome<Vec<String>> {
        let Self { cpus, gpus, mem, time, on, image, idle } = self;
        let all = [
            ("cpus", cpus),
            ("gpus", gpus),
            ("mem", mem),
            ("time", time),
            ("on", on),
            ("image", image),
            ("idle", idle),
        ];
        let option = |(key, value): (&str, &String)| {
            if value.contains(['"', '\n']) {
                Err(Failure::new(format!("--{key} cannot contain a double quote or a newline")))
            } else {
                Ok(format!("--{key}={value}"))
            }
        };
        all.into_iter().filter_map(|(key, value)| Some((key, value.as_ref()?))).map(option).collect()
    }

    pub(super) fn header(&self) -> Outcome<Vec<String>> {
        Ok(self.options()?.iter().map(|option| format!("#KOS \"{option}\"")).collect())
    }
}

pub(crate) fn run(args: &Shell) -> Outcome {
    let (tree, header) = (JobsDir::open(&args.place)?, args.resources.header()?);
    let shell = [if args.resources.image.is_some() || args.job.is_some() {
        DEFAULT_SHELL.to_owned()
    } else {
        login_shell()
    }];
    let command = if args.command.is_empty() { &shell[..] } else { &args.command };
    outcome(match &args.job {
        Some(word) => super::enter::attach(&tree, word).and_then(|job| open_with(&job, &AS_THE_JOB, command)),
        None => InteractiveJob { command: "shell", header, is_quiet: false, wait_max: None }
            .run(&tree, |job| open(job, command)),
    })
}

pub(super) fn outcome(status: SlurmResult<u8>) -> Outcome {
    status
        .map(Exit::Job)
        .map_err(|SlurmError(why)| Failure::new(why.trim_start_matches("error: ").to_owned()))
}

pub(super) fn login_shell() -> String {
    std::env::var("SHELL").ok().filter(|shell| !shell.is_empty()).unwrap_or_else(|| DEFAULT_SHELL.to_owned())
}

/// Runs `command` on node 0 of the job. The command gets a terminal if this process has one.
pub(super) fn open(job: &Allocation, command: &[String]) -> SlurmResult<u8> {
    open_with(job, &[], command)
}

pub(super) fn open_with(job: &Allocation, options: &[&str], command: &[String]) -> SlurmResult<u8> {
    let mode = if io::stdin().is_terminal() && io::stdout().is_terminal() { "--pty" } else { "--unbuffered" };
    let options: Vec<_> = [options, &["--interactive", "--ntasks=1", mode, "--"]]
        .concat()
        .into_iter()
        .map(str::to_owned)
        .collect();
    srun::run_step(job, &SrunOptions::parse(&[&options[..], command].concat())?)
}
