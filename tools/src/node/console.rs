//! Starts and stops a node's web console, `kos-serve`. A console failure never makes the calling command
//! fail.
//!
//! A running console listens on two *discovery sockets*, so that `kos` can find it. One socket is named after
//! the node and the other after the mount. If a name is already taken, the console appends a suffix. A client
//! that connects receives the console's web address, and gets the console's PID from the peer credentials.
//!
//! Both sockets are abstract Unix sockets. They therefore disappear with the process and need no directory
//! permissions.

use crate::cli::{Failure, Outcome, print_error, print_line};
use crate::node::data_dir::{DataDir, LOGS};
use crate::node::member::membership::LocalMembership;
use crate::process::daemon::PidSource;
use crate::process::mount_servers::exits_within;
use crate::process::mounts;
use crate::process::notify;
use crate::process::{daemon, launch};
use kos_rpc::first_dir;
use rustix::io::Errno;
use rustix::net::{AddressFamily, SocketAddrUnix, SocketFlags, SocketType, connect, socket_with, sockopt};
use rustix::process::{Pid, PidfdFlags, Signal, geteuid, pidfd_open, pidfd_send_signal};
use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, Read, Write};
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

const PROGRAM: &str = "kos-serve";
/// The value of `--web` that disables the console.
const OFF: &str = "off";
const START_TIMEOUT: Duration = Duration::from_secs(10);
const STOP_TIMEOUT: Duration = Duration::from_secs(5);
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);
const LINE_BYTES_MAX: u64 = 1024;
/// The file that lists the Unix sockets of this network namespace.
const SOCKETS: &str = "/proc/net/unix";
const NAME_PREFIX: &str = "kosfs-console-";
const LOG_BYTES_MAX: u64 = 1 << 20;

fn discovery_name(what: &[&[u8]]) -> String {
    format!("{NAME_PREFIX}{}", &blake3::hash(&what.join(&0)).to_hex()[..32])
}

/// Returns the name of the abstract Unix socket through which `kos` finds a node's web console.
///
/// The name is derived from the path and the inode number of the data directory. The path alone is not
/// unique, because a node in another mount namespace can use the same path.
fn node_discovery_name(node: &DataDir) -> io::Result<String> {
    let found = fs::metadata(&node.path)?;
    Ok(discovery_name(&[
        node.path.as_os_str().as_bytes(),
        &found.dev().to_le_bytes(),
        &found.ino().to_le_bytes(),
    ]))
}

fn mount_discovery_name(mount: &Path) -> io::Result<String> {
    Ok(discovery_name(&[mounts::resolve(mount)?.as_os_str().as_bytes()]))
}

/// A running console process, and a connection to the Unix socket on which it reports its web address.
struct RunningConsole {
    name: String,
    pid: Pid,
    handle: OwnedFd,
    stream: UnixStream,
}

impl RunningConsole {
    fn find(socket_name: io::Result<String>) -> Option<Self> {
        let socket_name = socket_name.ok()?;
        Self::connect(&socket_name).or_else(|| Self::all(&socket_name).next())
    }

    /// Returns the consoles whose socket names start with `prefix`.
    fn all(prefix: &str) -> impl Iterator<Item = Self> {
        let sockets = fs::read(SOCKETS).unwrap_or_default();
        let sockets = String::from_utf8_lossy(&sockets);
        let names = sockets.split_whitespace().filter_map(|word| word.strip_prefix('@'));
        let names: Vec<_> = names.filter(|name| name.starts_with(prefix)).map(str::to_owned).collect();
        names.into_iter().filter_map(|name| Self::connect(&name))
    }

    /// Finds a node's console, even if the directory in which it was started has failed or has been replaced.
    fn of_node(node: &DataDir) -> Option<Self> {
        let name = node_discovery_name(node);
        let has_other_name = name.is_err() || !first_dir::former_dirs(&node.path).is_empty();
        let is_its = |running: &Self| {
            let is_its = |dir: String| {
                daemon::is_data_dir(running.pid.as_raw_pid(), dir.as_ref(), node, PidSource::Scanned)
            };
            running.option("--state").is_some_and(is_its)
        };
        Self::find(name).or_else(|| has_other_name.then(|| Self::all(NAME_PREFIX).find(is_its)).flatten())
    }

    /// Connects to a web console through the abstract Unix socket with the given name.
    ///
    /// Returns `None` unless the listening process runs as root or as the current user. Any user can bind an
    /// abstract socket, so other listeners are not trusted.
    fn connect(name: &str) -> Option<Self> {
        // Connect without blocking. A suspended console accepts no connections, so a blocking `connect` would
        // hang once the socket's backlog is full.
        let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
        let socket = socket_with(AddressFamily::UNIX, SocketType::STREAM, flags, None).ok()?;
        connect(&socket, &SocketAddrUnix::new_abstract_name(name.as_bytes()).ok()?).ok()?;
        let owner = sockopt::socket_peercred(&socket).ok()?;
        let handle = pidfd_open(owner.pid, PidfdFlags::empty()).ok()?;
        (owner.uid.is_root() || owner.uid == geteuid()).then(|| Self {
            name: name.to_owned(),
            pid: owner.pid,
            handle,
            stream: socket.into(),
        })
    }

    fn address(mut self) -> Option<String> {
        self.stream.set_nonblocking(false).and_then(|()| self.stream.write_all(b"\n")).ok()?;
        first_word(self.stream, RESPONSE_TIMEOUT)
    }

    fn option(&self, name: &str) -> Option<String> {
        daemon::option_value(self.pid.as_raw_pid(), name)
    }

    /// Kills the web console. `SIGKILL` is safe because the console has no unsaved state. The console
    /// consists of two processes. Only one needs the signal, because the other then exits too.
    fn kill(self) -> io::Result<()> {
        match pidfd_send_signal(&self.handle, Signal::KILL) {
            Err(Errno::SRCH) => Ok(()),
            Err(errno) => Err(errno.into()),
            Ok(()) if exits_within(&self.handle, STOP_TIMEOUT)? => Ok(()),
            Ok(()) => Err(io::Error::other(format!("process {} did not exit", self.pid.as_raw_pid()))),
        }
    }
}

/// Reads one line from the stream and returns its first word.
fn first_word(stream: UnixStream, limit: Duration) -> Option<String> {
    let mut line = String::new();
    stream.set_read_timeout(Some(limit)).ok()?;
    BufReader::new(stream.take(LINE_BYTES_MAX)).read_line(&mut line).ok()?;
    line.split_whitespace().next().map(str::to_owned)
}

/// Returns the web address of a node's console, if one is running.
pub(crate) fn address_for_node(node: &DataDir) -> Option<String> {
    RunningConsole::of_node(node)?.address()
}

/// Returns the web address of a console that serves `mount`, if one is running.
pub(crate) fn address_for_mount(mount: &Path) -> Option<String> {
    RunningConsole::find(mount_discovery_name(mount))?.address()
}

fn program() -> Outcome<PathBuf> {
    Ok(launch::daemon_binary()?.with_file_name(PROGRAM))
}

/// Builds the command that runs the web console, `kos-serve`, for a mount. The optional second argument is
/// the data directory of the node that serves the mount.
pub(crate) fn command(mount: &Path, node: Option<&DataDir>) -> Outcome<Command> {
    let mount = mounts::resolve(mount).map_err(|error| Failure::io("find", mount, &error))?;
    let mut command = Command::new(program()?);
    command.arg("--mount").arg(&mount);
    if let Some(node) = node {
        let socket_name =
            node_discovery_name(node).map_err(|error| Failure::io("find", &node.path, &error))?;
        command.arg("--state").arg(&node.path).args(["--beacon", &socket_name]);
    }
    let socket_name = mount_discovery_name(&mount).map_err(|error| Failure::io("find", &mount, &error))?;
    // If a web console is already running, pass the actual name of its Unix socket. `kos login` needs that
    // name to connect. The name can differ from the usual one, because a console adds a suffix if the usual
    // name is taken.
    let found = RunningConsole::find(Ok(socket_name.clone())).filter(|_| node.is_none());
    command.args(["--beacon", &found.map_or(socket_name, |running| running.name)]);
    Ok(command)
}

/// Starts the web console for a node whose filesystem is mounted. A console that is already running is
/// normally kept. It is replaced if it has the wrong web address or mount point.
pub(crate) fn start(node: &DataDir, web: Option<&str>) {
    match ensure_running(node, web) {
        Ok(Some(address)) => print_line(format_args!("the console is at {address}")),
        Ok(None) => {}
        Err(failure) => {
            print_error(format_args!("kosfs is running, but the console did not start: {}", failure.message))
        }
    }
}

/// Starts or replaces the console if necessary. Returns its address only if this call started it.
fn ensure_running(node: &DataDir, web: Option<&str>) -> Outcome<Option<String>> {
    // Skip starting the console in two cases:
    // - The `kos-serve` binary is missing, and the user did not ask for a console with `--web`. The binary
    //   can be missing because it is built last.
    // - The node has no mount. Check this before taking the lock. The data directory may just have been
    //   wiped, and locking would create a file in it.
    if (web.is_none() && !program()?.exists()) || mount_of(node)?.is_none() {
        return Ok(None);
    }
    // The lock keeps two concurrent commands from each starting a console.
    let _lock = node.lock()?;
    let Some(mount) = mount_of(node)? else { return Ok(None) };
    if let Some(running) = RunningConsole::of_node(node) {
        let same_mount = running.option("--mount").is_none_or(|has| Path::new(&has) == mount);
        if same_mount && web.is_none_or(|web| running.option("--web").as_deref() == Some(web)) {
            return Ok(None);
        }
        running.kill().map_err(|error| Failure::new(format!("cannot stop the previous console: {error}")))?;
    }
    if web == Some(OFF) { Ok(None) } else { spawn(node, &mount, web).map(Some) }
}

fn mount_of(node: &DataDir) -> Outcome<Option<PathBuf>> {
    let failed = |error| Failure::io("read", &node.path, &error);
    let joined = LocalMembership::load(node)?.map(|joined| joined.mount().to_owned());
    let mount = joined.or(node.run_file().map_err(failed)?.map(|run| run.mount));
    mount.map(|mount| mounts::resolve(&mount).map_err(failed)).transpose()
}

fn spawn(node: &DataDir, mount: &Path, web: Option<&str>) -> Outcome<String> {
    let path = node.path.join(LOGS).join("console.log");
    let failed = |error| Failure::io("write", &path, &error);
    fs::create_dir_all(node.path.join(LOGS)).map_err(failed)?;
    let log = File::options().create(true).append(true).open(&path).map_err(failed)?;
    if log.metadata().map_err(failed)?.len() > LOG_BYTES_MAX {
        log.set_len(0).map_err(failed)?;
    }
    let before = log.metadata().map_err(failed)?.len() as usize;
    let (reader, writer) = UnixStream::pair().map_err(failed)?;
    let mut command = command(mount, Some(node))?;
    command.args(web.into_iter().flat_map(|web| ["--web", web])).env_remove(notify::SOCKET).current_dir("/");
    let child = command.stdin(Stdio::null()).stdout(OwnedFd::from(writer)).stderr(log).spawn();
    let mut child = child.map_err(|error| Failure::io("start", Path::new(command.get_program()), &error))?;
    // Drop `command`, which still holds the child's end of the socket. Otherwise the read below would not see
    // end of file if the child exits.
    drop(command);
    if let Some(address) = first_word(reader, START_TIMEOUT) {
        // Wait for the child on a background thread, so that it does not become a zombie. This matters under
        // systemd, where this process may keep running.
        std::thread::spawn(move || child.wait());
        return Ok(address);
    }
    child
        .kill()
        .and_then(|()| child.wait())
        .map_err(|error| Failure::new(format!("cannot stop the unresponsive console: {error}")))?;
    let log = fs::read(&path).map_err(failed)?;
    let why = String::from_utf8_lossy(log.get(before..).unwrap_or_default());
    let why = why
        .lines()
        .next()
        .map_or("the console's startup timed out", |why| why.trim_start_matches("kos serve: "));
    Err(Failure::new(why))
}

/// Stops a node's console, if one is running.
pub(crate) fn stop(node: &DataDir) {
    if let Some(Err(error)) = RunningConsole::of_node(node).map(RunningConsole::kill) {
        print_error(format_args!("cannot stop the console: {error}"));
    }
}

/// Restarts a running console with the `kos-serve` binary that is installed next to `kos`. The caller must
/// hold the node's lock.
pub(crate) fn upgrade(node: &DataDir) {
    let renewed = || {
        let Some(running) = RunningConsole::of_node(node) else { return Ok(()) };
        let Some(mount) = mount_of(node)?.filter(|_| program().is_ok_and(|program| program.exists())) else {
            return Ok(());
        };
        let web = running.option("--web");
        running.kill().map_err(|error| Failure::new(error.to_string()))?;
        spawn(node, &mount, web.as_deref()).map(drop)
    };
    if let Err(failure) = renewed() {
        print_error(format_args!("the console was not upgraded: {}", failure.message));
    }
}
