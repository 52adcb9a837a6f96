//! Slurm's commands, as workflow tools call them: this program under their names. They know jobs only by the files of a mount.

mod cells;
mod entries;
mod fields;
mod install;
mod options;
mod sacct;
mod sbatch;
mod scancel;
mod scontrol;
mod sinfo;
mod squeue;
mod srun;
mod state;

pub(crate) use install::{Install, run as install};

use crate::cli::{Exit, Failure, Outcome, say};
use crate::jobs::Place;
use crate::jobs::ps::{uid_of, users};
use crate::jobs::tree::Tree;
use rustix::process::geteuid;
use std::ffi::OsStr;
use std::io::Write;
use std::path::Path;

/// What clients ask the version for: since when there is an option.
const VERSION: &str = "slurm 22.05.8";
/// How the one cluster and its one queue are called.
const PARTITION: &str = "kos";

/// Under which names this program is one of them. The last two are about accounts, which there are not.
pub(crate) const NAMES: [&str; 9] =
    ["sbatch", "squeue", "sacct", "scancel", "sinfo", "scontrol", "srun", "sacctmgr", "sshare"];

/// A call of one of them.
#[derive(Debug, clap::Args)]
#[command(disable_help_flag = true)]
pub(crate) struct Call {
    #[command(flatten)]
    place: Place,
    name: String,
    #[arg(last = true)]
    words: Vec<String>,
}

/// The name that a program was started by, if it is one of them.
pub(crate) fn called(program: &OsStr) -> Option<&'static str> {
    let name = Path::new(program).file_name()?;
    NAMES.into_iter().find(|own| name == *own)
}

/// Why one of them did not do what it was asked for, as it prints it behind its name.
struct Why(String);

impl From<String> for Why {
    fn from(why: String) -> Self {
        Self(why)
    }
}

impl From<&str> for Why {
    fn from(why: &str) -> Self {
        Self(why.to_owned())
    }
}

impl From<Failure> for Why {
    fn from(failure: Failure) -> Self {
        Self(format!("error: {}", failure.line))
    }
}

type Said<T = ()> = Result<T, Why>;

pub(crate) fn run(call: &Call) -> Outcome {
    let words = &call.words[..];
    let is_version = |word: &String| ["--version", "-V"].contains(&word.as_str());
    if words.first().is_some_and(is_version) {
        say(VERSION);
        return Ok(Exit::Done);
    }
    if ["sacctmgr", "sshare"].contains(&&*call.name) {
        return Ok(Exit::Done);
    }
    let tree = Tree::of(&call.place);
    let done = tree.map_err(Why::from).and_then(|tree| match &*call.name {
        "sbatch" => sbatch::run(&tree, words),
        "squeue" => squeue::run(&tree, words).map(|()| Exit::Done),
        "sacct" => sacct::run(&tree, words).map(|()| Exit::Done),
        "scancel" => scancel::run(&tree, words).map(|()| Exit::Done),
        "sinfo" => sinfo::run(&tree, words).map(|()| Exit::Done),
        "scontrol" => scontrol::run(&tree, words).map(|()| Exit::Done),
        _ => srun::run(&tree, words),
    });
    Ok(done.unwrap_or_else(|Why(why)| {
        complain(&call.name, &why);
        Exit::Failed
    }))
}

/// A closed stderr is no reason to stop.
fn complain(name: &str, why: &str) {
    let _unheard = writeln!(std::io::stderr(), "{name}: {why}");
}

/// Numbers of users who are named, or given by number; with `me` of who asks, too.
fn users_of(names: &[&str], me: bool) -> Said<Vec<u64>> {
    let users = users();
    let mut uids = names.iter().map(|name| uid_of(name, &users)).collect::<Outcome<Vec<_>>>()?;
    uids.extend(me.then(|| u64::from(geteuid().as_raw())));
    Ok(uids)
}
