//! The daemon's half.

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

/// The supervisor has sent it before this process ran.
const LIMIT: Duration = Duration::from_secs(10);
/// Behind the three standard ones.
const FIRST: i32 = 3;

/// The connection that is this process's standard input, which is empty afterwards.
pub(super) fn standard_input() -> io::Result<OwnedFd> {
    let socket = fcntl_dupfd_cloexec(stdin(), FIRST)?;
    if socket_type(&socket).ok() != Some(SocketType::SEQPACKET) {
        let what = "standard input is not a connection to a supervisor";
        return Err(io::Error::new(io::ErrorKind::InvalidInput, what));
    }
    dup2_stdin(open("/dev/null", OFlags::RDWR | OFlags::CLOEXEC, Mode::empty())?)?;
    Ok(socket)
}

/// Whether the supervisor, the connection to which is this process's standard input, keeps a mount. [`Link::take`] has it all the
/// same.
#[must_use]
pub fn keeps_mount() -> bool {
    wire::first(stdin()).is_some_and(|word| word != Word::All)
}

impl Kept {
    /// Tell a process that is about to begin of memory and connections.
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
    /// Take the connection over that is this process's standard input, and what is kept. The standard input is empty
    /// afterwards, so that no child inherits the connection.
    ///
    /// # Errors
    /// `InvalidInput` when the standard input is no such connection, `TimedOut` when nothing comes, and `UnexpectedEof`
    /// when the supervisor is gone.
    pub fn take() -> io::Result<(Self, Kept)> {
        Self::over(standard_input()?, LIMIT)
    }

    /// To a watchdog, which keeps nothing.
    pub(super) const fn to_watchdog(socket: OwnedFd, watchdog: u32) -> Self {
        Self { socket, supervisor: watchdog, devices: AtomicUsize::new(0), watches: true }
    }

    /// Whether it only watches this process.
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

    /// The standard input for the program that this process becomes, from which that [takes](Self::take) this link and `kept`.
    ///
    /// # Errors
    /// When there are no descriptors.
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

    /// The supervisor's process.
    #[must_use]
    pub fn supervisor(&self) -> u32 {
        self.supervisor
    }

    /// Leave memory to the next daemon, in place of any that was left before.
    ///
    /// # Errors
    /// `BrokenPipe` when the supervisor is gone.
    pub fn keep_memory(&self, memory: BorrowedFd<'_>) -> io::Result<()> {
        self.say(Word::Memory, Some(memory))
    }

    /// Leave a connection of the mount to the next daemon. What [`Link::take`] gave stays kept.
    ///
    /// # Errors
    /// `BrokenPipe` when the supervisor is gone, `QuotaExceeded` when it has as many as it takes.
    pub fn keep_device(&self, device: BorrowedFd<'_>) -> io::Result<()> {
        if self.devices.fetch_add(1, Ordering::SeqCst) >= DEVICES_MAX {
            self.devices.fetch_sub(1, Ordering::SeqCst);
            return Err(io::ErrorKind::QuotaExceeded.into());
        }
        self.say(Word::Device, Some(device))
    }

    /// It serves: from here on its crash is answered by a restart.
    ///
    /// # Errors
    /// `BrokenPipe` when the supervisor is gone.
    pub fn serving(&self) -> io::Result<()> {
        self.say(Word::Serves, None)
    }

    /// Whether the next daemon would find the mount's connections.
    #[must_use]
    pub fn keeps_devices(&self) -> bool {
        self.devices.load(Ordering::SeqCst) > 0 && !self.is_lost()
    }

    /// Whether the supervisor is gone, and all that it kept.
    #[must_use]
    pub fn is_lost(&self) -> bool {
        let mut socket = [PollFd::new(&self.socket, PollFlags::empty())];
        let asked = wire::wait(&mut socket, Some(Duration::ZERO));
        asked.is_ok() && socket[0].revents().intersects(PollFlags::HUP | PollFlags::ERR)
    }

    fn say(&self, word: Word, descriptor: Option<BorrowedFd<'_>>) -> io::Result<()> {
        wire::send(self.socket.as_fd(), word, descriptor).map_err(|e| match e.kind() {
            // Gone all the same, before it read the last of what was said.
            io::ErrorKind::ConnectionReset => io::ErrorKind::BrokenPipe.into(),
            _ => e,
        })
    }
}
