//! Copies a job's output from a pipe to the file that the job names, and to the job's own `stdout` or `stderr`. The output
//! wrapper (`fabricd/src/jobs/slurm.rs`) starts this command.
//!
//! The job's program writes to the pipe, so it cannot see that a file is full. The copy therefore waits for space, which
//! in turn makes the program wait. If output is lost anyway, the wrapper gets SIGURG and fails the job.

use std::fs::File;
use std::io::{self, ErrorKind, Write};
use std::os::fd::AsFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;
use rustix::process::{Signal, getppid, kill_process};

use super::error::print_slurm_error;

pub(super) const NAME: &str = "copy-output";
/// Linux's default limit on the size of a pipe, so that one read empties the pipe.
const CHUNK_BYTES: usize = 1 << 20;
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// The retries after which a write is given up. They take one minute.
const RETRIES_MAX: u32 = 120;

struct Destination<W> {
    file: W,
    /// The retries since the last successful write. A file that stays full delays the job only once.
    retries: u32,
}

impl<W: Write> Destination<W> {
    fn write(&mut self, mut bytes: &[u8], pause: impl Fn()) -> io::Result<()> {
        while !bytes.is_empty() {
            match self.file.write(bytes) {
                Ok(0) => return Err(ErrorKind::WriteZero.into()),
                Ok(len) => (bytes, self.retries) = (&bytes[len..], 0),
                Err(e) if e.kind() == ErrorKind::Interrupted => {}
                Err(e) if is_full(&e) && self.retries < RETRIES_MAX => {
                    self.retries += 1;
                    pause();
                }
                Err(e) => return Err(e),
            }
        }
        Ok(())
    }
}

fn is_full(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded)
}

/// Copies until the pipe is closed. After SIGWINCH, copies only what the pipe already holds.
pub(super) fn run(path: &str) -> io::Result<()> {
    let is_last = Arc::new(AtomicBool::new(false));
    signal_hook::flag::register(signal_hook::consts::SIGWINCH, Arc::clone(&is_last))?;
    let (stdin, mut chunk, mut is_reported) = (io::stdin(), vec![0; CHUNK_BYTES], false);
    let mut report = |e: &io::Error| {
        if std::mem::replace(&mut is_reported, true) {
            return Ok(());
        }
        print_slurm_error("kos", &format!("the job's output is incomplete: cannot write to {path}: {e}"));
        getppid().map_or(Ok(()), |wrapper| kill_process(wrapper, Signal::URG))
    };
    let file = File::options().append(true).create(true).open(path);
    let mut named = file.map(|file| Destination { file, retries: 0 });
    let mut own = Destination { file: File::from(io::stdout().as_fd().try_clone_to_owned()?), retries: 0 };
    let pause = || thread::sleep(RETRY_DELAY);
    loop {
        let is_last = is_last.load(Ordering::SeqCst);
        match poll(&mut [PollFd::new(&stdin, PollFlags::IN)], is_last.then(Timespec::default).as_ref()) {
            Err(Errno::INTR) => continue,
            Ok(0) => return Ok(()),
            ready => ready?,
        };
        let len = rustix::io::read(&stdin, &mut chunk[..])?;
        match &mut named {
            Ok(named) => named.write(&chunk[..len], pause).or_else(|e| report(&e))?,
            Err(e) => report(e)?,
        }
        // The job's own file is only a second copy, so it gets no retries after the named file has used them up, and
        // its errors do not fail the job.
        own.retries = own.retries.max(named.as_ref().map_or(0, |named| named.retries));
        drop(own.write(&chunk[..len], pause));
        if len == 0 || is_last {
            return Ok(());
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    /// A file that takes as many bytes as `room` says.
    struct Disk<'a> {
        written: Vec<u8>,
        room: &'a Cell<usize>,
    }

    impl Write for Disk<'_> {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            let len = bytes.len().min(self.room.take());
            self.written.extend(&bytes[..len]);
            if len == 0 { Err(ErrorKind::StorageFull.into()) } else { Ok(len) }
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    #[test]
    fn write_waits_for_space_but_not_forever() {
        let (room, pauses) = (Cell::new(1), Cell::new(0));
        let mut file = Destination { file: Disk { written: Vec::new(), room: &room }, retries: 0 };
        file.write(b"result", || room.set(2)).expect("space comes free");
        for _ in 0..2 {
            assert!(file.write(b"lost", || pauses.set(pauses.get() + 1)).is_err());
        }
        assert_eq!((&*file.file.written, pauses.get()), (&b"result"[..], RETRIES_MAX));
    }
}
