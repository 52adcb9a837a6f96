//! `salloc`: allocates resources, and then opens a shell in the job or runs a command on this machine.

use super::error::{SlurmResult, print_slurm_error};
use super::interactive::InteractiveJob;
use super::request::{Request, directives};
use super::step::allocation::Allocation;
use super::{sbatch, shell, srun_options};
use crate::jobs::submit::default_name;
use crate::jobs::tree::JobsDir;
use kos_core::job::spec::slurm_options;
use rustix::process::{Pid, Signal, kill_process};
use signal_hook::consts::{SIGCHLD, SIGHUP, SIGTERM};
use signal_hook::iterator::Signals;
use std::os::unix::process::ExitStatusExt;
use std::process::Command;

/// The environment variables that identify a task within the job. They are not passed to the command that
/// `salloc` runs locally, because that command is not a task.
const TASK_VARIABLES: [&str; 4] = ["SLURM_PROCID", "SLURM_LOCALID", "SLURM_NODEID", "SLURM_GTIDS"];

pub(super) fn run(tree: &JobsDir, words: &[String]) -> SlurmResult<u8> {
    let request = Request::parse(slurm_options::Command::Salloc, words)?;
    let parsed = &request.parsed;
    let name = parsed.positional.first().map(|program| default_name(program)).or(Some("interactive"));
    let header = directives([("job-name", name)].into_iter().chain(request.for_job()))?;
    let (is_quiet, wait_max) = (parsed.has("quiet"), srun_options::immediate(parsed)?);
    InteractiveJob { command: "salloc", header, is_quiet, wait_max }.run(tree, |job| {
        let announce = |verb| {
            if !is_quiet {
                print_slurm_error("salloc", &format!("{verb} job allocation {}", job.job.id));
            }
        };
        announce("Granted");
        let status = match parsed.positional.split_first() {
            Some((program, args)) => run_locally(tree, job, program, args),
            None => shell::open(job, &[shell::login_shell()]),
        };
        announce("Relinquishing");
        status
    })
}

/// Runs a command outside the job, with the variables through which its `srun` calls find the job.
fn run_locally(tree: &JobsDir, job: &Allocation, program: &str, args: &[String]) -> SlurmResult<u8> {
    let is_passed = |name: &str| name.starts_with("SLURM_") && !TASK_VARIABLES.contains(&name);
    let mut command = Command::new(program);
    command.args(args).envs(job.variables.iter().filter(|(name, _)| is_passed(name)));
    command.env_remove("KOS_JOB_ID").env("KOS_MOUNT", sbatch::mount(tree));
    let mut signals = Signals::new([SIGCHLD, SIGHUP, SIGTERM])?;
    let mut child = command.spawn().map_err(|e| format!("error: cannot start {program}: {e}"))?;
    loop {
        if let Some(status) = child.try_wait()? {
            let status = status.code().or_else(|| status.signal().map(|signal| 128 + signal));
            return Ok(status.and_then(|code| code.try_into().ok()).unwrap_or(1));
        }
        for signal in signals.wait().filter(|&signal| signal != SIGCHLD).filter_map(Signal::from_named_raw) {
            kill_process(Pid::from_child(&child), signal).map_err(std::io::Error::from)?;
        }
    }
}
