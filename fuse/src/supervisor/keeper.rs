//! The supervisor's event loop. It starts daemons, holds their descriptors, and carries out the actions that
//! `Plan` decides on.

use std::collections::VecDeque;
use std::ffi::{OsStr, OsString};
use std::fs;
use std::io;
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
use rustix::net::{AddressFamily, SocketFlags, SocketType, socketpair};
use rustix::process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal};
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};
use signal_hook::iterator::backend::SignalDelivery;
use signal_hook::iterator::exfiltrator::SignalOnly;

use super::plan::{Act, Event, How, Plan, Program, Tell};
use super::watchdog::Watchdog;
use super::wire::{self, Message, Word};
use super::{DEVICES_MAX, Kept};
use crate::arena::Arena;
use crate::mount;

/// The daemon's `argv[0]`, by which `kos` recognizes it.
const NAME: &str = "fabricd";

/// Runs `program --supervised args…` as the daemon and restarts it after crashes, until it exits cleanly or
/// cannot be restarted.
///
/// SIGTERM stops the daemon and then the supervisor. SIGHUP replaces the daemon, using the binary whose path
/// is in the file `upgrade` if that file exists.
#[must_use]
pub fn supervise(program: &Path, args: &[OsString], upgrade: &Path) -> ExitCode {
    let args = args.to_vec();
    let command = move |program: &Path| {
        let mut command = Command::new(program);
        command.arg0(NAME).arg("--supervised").args(&args);
        command
    };
    run(program, Box::new(command), upgrade).map_or_else(
        |e| {
            kos_types::log!("fabricd: supervisor: {e}");
            ExitCode::FAILURE
        },
        ExitCode::from,
    )
}

/// Builds the command that starts a daemon from the given binary.
pub(super) type Start = Box<dyn Fn(&Path) -> Command>;

pub(super) fn run(program: &Path, command: Start, upgrade: &Path) -> io::Result<u8> {
    // Lock the supervisor into RAM, because swapping it back in might depend on the daemon that it has to
    // restart.
    if let Err(e) = mlockall(MlockAllFlags::CURRENT) {
        kos_types::log!("fabricd: supervisor: cannot lock its memory, which may be swapped out: {e}");
    }
    let _namespace = mount::namespace().inspect_err(|e| {
        kos_types::log!("fabricd: supervisor: {e}; the supervisor may hang if it is killed")
    });
    let mut signals = Signals::of_process()?;
    let mut keeper = Keeper {
        command,
        upgrade: upgrade.to_path_buf(),
        program: program.to_path_buf(),
        previous: program.to_path_buf(),
        kept: Kept::default(),
        watchdog: None,
        life: None,
        pid: 0,
    };
    let mut plan = Plan::new(Instant::now());
    let mut events: VecDeque<Event> = keeper.start(Program::Same).into_iter().collect();
    loop {
        while let Some(event) = events.pop_front() {
            let keeps = !keeper.kept.devices.is_empty();
            for act in plan.decide(Instant::now(), keeps, event) {
                match act {
                    Act::Say(line) => kos_types::log!("fabricd (pid {}) {line}", keeper.pid),
                    Act::Start(program) => events.extend(keeper.start(program)),
                    Act::Tell(what) => keeper.tell(what),
                    Act::Exit(code) => return Ok(code),
                }
            }
        }
        keeper.wait(&signals, plan.deadline())?;
        keeper.watchdog.iter_mut().for_each(Watchdog::look);
        events.extend(keeper.events(&mut signals)?);
        events.push_back(Event::Time);
    }
}

/// Delivers this process's signals through a pollable socket.
struct Signals(SignalDelivery<UnixStream, SignalOnly>);

impl Signals {
    fn of_process() -> io::Result<Self> {
        let (read, write) = UnixStream::pair()?;
        Ok(Self(SignalDelivery::with_pipe(read, write, SignalOnly, [SIGTERM, SIGINT, SIGHUP])?))
    }
}

/// A daemon's process.
struct Life {
    child: Child,
    /// A pidfd for signalling the daemon and waiting for its exit.
    handle: OwnedFd,
    /// The connection to the daemon, or `None` once the daemon has closed it.
    socket: Option<OwnedFd>,
}

struct Keeper {
    command: Start,
    upgrade: PathBuf,
    program: PathBuf,
    previous: PathBuf,
    kept: Kept,
    watchdog: Option<Watchdog>,
    life: Option<Life>,
    /// The PID of the most recently started daemon.
    pid: u32,
}

impl Keeper {
    /// Starts a daemon. Returns an exit event if it could not be started.
    fn start(&mut self, program: Program) -> Option<Event> {
        match program {
            Program::Same => {}
            Program::New => {
                let named = self.named();
                self.previous = std::mem::replace(&mut self.program, named);
            }
            Program::Previous => self.program.clone_from(&self.previous),
        }
        match self.spawn() {
            Ok(life) => {
                self.pid = life.child.id();
                self.life = Some(life);
                None
            }
            Err(e) => {
                kos_types::log!("fabricd: supervisor: cannot start {}: {e}", self.program.display());
                Some(Event::Ended(How::Unstarted))
            }
        }
    }

    /// Returns the binary named in the upgrade file, and deletes the file. Without the file, returns the
    /// current binary.
    fn named(&self) -> PathBuf {
        let read = fs::read(&self.upgrade).and_then(|name| fs::remove_file(&self.upgrade).map(|()| name));
        match read {
            Ok(name) => Path::new(OsStr::from_bytes(name.trim_ascii_end())).to_path_buf(),
            Err(e) => {
                if e.kind() != io::ErrorKind::NotFound {
                    kos_types::log!("fabricd: supervisor: {}: {e}", self.upgrade.display());
                }
                self.program.clone()
            }
        }
    }

    fn spawn(&self) -> io::Result<Life> {
        let (ours, theirs) =
            socketpair(AddressFamily::UNIX, SocketType::SEQPACKET, SocketFlags::CLOEXEC, None)?;
        self.kept.send(ours.as_fd())?;
        let mut child = (self.command)(&self.program).stdin(Stdio::from(theirs)).spawn()?;
        let handle = pidfd_open(Pid::from_child(&child), PidfdFlags::empty());
        let handle = handle.inspect_err(|_| {
            // Kill the child, because its exit could not be detected without a pidfd.
            let _ = child.kill().and_then(|()| child.wait());
        });
        Ok(Life { child, handle: handle?, socket: Some(ours) })
    }

    fn tell(&self, what: Tell) {
        let Some(life) = &self.life else { return };
        let signal = match what {
            Tell::Stop => Signal::TERM,
            Tell::HandOver => Signal::HUP,
            Tell::Kill => Signal::KILL,
        };
        // This fails if the daemon has exited, which the event loop will notice.
        let _ = pidfd_send_signal(&life.handle, signal);
    }

    /// Waits for a signal, a message, the daemon's exit, `deadline` or the watchdog's next check.
    fn wait(&self, signals: &Signals, deadline: Option<Instant>) -> io::Result<()> {
        let mut descriptors = vec![PollFd::new(signals.0.get_read(), PollFlags::IN)];
        if let Some(life) = &self.life {
            descriptors.push(PollFd::new(&life.handle, PollFlags::IN));
            descriptors.extend(life.socket.as_ref().map(|socket| PollFd::new(socket, PollFlags::IN)));
        }
        let limit = deadline.map(|at| at.saturating_duration_since(Instant::now()));
        wire::wait(
            &mut descriptors,
            limit.into_iter().chain(self.watchdog.as_ref().map(Watchdog::rest)).min(),
        )
    }

    fn events(&mut self, signals: &mut Signals) -> io::Result<Vec<Event>> {
        // Check for the exit before reading messages, so that all messages sent before the exit are handled
        // first.
        let ended = self.life.as_mut().map_or(Ok(None), |life| life.child.try_wait())?;
        let mut events = self.hear();
        events.extend(signals.0.pending().map(|signal| match signal {
            SIGHUP => Event::Upgrade,
            _ => Event::Stop,
        }));
        if let Some(status) = ended {
            self.life = None;
            events.push(Event::Ended(how(status)));
        }
        Ok(events)
    }

    /// Receives all pending messages from the daemon.
    fn hear(&mut self) -> Vec<Event> {
        let mut events = Vec::new();
        while let Some(socket) = self.life.as_ref().and_then(|life| life.socket.as_ref()) {
            match wire::receive(socket.as_fd()) {
                Ok(message) => events.extend(self.take(message)),
                Err(e) if e.kind() == io::ErrorKind::WouldBlock => break,
                Err(_) => self.life.iter_mut().for_each(|life| life.socket = None),
            }
        }
        events
    }

    /// Creates a watchdog for the mount, if its arena and a FUSE descriptor have been received.
    fn watch(&self) -> Option<Watchdog> {
        let (memory, device) = (self.kept.memory.as_ref()?, self.kept.devices.first()?);
        let clones = memory.try_clone().and_then(|memory| Ok((Arena::adopt(memory)?, device.try_clone()?)));
        match clones {
            Ok((arena, device)) => Some(Watchdog::new(arena, Arc::new(device))),
            Err(e) => {
                kos_types::log!("fabricd: supervisor: cannot start the mount's watchdog: {e}");
                None
            }
        }
    }

    fn take(&mut self, message: Message) -> Option<Event> {
        match (message.word, message.descriptor) {
            (Some(Word::Memory), Some(memory)) => self.kept.memory = Some(memory),
            (Some(Word::Device), Some(device)) if self.kept.devices.len() < DEVICES_MAX => {
                self.kept.devices.push(device);
                if self.watchdog.is_none() {
                    self.watchdog = self.watch();
                }
            }
            (Some(Word::Serves), _) => return Some(Event::Serves),
            // A newer daemon may send messages that this supervisor does not know, and must work without
            // them.
            _ => kos_types::log!(
                "fabricd (pid {}) sent an unknown message to the supervisor, which ignores it",
                self.pid
            ),
        }
        None
    }
}

fn how(status: ExitStatus) -> How {
    let byte = |number: i32| u8::try_from(number).unwrap_or(u8::MAX);
    match (status.code(), status.signal()) {
        (Some(code), _) => How::Code(byte(code)),
        (None, Some(signal)) => How::Signal(byte(signal)),
        (None, None) => How::Unstarted,
    }
}
