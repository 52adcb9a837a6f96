//! `kos rescue`: copies files out of the data directories of stopped nodes, by running `fabricd --rescue`.

use crate::cli::{self, Exit, Failure, Outcome, shell_quote};
use crate::node::data_dir::DataDir;
use crate::node::encryption;
use crate::process::daemon::{DaemonProcess, RESCUE};
use crate::process::launch::daemon_binary;
use std::process::Command;

/// The exit code of `fabricd --rescue` if some files are damaged or lost.
const EXIT_DAMAGED: i32 = 4;

pub(crate) fn run(args: &cli::Rescue) -> Outcome {
    let to = DataDir::resolve(&args.to).map_err(|error| Failure::io("find", &args.to, &error))?;
    // A rescue normally requires the nodes to be stopped. They may keep running if the metadata comes from a
    // `meta.before-*` directory. Such a directory holds an old metadata replica that `kos recover` has set
    // aside.
    //
    // This is safe for two reasons. Running nodes never modify the old replica, and the rescue verifies every
    // shard that it reads.
    let is_set_aside = |dir: &std::path::PathBuf| {
        dir.file_name().is_some_and(|name| name.to_string_lossy().starts_with("meta.before-"))
    };
    let may_run = args.states.iter().any(is_set_aside);
    encryption::unlock_paths(&args.states)?;
    for given in &args.states {
        let data_dir = DataDir::resolve(given).map_err(|error| Failure::io("find", given, &error))?;
        // A path below /proc/PID/root resolves to a directory of another mount namespace.
        std::fs::read_dir(given).map_err(|error| Failure::io("read", given, &error))?;
        if to.path.starts_with(&data_dir.path) {
            return Err(Failure::new(
                "--to is inside a data directory, which `kos rescue` never changes; choose another destination",
            ));
        }
        if !may_run && DaemonProcess::find(&data_dir)?.or(DaemonProcess::find_store(&data_dir)?).is_some() {
            let (dir, word) = (data_dir.path.display(), shell_quote(data_dir.path.as_os_str()));
            return Err(Failure::new(format!(
                "a node is running in {dir}; copy the files from its mount, or stop it with: kos down --state {word}"
            )));
        }
    }
    let program = daemon_binary()?;
    let mut command = Command::new(&program);
    command.arg(RESCUE).arg("--to").arg(&args.to);
    command.args(args.snapshot.iter().flat_map(|name| ["--snapshot", name]));
    command.args(args.from_backup.then_some("--from-backup"));
    let status = command.arg("--").args(&args.states).status();
    match status.map_err(|error| Failure::io("start", &program, &error))?.code() {
        Some(0) => Ok(Exit::Done),
        Some(EXIT_DAMAGED) => Ok(Exit::Degraded),
        _ => Ok(Exit::Failed),
    }
}
