//! `kos`, the command-line tool. `cli.rs` lists its commands.
//!
//! It starts and asks the daemon through files of the state directory and signals, and never links it. It never
//! touches a mounted directory itself, but where the user names files or jobs in it: a process of its own does (`probe`), so
//! that a hanging mount cannot hang `kos`.

mod address;
mod backup;
mod cli;
mod config;
mod console;
mod csi;
mod daemon;
mod disk;
mod disks;
mod doctor;
mod down;
mod drain;
mod du;
mod failure_timeout;
mod files;
mod finish;
mod flush;
mod forget;
mod go_on;
mod gpu_memory;
mod ground;
mod history;
mod info;
mod init;
mod jobs;
mod join;
mod memory_tier;
mod mount_servers;
mod mounts;
mod near;
mod netns;
mod nodes;
mod notify;
mod past;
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
mod serve;
mod slurm;
mod snap;
mod state;
mod status;
mod sync;
mod units;
mod up;
mod upgrade;
mod warm;

use cli::{Args, Command, Outcome, Sched};
use std::io::Write as _;

/// What may be typed, for its manual and completions.
#[must_use]
pub fn command() -> clap::Command {
    cli::help::command()
}

/// Does what was typed, and exits.
pub fn main() -> ! {
    let exit = config::parse().and_then(run).unwrap_or_else(|failure| {
        cli::complain(&failure.line);
        failure.exit
    });
    // As at a normal exit, nobody is left to tell of a closed pipe.
    drop(std::io::stdout().flush());
    // A normal exit frees the TLS library's random number generator, which aborts if a search for the leader still uses it.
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
        Command::Near(args) => near::run(&args),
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
            cli::say(kos_fuse::probe::answer(&args.dir, args.fsync));
            Ok(cli::Exit::Done)
        }
        Command::GoOn(args) => go_on::run(&args),
        Command::Units(args) => units::run(&args),
    }
}
