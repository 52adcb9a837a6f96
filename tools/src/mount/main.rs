//! `mount.kosfs`: what mount(8) runs for `mount -t kosfs HOST[:/subtree] DIR`, or with STATE/kos.sock on the same machine.
//!
//! It starts itself again as the process that serves the mount, and returns when that answers.

mod args;
mod control;
mod history;
mod leases;
mod next;
mod report;
mod serve;

use std::fs::File;
use std::io::{self, Read, Write};
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, ExitCode, Stdio};
use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use args::{Args, SERVE, Server, WATCH};
use kos_fuse::supervisor::TAKE_OVER;
use serve::Origin;

/// mount(8)'s exit codes.
const USAGE: u8 = 1;
const FAILED: u8 = 32;
/// What the serving process says when the mount answers.
const READY: &str = "ready\n";
/// For the serving process beyond its wait for the daemon: far more than it takes.
const START_DEADLINE: Duration = Duration::from_secs(60);

fn main() -> ExitCode {
    let words: Vec<_> = std::env::args_os().skip(1).collect();
    if words.first().is_some_and(|word| word == WATCH) {
        return kos_fuse::supervisor::watch();
    }
    if let [first, format] = &words[..]
        && first == next::TAKES
    {
        return ExitCode::from(u8::from(*format != *next::format()));
    }
    if words.first().is_some_and(|word| word == "--help" || word == "-h") {
        return match write!(io::stdout(), "{}", args::HELP) {
            Ok(()) => ExitCode::SUCCESS,
            Err(e) => fail(USAGE, &format!("cannot print the help: {e}")),
        };
    }
    let takes_over = words.first().is_some_and(|word| word == TAKE_OVER);
    let serving = takes_over || words.first().is_some_and(|word| word == SERVE);
    let args = match args::parse(&words[usize::from(serving)..]) {
        Ok(args) => args,
        Err(why) => return fail(USAGE, &why),
    };
    if serving {
        let origin = match std::env::var_os(next::GOES_ON) {
            Some(_) => Origin::GoesOn,
            None if takes_over => Origin::TakenOver,
            None => Origin::New,
        };
        // Programs are not to wait for a disk of this machine that hangs.
        kos_types::log_in_thread();
        let served = serve::run(&args, origin);
        kos_types::log_written();
        let code = match served {
            Ok(()) => 0,
            Err(why) => {
                // Heard by the starter before the mount answers, and by the log after.
                if origin == Origin::New {
                    let _unheard = write!(io::stdout(), "{why}").and_then(|()| io::stdout().flush());
                }
                eprintln!("mount.kosfs: {}: {why}", args.dir.display());
                FAILED
            }
        };
        // A normal exit frees the TLS library's random number generator, which aborts if a search for the leader still uses it.
        signal_hook::low_level::exit(code.into());
    }
    if !rustix::process::geteuid().is_root() {
        return fail(USAGE, "only root may mount; run: sudo mount -t kosfs …");
    }
    if args.fake {
        return ExitCode::SUCCESS;
    }
    match start(&words, &args) {
        Ok(()) => ExitCode::SUCCESS,
        Err(why) => fail(FAILED, &format!("{}: {why}", args.source.to_string_lossy())),
    }
}

fn fail(code: u8, why: &str) -> ExitCode {
    let _unheard = writeln!(io::stderr(), "mount.kosfs: {why}");
    ExitCode::from(code)
}

/// Start the serving process, and wait until its mount answers.
fn start(words: &[std::ffi::OsString], args: &Args) -> Result<(), String> {
    let log = open_log(args).map_err(|e| format!("cannot open the log: {e}"))?;
    let mut command = Command::new("/proc/self/exe");
    command.arg0("mount.kosfs").arg(SERVE).args(words);
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(log);
    let mut child = command.spawn().map_err(|e| format!("cannot start the mount process: {e}"))?;
    let deadline = START_DEADLINE + serve::connect_wait(args);
    match hear(&mut child, deadline) {
        Some(said) if said == READY => Ok(()),
        Some(said) if said.is_empty() => Err("the mount process exited without an error message".to_owned()),
        Some(said) => Err(said),
        None => {
            // It is ours and has mounted nothing that anybody uses.
            let killed = child
                .kill()
                .map_or_else(|e| format!("; cannot stop the mount process: {e}"), |()| String::new());
            Err(format!("no answer within {} s{killed}", deadline.as_secs()))
        }
    }
}

/// All that the serving process says before it is ready or ends.
fn hear(child: &mut Child, deadline: Duration) -> Option<String> {
    let mut stdout = child.stdout.take()?;
    let (said, heard) = mpsc::channel();
    thread::spawn(move || {
        let mut text = String::new();
        // What is not text is no word of ours.
        let _ended = stdout.read_to_string(&mut text);
        said.send(text)
    });
    heard.recv_timeout(deadline).ok()
}

/// Beside the daemon's log. A state that nothing can be written to has none; nor has a directory that is missing or empty: with a
/// file in it, it could not become a state any more.
fn open_log(args: &Args) -> io::Result<File> {
    let state = match &args.server {
        Server::Socket(socket) => socket.with_file_name("."),
        Server::Machine(_) => args.state.clone(),
    };
    let dir = state.join("log");
    let is_used = std::fs::read_dir(state).and_then(|mut entries| match entries.next() {
        Some(_) => Ok(()),
        None => Err(io::ErrorKind::NotFound.into()),
    });
    let log = is_used
        .and_then(|()| std::fs::create_dir_all(&dir))
        .and_then(|()| File::options().create(true).append(true).open(dir.join("mount.log")));
    log.or_else(|_| File::options().write(true).open("/dev/null"))
}
