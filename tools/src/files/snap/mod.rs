//! `kos snap`: manages snapshots, and copies them to a directory on another cluster. A snapshot is sent as a
//! byte stream, and an interrupted transfer can be resumed. The commands use only files under a mount.
//!
//! The main modules are:
//! - `manage`: creates, lists and deletes snapshots.
//! - `tree`: lists the files in a snapshot.
//! - `plan`: computes the steps that turn the previously sent snapshot into the new one.
//! - `stream`: defines the stream format.
//! - `send` and `sender`: prepare a transfer, and write its steps to the stream.
//! - `receive`: reads the stream and tracks the progress.
//! - `apply`: performs each received operation.
//! - `mirror` and `promote`: keep a copy at a second site, and put it into service.
//! - `standby` and `missing`: protect such a copy, and list what it lacks.
//! - `bucket`: passes the stream to or from an S3 object.

mod age;
mod apply;
mod attributes;
mod bucket;
mod bytes;
mod destination;
mod manage;
mod mirror;
mod missing;
mod plan;
mod promote;
mod receive;
mod send;
mod sender;
mod standby;
mod stream;
mod tree;

pub(crate) use attributes::have_same_attributes;

use crate::cli::Outcome;
use crate::cli::locations::MOUNT_DEFAULT;
use crate::files::upstream::options::ServerOptions;
use std::ffi::OsString;
use std::path::PathBuf;
use stream::StreamPosition;

#[derive(Debug, clap::Args)]
pub(crate) struct Snap {
    /// Mount point of kosfs
    #[arg(long, global = true, value_name = "DIR", env = "KOS_MOUNT", default_value = MOUNT_DEFAULT)]
    mount: PathBuf,
    #[command(subcommand)]
    way: SnapCommand,
}

#[derive(Debug, clap::Subcommand)]
enum SnapCommand {
    /// Take a snapshot of the files, homes, jobs and kernels, and print its name
    ///
    /// A snapshot is a read-only view under /kos/snap/NAME. It shares data with the live files and stays until you
    /// delete it.
    Create(manage::Create),
    /// List the snapshots, newest first
    List(manage::List),
    /// Delete snapshots
    Rm(manage::Remove),
    /// Write a snapshot as a stream to standard output or to an S3 bucket
    ///
    /// Store the stream in a file, or pipe it to `kos snap receive` on another cluster. The stream includes owners,
    /// modes, times, links, holes, extended attributes, ACLs and seals.
    Send(Send),
    /// Apply a snapshot stream from standard input or from an S3 bucket to a directory
    ///
    /// Afterwards the directory has the same contents as the snapshot. If the transfer is interrupted, the command
    /// prints the `kos snap send --resume` command that continues it.
    Receive(Receive),
    /// Keep a copy of the files, homes, jobs and kernels at another site up to date
    ///
    /// At each interval, the command takes a snapshot and sends the changes to the other site. It then takes a snapshot
    /// there, and deletes the older snapshots that it created at both sites. The command runs until you stop it, or
    /// until you run `kos snap promote` on the copy.
    Mirror(mirror::Mirror),
    /// Make a directory that received snapshots ready for normal use
    ///
    /// If the last transfer is incomplete, the command rolls it back. Afterwards, `kos snap receive` can no longer
    /// write to the directory. Run the command on the machine that receives the streams.
    Promote(Destination),
    /// Print which snapshot a directory has received (internal)
    #[command(hide = true)]
    State(Destination),
    /// Print which paths a directory lacks of its snapshot (internal)
    #[command(hide = true)]
    Missing(Destination),
    /// Roll back a transfer that can no longer be resumed (internal)
    #[command(hide = true)]
    Revert(Destination),
}

#[derive(Debug, clap::Args)]
struct Destination {
    /// Directory that has received snapshots
    #[arg(value_name = "DIR")]
    dir: PathBuf,
}

#[derive(Debug, clap::Args)]
struct Send {
    /// Name of the snapshot
    #[arg(value_name = "NAME")]
    name: OsString,
    /// Send only the changes since the snapshot OTHER. OTHER must be the last snapshot that the destination received
    #[arg(long, value_name = "OTHER")]
    since: Option<OsString>,
    /// Resume an interrupted transfer at the position that `kos snap receive` printed
    #[arg(long, value_name = "STEP:BYTE", conflicts_with_all = ["address", "ServerOptions"])]
    resume: Option<StreamPosition>,
    /// Encrypt the stream for this public key with the program `age`. Repeat the option for several keys
    #[arg(long, value_name = "RECIPIENT")]
    encrypt_to: Vec<String>,
    /// Store the stream as the new object s3://BUCKET/KEY, which can hold up to 4.8 TiB. The object appears only if the
    /// stream is complete. The upload uses the same credentials as the `aws` command
    #[arg(long = "to", value_name = "ADDRESS", group = "remote")]
    address: Option<String>,
    #[command(flatten)]
    server: ServerOptions,
}

#[derive(Debug, clap::Args)]
struct Receive {
    /// Destination directory. It must be new or empty for the first stream; do not modify it between streams
    #[arg(value_name = "DIR")]
    dir: PathBuf,
    /// Keep a snapshot of the last complete transfer. If a later transfer is interrupted, `kos snap promote` can roll
    /// DIR back to this snapshot. Until DIR is promoted, only root can change it, and all its files are kept on disk
    #[arg(long)]
    snapshot: bool,
    /// Decrypt the stream with the program `age` and the private key in this file
    #[arg(long, value_name = "FILE")]
    identity: Option<PathBuf>,
    /// Read the stream from the object s3://BUCKET/KEY. To resume an interrupted transfer, repeat the command
    #[arg(long = "from", value_name = "ADDRESS", group = "remote")]
    address: Option<String>,
    #[command(flatten)]
    server: ServerOptions,
}

impl Snap {
    /// Returns the directory that the command promotes, if it does.
    pub(crate) fn promoted_dir(&self) -> Option<&std::path::Path> {
        if let SnapCommand::Promote(copy) = &self.way { Some(&copy.dir) } else { None }
    }
}

pub(crate) fn run(args: &Snap) -> Outcome {
    match &args.way {
        SnapCommand::Create(create) => manage::create(&args.mount, create),
        SnapCommand::List(list) => manage::list(&args.mount, list),
        SnapCommand::Rm(remove) => manage::remove(&args.mount, remove),
        SnapCommand::Mirror(mirror) => mirror::run(&args.mount, mirror),
        SnapCommand::Promote(copy) => promote::run(&copy.dir),
        SnapCommand::State(copy) => destination::print_state(&copy.dir),
        SnapCommand::Missing(copy) => standby::print_missing(&copy.dir),
        SnapCommand::Revert(copy) => promote::revert(&copy.dir),
        SnapCommand::Send(send) => send::run(&args.mount, send),
        SnapCommand::Receive(receive) => receive::run(&args.mount, receive),
    }
}
