//! `kos rescue`: copies files out of the data directories of stopped nodes, by running `fabricd --rescue`.

use crate::cli::{self, Exit, Failure, Outcome, shell_word};
use crate::daemon::{Daemon, RESCUE};
use crate::state::State;
use crate::up::program;
use std::process::Command;

/// The exit code of `fabricd --rescue` if some files are damaged or lost.
const NOT_WHOLE: i32 = 4;

pub(crate) fn run(args: &cli::Rescue) -> Outcome {
    let to = State::at(&args.to).map_err(|error| Failure::at("find", &args.to, &error))?;
    // Nodes may keep running if the source is a replica that was set aside by a recovery. No node modifies
    // such a replica, and every shard is verified when it is read.
    let is_set_aside = |dir: &std::path::PathBuf| {
        dir.file_name().is_some_and(|name| name.to_string_lossy().starts_with("meta.before-"))
    };
    let may_run = args.states.iter().any(is_set_aside);
    for given in &args.states {
        let state = State::at(given).map_err(|error| Failure::at("find", given, &error))?;
        std::fs::read_dir(&state.path).map_err(|error| Failure::at("read", &state.path, &error))?;
        if to.path.starts_with(&state.path) {
            return Err(Failure::new(
                "--to is inside a data directory, which `kos rescue` never changes; choose another destination",
            ));
        }
        if !may_run && Daemon::find(&state)?.or(Daemon::find_store(&state)?).is_some() {
            let (dir, word) = (state.path.display(), shell_word(state.path.as_os_str()));
            return Err(Failure::new(format!(
                "a node is running in {dir}; copy the files from its mount, or stop it with: kos down --state {word}"
            )));
        }
    }
    let program = program()?;
    let mut command = Command::new(&program);
    command.arg(RESCUE).arg("--to").arg(&args.to);
    command.args(args.snapshot.iter().flat_map(|name| ["--snapshot", name]));
    command.args(args.from_backup.then_some("--from-backup"));
    let status = command.arg("--").args(&args.states).status();
    match status.map_err(|error| Failure::at("start", &program, &error))?.code() {
        Some(0) => Ok(Exit::Done),
        Some(NOT_WHOLE) => Ok(Exit::Degraded),
        _ => Ok(Exit::Failed),
    }
}
