//! `kos snap send` and `kos snap receive`: a directory elsewhere is made to be what a snapshot shows. Both know files below a mount,
//! and no daemon.
//!
//! `tree` lists a snapshot, `plan` decides the steps from one to the next, `send` says them as `stream` has it; `receive` knows how far
//! it is, and `apply` does each.

mod apply;
mod attributes;
mod bytes;
mod plan;
mod receive;
mod send;
mod stream;
mod tree;

use crate::cli::{MOUNT_DEFAULT, Outcome};
use std::ffi::OsString;
use std::path::PathBuf;
use stream::Position;

const EXIT_CODES: &str = "Exit codes: 0 done, 1 failed, 2 usage.";

#[derive(Debug, clap::Args)]
pub(crate) struct Snap {
    /// Where kosfs is mounted, for send
    #[arg(long, global = true, value_name = "DIR", env = "KOS_MOUNT", default_value = MOUNT_DEFAULT)]
    mount: PathBuf,
    #[command(subcommand)]
    way: Way,
}

#[derive(Debug, clap::Subcommand)]
enum Way {
    /// Write a snapshot to the standard output: kos snap send NAME | ssh HOST kos snap receive DIR
    Send(Send),
    /// Make a directory be what the snapshot on the standard input shows
    Receive(Receive),
}

#[derive(Debug, clap::Args)]
#[command(after_help = EXIT_CODES)]
struct Send {
    /// One of /kos/snap
    #[arg(value_name = "NAME")]
    name: OsString,
    /// Only what differs from this one, which the other side has received last
    #[arg(long, value_name = "OTHER")]
    since: Option<OsString>,
    /// Leave out what came before a break, as kos snap receive has said it
    #[arg(long, value_name = "STEP:BYTE")]
    resume: Option<Position>,
}

#[derive(Debug, clap::Args)]
#[command(after_help = EXIT_CODES)]
struct Receive {
    /// New or empty at first; nothing else is to change it
    #[arg(value_name = "DIR")]
    dir: PathBuf,
}

pub(crate) fn run(args: &Snap) -> Outcome {
    match &args.way {
        Way::Send(send) => send::run(&args.mount, send),
        Way::Receive(receive) => receive::run(&receive.dir),
    }
}
