//! Terminals for interactive steps: the user's own terminal, and the pseudo-terminal of the task.

use super::messages::WindowSize;
use rustix::fs::{Mode, OFlags};
use rustix::termios::{self, OptionalActions, Termios, Winsize};
use std::fs::File;
use std::io::{self, IsTerminal};
use std::os::fd::{AsRawFd, FromRawFd};

/// Returns the size of the user's terminal, or 24 by 80 if there is no terminal.
pub(crate) fn window_size() -> WindowSize {
    let size = termios::tcgetwinsize(io::stdin()).map(|size| (size.ws_row, size.ws_col));
    let (rows, columns) = size.unwrap_or((24, 80));
    WindowSize { rows, columns }
}

/// Whether this process is a background job of a shell. Reading the terminal would then suspend it.
pub(super) fn is_in_background() -> bool {
    termios::tcgetpgrp(io::stdin()).is_ok_and(|group| group != rustix::process::getpgrp())
}

pub(super) fn resize(master: &File, size: WindowSize) -> io::Result<()> {
    let size = Winsize { ws_row: size.rows, ws_col: size.columns, ws_xpixel: 0, ws_ypixel: 0 };
    Ok(termios::tcsetwinsize(master, size)?)
}

/// Opens a pseudo-terminal. Returns its master side and the side for the task.
#[expect(unsafe_code, reason = "the standard library cannot open pseudo-terminals")]
pub(super) fn open(size: WindowSize) -> io::Result<(File, File)> {
    let flags = OFlags::RDWR | OFlags::NOCTTY | OFlags::CLOEXEC;
    let master = File::from(rustix::fs::open("/dev/ptmx", flags, Mode::empty())?);
    resize(&master, size)?;
    let checked = |result| if result < 0 { Err(io::Error::last_os_error()) } else { Ok(result) };
    // SAFETY: the descriptor is open, and the call takes no pointer.
    checked(unsafe { libc::unlockpt(master.as_raw_fd()) })?;
    // SAFETY: the descriptor is open, and this request takes the flags as an integer.
    let peer = checked(unsafe { libc::ioctl(master.as_raw_fd(), libc::TIOCGPTPEER, flags.bits()) })?;
    // SAFETY: Linux has just created this descriptor, and nothing else owns it.
    Ok((master, unsafe { File::from_raw_fd(peer) }))
}

/// While this guard exists, the user's terminal passes on every key unchanged, including Ctrl-C.
pub(super) struct RawMode(Termios);

impl RawMode {
    /// Switches the user's terminal to raw mode. Returns `None` if standard input is not a terminal.
    pub(super) fn enter() -> io::Result<Option<Self>> {
        if !io::stdin().is_terminal() {
            return Ok(None);
        }
        let saved = termios::tcgetattr(io::stdin())?;
        let mut raw = saved.clone();
        raw.make_raw();
        termios::tcsetattr(io::stdin(), OptionalActions::Now, &raw)?;
        Ok(Some(Self(saved)))
    }
}

impl Drop for RawMode {
    fn drop(&mut self) {
        // Ignore an error, which means that the terminal is gone.
        let _ = termios::tcsetattr(io::stdin(), OptionalActions::Now, &self.0);
    }
}
