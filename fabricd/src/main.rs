//! The `fabricd` executable, which `kos up` starts. This file parses the arguments and selects one of the
//! modes in `daemon`.
//!
//! By default the process is a standalone node, with the metadata server and the mount in one process. Other
//! modes are its supervisor (`--supervise`), a cluster node (`--store`), a job agent (`--agent`) and its
//! launcher (`launch`), the GPU memory process (`gpu-memory`), and the offline tools `--rescue` and
//! `--from-backup`.
#![cfg_attr(not(test), deny(clippy::print_stderr))]

mod daemon;

use std::ffi::OsString;
use std::io::{self, Write as _};
use std::os::unix::process::CommandExt as _;
use std::path::PathBuf;
use std::process::{Command, ExitCode};

use clap::Parser;
use fabricd::AGENTS_MAX;
use kos_fuse::SessionKind;
use kos_fuse::probe;
use kos_fuse::supervisor::keeps_mount;
use kos_kernels::launch::Site;
use kos_rpc::disks::{Disk, FIRST};
use kos_rpc::{Cluster, Disks, site};
use kos_types::{Error, Kind, Result};

use self::daemon::{agent, control_files, go_back, gpu_memory, migrate, rescue, run, store};

/// The file in the data directory that tells the supervisor which binary to start as the next daemon.
const UPGRADE: &str = "upgrade";

/// The kosfs daemon; `kos up` starts it with the right arguments.
#[derive(Debug, Parser)]
#[command(version)]
struct Args {
    /// State directory; repeat it to spread shards over several disks.
    #[arg(long, required = true)]
    state: Vec<PathBuf>,
    /// Where to mount.
    #[arg(long)]
    mount: PathBuf,
    /// Bytes of the RAM tier.
    #[arg(long, default_value_t = 0)]
    tier_ram: u64,
    /// Leave fcntl locks of this mount to the kernel: faster, and other mounts do not see them.
    #[arg(long, env = "KOS_PRIVATE_LOCKS", value_parser = clap::builder::FalseyValueParser::new())]
    private_locks: bool,
    /// How the mount speaks with the kernel: dev, uring or fuser.
    #[arg(long, env = SessionKind::VARIABLE, default_value_t)]
    session: SessionKind,
    /// Run jobs by so many agents, each with its share of this machine; without, by one that has all of it.
    #[arg(long, default_value_t = 0, value_parser = clap::value_parser!(u32).range(..=AGENTS_MAX as i64))]
    agents: u32,
    /// Be the supervisor of a daemon with the other arguments: hold its mount, and start it again when it crashes or is
    /// replaced.
    #[arg(long, hide = true, conflicts_with = "supervised")]
    supervise: bool,
    /// Be a supervisor's daemon: the standard input is the connection to it.
    #[arg(long, hide = true)]
    supervised: bool,
}

pub(crate) fn main() -> ExitCode {
    let args: Vec<OsString> = std::env::args_os().collect();
    if let [_, mode, mount, hidden @ ..] = &args[..]
        && mode == "launch"
    {
        return launch(mount.into(), hidden);
    }
    if let [_, mode, options @ .., dir] = &args[..]
        && mode == probe::MODE
    {
        let said = writeln!(
            io::stdout(),
            "{}",
            probe::answer(dir.as_ref(), options.iter().any(|word| word == "--fsync"))
        );
        return ended(said.map_err(|e| Error::io("probe", &e)));
    }
    if args.get(1).is_some_and(|mode| mode == "--agent") {
        return ended(agent::run(agent::Args::parse()));
    }
    if args.get(1).is_some_and(|mode| mode == "--store") {
        let args = store::Args::parse();
        leave_session();
        return ended(store::run(args));
    }
    if args.get(1).is_some_and(|mode| mode == rescue::MODE) {
        return rescue::run(&rescue::Args::parse());
    }
    if args.get(1).is_some_and(|mode| mode == migrate::MODE) {
        return migrate::run(migrate::Args::parse());
    }
    if args.get(1).is_some_and(|mode| mode == go_back::MODE) {
        return go_back::run(&go_back::Args::parse());
    }
    if args.get(1).is_some_and(|mode| mode == gpu_memory::MODE) {
        leave_session();
        return ended(gpu_memory::run(&gpu_memory::Args::parse_from(&args[1..])));
    }
    let words = args;
    let mut args = Args::parse();
    leave_session();
    if let Err(e) = all_states(&mut args.state) {
        return ended(Err(e));
    }
    if let Err(e) = go_on_elsewhere(&args) {
        return ended(Err(e));
    }
    if args.supervise {
        let code = supervise(&args, words);
        kos_types::log_written();
        return code;
    }
    ended(run(&args))
}

/// Replaces the data directories from the command line with the list stored in the first of them, because
/// disks can be added and removed at run time.
fn all_states(given: &mut Vec<PathBuf>) -> Result<()> {
    // Canonicalize the paths, so that they match the stored list.
    for dir in given.iter_mut().skip(1) {
        let whole = dir.canonicalize().or_else(|_| std::path::absolute(&*dir));
        *dir = whole.map_err(|e| Error::io("data directory", &e))?;
    }
    let disks = Disks::of(given).map_err(|e| Error::io("the list of data directories", &e))?;
    *given = disks.dirs();
    // Skip a draining disk that is already detached, or that was cleared just before the last daemon was
    // killed.
    given.retain(|dir| disks.find(dir).is_some_and(Disk::is_used) || dir.join(FIRST).exists());
    Ok(())
}

fn leave_session() {
    // `setsid` fails only for a process group leader, which already has its own session or was started from a
    // shell.
    if let Err(e) = rustix::process::setsid() {
        kos_types::log!("fabricd: cannot detach from the parent's session: {e}");
    }
    kos_types::log_in_thread();
}

fn ended(how: Result<()>) -> ExitCode {
    let how = how.inspect_err(|e| kos_types::log_error!("fabricd: {e}"));
    kos_types::log_written();
    // A normal exit frees the TLS library's random number generator, which aborts if another thread still uses it.
    signal_hook::low_level::exit(how.is_err().into())
}

/// If this node has become part of a cluster, executes `kos go-on`, which takes over the supervisor's mount
/// and connects it to the cluster's leader. Otherwise returns `Ok`.
fn go_on_elsewhere(args: &Args) -> Result<()> {
    let Some(state) = args.state.first() else { return Ok(()) };
    if !state.join(site::JOINED).exists() && !Cluster::of(state)?.spans_machines() {
        return Ok(());
    }
    if !args.supervised || !keeps_mount() {
        return Err(Error::new(Kind::Invalid, "this machine belongs to a cluster; start it with `kos up`"));
    }
    let own = std::env::current_exe().map_err(|e| Error::io("cannot find the path of this program", &e))?;
    let mut command = Command::new(own.with_file_name("kos"));
    command.arg("go-on").arg(state).arg(&args.mount).arg(args.tier_ram.to_string());
    command.arg("--agents").arg(args.agents.to_string());
    Err(Error::io("kos go-on", &command.exec()))
}

/// Runs as the supervisor, which starts this executable as the daemon with the remaining arguments.
fn supervise(args: &Args, words: Vec<OsString>) -> ExitCode {
    let program = match std::env::current_exe() {
        Ok(program) => program,
        Err(e) => {
            kos_types::log_error!("fabricd: supervisor: cannot find the path of this program: {e}");
            return ExitCode::FAILURE;
        }
    };
    let words: Vec<OsString> = words.into_iter().skip(1).filter(|word| word != "--supervise").collect();
    let upgrade = args.state.first().map_or_else(PathBuf::new, |state| state.join(UPGRADE));
    kos_fuse::supervisor::supervise(&program, &words, &upgrade)
}

/// Returns the names of the daemon's colocated agents. An agent that has the whole machine is named after the
/// host.
fn agents(args: &Args) -> Vec<String> {
    let host = control_files::host();
    match args.agents {
        0 => vec![host],
        count => (1..=count).map(|number| format!("{host}-{number}")).collect(),
    }
}

/// Runs as an agent's launcher, the process that forks and sandboxes tasks.
fn launch(mount: PathBuf, hidden: &[OsString]) -> ExitCode {
    // Resolve symbolic links, because the sandbox needs the paths as the kernel sees them.
    let mount = std::fs::canonicalize(&mount).unwrap_or(mount);
    let hidden = hidden.iter().map(std::fs::canonicalize).collect::<io::Result<_>>();
    match hidden.and_then(|hidden| kos_kernels::launch::run(Site::new(mount, hidden))) {
        Ok(()) => ExitCode::SUCCESS,
        Err(e) => {
            kos_types::log_error!("fabricd: launcher: {e}");
            ExitCode::FAILURE
        }
    }
}
