//! The command-line definitions of the job commands. Each job option of `kos submit` corresponds to a key of
//! the job specification.

use super::options::{JobOption, job_options};
use crate::cli::locations::MOUNT_DEFAULT;
use crate::cli::{self, Failure, Outcome};
use crate::node::data_dir::DataDir;
use crate::node::member::membership::LocalMembership;
use clap::{Arg, ArgAction, ArgMatches, FromArgMatches, Subcommand};
use kos_types::JobState;
use std::path::PathBuf;

const EXIT_CODES_WAITING: &str = "Exit codes: after waiting, the highest exit status of the jobs. \
                                  Otherwise 0 success, 1 failure, 2 usage error, 3 not running.";
/// The default maximum number of jobs to list, and the number that a search reads at a time.
pub(super) const LISTED_MAX: usize = 1000;
const COMMAND: &str = "command";
const FILES: &str = "files";

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Submit job files or a command, and print the job IDs
    ///
    /// A job runs as one or more tasks, each of which is one run of the program. The job starts in its own working
    /// directory and can write only to the kosfs mount and to a private /tmp. The options from `--name` onwards apply
    /// only when you submit a command, which you give after `--`. When you submit a job file, set those options in the
    /// file: as keys in TOML, YAML or JSON, or in `#KOS` lines in a script.
    ///
    /// A command inherits your environment, including PATH and an activated Python environment, unless it runs in an
    /// image or is a WebAssembly program. Other users cannot read the inherited variables.
    Submit(Submit),
    /// List queued and running jobs
    #[command(visible_alias = "jobs")]
    Ps(Ps),
    /// Print the output of jobs
    ///
    /// With several jobs, each line starts with its job's ID.
    Logs(Logs),
    /// Print the directories of jobs
    ///
    /// A name selects only your own jobs.
    Path(Jobs),
    /// Wait for jobs to finish
    ///
    /// If you press Ctrl-C, the command exits and the jobs keep running.
    #[command(after_help = EXIT_CODES_WAITING)]
    Wait(Jobs),
    /// Cancel jobs
    ///
    /// Running tasks receive SIGTERM, and SIGKILL 30 seconds later unless the job sets `grace`. To cancel one task of an array job, give the job
    /// ID and the task index, such as 12_4 for task 4 of job 12.
    Cancel(JobSelection),
    /// Pause jobs
    ///
    /// A suspended job keeps its memory and GPUs. The pause does not count towards its time limit.
    Suspend(Jobs),
    /// Resume suspended jobs
    Resume(Jobs),
    /// Restart jobs from a checkpoint, on other machines if they have room
    ///
    /// Each running task receives the signal that the job set with `--checkpoint`, so that the task can save its state.
    /// When the task has exited, or the grace period is over, the task is queued again. A Slurm script without a
    /// checkpoint setting receives the signal named in its `--signal` option. A job with neither setting is stopped and
    /// queued again at once.
    Move(Move),
    /// Run finished jobs again
    ///
    /// A job keeps its ID, its environment and the files in its directory, such as checkpoints. New output is appended
    /// to the earlier output.
    Rerun(Rerun),
    /// Delete finished jobs, including their output and results
    Rm(Rm),
    /// Show the CPU, GPU and memory usage of jobs by month and user
    Usage(Usage),
    /// List the compute kernels that jobs can run, with their versions
    ///
    /// A compute kernel is a function in CUDA C, OpenCL C, C or WebAssembly that kosfs runs directly on files.
    Kernels(MountSelector),
}

#[derive(Debug, clap::Args)]
#[command(after_help = EXIT_CODES_WAITING)]
pub(crate) struct Submit {
    /// Job files: scripts, or specifications in TOML, YAML or JSON
    #[arg(value_name = "FILE", required_unless_present = COMMAND, conflicts_with = COMMAND)]
    pub(crate) files: Vec<PathBuf>,
    /// Command to run, with its arguments
    #[arg(last = true, value_name = "PROGRAM")]
    pub(crate) command: Vec<String>,
    /// Wait for the jobs to finish, and exit with their highest exit status. For a service, wait until all its replicas
    /// are healthy, and cancel it if they fail to start
    #[arg(long)]
    pub(crate) wait: bool,
    /// Start the command in the current directory, which must be on the kosfs mount. If you combine this option with
    /// `--image`, the image must contain /bin/sh
    #[arg(long, requires = COMMAND, conflicts_with = FILES)]
    pub(crate) here: bool,
    /// Do not pass your environment to the command, except for the variables that `--env` names
    #[arg(long, requires = COMMAND, conflicts_with = FILES)]
    pub(crate) clean_env: bool,
    #[command(flatten)]
    pub(crate) place: MountSelector,
    #[command(flatten)]
    pub(crate) options: JobOptions,
}

#[derive(Debug, clap::Args)]
pub(crate) struct Move {
    /// Time that a task gets to write its checkpoint
    #[arg(long, value_name = "DURATION", default_value = "60s", value_parser = kos_types::units::seconds)]
    pub(crate) grace: u64,
    #[command(flatten)]
    pub(crate) jobs: Jobs,
}

#[derive(Debug, clap::Args)]
pub(crate) struct Rerun {
    /// Run only the tasks of an array that have not succeeded
    #[arg(long)]
    pub(crate) failed: bool,
    #[command(flatten)]
    pub(crate) jobs: Jobs,
}

#[derive(Debug, clap::Args)]
pub(crate) struct Ps {
    /// Show each job's average GPU utilization, peak GPU memory and GPU energy
    #[arg(long)]
    pub(crate) gpus: bool,
    /// Include finished jobs
    #[arg(short, long)]
    pub(crate) all: bool,
    /// Maximum number of jobs to list. Running jobs are chosen first, then the newest jobs
    #[arg(short = 'n', long, value_name = "N", default_value_t = LISTED_MAX)]
    pub(crate) last: usize,
    /// List only jobs in these states: waiting, ready, running, suspended, done, failed, cancelled or lost
    #[arg(long, value_name = "STATE,…", value_delimiter = ',', value_parser = state)]
    pub(crate) is: Vec<JobState>,
    /// List only the jobs of this user (name or user ID)
    #[arg(short, long, value_name = "USER")]
    pub(crate) user: Option<String>,
    /// List only jobs with this name
    #[arg(long)]
    pub(crate) name: Option<String>,
    /// Print a JSON array
    #[arg(long)]
    pub(crate) json: bool,
    #[command(flatten)]
    pub(crate) place: MountSelector,
}

#[derive(Debug, clap::Args)]
pub(crate) struct Usage {
    /// Print a JSON array
    #[arg(long)]
    pub(crate) json: bool,
    #[command(flatten)]
    pub(crate) place: MountSelector,
}

#[derive(Debug, clap::Args)]
pub(crate) struct Logs {
    /// Keep printing new output until the job finishes
    #[arg(short, long)]
    pub(crate) follow: bool,
    /// Print stderr instead of stdout
    #[arg(long)]
    pub(crate) err: bool,
    /// Print both stdout and stderr. Each line is printed whole, but stdout and stderr lines may not be interleaved in
    /// the order in which they were written
    #[arg(long, conflicts_with = "err")]
    pub(crate) merge: bool,
    /// Start each line with its rank or task index. If the job has several tasks, it must have been submitted with one
    /// output file per task, as with `--output %a.out`
    #[arg(long)]
    pub(crate) label: bool,
    /// Start with this many lines from the end of each output file
    #[arg(short = 'n', long, value_name = "LINES")]
    pub(crate) tail: Option<usize>,
    /// Print the output of one task. The job must have been submitted with one output file per task, as with `--output %a.out`
    #[arg(long, value_name = "TASK")]
    pub(crate) task: Option<u32>,
    /// Job IDs, job names, or names of the submitted files
    #[arg(required = true, value_name = "JOB")]
    pub(crate) jobs: Vec<String>,
    #[command(flatten)]
    pub(crate) place: MountSelector,
}

#[derive(Debug, clap::Args)]
pub(crate) struct Jobs {
    /// Job IDs, job names, or names of the submitted files
    #[arg(required = true, value_name = "JOB")]
    pub(crate) jobs: Vec<String>,
    #[command(flatten)]
    pub(crate) place: MountSelector,
}

/// Selects either the named jobs or all of the user's jobs.
#[derive(Debug, clap::Args)]
pub(crate) struct JobSelection {
    /// Apply to all of your jobs
    #[arg(short, long, conflicts_with = "jobs")]
    pub(crate) all: bool,
    /// Job IDs, job names, or names of the submitted files
    #[arg(required_unless_present = "all", value_name = "JOB")]
    pub(crate) jobs: Vec<String>,
    #[command(flatten)]
    pub(crate) place: MountSelector,
}

#[derive(Debug, clap::Args)]
pub(crate) struct Rm {
    /// Apply to all of your finished jobs
    #[arg(short, long, conflicts_with = "jobs")]
    pub(crate) all: bool,
    /// Apply to your jobs that finished at least this long ago, such as 7d
    #[arg(long, value_name = "DURATION", value_parser = kos_types::units::duration, conflicts_with = "jobs")]
    pub(crate) older_than: Option<std::time::Duration>,
    /// Apply to your jobs in these states: done, failed, cancelled or lost
    #[arg(long, value_name = "STATE,…", value_delimiter = ',', value_parser = final_state, conflicts_with = "jobs")]
    pub(crate) is: Vec<String>,
    /// Job IDs, job names, or names of the submitted files
    #[arg(required_unless_present_any = ["all", "older_than", "is"], value_name = "JOB")]
    pub(crate) jobs: Vec<String>,
    #[command(flatten)]
    pub(crate) place: MountSelector,
}

/// Parses a job state for `kos ps --is`. The state `new` is refused, because new jobs are not listed.
fn state(word: &str) -> Result<JobState, String> {
    let listed = || JobState::ALL.into_iter().filter(|&state| state != JobState::New);
    let all = || listed().map(|state| state.to_string()).collect::<Vec<_>>().join(", ");
    listed()
        .find(|state| state.to_string() == word)
        .ok_or_else(|| format!("unknown job state; use one of: {}", all()))
}

/// Options that select the mount on which a command operates.
#[derive(Debug, clap::Args)]
pub(crate) struct MountSelector {
    /// Mount point of kosfs
    #[arg(long, value_name = "DIR", env = "KOS_MOUNT", default_value = MOUNT_DEFAULT)]
    pub(crate) mount: PathBuf,
    /// Use the mount point of the node that has this data directory, instead of `--mount`
    #[arg(long, value_name = "DIR")]
    pub(crate) state: Option<PathBuf>,
}

impl MountSelector {
    /// Returns the selected mount point.
    pub(crate) fn dir(&self) -> Outcome<PathBuf> {
        let Some(state) = &self.state else { return Ok(self.mount.clone()) };
        let failed = |error| Failure::io("read", state, &error);
        let node = DataDir::primary(&cli::DataDirArgs { states: vec![state.clone()], is_configured: false })?;
        let run = node.run_file().map_err(failed)?.map(|run| run.mount);
        let joined = LocalMembership::load(&node)?.map(|joined| joined.mount().to_owned());
        run.or(joined).ok_or_else(|| {
            Failure::not_running(format!(
                "kosfs is not running with the data directory {}; start it with `kos up`",
                state.display()
            ))
        })
    }
}

/// The job specification keys that were given as options, with their values.
#[derive(Debug)]
pub(crate) struct JobOptions(pub(crate) Vec<(&'static str, Vec<String>)>);

impl clap::Args for JobOptions {
    fn augment_args(command: clap::Command) -> clap::Command {
        let option = |(heading, &JobOption { key, value, help }): (&'static str, &JobOption)| {
            Arg::new(key)
                .long(key)
                .value_name(value)
                .help(help)
                .help_heading(heading)
                .action(ArgAction::Append)
                .requires(COMMAND)
                .conflicts_with(FILES)
        };
        command.args(job_options().map(option))
    }

    fn augment_args_for_update(command: clap::Command) -> clap::Command {
        Self::augment_args(command)
    }
}

impl FromArgMatches for JobOptions {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let given = |key| Some((key, matches.get_many(key)?.cloned().collect()));
        Ok(Self(job_options().map(|(_, option)| option.key).filter_map(given).collect()))
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        *self = Self::from_arg_matches(matches)?;
        Ok(())
    }
}

fn final_state(word: &str) -> Result<String, &'static str> {
    state(word)
        .ok()
        .filter(|state| state.is_ended())
        .map(|state| state.to_string())
        .ok_or("expected done, failed, cancelled or lost")
}
