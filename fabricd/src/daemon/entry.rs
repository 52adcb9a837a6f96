//! The entry point of the `fabricd` executable. It parses the arguments and selects a mode.
//!
//! By default the process is a standalone node, with the metadata server and the mount in one process. The
//! other modes are:
//!
//! - `--supervise`: the supervisor that restarts a standalone node.
//! - `--store`: a cluster node.
//! - `--agent`: the agent that runs jobs.
//! - `launch`: the helper that starts an agent's tasks.
//! - `gpu-memory`: the process that holds files in GPU memory.
//! - `--rescue` and `--from-backup`: offline recovery tools.

use std::ffi::OsString;
use std::io::{self, Write as _};
use std::os::unix::process::CommandExt as _;
use std::path::PathBuf;
use std::process::{Command, ExitCode};

use clap::Parser;
use kos_fuse::probe;
use kos_fuse::supervisor::holds_mount;
use kos_kernels::launch::SandboxConfig;
use kos_rpc::{Disks, MemberList, cluster_files, first_dir};
use kos_types::{Error, Kind, Result, VIEWS};

use super::args::{Args, resolve_data_dirs};
use super::{gpu_memory, migrate, rescue, restore, run, store, store_supervisor};
use crate::agent;

/// The name of a file in the data directory. The file tells the supervisor which binary to use when it next
/// starts the daemon.
const UPGRADE: &str = "upgrade";
/// Tests set this environment variable to the number of snapshots after which their numbers are reused.
const SNAPSHOT_NUMBERS: &str = "KOS_TEST_SNAPSHOT_NUMBERS";

/// Runs the daemon in the mode that the command line selects.
pub fn main() -> ExitCode {
    let args: Vec<OsString> = std::env::args_os().collect();
    if let Err(e) = shrink_snapshot_numbers() {
        return exit_with(Err(e));
    }
    let words = args.get(2..).unwrap_or_default();
    match (args.get(1).and_then(|mode| mode.to_str()), words) {
        (Some("launch"), [mount, hidden @ ..]) => launch(mount.into(), hidden),
        (Some(probe::MODE), [options @ .., dir]) => {
            let flushes = options.iter().any(|word| word == probe::FLUSH);
            let outcome = if flushes {
                probe::flush_outcome(dir.as_ref())
            } else {
                probe::outcome(dir.as_ref(), false)
            };
            exit_with(writeln!(io::stdout(), "{outcome}").map_err(|e| Error::io("probe", &e)))
        }
        (Some(kos_fuse::notifier::MODE), _) => kos_fuse::notifier::run(),
        (Some("--agent"), _) => {
            kos_types::survival::protect_daemon();
            // A late heartbeat would cost the agent its jobs. Each job returns to the usual priority.
            kos_types::raise_thread_priority();
            exit_with(agent::run(agent::Args::parse()))
        }
        (Some("--store"), _) => cluster_node(store::Args::parse()),
        (Some(rescue::MODE), _) => rescue::run(&rescue::Args::parse()),
        (Some(migrate::MODE), _) => migrate::run(migrate::Args::parse()),
        (Some(restore::MODE), _) => restore::run(&restore::Args::parse()),
        (Some(gpu_memory::MODE), _) => {
            detach();
            exit_with(gpu_memory::run(&gpu_memory::Args::parse_from(&args[1..])))
        }
        _ => standalone_node(args),
    }
}

fn cluster_node(args: store::Args) -> ExitCode {
    detach();
    if args.restart {
        let code = store_supervisor::run();
        kos_types::flush_log();
        return code.unwrap_or_else(|e| exit_with(Err(Error::io("supervisor", &e))));
    }
    kos_types::start_overload_monitor();
    exit_with(store::run(args))
}

fn standalone_node(argv: Vec<OsString>) -> ExitCode {
    let mut args = Args::parse();
    detach();
    // The supervisor passes its command line on, and the daemon resolves that again at each start.
    if !args.supervise
        && let Err(e) = resolve_data_dirs(&mut args.state)
    {
        return exit_with(Err(e));
    }
    if let Err(e) = exec_cluster_mount(&args) {
        return exit_with(Err(e));
    }
    if args.supervise {
        let code = supervise(&args, argv);
        kos_types::flush_log();
        return code;
    }
    exit_with(run(&args))
}

fn shrink_snapshot_numbers() -> Result<()> {
    let Some(value) = std::env::var_os(SNAPSHOT_NUMBERS) else { return Ok(()) };
    let count = value.to_str().and_then(|text| text.parse().ok()).filter(|count| (1..VIEWS).contains(count));
    count.map(kos_types::set_snapshot_numbers).ok_or_else(|| {
        let why =
            format!("{SNAPSHOT_NUMBERS}={}: expected a number from 1 to {}", value.display(), VIEWS - 1);
        Error::new(Kind::Invalid, why)
    })
}

fn detach() {
    // Detach from the terminal with `setsid`. The call fails only if this process is a process group leader.
    // That is harmless: the process is then either detached already, or was started by hand from a shell.
    if let Err(e) = rustix::process::setsid()
        && rustix::process::getsid(None) != Ok(rustix::process::getpid())
    {
        kos_types::log!("fabricd: cannot detach from the parent's session: {e}");
    }
    kos_types::survival::protect_daemon();
    kos_types::start_log_thread();
}

fn exit_with(how: Result<()>) -> ExitCode {
    let how = how.inspect_err(|e| kos_types::log_error!("fabricd: {e}"));
    kos_types::flush_log();
    // Exit without running exit handlers. They would free the TLS library's random number generator, and the
    // process would abort if another thread were still using the generator.
    signal_hook::low_level::exit(how.is_err().into())
}

/// Switches to cluster mode if this node was started as standalone but now belongs to a cluster. Returns `Ok`
/// if the node is still standalone.
///
/// The switch replaces this process with `kos go-on`. The supervisor has kept the mount alive. The new
/// command takes the mount over and connects it to the cluster's leader.
fn exec_cluster_mount(args: &Args) -> Result<()> {
    let Some(state) = args.state.first() else { return Ok(()) };
    let disks = Disks::load(&args.state).map_err(|e| Error::io("the list of data directories", &e))?;
    if !state.join(cluster_files::JOINED).exists()
        && !MemberList::load(state)?
            .needs_conversion(disks.all().iter().filter(|disk| disk.is_active()).count())
    {
        return Ok(());
    }
    if !args.supervised || !holds_mount() {
        return Err(Error::new(Kind::Invalid, "this machine belongs to a cluster; start it with `kos up`"));
    }
    let own = std::env::current_exe().map_err(|e| Error::io("cannot find the path of this program", &e))?;
    let mut command = Command::new(own.with_file_name("kos"));
    command.arg("go-on").arg(state).arg(&args.mount).arg(args.tier_ram.to_string());
    command.arg("--agents").arg(args.agents.to_string());
    Err(Error::io("kos go-on", &command.exec()))
}

/// Runs this process as the supervisor. The supervisor starts the same executable again as the daemon, and
/// passes on the other command-line arguments.
fn supervise(args: &Args, argv: Vec<OsString>) -> ExitCode {
    let program = match std::env::current_exe() {
        Ok(program) => program,
        Err(e) => {
            kos_types::log_error!("fabricd: supervisor: cannot find the path of this program: {e}");
            return ExitCode::FAILURE;
        }
    };
    let argv: Vec<OsString> = argv.into_iter().skip(1).filter(|word| word != "--supervise").collect();
    let upgrade = args.state.first().map_or_else(PathBuf::new, |state| state.join(UPGRADE));
    kos_fuse::supervisor::supervise(&program, &argv, Box::new(move || first_dir::current_file(&upgrade)))
}

/// Runs as an agent's launcher, the process that forks and sandboxes tasks.
fn launch(mount: PathBuf, hidden: &[OsString]) -> ExitCode {
    // Resolve symbolic links, because the sandbox needs the paths as the kernel sees them.
    let mount = std::fs::canonicalize(&mount).unwrap_or(mount);
    // The directory of a missing or failed disk has nothing to hide.
    let is_gone = |e: io::Error| e.kind() == io::ErrorKind::NotFound || e.raw_os_error() == Some(libc::EIO);
    let hidden = hidden
        .iter()
        .filter(|dir| !std::fs::metadata(dir).is_err_and(is_gone))
        .map(std::fs::canonicalize)
        .collect::<io::Result<_>>();
    match hidden.and_then(|hidden| kos_kernels::launch::run(SandboxConfig::new(mount, hidden))) {
        Ok(()) => ExitCode::SUCCESS,
        Err(e) => {
            kos_types::log_error!("fabricd: launcher: {e}");
            ExitCode::FAILURE
        }
    }
}
