//! Programs of this machine, through the launcher.

use std::ffi::OsStr;
use std::fmt;
use std::io::{self, BufRead, BufReader, Write};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, ChildStdout, Command, ExitStatus, Stdio};
use std::sync::{Mutex, PoisonError};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use kos_types::{Error, Kind, Result};

use crate::launch::{News, Order};
use crate::{Attempt, Attempts, Event, Executor, Stop, Task};

/// The launcher kills and reaps what is left; far more than that takes.
const END_DEADLINE: Duration = Duration::from_secs(10);

/// The executor of programs. When it is dropped, what it runs ends.
pub struct Native {
    launcher: Child,
    orders: Mutex<Option<UnixStream>>,
    reader: Option<JoinHandle<()>>,
    attempts: Attempts,
}

impl fmt::Debug for Native {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Native").field("launcher", &self.launcher.id()).finish_non_exhaustive()
    }
}

impl Native {
    /// Start the launcher: `program` with `args` must call [`crate::launch::run`]. `report` is called for each
    /// event, from a thread of its own.
    ///
    /// # Errors
    /// `Io` when the launcher cannot be started.
    pub fn start(program: &Path, args: &[&OsStr], report: impl Fn(Event) + Send + 'static) -> Result<Self> {
        let failed = |e| Error::io("start the launcher", &e);
        let (orders, input) = UnixStream::pair().map_err(failed)?;
        let mut command = Command::new(program);
        // What ps shows; the program may be a path that says nothing.
        command.arg0("fabricd").args(args).env_clear().stdin(OwnedFd::from(input)).stdout(Stdio::piped());
        let mut launcher = command.spawn().map_err(failed)?;
        // It has the other end of the orders, which the command would keep open.
        drop(command);
        let ends = launcher.stdout.take();
        let attempts = Attempts::default();
        let known = attempts.clone();
        let reader = move || {
            if let Some(ends) = ends {
                read(ends, &known, &report);
            }
            report(Event::Gone);
        };
        let reader = thread::Builder::new().name("launcher".into()).spawn(reader);
        let reader = Some(reader.map_err(|e| Error::io("cannot start the launcher's reader thread", &e))?);
        Ok(Self { launcher, orders: Mutex::new(Some(orders)), reader, attempts })
    }

    /// What it runs, to be looked at from another thread.
    #[must_use]
    pub fn attempts(&self) -> Attempts {
        self.attempts.clone()
    }

    /// What runs may go on until then, by [`crate::launch::now`], or without an end for as long as this is called again each
    /// second. Then it [stands still](Event::Lapsed), whatever has become of this process, and is killed once no more calls come.
    ///
    /// # Errors
    /// `Io` when the launcher is gone.
    pub fn lease(&self, until: Option<Duration>) -> Result<()> {
        self.order(&Order::Lease(until))
    }

    fn order(&self, order: &Order) -> Result<()> {
        let mut line = serde_json::to_vec(order).map_err(|e| {
            Error::new(Kind::Invalid, format!("cannot encode a request to the launcher: {e}"))
        })?;
        line.push(b'\n');
        let mut orders = self.orders.lock().unwrap_or_else(PoisonError::into_inner);
        let pipe = orders.as_mut().ok_or_else(ended)?;
        pipe.write_all(&line).map_err(|e| Error::io("launcher", &e))
    }

    /// End what runs. Answers whether all of it has ended for certain.
    #[must_use]
    pub fn end(mut self) -> bool {
        self.finish().is_ok_and(|status| status.success())
    }

    fn finish(&mut self) -> io::Result<ExitStatus> {
        // The end of its input is the order to end everything.
        drop(self.orders.lock().unwrap_or_else(PoisonError::into_inner).take());
        let began = Instant::now();
        loop {
            if let Some(status) = self.launcher.try_wait()? {
                return Ok(status);
            }
            if began.elapsed() > END_DEADLINE {
                eprintln!("kos-kernels: the launcher did not exit within {END_DEADLINE:?} and was killed");
                self.launcher.kill()?;
                return self.launcher.wait();
            }
            thread::sleep(Duration::from_millis(2));
        }
    }
}

fn ended() -> Error {
    Error::new(Kind::Io, "the launcher has exited")
}

fn read(ends: ChildStdout, attempts: &Attempts, report: &impl Fn(Event)) {
    for line in BufReader::new(ends).lines() {
        let ended = line.map_err(|e| e.to_string());
        match ended.and_then(|line| serde_json::from_str(&line).map_err(|e| e.to_string())) {
            Ok(News::Began(attempt, leader)) => attempts.began(attempt, leader),
            Ok(News::Ended(ended)) => {
                attempts.ended(ended.attempt);
                report(Event::Ended(ended));
            }
            Ok(News::Lapsed) => report(Event::Lapsed),
            Err(e) => return eprintln!("kos-kernels: reading from the launcher: {e}"),
        }
    }
}

impl Executor for Native {
    fn start(&self, task: &Task) -> Result<()> {
        self.order(&Order::Start(Box::new(task.clone())))
    }

    fn stop(&self, attempt: Attempt, how: Stop) -> Result<()> {
        self.order(&Order::Stop(attempt, how))
    }
}

impl Drop for Native {
    fn drop(&mut self) {
        if let Err(e) = self.finish() {
            eprintln!("kos-kernels: ending the launcher: {e}");
        }
        if self.reader.take().is_some_and(|reader| reader.join().is_err()) {
            eprintln!("kos-kernels: the launcher's reader panicked");
        }
    }
}
