//! The `kos` command-line tool. `cli` defines its commands, and most other modules implement one command.
//!
//! `kos` does not link the daemon. It controls the daemon through signals and through files in the data
//! directory. Commands for files and jobs use ordinary file operations on the mount. To check a mount's
//! health, `kos` starts a child process (`kos probe`), so that a hung mount cannot hang `kos` itself.

mod address;
mod backup;
mod cli;
mod config;
mod console;
mod csi;
mod daemon;
mod data_dir;
mod disk;
mod doctor;
mod down;
mod drain;
mod du;
mod failure_timeout;
mod files;
mod finalize;
mod flush;
mod forget;
mod fstab;
mod gpu_memory;
mod history;
mod info;
mod init;
mod jobs;
mod join;
mod memory_tier;
mod mount_point;
mod mount_servers;
mod mounts;
mod netns;
mod nodes;
mod notify;
mod policy;
mod progress;
mod quota;
mod rack;
mod recover;
mod rejoin;
mod rescue;
mod restore;
mod sched;
mod seal;
mod sealed_cache;
mod serve;
mod slurm;
mod snap;
mod snapshot_paths;
mod status;
mod sync;
mod take_over;
mod units;
mod up;
mod upgrade;
mod warm;

use cli::{Args, Command, Outcome, Sched};
use std::io::Write as _;

/// Returns the command-line definition, for generating man pages and shell completions.
#[must_use]
pub fn command() -> clap::Command {
    cli::help::command()
}

/// Parses the command line, runs the command and exits.
pub fn main() -> ! {
    let exit = config::parse().and_then(run).unwrap_or_else(|failure| {
        cli::print_error(&failure.message);
        failure.exit
    });
    // Flush stdout and ignore errors, as a normal exit would.
    drop(std::io::stdout().flush());
    // Skip the exit handlers. They free the TLS library's random number generator, which aborts the process
    // if a thread that is looking for the leader still uses it.
    signal_hook::low_level::exit(u8::from(exit).into())
}

fn run(args: Args) -> Outcome {
    match args.command {
        Command::Up(args) => up::run(&args),
        Command::Init(args) => init::run(&args),
        Command::Join(args) => join::run(&args),
        Command::Recover(args) => recover::run(&args),
        Command::Forget(args) => forget::run(&args),
        Command::Down(args) => down::run(&args),
        Command::Status(args) => status::run(&args),
        Command::Disk(args) => disk::run(&args),
        Command::Sync(args) => sync::run(&args),
        Command::Upgrade(args) => upgrade::run(&args),
        Command::Seal(args) => seal::run(&args, true),
        Command::Unseal(args) => seal::run(&args, false),
        Command::Near(args) => sealed_cache::run(&args),
        Command::Warm(args) => warm::run(&args),
        Command::Set(args) => policy::run(&args),
        Command::Info(args) => info::run(&args),
        Command::Du(args) => du::run(&args),
        Command::Quota(args) => quota::run(&args),
        Command::Doctor(args) => doctor::run(&args),
        Command::Drain(args) => drain::drain(&args),
        Command::Undrain(args) => drain::undrain(&args),
        Command::History(args) => history::run(&args),
        Command::Restore(args) => restore::run(&args),
        Command::Snap(args) => snap::run(&args),
        Command::Rescue(args) => rescue::run(&args),
        Command::Sched(Sched::Compare(args)) => sched::compare(&args),
        Command::Csi(args) => csi::run(&args),
        Command::Serve(args) => serve::run(&args),
        Command::Login(args) => serve::login(&args),
        Command::Logout(args) => serve::logout(&args),
        Command::Top(place) => serve::top(&place),
        Command::Jobs(command) => jobs::run(&command),
        Command::Slurm(args) => slurm::install(&args),
        Command::SlurmCall(call) => slurm::run(&call),
        Command::Probe(args) => {
            cli::print_line(kos_fuse::probe::outcome(&args.dir, args.fsync));
            Ok(cli::Exit::Done)
        }
        Command::GoOn(args) => take_over::run(&args),
        Command::Units(args) => units::run(&args),
    }
}
