//! The executor that runs programs on the local machine through a launcher process.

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

/// How long to wait for the launcher to kill its attempts and exit. It normally needs far less time.
const END_DEADLINE: Duration = Duration::from_secs(10);

/// Runs attempts on the local machine. Dropping the executor terminates them.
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
    /// Starts the launcher process. Running `program` with `args` must call [`crate::launch::run`]. A
    /// dedicated thread calls `report` for each event.
    ///
    /// # Errors
    /// Returns `Io` if the launcher cannot be started.
    pub fn start(program: &Path, args: &[&OsStr], report: impl Fn(Event) + Send + 'static) -> Result<Self> {
        let failed = |e| Error::io("start the launcher", &e);
        let (orders, input) = UnixStream::pair().map_err(failed)?;
        let mut command = Command::new(program);
        // Set the name that `ps` shows, because the path in `program` may not be descriptive.
        command.arg0("fabricd").args(args).env_clear().stdin(OwnedFd::from(input)).stdout(Stdio::piped());
        let mut launcher = command.spawn().map_err(failed)?;
        // Drop the command to close this process's copy of the launcher's socket end.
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

    /// Returns a handle through which another thread can sample the running attempts' resource usage.
    #[must_use]
    pub fn attempts(&self) -> Attempts {
        self.attempts.clone()
    }

    /// Lets attempts run until the given time on the [`crate::launch::now`] clock. With `None`, they run as
    /// long as this method is called every second.
    ///
    /// At the deadline, the launcher [freezes the attempts](Event::Lapsed), even if this process has stalled.
    /// It kills them if the calls stop.
    ///
    /// # Errors
    /// Returns `Io` if the launcher has exited.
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

    /// Terminates all attempts, and returns true if they are known to have exited.
    #[must_use]
    pub fn end(mut self) -> bool {
        self.finish().is_ok_and(|status| status.success())
    }

    fn finish(&mut self) -> io::Result<ExitStatus> {
        // Closing the launcher's input tells it to terminate all attempts and exit.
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
