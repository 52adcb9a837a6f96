//! `kos shell`: opens an interactive shell in a new job.

use super::error::{SlurmError, SlurmResult};
use super::interactive::InteractiveJob;
use super::srun;
use super::srun_options::SrunOptions;
use super::step::allocation::Allocation;
use crate::cli::{Exit, Failure, Outcome};
use crate::jobs::MountSelector;
use crate::jobs::tree::JobsDir;
use std::io::{self, IsTerminal};

const DEFAULT_SHELL: &str = "/bin/bash";

#[derive(Debug, clap::Args)]
#[command(
    after_help = "Exit codes: the shell's exit status. Otherwise 1 failure, 2 usage error, 3 not running."
)]
pub(crate) struct Shell {
    /// Command to run instead of your shell, with its arguments
    #[arg(last = true, value_name = "PROGRAM")]
    command: Vec<String>,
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
    /// Container image on the mount. It must contain /bin/bash
    #[arg(long, value_name = "PATH")]
    image: Option<String>,
    #[command(flatten)]
    place: MountSelector,
}

pub(crate) fn run(args: &Shell) -> Outcome {
    let Shell { command, cpus, gpus, mem, time, on, image, place } = args;
    let mut header = Vec::new();
    for (key, value) in
        [("cpus", cpus), ("gpus", gpus), ("mem", mem), ("time", time), ("on", on), ("image", image)]
    {
        let Some(value) = value else { continue };
        if value.contains(['"', '\n']) {
            return Err(Failure::new(format!("--{key} cannot contain a double quote or a newline")));
        }
        header.push(format!("#KOS \"--{key}={value}\""));
    }
    let shell = [if image.is_some() { DEFAULT_SHELL.to_owned() } else { login_shell() }];
    let command = if command.is_empty() { &shell[..] } else { command };
    let job = InteractiveJob { command: "shell", header, is_quiet: false, wait_max: None };
    let status = job.run(&JobsDir::open(place)?, |job| open(job, command));
    status
        .map(Exit::Job)
        .map_err(|SlurmError(why)| Failure::new(why.trim_start_matches("error: ").to_owned()))
}

pub(super) fn login_shell() -> String {
    std::env::var("SHELL").ok().filter(|shell| !shell.is_empty()).unwrap_or_else(|| DEFAULT_SHELL.to_owned())
}

/// Runs `command` on node 0 of the job. The command gets a terminal if this process has one.
pub(super) fn open(job: &Allocation, command: &[String]) -> SlurmResult<u8> {
    let mode = if io::stdin().is_terminal() && io::stdout().is_terminal() { "--pty" } else { "--unbuffered" };
    let options = ["--interactive", "--ntasks=1", mode, "--"].map(str::to_owned);
    srun::run_step(job, &SrunOptions::parse(&[&options[..], command].concat())?)
}
