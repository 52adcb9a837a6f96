//! `kos up`: checks the data directories and the mount point, starts the daemon, and waits until the mount
//! responds.

use crate::backup;
use crate::cli::{self, Exit, Failure, Outcome, say};
use crate::console;
use crate::daemon::{self, Daemon, Run};
use crate::disk;
use crate::disks;
use crate::down::clean_leftovers;
use crate::failure_timeout;
use crate::gpu_memory;
use crate::ground;
use crate::join::{Conversion, Joined};
use crate::memory_tier;
use crate::mounts;
use crate::nodes;
use crate::notify::{self, Patience};
use crate::rack;
use crate::rejoin;
use crate::state::{Condition, State};
use crate::status;
use kos_fuse::SessionKind;
use kos_fuse::probe::{self, Answer};
use std::ffi::OsString;
use std::fs::File;
use std::io;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

const START_LIMIT: Duration = Duration::from_secs(60);
const SERVICE_START_LIMIT: Duration = Duration::from_secs(300);
/// How long to wait for the mount of an already running daemon to respond, or for that daemon to exit.
const RUNNING_LIMIT: Duration = Duration::from_secs(10);
pub(crate) const PROBE_LIMIT: Duration = Duration::from_secs(5);
const PROGRESS: Duration = Duration::from_secs(5);
const POLL: Duration = Duration::from_millis(20);

pub(crate) fn run(args: &cli::Up) -> Outcome {
    let done = up(args).map_err(|mut failure| {
        if failure.denied {
            failure.line.push_str(", or choose directories of your own: kos up --state DIR --mount DIR");
        }
        failure
    })?;
    let node = State::of_node(&args.place)?;
    gpu_memory::start(&node, args.tier_gpu)?;
    console::start(&node, args.web.as_deref());
    if notify::socket().is_some()
        && let Some(joined) = Joined::of(&node)?
    {
        return joined.keep(&node);
    }
    // Only warn, because the node is running. systemd reports the missing notification itself.
    if let Err(error) = notify::ready(&node) {
        cli::complain(format_args!("cannot notify the service manager that the node is ready: {error}"));
    }
    Ok(done)
}

/// Returns the startup timeout. It is longer under systemd, where no user can repeat the command to keep
/// waiting.
fn start_limit() -> Duration {
    if notify::socket().is_some() { SERVICE_START_LIMIT } else { START_LIMIT }
}

fn up(args: &cli::Up) -> Outcome {
    refuse_without_rights()?;
    let mut states = State::all(&args.place)?;
    rejoin::resume(&states[0])?;
    if Joined::of(&states[0])?.is_some() {
        if args.from_backup {
            return Err(Failure::new(
                "this machine is a member of a cluster; to restore a backup, run: kos recover --from-backup",
            ));
        }
        rack::put(&states[0], args.rack.as_deref())?;
        failure_timeout::put(&states[0], args.failure_timeout)?;
        return Joined::resume(&states[0], args).map_err(|failure| backup::name(&states[0], failure));
    }
    let wanted = args.mount.clone().unwrap_or_else(|| PathBuf::from(cli::MOUNT_DEFAULT));
    let mount =
        mounts::resolve(&wanted).map_err(|error| Failure::at("find the mount directory", &wanted, &error))?;
    refuse_overlaps(&states, &mount)?;

    let _lock = take(&mut states, &mount)?;
    let node = &states[0];
    rack::put(node, args.rack.as_deref())?;
    failure_timeout::put(node, args.failure_timeout)?;
    let members = nodes::cluster(node)?.members.len();
    let daemon = Daemon::find(node)?;
    if daemon.is_some() && args.nodes > members as u32 + 1 {
        return Err(Failure::new(
            "kosfs is already running with fewer nodes; to add nodes, run kos down, then kos up --nodes N",
        ));
    }
    nodes::take(node, args.nodes, args.netns)?;
    let here = nodes::here(node)?;
    let others: Vec<State> = here.iter().map(|(_, state)| state.clone()).collect();
    let tier_ram = memory_tier::size(node, &others, args.tier_ram)?;
    if let Some(daemon) = daemon {
        let asked = args.mount.is_some().then_some(mount.as_path());
        if let Some(exit) = already_running(node, &daemon, asked)? {
            nodes::start(here, tier_ram)?;
            if args.agents > 0 {
                say(format_args!(
                    "the number of agents is unchanged; to change it, run kos down, then kos up --agents N"
                ));
            }
            return Ok(exit);
        }
    }
    clean_leftovers(node, Some(&mount))?;
    if args.from_backup {
        backup::confirm(node)?;
        backup::go_back(node)?;
    }
    if nodes::cluster(node)?.spans_machines() {
        // The local nodes may be among the voters that the migration asks.
        nodes::start(here, tier_ram)?;
        let how = if args.accept_loss || args.from_backup {
            Conversion::AcceptingLoss
        } else {
            Conversion::Stopped
        };
        let joined = Joined::convert(node, &mount, how).map_err(|failure| backup::name(node, failure))?;
        return joined.with_options(node, args.agents, args.session)?.start(node, tier_ram);
    }
    let accepted = node.accept_loss(args.accept_loss);
    accepted.map_err(|error| Failure::at("write to", &node.path, &error))?;
    let ground = ground::take(node, &mount)?;
    let mut daemon = daemon_args(&states, &mount, tier_ram, args.session);
    if args.agents > 0 {
        daemon.extend(["--agents".into(), args.agents.to_string().into()]);
    }
    let started = nodes::start(here, tier_ram).and_then(|()| start(&states, &mount, &daemon));
    if started.is_ok() {
        ground.covered(node, &mount);
    } else if Daemon::find(node)?.is_none() {
        // Stop the other local nodes, which are useless without the leader.
        nodes::stop(nodes::here(node)?)?;
        ground::remove_made(node).map_err(|error| Failure::at("clean up in", &node.path, &error))?;
        return started.map_err(|failure| backup::name(node, failure));
    }
    started
}

/// Checks that this user can mount. Root needs only `/dev/fuse`, and other users also need `fusermount3`.
fn refuse_without_rights() -> Outcome<()> {
    let is_root = rustix::process::geteuid().is_root();
    if let Err(error) = File::options().read(true).write(true).open("/dev/fuse") {
        return Err(Failure::new(match error.kind() {
            io::ErrorKind::PermissionDenied if is_root => {
                format!(
                    "/dev/fuse: {error}; start this container with: --device /dev/fuse --cap-add SYS_ADMIN"
                )
            }
            io::ErrorKind::PermissionDenied => format!(
                "/dev/fuse: {error}; run: {}, or let users mount: sudo chmod a+rw /dev/fuse",
                cli::sudo_line()
            ),
            _ => format!("/dev/fuse: {error}; the kernel's FUSE module is missing; run: sudo modprobe fuse"),
        }));
    }
    if is_root {
        return Ok(());
    }
    let found = kos_fuse::fusermount().map(drop);
    found.map_err(|error| Failure::new(format!("{error}, or: {}", cli::sudo_line())))
}

/// Fails if any data directory or the mount point contains another. The mount would hide data, or a wipe
/// would delete too much.
pub(crate) fn refuse_overlaps(states: &[State], mount: &Path) -> Outcome<()> {
    let states: Vec<&Path> = states.iter().map(|state| state.path.as_path()).collect();
    for (nth, one) in states.iter().enumerate() {
        for other in states[nth + 1..].iter().chain([&mount]) {
            if one.starts_with(other) || other.starts_with(one) {
                let (one, other) = (one.display(), other.display());
                return Err(Failure::new(format!(
                    "{one} and {other} overlap, because one contains the other; choose separate directories"
                )));
            }
        }
    }
    Ok(())
}

/// Initializes the node's data directories and returns its lock. The list is completed from the disk list in
/// the first directory. All checks run before any directory is created.
fn take(states: &mut Vec<State>, mount: &Path) -> Outcome<File> {
    let given = states.clone();
    loop {
        if let Some(first) = states[0].belongs_to()? {
            let (dir, first) = (states[0].path.display(), first.display());
            return Err(Failure::new(format!(
                "{dir} is an additional data directory of the node in {first}; give that directory first: \
                 --state {first}"
            )));
        }
        // Check the mount point before the data directories. A concurrent `kos up` initializes them before it
        // mounts, so this order never sees its mount together with uninitialized directories.
        let ground = ground::is_free(mount);
        let known = given[0].disks()?;
        let disks = disk::of_node(&given, known.clone())?;
        *states = disk::used(&disks, &given)?;
        let conditions: Vec<Condition> = states.iter().map(State::condition).collect::<Outcome<_>>()?;
        if conditions[0] != Condition::Ours {
            ground?;
        }
        refuse_overlaps(states, mount)?;
        let lacking = conditions.iter().zip(&*states).filter(|(condition, _)| **condition != Condition::Ours);
        disks::look(lacking.map(|(_, state)| state), !conditions.contains(&Condition::Ours))?;
        for (state, _) in
            states.iter_mut().zip(conditions).filter(|(_, condition)| *condition != Condition::Ours)
        {
            state.create()?;
        }
        let lock = states[0].lock()?;
        // Retry if the previous lock holder wiped the directory or changed the disk list.
        if states[0].condition()? == Condition::Ours && states[0].disks()? == known {
            disk::record(&disks, states, &given)?;
            return Ok(lock);
        }
    }
}

/// Reports that the daemon is already running. Fails if its mount does not respond or is not at the requested
/// mount point. Returns `None` if the daemon exits meanwhile.
fn already_running(node: &State, daemon: &Daemon, asked: Option<&Path>) -> Outcome<Option<Exit>> {
    let pid = daemon.pid;
    // A daemon without `run.json` is still starting, so it gets the full startup timeout.
    let limit = if daemon.run.is_some() { RUNNING_LIMIT } else { start_limit() };
    match await_mount(node, &|run| daemon.wrote(run), &mut || daemon.lives(node), limit)? {
        Waited::Ended => Ok(None),
        Waited::Late => {
            let log = node.log_file();
            Err(Failure::new(format!(
                "fabricd (pid {pid}) runs, but its mount does not answer; see {}, or stop it: kos down",
                log.display()
            )))
        }
        Waited::Answers(pid, dir) => {
            if let Some(asked) = asked.filter(|asked| *asked != dir) {
                let (state, dir, asked) = (node.path.display(), dir.display(), asked.display());
                return Err(Failure::new(format!(
                    "{state} is already mounted at {dir}, not at {asked}; stop it first (kos down) or leave --mount out"
                )));
            }
            say(format_args!("already up: {} (pid {pid}, data in {})", dir.display(), node.path.display()));
            Ok(Some(Exit::Done))
        }
    }
}

fn start(states: &[State], mount: &Path, args: &[OsString]) -> Outcome {
    let node = &states[0];
    let begun = Instant::now();
    let (log, log_end) = node.open_log().map_err(|error| Failure::at("open", &node.log_file(), &error))?;
    let mut child = spawn(args, states, log)?;
    let pid = child.id().cast_signed();
    let mut exit = None;
    // The child process is either the daemon or its supervisor.
    let ours = |run: &Run| run.pid == pid || run.supervisor == Some(pid);
    let waited = await_mount(node, &ours, &mut || still_runs(&mut child, &mut exit), start_limit())?;
    let (shown, log) = (mount.display(), node.log_file());
    match waited {
        Waited::Answers(pid, _) => {
            let seconds = begun.elapsed().as_secs_f32();
            let state = node.path.display();
            say(format_args!(
                "kosfs is up at {shown} after {seconds:.1} s (pid {pid}, data in {state}, log in {})",
                log.display()
            ));
            status::remarks(node).iter().for_each(|remark| say(format_args!("note: {remark}")));
            Ok(Exit::Done)
        }
        Waited::Ended => {
            let tail = node.log_tail(log_end);
            let why = exit.unwrap_or_else(|| "no exit status".to_owned());
            // Ignore cleanup errors, because the daemon's log is more useful to the user.
            let _cleaned = clean_leftovers(node, Some(mount));
            Err(Failure::new(format!(
                "fabricd exited ({why}) before {shown} was mounted; the log {} ends with:{tail}",
                log.display()
            )))
        }
        Waited::Late => {
            let (limit, tail) = (begun.elapsed().as_secs(), node.log_tail(log_end));
            let log = log.display();
            Err(Failure::new(format!(
                "{shown} does not answer after {limit} s; fabricd (pid {pid}) is still starting. Run `kos \
                 up` again to keep waiting, or `kos down` to stop it; the log {log} ends with:{tail}"
            )))
        }
    }
}

fn still_runs(child: &mut Child, exit: &mut Option<String>) -> bool {
    match child.try_wait() {
        Ok(None) => true,
        Ok(Some(status)) => {
            *exit = Some(status.to_string());
            false
        }
        Err(_) => false,
    }
}

/// Returns the path of the `fabricd` binary in the same directory as `kos`.
pub(crate) fn program() -> Outcome<PathBuf> {
    let own = std::env::current_exe()
        .map_err(|error| Failure::new(format!("cannot find this program: {error}")))?;
    let program = own.with_file_name(daemon::PROGRAM);
    if program.is_file() {
        return Ok(program);
    }
    let program = program.display();
    Err(Failure::new(format!(
        "{program} is missing; build both programs (make build) or install them (make install)"
    )))
}

/// Starts `fabricd` with its output redirected to `log`. The child gets no process group of its own, because
/// it calls setsid(2), which fails for a group leader.
pub(crate) fn spawn(args: &[OsString], states: &[State], log: File) -> Outcome<Child> {
    let program = program()?;
    let failed = |error: io::Error| Failure::at("start", &program, &error);
    let mut command = Command::new(&program);
    command.arg0(daemon::PROGRAM).args(args);
    command.stdin(Stdio::null()).stdout(log.try_clone().map_err(failed)?).stderr(log);
    command.env_remove(notify::SOCKET);
    if states.iter().all(|state| state.given.is_absolute()) {
        // Otherwise the daemon would keep the user's working directory busy.
        command.current_dir("/");
    }
    command.spawn().map_err(failed)
}

/// Runs a maintenance mode of `fabricd` on a data directory, and returns its error message if it fails.
pub(crate) fn run_offline(state: &State, args: &[&str]) -> Outcome<()> {
    let program = program()?;
    let ended =
        Command::new(&program).args(args).arg("--").arg(&state.path).stdout(Stdio::inherit()).output();
    let ended = ended.map_err(|error| Failure::at("start", &program, &error))?;
    if ended.status.success() {
        return Ok(());
    }
    let why = String::from_utf8_lossy(&ended.stderr).trim_end().to_owned();
    Err(Failure::new(if why.is_empty() { format!("{}: {}", program.display(), ended.status) } else { why }))
}

fn daemon_args(states: &[State], mount: &Path, tier_ram: u64, session: Option<SessionKind>) -> Vec<OsString> {
    let mut args = Vec::new();
    // Only the `dev` FUSE backend can take over the mount of a previous daemon, so the others get no
    // supervisor.
    if session.unwrap_or_default() == SessionKind::Dev {
        args.push(daemon::SUPERVISE.into());
    }
    for state in states {
        args.extend(["--state".into(), state.given.clone().into_os_string()]);
    }
    args.extend(["--mount".into(), mount.as_os_str().to_owned()]);
    args.extend(["--tier-ram".into(), tier_ram.to_string().into()]);
    if let Some(session) = session {
        args.extend(["--session".into(), session.to_string().into()]);
    }
    args
}

#[derive(Debug)]
enum Waited {
    /// The mount responds. Holds the daemon's PID and the mount point.
    Answers(i32, PathBuf),
    Ended,
    Late,
}

/// Waits until the daemon has written `run.json` and its mount responds.
fn await_mount(
    node: &State,
    is_meant: &dyn Fn(&Run) -> bool,
    lives: &mut dyn FnMut() -> bool,
    limit: Duration,
) -> Outcome<Waited> {
    let failed = |error: io::Error| Failure::at("monitor the startup of the node in", &node.path, &error);
    let start = Instant::now();
    let mut patience = Patience::new(limit);
    let mut told = Duration::ZERO;
    loop {
        let alive = lives();
        let waited = start.elapsed();
        if let Some(run) = node.run().map_err(failed)?.filter(|run| alive && is_meant(run))
            && let Some(dir) = answers(node, &run).map_err(failed)?
        {
            return Ok(Waited::Answers(run.pid, dir));
        }
        if !alive {
            return Ok(Waited::Ended);
        }
        if patience.is_over(|| Some(Daemon::find(node).ok()??.pid)) {
            return Ok(Waited::Late);
        }
        if waited >= told + PROGRESS {
            told = waited;
            say(format_args!("waiting for the mount to answer ({} s)", waited.as_secs()));
        }
        std::thread::sleep(POLL);
    }
}

/// Returns the mount point if the daemon is running and its mount responds. The daemon is checked first,
/// because without it a probe may block until the next daemon starts.
pub(crate) fn answers(node: &State, run: &Run) -> io::Result<Option<PathBuf>> {
    let dir = mounts::resolve(&run.mount)?;
    let is_there = run.serves(node) && mounts::at(&dir)?.is_some_and(|mount| mount.is_kosfs());
    Ok((is_there && probe::statfs(&dir, PROBE_LIMIT)? == Answer::Fuse).then_some(dir))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn state(path: &str) -> State {
        State { given: path.into(), path: path.into() }
    }

    #[test]
    fn the_daemon_gets_states_as_given_and_in_order() {
        let states = [State { given: "b".into(), path: "/x/b".into() }, state("/a")];
        let args = daemon_args(&states, Path::new("/kos"), 1 << 30, Some(SessionKind::Uring));
        let given = ["--state", "b", "--state", "/a", "--mount", "/kos", "--tier-ram", "1073741824"];
        assert_eq!(args, [&given[..], &["--session", "uring"]].concat());
    }

    #[test]
    fn a_supervisor_starts_the_daemon_where_it_speaks_by_dev_fuse() {
        let first = |session| daemon_args(&[state("/a")], Path::new("/kos"), 0, session)[0].clone();
        assert_eq!(
            (first(None), first(Some(SessionKind::Dev))),
            ("--supervise".into(), "--supervise".into())
        );
        for other in [SessionKind::Uring, SessionKind::Fuser] {
            assert_eq!(first(Some(other)), "--state");
        }
    }

    #[test]
    fn directories_in_one_another_are_refused() {
        let refused = |states: &[&str], mount: &str| {
            let states: Vec<State> = states.iter().map(|path| state(path)).collect();
            refuse_overlaps(&states, Path::new(mount)).is_err()
        };
        assert!(!refused(&["/var/lib/kosfs"], "/kos"));
        assert!(!refused(&["/a", "/ab"], "/abc"));
        assert!(refused(&["/a", "/a"], "/kos"));
        assert!(refused(&["/a", "/b", "/a/c"], "/kos"));
        assert!(refused(&["/kos/state"], "/kos"));
        assert!(refused(&["/srv"], "/srv/mnt"));
    }
}
