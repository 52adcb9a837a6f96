//! The `kos` command-line tool.
//!
//! The module `cli` defines the commands. The modules `node`, `cluster`, `files`, `jobs`, `slurm` and
//! `bench` implement them. The module `process` finds and controls the local kosfs processes.
//!
//! `kos` does not contain the daemon's code. It controls the daemon through signals and through files in the
//! data directory. Commands for files and jobs use ordinary file operations on the mount.
//!
//! To check a mount's health, `kos` starts a child process (`kos probe`). A hung mount then blocks only that
//! child.

mod bench;
mod cli;
mod cluster;
mod files;
mod jobs;
mod node;
mod process;
mod slurm;

use cli::commands::{Args, Command};
use cli::{Outcome, Sched};
use std::io::Write as _;

/// Returns the command-line definition, for generating man pages and shell completions.
#[must_use]
pub fn command() -> clap::Command {
    cli::help::command()
}

/// Parses the command line, runs the command and exits.
pub fn main() -> ! {
    let exit = cli::config::parse().and_then(run).unwrap_or_else(|failure| {
        cli::print_error(&failure.message);
        failure.exit
    });
    // Flush stdout and ignore errors, as a normal exit would.
    drop(std::io::stdout().flush());
    // Exit without running exit handlers, which would free the TLS library's random number generator. A
    // background thread may still be using the generator to connect to the leader, and the process would then
    // abort.
    signal_hook::low_level::exit(u8::from(exit).into())
}

fn run(args: Args) -> Outcome {
    let audited = cluster::audit::AuditedCommand::of(&args.command);
    let outcome = dispatch(args.command);
    if let Some(command) = audited {
        command.record(outcome.as_ref().is_ok_and(|exit| *exit != cli::Exit::Failed));
    }
    outcome
}

fn dispatch(command: Command) -> Outcome {
    match command {
        Command::Up(args) => node::up::run(&args),
        Command::Init(args) => cluster::init::run(&args),
        Command::Join(args) => cluster::join::run(&args),
        Command::Recover(args) => node::member::recover::run(&args),
        Command::Token(args) => cluster::token::run(&args),
        Command::Forget(args) => cluster::forget::run(&args),
        Command::Down(args) => node::down::run(&args),
        Command::Status(args) => node::status::run(&args),
        Command::Disk(args) => node::disk::run(&args),
        Command::Key(args) => node::encryption::commands::run(&args),
        Command::Sync(args) => node::sync::run(&args),
        Command::Check(args) => files::check::run(&args),
        Command::Upgrade(args) => node::upgrade::run(&args),
        Command::Seal(args) => files::seal::run(&args, true),
        Command::Unseal(args) => files::seal::run(&args, false),
        Command::Dedup(args) => files::dedup::run(&args),
        Command::Rmtree(args) => files::rmtree::run(&args),
        Command::Near(args) => files::sealed_cache::run(&args),
        Command::Warm(args) => files::warm::run(&args),
        Command::Upstream(args) => files::upstream::commands::upstream(&args),
        Command::Fetch(args) => files::upstream::fetch::fetch(&args),
        Command::Release(args) => files::upstream::fetch::release(&args),
        Command::Export(args) => files::upstream::commands::export(&args),
        Command::Set(args) => files::policy::run(&args),
        Command::Info(args) => files::info::run(&args),
        Command::Du(args) => files::du::run(&args),
        Command::Quota(args) => files::quota::run(&args),
        Command::Doctor(args) => node::doctor::run(&args),
        Command::Bench(args) => bench::run(&args),
        Command::BenchWorker(args) => bench::worker::run(&args),
        Command::Audit(args) => cluster::audit::run(&args),
        Command::Maintenance(command) => cluster::maintenance::run(&command),
        Command::Drain(args) => cluster::drain::drain(&args),
        Command::Undrain(args) => cluster::drain::undrain(&args),
        Command::History(args) => files::history::run(&args),
        Command::Restore(args) => files::restore::run(&args),
        Command::Snap(args) => files::snap::run(&args),
        Command::Rescue(args) => node::rescue::run(&args),
        Command::Sched(Sched::Compare(args)) => jobs::sched::compare(&args),
        Command::Csi(args) => node::csi::run(&args),
        Command::Serve(args) => node::serve::run(&args),
        Command::Login(args) => node::serve::login(&args),
        Command::Logout(args) => node::serve::logout(&args),
        Command::Top(place) => node::serve::top(&place),
        Command::Jobs(command) => jobs::run(&command),
        Command::Ssh(args) => slurm::ssh(&args),
        Command::Shell(args) => slurm::shell(&args),
        Command::Slurm(args) => slurm::install(&args),
        Command::SlurmCall(call) => slurm::run(&call),
        Command::Probe(args) => {
            cli::print_line(if args.clean {
                kos_fuse::probe::clean_outcome(&args.dir)
            } else {
                kos_fuse::probe::outcome(&args.dir, args.fsync)
            });
            Ok(cli::Exit::Done)
        }
        Command::GoOn(args) => cluster::take_over::run(&args),
        Command::Units(args) => process::units::run(&args),
    }
}
