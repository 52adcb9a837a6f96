//! Slurm-compatible commands for workflow tools. `kos` acts as `sbatch`, `squeue` and so on when it is
//! invoked under that name. The commands access jobs only through the files of a mount.
//!
//! Each command has its own module. They share these modules:
//! - `options` and `request`: parse the arguments.
//! - `entries`, `state` and `workers`: translate jobs and machines to Slurm's model.
//! - `error`: reports failures.
//! - `fields` and `cells`: format the output.
//! - `step` and `interactive`: run job steps, and create the jobs of `srun`, `salloc` and `kos shell`.

mod cells;
mod copy_output;
mod enter;
mod entries;
mod error;
mod fields;
mod install;
mod interactive;
mod landing;
mod mpi;
mod options;
mod pbs;
mod request;
mod retention;
mod sacct;
mod salloc;
mod sbatch;
mod scancel;
mod scontrol;
mod seff;
mod selection;
mod shell;
mod sinfo;
mod squeue;
mod srun;
mod srun_options;
mod ssh;
mod sstat;
mod state;
mod step;
mod step_entries;
mod times;
mod workers;

pub(crate) use install::{Install, run as install};
pub(crate) use shell::{Shell, run as shell};
pub(crate) use ssh::{Ssh, run as ssh};

use crate::cli::{Exit, Failure, Outcome, print_line};
use crate::jobs::MountSelector;
use crate::jobs::tree::JobsDir;
use error::{SlurmError, print_slurm_error};
use std::ffi::OsStr;
use std::path::Path;

/// The Slurm version to report. Clients use it to decide which options are available.
const VERSION: &str = "slurm 22.05.8";

/// The Slurm commands that `kos` emulates. The last two do nothing, because kosfs has no Slurm accounts.
pub(crate) const NAMES: [&str; 12] = [
    "sbatch", "squeue", "sacct", "scancel", "sinfo", "scontrol", "srun", "salloc", "sstat", "seff",
    "sacctmgr", "sshare",
];

/// An invocation of a Slurm command: its name and arguments.
#[derive(Debug, clap::Args)]
#[command(disable_help_flag = true)]
pub(crate) struct Call {
    #[command(flatten)]
    place: MountSelector,
    name: String,
    #[arg(last = true)]
    words: Vec<String>,
}

/// Returns the Slurm command that `program` (`argv[0]`) names, if any.
pub(crate) fn command_name(program: &OsStr) -> Option<&'static str> {
    let name = Path::new(program).file_name()?;
    NAMES.into_iter().find(|own| name == *own)
}

pub(crate) fn run(call: &Call) -> Outcome {
    let words = &call.words[..];
    let is_version = |word: &String| ["--version", "-V"].contains(&word.as_str());
    if words.first().is_some_and(is_version) {
        print_line(VERSION);
        return Ok(Exit::Done);
    }
    if ["sacctmgr", "sshare"].contains(&&*call.name) {
        return Ok(Exit::Done);
    }
    let requests_resources = ["sbatch", "salloc", "srun"].contains(&&*call.name);
    let is_help =
        |word: &String| word == "--help" || requests_resources && ["-h", "--usage"].contains(&&**word);
    if words.first().is_some_and(is_help) && call.name != "scancel" {
        print_line(format_args!(
            "Usage: {} [OPTION...]\nSee docs/guides/slurm.md for the supported options.",
            call.name
        ));
        return Ok(Exit::Done);
    }
    if let (copy_output::NAME, [path]) = (&*call.name, words) {
        return copy_output::run(path)
            .map(|()| Exit::Done)
            .map_err(|e| Failure::io("write", Path::new(path), &e));
    }
    let tree = JobsDir::open(&call.place);
    let done = tree.map_err(SlurmError::from).and_then(|tree| match &*call.name {
        "sbatch" => sbatch::run(&tree, words),
        "squeue" => squeue::run(&tree, words).map(|()| Exit::Done),
        "sacct" => sacct::run(&tree, words).map(|()| Exit::Done),
        "scancel" => scancel::run(&tree, words).map(|()| Exit::Done),
        "sinfo" => sinfo::run(&tree, words).map(|()| Exit::Done),
        "scontrol" => scontrol::run(&tree, words).map(|()| Exit::Done),
        "sstat" => sstat::run(&tree, words).map(|()| Exit::Done),
        "seff" => seff::run(&tree, words).map(|()| Exit::Done),
        "salloc" => salloc::run(&tree, words).map(Exit::Job),
        _ => srun::run(&tree, words).map(Exit::Job),
    });
    Ok(done.unwrap_or_else(|SlurmError(why)| {
        print_slurm_error(&call.name, &why);
        Exit::Failed
    }))
}
