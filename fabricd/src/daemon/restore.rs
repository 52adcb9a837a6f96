//! `fabricd --from-backup`: restores a data directory's metadata from a backup, on behalf of `kos up` and
//! `kos recover`.

use std::io::{self, Write as _};
use std::path::PathBuf;
use std::process::ExitCode;

use clap::Parser;

use crate::RestoreTarget;

/// The command-line argument that selects this mode of `fabricd`.
pub(crate) const MODE: &str = "--from-backup";

/// Replaces lost metadata with the newest backup.
#[derive(Debug, Parser)]
#[command(name = "fabricd --from-backup", version)]
pub(crate) struct Args {
    /// Select this mode.
    #[arg(long, required = true)]
    from_backup: bool,
    /// Only print which backup would be restored.
    #[arg(long)]
    look: bool,
    /// Only list the metadata replicas that could be used instead, as JSON.
    #[arg(long)]
    survey: bool,
    /// The first state directory.
    state: PathBuf,
}

fn print_line(line: &str) {
    // A closed stdout must not abort the restore.
    let _ignored = writeln!(io::stdout(), "{line}");
}

pub(crate) fn run(args: &Args) -> ExitCode {
    let restore = |target: RestoreTarget| {
        if !args.look {
            return target.restore(&print_line);
        }
        let (backup, path) = target.newest();
        print_line(&format!("{}, taken at {}", path.display(), backup.time()));
        Ok(())
    };
    let done = if args.survey {
        crate::survey_replicas(&args.state).map(|replicas| print_line(&replicas.to_string()))
    } else {
        RestoreTarget::inspect(&args.state).and_then(restore)
    };
    let Err(e) = done else { return ExitCode::SUCCESS };
    // Print the message without a prefix, because `kos` reports it as its own error.
    let _ignored = writeln!(io::stderr(), "{}", e.step());
    ExitCode::FAILURE
}
