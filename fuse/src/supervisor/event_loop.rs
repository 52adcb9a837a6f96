//! The supervisor's event loop. It starts daemons, holds their descriptors, and carries out the actions that
//! `RestartPolicy` decides on.

use std::collections::VecDeque;
use std::ffi::{OsStr, OsString};
use std::fs;
use std::io;
use std::os::fd::AsRawFd;
use std::os::fd::{AsFd as _, OwnedFd};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::net::UnixStream;
use std::os::unix::process::{CommandExt as _, ExitStatusExt as _};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitCode, ExitStatus, Stdio};
use std::sync::Arc;
use std::time::Instant;

use rustix::event::{PollFd, PollFlags};
use rustix::mm::{MlockAllFlags, mlockall};
use rustix::process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal};
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};
use signal_hook::iterator::backend::SignalDelivery;
use signal_hook::iterator::exfiltrator::SignalOnly;

use super::restart_policy::{
    BinaryChoice, DaemonExit, RestartPolicy, SignalDaemon, SupervisorAction, SupervisorEvent,
};
use super::watchdog::Watchdog;
use super::wire::{self, LinkMessage, LinkMessageKind};
use super::{DEVICES_MAX, Inherited};
use crate::arena::Arena;
use crate::mount;

/// The program name (`argv[0]`) that the daemon is started with. The `kos` command uses this name to
/// recognize the daemon's process.
const NAME: &str = "fabricd";

/// Runs `program --supervised args…` as the daemon and restarts it after crashes, until it exits cleanly or
/// cannot be restarted.
///
/// SIGTERM stops the daemon and then the supervisor. SIGHUP replaces the daemon with a new process.
///
/// `upgrade` returns the path of a text file. If that file exists at a SIGHUP, it names the binary for the new
/// daemon.
pub fn supervise(program: &Path, args: &[OsString], upgrade: UpgradeFile) -> ExitCode {
    let args = args.to_vec();
    let command = move |program: &Path| {
        let mut command = Command::new(program);
        command.arg0(NAME).arg("--supervised").args(&args);
        command
    };
    exit_code(run(program, Box::new(command), Some(upgrade)))
}

/// Runs a client mount's process, and restarts it after crashes. The callback builds the command for a given
/// binary.
pub fn supervise_client(command: impl Fn(&Path) -> Command + 'static) -> ExitCode {
    exit_code(run(Path::new("/proc/self/exe"), Box::new(command), None))
}

fn exit_code(outcome: io::Result<u8>) -> ExitCode {
    outcome.map_or_else(
        |e| {
            kos_types::log!("supervisor: {e}");
            ExitCode::FAILURE
        },
        ExitCode::from,
    )
}

/// Builds the command that starts a daemon from the given binary.
pub(super) type CommandFactory = Box<dyn Fn(&Path) -> Command>;

type UpgradeFile = Box<dyn Fn() -> PathBuf>;

pub(super) fn run(program: &Path, command: CommandFactory, upgrade: Option<UpgradeFile>) -> io::Result<u8> {
    let name = if upgrade.is_some() { NAME } else { "mount.kosfs" };
    // Lock the supervisor into RAM. Reading from swap might need the daemon. If the daemon crashed, a
    // swapped-out supervisor could then never restart it.
    if let Err(e) = mlockall(MlockAllFlags::CURRENT) {
        kos_types::log!("supervisor: cannot lock its memory, which may be swapped out: {e}");
    }
    let _namespace = mount::namespace()
        .inspect_err(|e| kos_types::log!("supervisor: {e}; the supervisor may hang if it is killed"));
    let mut signals = SignalPipe::of_process()?;
    let mut supervisor = MountSupervisor {
        command,
        upgrade,
        upgraded_binary: None,
        program: program.to_path_buf(),
        previous: program.to_path_buf(),
        inherited: Inherited::default(),
        watchdog: None,
        daemon: None,
        pid: 0,
    };
    let mut plan = RestartPolicy::new(Instant::now());
    let mut events: VecDeque<SupervisorEvent> = supervisor.start(BinaryChoice::Same).into_iter().collect();
    loop {
        while let Some(event) = events.pop_front() {
            let holds_mount = !supervisor.inherited.devices.is_empty();
            for action in plan.decide(Instant::now(), holds_mount, event) {
                match action {
                    SupervisorAction::Log(line) => kos_types::log!("{name} (pid {}) {line}", supervisor.pid),
                    SupervisorAction::Start(program) => events.extend(supervisor.start(program)),
                    SupervisorAction::SignalDaemon(what) => supervisor.signal(what),
                    SupervisorAction::Exit(code) => {
                        supervisor.watchdog.iter().filter(|_| code != 0).for_each(Watchdog::give_up);
                        return Ok(code);
                    }
                }
            }
        }
        supervisor.wait(&signals, plan.deadline())?;
        supervisor.watchdog.iter_mut().for_each(Watchdog::check);
        events.extend(supervisor.events(&mut signals)?);
        events.push_back(SupervisorEvent::Tick);
    }
}

/// Delivers this process's signals through a pollable socket.
struct SignalPipe(SignalDelivery<UnixStream, SignalOnly>);

impl SignalPipe {
    fn of_process() -> io::Result<Self> {
        let (read, write) = UnixStream::pair()?;
        Ok(Self(SignalDelivery::with_pipe(read, write, SignalOnly, [SIGTERM, SIGINT, SIGHUP])?))
    }
}

/// A daemon's process.
struct SupervisedDaemon {
    child: Child,
    /// A pidfd for signalling the daemon and waiting for its exit.
    pidfd: OwnedFd,
    /// The connection to the daemon, or `None` once the daemon has closed it.
    socket: Option<OwnedFd>,
}

struct MountSupervisor {
    command: CommandFactory,
    /// The file that names the daemon's next binary. `None` for a client mount, which upgrades itself with
    /// exec.
    upgrade: Option<UpgradeFile>,
    /// Keeps a client mount's new binary open, because `program` refers to it by descriptor number.
    upgraded_binary: Option<OwnedFd>,
    program: PathBuf,
    previous: PathBuf,
    inherited: Inherited,
    watchdog: Option<Watchdog>,
    daemon: Option<SupervisedDaemon>,
    /// The PID of the most recently started daemon.
    pid: u32,
}

impl MountSupervisor {
    /// Starts a daemon, and returns `None` on success. If the process cannot be started, returns an event
    /// that reports the daemon as exited.
    fn start(&mut self, program: BinaryChoice) -> Option<SupervisorEvent> {
        match program {
            BinaryChoice::Same => {}
            BinaryChoice::New => {
                let named = self.upgrade_binary();
                self.previous = std::mem::replace(&mut self.program, named);
            }
            BinaryChoice::Previous => self.program.clone_from(&self.previous),
        }
        match self.spawn() {
            Ok(daemon) => {
                self.pid = daemon.child.id();
                self.daemon = Some(daemon);
                None
            }
            Err(e) => {
                kos_types::log!("supervisor: cannot start {}: {e}", self.program.display());
                Some(SupervisorEvent::Exited(DaemonExit::SpawnFailed))
            }
        }
    }

    /// Returns the binary to start for an upgrade. Its path is read from the upgrade file, and that file is
    /// then deleted. If there is no upgrade file, returns the current binary.
    fn upgrade_binary(&self) -> PathBuf {
        let Some(upgrade) = &self.upgrade.as_ref().map(|path| path()) else { return self.program.clone() };
        let read = fs::read(upgrade).and_then(|name| fs::remove_file(upgrade).map(|()| name));
        match read {
            Ok(name) => Path::new(OsStr::from_bytes(name.trim_ascii_end())).to_path_buf(),
            Err(e) => {
                if e.kind() != io::ErrorKind::NotFound {
                    kos_types::log!("supervisor: {}: {e}", upgrade.display());
                }
                self.program.clone()
            }
        }
    }

    fn spawn(&self) -> io::Result<SupervisedDaemon> {
        let (ours, theirs) = wire::pair()?;
        self.inherited.send(ours.as_fd())?;
        let mut child = (self.command)(&self.program).stdin(Stdio::from(theirs)).spawn()?;
        let handle = pidfd_open(Pid::from_child(&child), PidfdFlags::empty());
        let handle = handle.inspect_err(|_| {
            // Opening a pidfd for the child failed, so kill the child. The supervisor needs the pidfd to
            // notice when the child exits.
            let _ = child.kill().and_then(|()| child.wait());
        });
        Ok(SupervisedDaemon { child, pidfd: handle?, socket: Some(ours) })
    }

    fn signal(&self, what: SignalDaemon) {
        let Some(daemon) = &self.daemon else { return };
        let signal = match what {
            SignalDaemon::Stop => Signal::TERM,
            SignalDaemon::HandOver => Signal::HUP,
            SignalDaemon::Kill => Signal::KILL,
        };
        // Ignore the error. Sending the signal fails if the daemon has already exited, and the event loop
        // detects that exit separately.
        let _ = pidfd_send_signal(&daemon.pidfd, signal);
    }

    /// Blocks until a signal or a message arrives, or the daemon exits. It also returns at the deadline, or
    /// when the watchdog's next check is due.
    fn wait(&self, signals: &SignalPipe, deadline: Option<Instant>) -> io::Result<()> {
        let mut descriptors = vec![PollFd::new(signals.0.get_read(), PollFlags::IN)];
        if let Some(daemon) = &self.daemon {
            descriptors.push(PollFd::new(&daemon.pidfd, PollFlags::IN));
            descriptors.extend(daemon.socket.as_ref().map(|socket| PollFd::new(socket, PollFlags::IN)));
        }
        let limit = deadline.map(|at| at.saturating_duration_since(Instant::now()));
        wire::wait(
            &mut descriptors,
            limit.into_iter().chain(self.watchdog.as_ref().map(Watchdog::next_check_in)).min(),
        )
    }

    fn events(&mut self, signals: &mut SignalPipe) -> io::Result<Vec<SupervisorEvent>> {
        // Check whether the daemon has exited, and only then read its messages. In this order, the daemon's
        // last messages are always handled before its exit.
        let ended = self.daemon.as_mut().map_or(Ok(None), |daemon| daemon.child.try_wait())?;
        let mut events = self.receive();
        events.extend(signals.0.pending().map(|signal| match signal {
            SIGHUP => SupervisorEvent::Upgrade,
            _ => SupervisorEvent::Stop,
        }));
        if let Some(status) = ended {
            self.daemon = None;
            events.push(SupervisorEvent::Exited(exit_of(status)));
        }
        Ok(events)
    }

    /// Receives all pending messages from the daemon.
    fn receive(&mut self) -> Vec<SupervisorEvent> {
        let mut events = Vec::new();
        while let Some(socket) = self.daemon.as_ref().and_then(|daemon| daemon.socket.as_ref()) {
            match wire::receive(socket.as_fd()) {
                Ok(message) => events.extend(self.handle_message(message)),
                Err(e) if e.kind() == io::ErrorKind::WouldBlock => break,
                Err(_) => self.daemon.iter_mut().for_each(|daemon| daemon.socket = None),
            }
        }
        events
    }

    /// Creates a watchdog for the mount. Returns `None` until the daemon has sent the mount's shared memory
    /// and a FUSE descriptor.
    fn create_watchdog(&self) -> Option<Watchdog> {
        let (memory, device) = (self.inherited.memory.as_ref()?, self.inherited.devices.first()?);
        let clones = memory.try_clone().and_then(|memory| Ok((Arena::adopt(memory)?, device.try_clone()?)));
        match clones {
            Ok((arena, device)) => Some(Watchdog::new(arena, Arc::new(device))),
            Err(e) => {
                kos_types::log!("supervisor: cannot start the mount's watchdog: {e}");
                None
            }
        }
    }

    fn handle_message(&mut self, message: LinkMessage) -> Option<SupervisorEvent> {
        match (message.kind, message.descriptor) {
            (Some(LinkMessageKind::Memory), Some(memory)) => self.inherited.memory = Some(memory),
            (Some(LinkMessageKind::Device), Some(device)) if self.inherited.devices.len() < DEVICES_MAX => {
                self.inherited.devices.push(device);
                if self.watchdog.is_none() {
                    self.watchdog = self.create_watchdog();
                }
            }
            (Some(LinkMessageKind::Program), Some(binary)) => {
                if self.upgrade.is_none() {
                    self.program =
                        format!("/proc/self/fd/{}", self.upgraded_binary.insert(binary).as_raw_fd()).into();
                }
            }
            (Some(LinkMessageKind::Ready), _) => return Some(SupervisorEvent::Ready),
            // Ignore unknown messages, which a newer daemon may send. A daemon must work even if its
            // supervisor ignores them.
            _ => kos_types::log!(
                "process {} sent an unknown message to the supervisor, which ignores it",
                self.pid
            ),
        }
        None
    }
}

fn exit_of(status: ExitStatus) -> DaemonExit {
    let byte = |number: i32| u8::try_from(number).unwrap_or(u8::MAX);
    match (status.code(), status.signal()) {
        (Some(code), _) => DaemonExit::Code(byte(code)),
        (None, Some(signal)) => DaemonExit::Signal(byte(signal)),
        (None, None) => DaemonExit::SpawnFailed,
    }
}
