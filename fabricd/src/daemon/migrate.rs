//! `fabricd --migrate`: prepares this machine's metadata to start a Raft cluster. Only `kos` calls it.

use std::io::{self, Write as _};
use std::path::PathBuf;
use std::process::ExitCode;

use clap::Parser;
use fabricd::migrate::{self, Proof};

pub(crate) const MODE: &str = "--migrate";

/// Prepares this machine's metadata to start a Raft cluster.
#[derive(Debug, Parser)]
#[command(name = "fabricd --migrate", version)]
pub(crate) struct Args {
    /// Select this mode.
    #[arg(long, required = true)]
    migrate: bool,
    /// Continue even if too few other machines answer.
    #[arg(long)]
    without_quorum: bool,
    /// Continue even if the metadata here is damaged, or another machine has newer metadata.
    #[arg(long, conflicts_with = "without_quorum")]
    accept_loss: bool,
    /// The primary data directory.
    state: PathBuf,
}

pub(crate) fn run(args: Args) -> ExitCode {
    let proof = match args {
        Args { accept_loss: true, .. } => Proof::None,
        Args { without_quorum: true, .. } => Proof::Reachable,
        _ => Proof::Quorum,
    };
    // Ignore errors when printing, because the calling program may have closed the pipe. It still learns the
    // result from the exit status.
    let report = |line: &str| _ = writeln!(io::stdout(), "{line}");
    let mut dirs = vec![args.state];
    let prepared =
        super::super::resolve_data_dirs(&mut dirs).and_then(|()| migrate::prepare(&dirs, proof, &report));
    let Err(e) = prepared else { return ExitCode::SUCCESS };
    _ = writeln!(io::stderr(), "{}", e.step());
    ExitCode::FAILURE
}
