//! Finds the `fabricd` executable, and runs it as a background process or for a single task.

use std::ffi::OsString;
use std::fs::File;
use std::io;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

use crate::cli::{Failure, Outcome};
use crate::node::data_dir::DataDir;
use crate::process::{daemon, notify};

/// Returns the path of the `fabricd` binary in the same directory as `kos`.
pub(crate) fn daemon_binary() -> Outcome<PathBuf> {
    let own = std::env::current_exe()
        .map_err(|error| Failure::new(format!("cannot find this program: {error}")))?;
    let program = own.with_file_name(daemon::PROGRAM);
    if program.is_file() {
        return Ok(program);
    }
    let program = program.display();
    Err(Failure::new(format!(
        "{program} is missing; build both programs (make build) or install them (make install)"
    )))
}

/// Starts `fabricd` with its output redirected to `log`. The child is deliberately not put into a new process
/// group: it calls setsid(2), which fails for a process group leader.
pub(crate) fn spawn(args: &[OsString], data_dirs: &[DataDir], log: File) -> Outcome<Child> {
    let program = daemon_binary()?;
    let failed = |error: io::Error| Failure::io("start", &program, &error);
    let mut command = Command::new(&program);
    command.arg0(daemon::PROGRAM).args(args);
    command.stdin(Stdio::null()).stdout(log.try_clone().map_err(failed)?).stderr(log);
    command.env_remove(notify::SOCKET);
    if data_dirs.iter().all(|data_dir| data_dir.given.is_absolute()) {
        // Run the daemon in `/`, so that it does not keep the user's working directory busy.
        command.current_dir("/");
    }
    command.spawn().map_err(failed)
}

/// Runs a maintenance mode of `fabricd` on a data directory, and returns its error message if it fails.
pub(crate) fn run_offline(data_dir: &DataDir, args: &[&str]) -> Outcome<()> {
    let program = daemon_binary()?;
    let ended =
        Command::new(&program).args(args).arg("--").arg(&data_dir.path).stdout(Stdio::inherit()).output();
    let ended = ended.map_err(|error| Failure::io("start", &program, &error))?;
    if ended.status.success() {
        return Ok(());
    }
    let why = String::from_utf8_lossy(&ended.stderr).trim_end().to_owned();
    Err(Failure::new(if why.is_empty() { format!("{}: {}", program.display(), ended.status) } else { why }))
}
