//! `kos-upstream`: the program that talks to object stores and model hubs on behalf of one user. It reaches
//! kosfs only through files under a mount.
//!
//! - `serve` is the *fetcher*, the job that serves one upstream or export directory.
//! - `stream` uploads and downloads the streams of `kos snap`.
//! - `remote` contains the clients for S3 and for the hub.

mod error;
mod remote;
mod serve;
mod stream;

use clap::Parser;
use kos_types::upstream::Remote;
use std::path::PathBuf;

/// Transfers data between kosfs and an object store or a model hub. kosfs starts this program when it is needed.
#[derive(Debug, Parser)]
#[command(name = "kos-upstream", version)]
struct Args {
    /// Mount point of kosfs
    #[arg(long, global = true, value_name = "DIR", env = "KOS_MOUNT", default_value = "/kos")]
    mount: PathBuf,
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, clap::Subcommand)]
enum Command {
    /// Serve an upstream or export directory until there has been no work for a minute
    Serve { dir: PathBuf },
    /// Store the framed stream that `kos snap send` passes on standard input as a new object
    Put { remote: Remote },
    /// Write an object to standard output
    Get { remote: Remote },
}

fn main() {
    // A panic in any thread ends the process, so that the leader reassigns the thread's task.
    std::panic::set_hook(Box::new(|panic| error::exit(Err(error::Error::other(panic)))));
    let args = Args::parse();
    let keys_dir = kos_link::keys::KeysDir::new(&args.mount, rustix::process::geteuid().as_raw());
    error::exit(match args.command {
        Command::Serve { dir } => serve::run(keys_dir, &dir),
        Command::Put { remote } => stream::put(&keys_dir, &remote),
        Command::Get { remote } => stream::get(&keys_dir, &remote),
    })
}
