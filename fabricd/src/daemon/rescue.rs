//! `fabricd --rescue`: copies files out of data directories for `kos rescue`, without a daemon or a mount.

use std::io::{self, Write as _};
use std::path::PathBuf;
use std::process::ExitCode;

use clap::Parser;
use kos_types::Kind;

use crate::{RescueCounts, RescueOptions};

/// The command-line argument that selects this mode of `fabricd`.
pub(crate) const MODE: &str = "--rescue";
/// The exit code if some files are damaged or lost.
const EXIT_INCOMPLETE: u8 = 4;

/// Copies files out of the data directories of stopped nodes.
#[derive(Debug, Parser)]
#[command(name = "fabricd --rescue", version)]
pub(crate) struct Args {
    /// Select this mode.
    #[arg(long, required = true)]
    rescue: bool,
    /// The directory to copy the files into.
    #[arg(long)]
    to: PathBuf,
    /// Copy the files of this snapshot.
    #[arg(long)]
    snapshot: Option<String>,
    /// Copy the files that the newest metadata backup lists.
    #[arg(long)]
    from_backup: bool,
    /// The data directories to read, which may come from different machines.
    #[arg(required = true)]
    states: Vec<PathBuf>,
}

fn print_line(line: &str) {
    // A closed stdout must not abort the rescue.
    let _ignored = writeln!(io::stdout(), "{line}");
}

pub(crate) fn run(args: &Args) -> ExitCode {
    let wanted = RescueOptions { snapshot: args.snapshot.as_deref(), from_backup: args.from_backup };
    match crate::rescue(&args.states, &args.to, wanted, &print_line) {
        Ok(RescueCounts { whole, damaged, lost, .. }) => {
            let list = args.to.join("rescue.txt");
            print_line(&format!(
                "{whole} files are intact, {damaged} damaged, {lost} lost; see {} for details",
                list.display()
            ));
            if damaged + lost == 0 { ExitCode::SUCCESS } else { EXIT_INCOMPLETE.into() }
        }
        Err(e) => {
            let advice =
                if e.kind() == Kind::NotFound { "" } else { "; run the same command again to resume" };
            kos_types::log_line(format_args!("fabricd: rescue: {e}{advice}"));
            kos_types::flush_log();
            ExitCode::FAILURE
        }
    }
}
