//! `mount.kosfs`, the helper that mount(8) runs for `mount -t kosfs HOST[:/subtree] DIR`. If the daemon runs
//! on the same machine, the source can also be the path of `kos.sock` in its data directory.
//!
//! The helper starts a copy of itself in the background to serve the mount. The original process exits once
//! the mount responds.
//!
//! The background process uses these modules:
//! - `serve` is its main loop.
//! - `leases` and `control` get leases and control files from the leader.
//! - `report` and `history` handle metrics.
//! - `supervise` is its parent process, which restarts it after a crash.
//! - `upgrade` replaces the binary during an upgrade.

mod args;
mod control;
mod history;
mod leases;
mod report;
mod serve;
mod supervise;
mod upgrade;

use std::fs::File;
use std::io::{self, Read, Write};
use std::os::unix::fs::MetadataExt;
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, ExitCode, Stdio};
use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use args::{MountArgs, MountSource, SERVE, SUPERVISE, WATCH};
use kos_fuse::supervisor::TAKE_OVER;
use rustix::process::{Pid, Signal, kill_process_group};
use serve::MountOrigin;

/// mount(8)'s exit codes.
const USAGE: u8 = 1;
const FAILED: u8 = 32;
/// The line that the serving process prints once the mount responds.
const READY: &str = "ready\n";
/// The startup time allowed for the serving process, in addition to its connection timeout.
const START_DEADLINE: Duration = Duration::from_secs(60);

fn main() -> ExitCode {
    let words: Vec<_> = std::env::args_os().skip(1).collect();
    if words.first().is_some_and(|word| word == WATCH) {
        return kos_fuse::supervisor::run_watchdog();
    }
    if words.first().is_some_and(|word| word == kos_fuse::notifier::MODE) {
        return kos_fuse::notifier::run();
    }
    if let [first, format] = &words[..]
        && first == upgrade::CHECK_FORMAT_FLAG
    {
        return ExitCode::from(u8::from(*format != *upgrade::format() && format != upgrade::LOSSES));
    }
    if words.first().is_some_and(|word| word == "--help" || word == "-h") {
        return match write!(io::stdout(), "{}", args::HELP) {
            Ok(()) => ExitCode::SUCCESS,
            Err(e) => fail(USAGE, &format!("cannot print the help: {e}")),
        };
    }
    let takes_over = words.first().is_some_and(|word| word == TAKE_OVER);
    let serving = takes_over || words.first().is_some_and(|word| word == SERVE);
    let supervising = words.first().is_some_and(|word| word == SUPERVISE);
    let mut args = match args::parse(&words[usize::from(serving || supervising)..]) {
        Ok(args) => args,
        Err(why) => return fail(USAGE, &why),
    };
    if serving || supervising {
        kos_types::survival::protect_daemon();
    }
    if supervising {
        return supervise::run(&words[1..], &args).unwrap_or_else(|why| {
            report_startup_failure(&why);
            fail(FAILED, &why)
        });
    }
    if serving {
        supervise::resolve_paths(&mut args);
        let origin = match std::env::var_os(upgrade::RESUME_VARIABLE) {
            Some(_) => MountOrigin::Upgraded,
            None if takes_over || kos_fuse::supervisor::holds_mount() => MountOrigin::TakenOver,
            None => MountOrigin::New,
        };
        // Log from a separate thread, so that a stalled local disk does not block filesystem requests.
        kos_types::start_log_thread();
        let served = serve::run(&args, origin);
        kos_types::flush_log();
        let code = match served {
            Ok(()) => 0,
            Err(why) => {
                // For a new mount, also write the error to stdout, so that the parent process can show it to
                // the user. The parent reads stdout only until the mount is ready. Later errors appear only
                // on stderr, which goes to the log.
                if origin == MountOrigin::New {
                    report_startup_failure(&why);
                }
                eprintln!("mount.kosfs: {}: {why}", args.dir.display());
                // The supervisor restarts this process if it exits with a failure status. A restart is useful
                // only for a mount inherited from an earlier process, so exit with 0 for a new mount.
                if origin == MountOrigin::New { 0 } else { FAILED }
            }
        };
        // Exit without running the exit handlers. They would free the TLS library's random number generator
        // while a background thread may still be using it to connect to the leader. That would abort the
        // process.
        signal_hook::low_level::exit(code.into());
    }
    if !may_mount(&args) {
        return fail(USAGE, "only root may mount; run: sudo mount -t kosfs …");
    }
    if args.fake || is_subtree_mounted(&args) {
        return ExitCode::SUCCESS;
    }
    match start(&words, &args) {
        Ok(()) => ExitCode::SUCCESS,
        Err(why) => fail(FAILED, &format!("{}: {why}", args.source.to_string_lossy())),
    }
}

/// Whether the requested subtree is already mounted at the requested directory, and responds. `mount -a` recognizes
/// only the mounts of a whole filesystem, and would stack a new mount of a subtree at each run.
fn is_subtree_mounted(args: &MountArgs) -> bool {
    let is_mounted = || {
        let (dir, table) = (args.dir.canonicalize().ok()?, kos_types::mounts::table().ok()?);
        let mount = kos_types::mounts::topmost(&table, &dir)?;
        let is_same = mount.is_kosfs()
            && *mount.source == args.source
            && mount.is_read_only == args.flags.contains(rustix::mount::MountFlags::RDONLY);
        Some(is_same && rustix::fs::statfs(&dir).is_ok())
    };
    !args.subtree.as_os_str().is_empty() && is_mounted() == Some(true)
}

/// Returns whether the current user may create this mount. Root always may.
///
/// Other users may mount only a cluster that they have joined themselves. The source must be a network
/// address, and the user must own the file `joined.toml` in the data directory.
fn may_mount(args: &MountArgs) -> bool {
    let user = rustix::process::geteuid();
    let owns_node = || {
        std::fs::metadata(args.local_data_dir().join(kos_rpc::cluster_files::JOINED))
            .is_ok_and(|file| file.uid() == user.as_raw())
    };
    user.is_root() || matches!(args.server, MountSource::Remote(_)) && owns_node()
}

/// Passes an error message to the process that the user started. That process may have exited already.
fn report_startup_failure(why: &str) {
    let _ignored = write!(io::stdout(), "{why}").and_then(|()| io::stdout().flush());
}

fn fail(code: u8, why: &str) -> ExitCode {
    let _ignored = writeln!(io::stderr(), "mount.kosfs: {why}");
    ExitCode::from(code)
}

/// Starts the serving process, and waits until its mount responds.
fn start(words: &[std::ffi::OsString], args: &MountArgs) -> Result<(), String> {
    let log = open_log(args).map_err(|e| format!("cannot open the log: {e}"))?;
    let mut command = Command::new("/proc/self/exe");
    command.arg0("mount.kosfs").arg(if args.is_supervised() { SUPERVISE } else { SERVE }).args(words);
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(log);
    let mut child = command.spawn().map_err(|e| format!("cannot start the mount process: {e}"))?;
    let deadline = START_DEADLINE + serve::connect_wait(args);
    match read_startup_output(&mut child, deadline) {
        Some(output) if output == READY => Ok(()),
        Some(output) if output.is_empty() => {
            Err("the mount process exited without an error message".to_owned())
        }
        Some(output) => Err(output),
        None => {
            // Killing the child is safe, because its mount is not in use yet.
            let killed = kill_process_group(Pid::from_child(&child), Signal::KILL)
                .map_or_else(|e| format!("; cannot stop the mount process: {e}"), |()| String::new());
            Err(format!("no answer within {} s{killed}", deadline.as_secs()))
        }
    }
}

/// Reads the serving process's stdout until the process is ready or exits. Returns `None` on a timeout.
fn read_startup_output(child: &mut Child, deadline: Duration) -> Option<String> {
    let mut stdout = child.stdout.take()?;
    let (output, receiver) = mpsc::channel();
    thread::spawn(move || {
        let mut text = String::new();
        // Ignore read errors, because the serving process prints only valid UTF-8.
        let _ended = stdout.read_to_string(&mut text);
        output.send(text)
    });
    receiver.recv_timeout(deadline).ok()
}

/// Opens `log/mount.log` in the data directory. Opens `/dev/null` instead if the data directory is
/// unwritable, missing or empty.
///
/// An empty data directory must stay empty. Otherwise kosfs would later refuse to initialize it.
fn open_log(args: &MountArgs) -> io::Result<File> {
    let data_dir = args.local_data_dir();
    let dir = data_dir.join("log");
    let is_used = std::fs::read_dir(data_dir).and_then(|mut entries| match entries.next() {
        Some(_) => Ok(()),
        None => Err(io::ErrorKind::NotFound.into()),
    });
    let log = is_used
        .and_then(|()| std::fs::create_dir_all(&dir))
        .and_then(|()| File::options().create(true).append(true).open(dir.join("mount.log")));
    log.or_else(|_| File::options().write(true).open("/dev/null"))
}
