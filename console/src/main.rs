//! `kos-serve`, which `kos serve`, `login`, `logout` and `top` execute: shows a cluster in a browser or a terminal, and to programs.
//! It knows only files below the mount.

mod amount;
mod answer;
mod api;
mod ask;
mod change;
mod cluster;
mod door;
mod events;
mod figures;
mod job;
mod jobs;
mod keeper;
mod keys;
mod login;
mod output;
mod pages;
mod rights;
mod source;
mod top;

use clap::{Parser, Subcommand};
use std::path::PathBuf;
use std::process::ExitCode;

/// Show the cluster in a browser, and answer programs
#[derive(Debug, Parser)]
#[command(name = "kos-serve", version)]
struct Args {
    /// Where kosfs is mounted
    #[arg(long, value_name = "DIR", env = "KOS_MOUNT", default_value = "/kos")]
    mount: PathBuf,
    /// Where it listens [default: 127.0.0.1:7670, or another port where that is taken]
    #[arg(long, value_name = "ADDRESS[:PORT]")]
    web: Option<String>,
    /// The node that it belongs to, which keeps its certificate and its audit log; it ends with that node's mount
    #[arg(long, value_name = "DIR")]
    state: Option<PathBuf>,
    /// A name in the abstract space of sockets, at which it says its address
    #[arg(long, value_name = "NAME")]
    beacon: Vec<String>,
    #[command(subcommand)]
    command: Option<Command>,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// What kos login does
    Login(login::Args),
    /// What kos logout does
    Logout { token: Option<String> },
    /// What kos top does
    Top,
    /// Act for those who have a key (run by the server)
    #[command(hide = true)]
    Keep,
}

fn main() -> ExitCode {
    let args = Args::parse();
    let name = match args.command {
        None | Some(Command::Keep) => "serve",
        Some(Command::Login(_)) => "login",
        Some(Command::Logout { .. }) => "logout",
        Some(Command::Top) => "top",
    };
    match run(args) {
        Ok(()) => ExitCode::SUCCESS,
        Err(why) => {
            kos_types::log_line(format_args!("kos {name}: {why}"));
            ExitCode::FAILURE
        }
    }
}

fn run(args: Args) -> Result<(), String> {
    let mount = std::path::absolute(&args.mount).map_err(|e| format!("{}: {e}", args.mount.display()))?;
    match args.command {
        None => door::run(mount, args.web.as_deref(), args.state.as_deref(), &args.beacon),
        Some(Command::Login(login)) => login::run(mount, &login, &args.beacon),
        Some(Command::Logout { token }) => login::end(mount, token.as_deref()),
        Some(Command::Top) => top::run(mount),
        Some(Command::Keep) => keeper::run(mount, args.state),
    }
}
