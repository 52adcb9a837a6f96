//! `fabricd --migrate`: prepares this machine's metadata to start a Raft cluster. Only `kos` calls it.

use std::io::{self, Write as _};
use std::path::PathBuf;
use std::process::ExitCode;

use clap::Parser;
use kos_rpc::MemberList;

use crate::migrate::{self, Proof};
use crate::{MetadataServer, NodeOptions};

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
    /// Only open and close the standalone node, which creates its metadata if the node is new.
    #[arg(long, conflicts_with_all = ["without_quorum", "accept_loss"])]
    create: bool,
    /// Only repair the damaged metadata replica of a cluster that has no other replica.
    #[arg(long, conflicts_with_all = ["without_quorum", "accept_loss", "create"])]
    salvage: bool,
    /// Only check that the standalone node has no files, jobs or snapshots. It may be running.
    #[arg(long, conflicts_with_all = ["without_quorum", "accept_loss", "create", "salvage"])]
    check_unused: bool,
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
    let prepared = super::args::resolve_data_dirs(&mut dirs).and_then(|()| {
        if args.create {
            create(dirs)
        } else if args.check_unused {
            crate::metadata::inspect::check_unused(&dirs)
        } else if args.salvage {
            crate::salvage_replica(&dirs[0], &report)
        } else {
            migrate::prepare(&dirs, proof, &report)
        }
    });
    let Err(e) = prepared else { return ExitCode::SUCCESS };
    _ = writeln!(io::stderr(), "{}", e.step());
    ExitCode::FAILURE
}

fn create(data_dirs: Vec<PathBuf>) -> kos_types::Result<()> {
    let cluster = MemberList::default();
    MetadataServer::open(&NodeOptions {
        data_dirs,
        ram_bytes: 0,
        resumes: false,
        accepts_loss: false,
        cluster,
    })?
    .close()
}
