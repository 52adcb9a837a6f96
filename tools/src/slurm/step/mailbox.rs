//! One-way message channels made of files on the mount. They need no network port or key, and only the job's
//! owner can use them. The sender creates numbered files, and the receiver deletes each one after reading it.

use serde::Serialize;
use serde::de::DeserializeOwned;
use std::fs::{self, File};
use std::io::{self, ErrorKind, Read, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::mpsc::Receiver;
use std::thread::sleep;
use std::time::{Duration, Instant};

/// The maximum number of unread message files in a channel. At this limit, the sender waits for the receiver.
const UNREAD_MAX: u64 = 8;
const MESSAGES_PER_FILE: usize = 32;
const FILE_BYTES_MAX: u64 = 16 << 20;
const POLL_MIN: Duration = Duration::from_millis(2);
const POLL_MAX: Duration = Duration::from_millis(100);

/// Sleeps between two polls. The longer nothing has happened, the longer the sleep.
pub(super) fn pause(idle_since: Instant) {
    sleep((idle_since.elapsed() / 100).clamp(POLL_MIN, POLL_MAX));
}

/// Creates or replaces a private file atomically.
pub(super) fn write(path: &Path, value: &impl Serialize) -> io::Result<()> {
    let (bytes, draft) = (postcard::to_vec(value).map_err(io::Error::other)?, path.with_extension("new"));
    let mut file = File::options().write(true).create(true).truncate(true).mode(0o600).open(&draft)?;
    file.write_all(&bytes)?;
    crate::jobs::submit::close(file)?;
    fs::rename(draft, path)
}

/// Reads a file that [`write`] created. Returns `None` if the file does not exist.
pub(super) fn read<T: DeserializeOwned>(path: &Path) -> io::Result<Option<T>> {
    let mut bytes = Vec::new();
    match File::open(path).and_then(|file| file.take(FILE_BYTES_MAX).read_to_end(&mut bytes)) {
        Err(e) if is_gone(&e) => return Ok(None),
        other => other?,
    };
    let invalid = |e| io::Error::other(format!("cannot decode {}: {e:?}", path.display()));
    postcard::from_bytes(&bytes).map(Some).map_err(invalid)
}

/// Whether the error means that a file does not exist, or that another machine has just removed it.
pub(super) fn is_gone(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::NotFound | ErrorKind::StaleNetworkFileHandle)
}

/// One end of a channel.
pub(super) struct Mailbox {
    dir: PathBuf,
    name: String,
    next: u64,
}

impl Mailbox {
    /// Returns the channel from `srun` to a node, and the channel in the opposite direction.
    pub(super) fn pair(dir: &Path, node: usize) -> (Self, Self) {
        let channel = |way| Self { dir: dir.to_owned(), name: format!("{way}-{node}"), next: 0 };
        (channel("to"), channel("from"))
    }

    fn file(&self, number: u64) -> PathBuf {
        self.dir.join(format!("{}-{number}", self.name))
    }

    /// Sends messages until the queue is closed, or until the step ends and its directory is removed.
    pub(super) fn send_all<T: Serialize>(mut self, queue: &Receiver<T>) -> io::Result<()> {
        for first in queue {
            let since = Instant::now();
            while self.next >= UNREAD_MAX && self.file(self.next - UNREAD_MAX).exists() {
                pause(since);
            }
            let batch: Vec<_> = [first].into_iter().chain(queue.try_iter()).take(MESSAGES_PER_FILE).collect();
            match write(&self.file(self.next), &batch) {
                Err(e) if is_gone(&e) => break,
                other => other?,
            }
            self.next += 1;
        }
        Ok(())
    }

    /// Returns the next messages without waiting. The list is empty if there are none.
    pub(super) fn receive<T: DeserializeOwned>(&mut self) -> io::Result<Vec<T>> {
        let file = self.file(self.next);
        let Some(batch) = read(&file)? else { return Ok(Vec::new()) };
        self.next += 1;
        match fs::remove_file(file) {
            Err(e) if !is_gone(&e) => Err(e),
            _ => Ok(batch),
        }
    }
}
