//! Whether anything lives of an agent beside the daemon, and of what it runs: its launcher has a lock to the very end, and the
//! daemon's state has the file. So the next daemon need not guess, however long one was away.

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::thread;
use std::time::{Duration, Instant};

use kos_types::{Error, Result};
use rustix::fs::{FlockOperation, flock};
use rustix::io::{Errno, FdFlags, fcntl_setfd};

/// Whoever looks at the lock has it for a moment.
const LOOKED_AT: Duration = Duration::from_secs(1);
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

/// Take it for the process that is started next, which has it until it ends, with all that this starts. None where another
/// agent of this name has it.
///
/// # Errors
/// `Io`.
pub fn take(state: &Path, name: &str) -> Result<Option<File>> {
    let (file, until) = (open(state, name)?, Instant::now() + LOOKED_AT);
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

/// Wait until nobody has it.
///
/// # Errors
/// `Io`.
pub fn await_end(state: &Path, name: &str) -> Result<()> {
    let file = open(state, name)?;
    loop {
        match flock(&file, FlockOperation::LockExclusive) {
            Err(Errno::INTR) => {}
            other => return other.map_err(|e| Error::io("cannot access an agent's lock file", &e.into())),
        }
    }
}

/// Whether somebody has it. None where no agent of this name was ever beside this daemon, or only one of an earlier version.
///
/// # Errors
/// `Io`.
pub(super) fn is_held(state: &Path, name: &str) -> Result<Option<bool>> {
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
    fn it_is_held_until_the_last_process_has_ended_that_got_it() {
        let dir = tempfile::tempdir().expect("a directory");
        let is_held = || is_held(dir.path(), "one").expect("it can be read");
        assert_eq!(is_held(), None);
        let lock = take(dir.path(), "one").expect("taken").expect("free");
        let mut cat = Command::new("cat").stdin(Stdio::piped()).spawn().expect("cat");
        drop(lock);
        assert_eq!(is_held(), Some(true));
        assert!(take(dir.path(), "one").expect("asked").is_none());
        drop(cat.stdin.take());
        await_end(dir.path(), "one").expect("it ends");
        assert_eq!(is_held(), Some(false));
        assert!(cat.wait().expect("cat").success());
    }
}
