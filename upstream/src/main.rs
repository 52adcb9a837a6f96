//! `kos-upstream`: the program that talks to object stores and model hubs on behalf of one user. It reaches
//! kosfs only through files under a mount.
//!
//! - `serve` is the *fetcher*, the job that serves one upstream or export directory.
//! - `stream` uploads and downloads the streams of `kos snap`.
//! - `login` finds and renews the user's credentials.
//! - `remote` contains the clients for S3 and for the hub.

mod error;
mod login;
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
    Serve {
        #[arg(value_parser = target::<PathBuf>)]
        dir: PathBuf,
    },
    /// Store the framed stream that `kos snap send` passes on standard input as a new object
    Put {
        #[arg(value_parser = target::<Remote>)]
        remote: Remote,
        /// The most file data that the stream can contain
        #[arg(default_value_t = 0)]
        bytes: u64,
    },
    /// Write an object to standard output
    Get {
        #[arg(value_parser = target::<Remote>)]
        remote: Remote,
    },
    /// Print the options that the user's AWS configuration sets
    Options,
    /// Print the user's credentials as a keys file
    Login {
        #[arg(value_parser = target::<Remote>)]
        remote: Remote,
    },
    /// Renew the credentials in a keys file for as long as it has this renewer ID
    Renew {
        #[arg(value_parser = target::<Remote>)]
        remote: Remote,
        name: String,
        id: String,
    },
    /// Test what a server supports
    Check {
        #[arg(value_parser = target::<Remote>)]
        remote: Remote,
    },
}

/// Parses a directory or an address. For `-`, it comes from the environment, which other users cannot read.
fn target<T: std::str::FromStr<Err: ToString>>(argument: &str) -> Result<T, String> {
    const VARIABLE: &str = "KOS_UPSTREAM_TARGET";
    let text = match argument {
        "-" => std::env::var(VARIABLE).map_err(|error| format!("{VARIABLE}: {error}"))?,
        _ => argument.to_owned(),
    };
    text.parse().map_err(|error: T::Err| error.to_string())
}

fn main() {
    // A panic in any thread ends the process, so that the leader reassigns the thread's task.
    std::panic::set_hook(Box::new(|panic| error::exit(Err(error::Error::other(panic)))));
    let args = Args::parse();
    let keys_dir = kos_link::keys::KeysDir::new(&args.mount, rustix::process::geteuid().as_raw());
    error::exit(match args.command {
        Command::Serve { dir } => serve::run(keys_dir, &dir),
        Command::Put { remote, bytes } => stream::put(&keys_dir, &remote, bytes),
        Command::Options => {
            remote::aws::options().map(|all| all.iter().for_each(|(name, value)| println!("{name}={value}")))
        }
        Command::Login { remote } => login::find(&remote.address).map(|keys| print!("{}", keys.text())),
        Command::Renew { remote, name, id } => login::renew(&keys_dir, &remote.address, &name, &id),
        Command::Check { remote } => {
            login::for_command(&keys_dir, &remote).and_then(|keys| remote::check::run(&remote, keys))
        }
        Command::Get { remote } => stream::get(&keys_dir, &remote),
    })
}
