//! The `kos-serve` program, which provides the web console, the HTTP API and the terminal dashboard. The
//! commands `kos serve`, `kos login`, `kos logout` and `kos top` execute this program.
//!
//! The console reads and changes the cluster only through files under the mount, so ordinary file permissions
//! decide what each user may do. The web console runs as two processes. One is an unprivileged HTTP server.
//! The other is a privileged helper that acts on behalf of authenticated users.
//!
//! The main modules are:
//!
//! - `http` and `helper` implement the two processes.
//! - `source` accesses the files under the mount.
//! - `cluster`, `jobs`, `job`, `events` and `metrics` parse those files.
//! - `pages`, `api` and `top` present the results.

mod amount;
mod api;
mod cluster;
mod credentials;
mod events;
mod helper;
mod http;
mod job;
mod job_action;
mod job_history;
mod jobs;
mod keys;
mod load;
mod login;
mod metrics;
mod output;
mod pages;
mod request;
mod response;
mod service;
mod source;
mod top;

use clap::{Parser, Subcommand};
use std::path::PathBuf;
use std::process::ExitCode;

/// Serve the web console and the HTTP API
#[derive(Debug, Parser)]
#[command(name = "kos-serve", version)]
struct Args {
    /// Mount point of kosfs
    #[arg(long, value_name = "DIR", env = "KOS_MOUNT", default_value = "/kos")]
    mount: PathBuf,
    /// Address to listen on [default: 127.0.0.1:7670, or another port if 7670 is in use]
    #[arg(long, value_name = "ADDRESS[:PORT]")]
    web: Option<String>,
    /// Data directory that stores the certificate and the audit log. The console exits when that node's mount is gone
    #[arg(long, value_name = "DIR")]
    state: Option<PathBuf>,
    /// Name of an abstract Unix socket on which the console reports its address
    #[arg(long, value_name = "NAME")]
    beacon: Vec<String>,
    #[command(subcommand)]
    command: Option<Command>,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Create a login URL or an API token (run by `kos login`)
    Login(login::Args),
    /// Revoke logins or an API token (run by `kos logout`)
    Logout { token: Option<String> },
    /// Show the console in a terminal (run by `kos top`)
    Top,
    /// Handle the requests of authenticated users (run by the server)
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
        None => http::run(mount, args.web.as_deref(), args.state.as_deref(), &args.beacon),
        Some(Command::Login(login)) => login::run(mount, &login, &args.beacon),
        Some(Command::Logout { token }) => login::logout(mount, token.as_deref()),
        Some(Command::Top) => top::run(mount),
        Some(Command::Keep) => helper::run(mount, args.state),
    }
}
