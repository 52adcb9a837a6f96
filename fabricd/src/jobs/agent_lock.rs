//! A lock file in the data directory for each job agent on this machine. The file is locked as long as the
//! agent or any of its tasks is alive.
//!
//! The agent starts its tasks through a helper process, the launcher. The launcher keeps the file locked
//! until it exits. A restarted daemon can therefore tell for certain whether tasks may still be running,
//! however long the daemon was down.

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::thread;
use std::time::{Duration, Instant};

use kos_types::{Error, Result};
use rustix::fs::{FlockOperation, flock};
use rustix::io::{Errno, FdFlags, fcntl_setfd};

/// How long an agent keeps trying to acquire its lock file. It must retry because other processes test the
/// lock by briefly acquiring it.
const ACQUIRE_TIMEOUT: Duration = Duration::from_secs(1);
const POLL: Duration = Duration::from_millis(5);

fn path(state: &Path, name: &str) -> PathBuf {
    state.join(format!("agent-{name}.lock"))
}

fn open(state: &Path, name: &str) -> Result<File> {
    let path = path(state, name);
    let file = File::options().create(true).truncate(false).write(true).open(&path);
    file.map_err(|e| Error::io(&path.display().to_string(), &e))
}

fn try_lock(file: &File, how: FlockOperation) -> Result<bool> {
    match flock(file, how) {
        Err(Errno::WOULDBLOCK) => Ok(false),
        other => other.map(|()| true).map_err(|e| Error::io("cannot access an agent's lock file", &e.into())),
    }
}

/// Locks the lock file of the agent called `name`. Returns `None` if another agent with this name holds the
/// lock.
///
/// The next child process inherits the returned descriptor. The file then stays locked until that child and
/// its descendants have exited.
///
/// # Errors
/// `Io`.
pub fn acquire(state: &Path, name: &str) -> Result<Option<File>> {
    let (file, until) = (open(state, name)?, Instant::now() + ACQUIRE_TIMEOUT);
    while !try_lock(&file, FlockOperation::NonBlockingLockExclusive)? {
        if Instant::now() > until {
            return Ok(None);
        }
        thread::sleep(POLL);
    }
    fcntl_setfd(&file, FdFlags::empty())
        .map_err(|e| Error::io("cannot access an agent's lock file", &e.into()))?;
    Ok(Some(file))
}

/// Blocks until the named agent's lock file is unlocked.
///
/// # Errors
/// `Io`.
pub fn await_release(state: &Path, name: &str) -> Result<()> {
    let file = open(state, name)?;
    loop {
        match flock(&file, FlockOperation::LockExclusive) {
            Err(Errno::INTR) => {}
            other => return other.map_err(|e| Error::io("cannot access an agent's lock file", &e.into())),
        }
    }
}

/// Returns whether the named agent's lock file is locked, or `None` if the file does not exist. The file is
/// missing if the agent never ran on this machine, or if the agent is of an older version.
///
/// # Errors
/// `Io`.
pub(crate) fn is_held(state: &Path, name: &str) -> Result<Option<bool>> {
    let path = path(state, name);
    match File::open(&path) {
        Ok(file) => try_lock(&file, FlockOperation::NonBlockingLockShared).map(|is_free| Some(!is_free)),
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(e) => Err(Error::io(&path.display().to_string(), &e)),
    }
}

#[cfg(test)]
mod tests {
    use std::process::{Command, Stdio};

    use super::*;

    #[test]
    fn lock_is_held_until_last_inheriting_process_exits() {
        let dir = tempfile::tempdir().expect("a directory");
        let is_held = || is_held(dir.path(), "one").expect("it can be read");
        assert_eq!(is_held(), None);
        let lock = acquire(dir.path(), "one").expect("taken").expect("free");
        let mut cat = Command::new("cat").stdin(Stdio::piped()).spawn().expect("cat");
        drop(lock);
        assert_eq!(is_held(), Some(true));
        assert!(acquire(dir.path(), "one").expect("asked").is_none());
        drop(cat.stdin.take());
        await_release(dir.path(), "one").expect("it ends");
        assert_eq!(is_held(), Some(false));
        assert!(cat.wait().expect("cat").success());
    }
}
