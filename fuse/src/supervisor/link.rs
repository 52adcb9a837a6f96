//! The daemon's side of the connection to its supervisor.

use std::fs::File;
use std::io::{self, Seek as _, Write as _};
use std::os::fd::{AsFd as _, BorrowedFd, OwnedFd};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags};
use rustix::fs::{MemfdFlags, Mode, OFlags, memfd_create, open};
use rustix::io::fcntl_dupfd_cloexec;
use rustix::net::sockopt::{socket_peercred, socket_type};
use rustix::net::{AddressFamily, SocketFlags, SocketType, socketpair};
use rustix::stdio::{dup2_stdin, stdin};

use super::wire::{self, Word};
use super::{DEVICES_MAX, Kept};

/// How long to wait for the inherited descriptors. The supervisor sends them before it starts this process.
const LIMIT: Duration = Duration::from_secs(10);
/// The lowest descriptor number after standard input, output and error.
const FIRST: i32 = 3;

/// Takes the supervisor's socket from standard input, which is then redirected to /dev/null.
pub(super) fn standard_input() -> io::Result<OwnedFd> {
    let socket = fcntl_dupfd_cloexec(stdin(), FIRST)?;
    if socket_type(&socket).ok() != Some(SocketType::SEQPACKET) {
        let what = "standard input is not a connection to a supervisor";
        return Err(io::Error::new(io::ErrorKind::InvalidInput, what));
    }
    dup2_stdin(open("/dev/null", OFlags::RDWR | OFlags::CLOEXEC, Mode::empty())?)?;
    Ok(socket)
}

/// Whether the supervisor on standard input holds a mount to take over. This only peeks, so [`Link::take`]
/// still receives everything.
#[must_use]
pub fn keeps_mount() -> bool {
    wire::first(stdin()).is_some_and(|word| word != Word::All)
}

impl Kept {
    /// Sends the arena and the FUSE descriptors to a process that is about to start.
    pub(super) fn send(&self, socket: BorrowedFd<'_>) -> io::Result<()> {
        self.memory.iter().try_for_each(|memory| wire::send(socket, Word::Memory, Some(memory.as_fd())))?;
        self.devices.iter().try_for_each(|device| wire::send(socket, Word::Device, Some(device.as_fd())))?;
        wire::send(socket, Word::All, None)
    }
}

/// The daemon's end of the connection to its supervisor.
#[derive(Debug)]
pub struct Link {
    socket: OwnedFd,
    supervisor: u32,
    devices: AtomicUsize,
    watches: bool,
}

impl Link {
    /// Takes the supervisor's connection from standard input, and receives the inherited state. Standard
    /// input is redirected to /dev/null, so that no child inherits the connection.
    ///
    /// # Errors
    /// `InvalidInput` if standard input is not such a connection, `TimedOut` if nothing arrives, and
    /// `UnexpectedEof` if the supervisor has exited.
    pub fn take() -> io::Result<(Self, Kept)> {
        Self::over(standard_input()?, LIMIT)
    }

    /// Creates a link to a watchdog, which monitors the mount but cannot restart it.
    pub(super) const fn to_watchdog(socket: OwnedFd, watchdog: u32) -> Self {
        Self { socket, supervisor: watchdog, devices: AtomicUsize::new(0), watches: true }
    }

    /// Whether the peer is a watchdog rather than a supervisor.
    pub(crate) const fn watches(&self) -> bool {
        self.watches
    }

    pub(super) fn over(socket: OwnedFd, limit: Duration) -> io::Result<(Self, Kept)> {
        let until = Instant::now() + limit;
        let (mut kept, mut before) = (Kept::default(), None);
        loop {
            let message = wire::await_message(socket.as_fd(), until)?;
            match (message.word, message.descriptor) {
                (Some(Word::Memory), Some(memory)) => kept.memory = Some(memory),
                (Some(Word::Device), Some(device)) => kept.devices.push(device),
                (Some(Word::Note), Some(file)) => kept.note = io::read_to_string(File::from(file))?,
                (Some(Word::Supervisor), Some(socket)) => before = Some((socket, false)),
                (Some(Word::Watchdog), Some(socket)) => before = Some((socket, true)),
                (Some(Word::All), _) => break,
                _ => {
                    return Err(io::Error::new(
                        io::ErrorKind::InvalidData,
                        "the supervisor sent an unknown message",
                    ));
                }
            }
        }
        let devices = AtomicUsize::new(kept.devices.len());
        let (socket, watches) = before.unwrap_or((socket, false));
        let supervisor = socket_peercred(&socket)?.pid.as_raw_nonzero().get().cast_unsigned();
        Ok((Self { socket, supervisor, devices, watches }, kept))
    }

    /// Returns a socket to use as standard input across an exec. The new binary receives this link and `kept`
    /// from it with [`Self::take`].
    ///
    /// # Errors
    /// Fails if the descriptors cannot be created or sent.
    pub fn pass_on(&self, kept: &Kept) -> io::Result<OwnedFd> {
        let (ours, theirs) =
            socketpair(AddressFamily::UNIX, SocketType::SEQPACKET, SocketFlags::CLOEXEC, None)?;
        let mut note = File::from(memfd_create(c"kosfs-note", MemfdFlags::CLOEXEC)?);
        note.write_all(kept.note.as_bytes()).and_then(|()| note.rewind())?;
        let own = if self.watches { Word::Watchdog } else { Word::Supervisor };
        wire::send(ours.as_fd(), own, Some(self.socket.as_fd()))?;
        wire::send(ours.as_fd(), Word::Note, Some(note.as_fd()))?;
        kept.send(ours.as_fd())?;
        Ok(theirs)
    }

    /// Returns the supervisor's PID.
    #[must_use]
    pub fn supervisor(&self) -> u32 {
        self.supervisor
    }

    /// Gives the supervisor the arena to hold for the next daemon, replacing any earlier one.
    ///
    /// # Errors
    /// `BrokenPipe` if the supervisor has exited.
    pub fn keep_memory(&self, memory: BorrowedFd<'_>) -> io::Result<()> {
        self.say(Word::Memory, Some(memory))
    }

    /// Gives the supervisor a FUSE descriptor to hold for the next daemon. Descriptors from [`Link::take`]
    /// need not be sent again.
    ///
    /// # Errors
    /// `BrokenPipe` if the supervisor has exited, and `QuotaExceeded` if it already holds the maximum number.
    pub fn keep_device(&self, device: BorrowedFd<'_>) -> io::Result<()> {
        if self.devices.fetch_add(1, Ordering::SeqCst) >= DEVICES_MAX {
            self.devices.fetch_sub(1, Ordering::SeqCst);
            return Err(io::ErrorKind::QuotaExceeded.into());
        }
        self.say(Word::Device, Some(device))
    }

    /// Reports that the daemon has finished starting. From now on a crash leads to an immediate restart.
    ///
    /// # Errors
    /// `BrokenPipe` if the supervisor has exited.
    pub fn serving(&self) -> io::Result<()> {
        self.say(Word::Serves, None)
    }

    /// Whether the supervisor is alive and holds FUSE descriptors for the next daemon.
    #[must_use]
    pub fn keeps_devices(&self) -> bool {
        self.devices.load(Ordering::SeqCst) > 0 && !self.is_lost()
    }

    /// Whether the supervisor has exited, which also closes the descriptors that it held.
    #[must_use]
    pub fn is_lost(&self) -> bool {
        let mut socket = [PollFd::new(&self.socket, PollFlags::empty())];
        let asked = wire::wait(&mut socket, Some(Duration::ZERO));
        asked.is_ok() && socket[0].revents().intersects(PollFlags::HUP | PollFlags::ERR)
    }

    fn say(&self, word: Word, descriptor: Option<BorrowedFd<'_>>) -> io::Result<()> {
        wire::send(self.socket.as_fd(), word, descriptor).map_err(|e| match e.kind() {
            // A reset also means that the supervisor has exited, with messages still unread.
            io::ErrorKind::ConnectionReset => io::ErrorKind::BrokenPipe.into(),
            _ => e,
        })
    }
}
