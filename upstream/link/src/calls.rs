//! Sends commands and queries to the leader, by the protocol in `kos_types::upstream`.

use kos_types::upstream::{
    BATCH_MAX, CALL_XATTR, FetcherCommand, FetcherQuery, LinkStatus, MESSAGE_BYTES_MAX, UpstreamResponse,
};
use rustix::buffer::spare_capacity;
use rustix::fs::{OFlags, XattrFlags, fgetxattr, fsetxattr};
use rustix::io::Errno;
use std::fs::File;
use std::time::Duration;
use std::{io, mem, thread};

/// The maximum number of retries of a call that fails with an error which a leader failover can cause.
const RETRIES_MAX: u32 = 20;
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// An upper bound on the encoded size of a batch's item, not counting the contents of its strings.
const ITEM_OVERHEAD_BYTES: usize = 40;

fn with_retries<T>(mut call: impl FnMut() -> rustix::io::Result<T>) -> io::Result<T> {
    for _ in 0..RETRIES_MAX {
        match call() {
            Err(Errno::INTR | Errno::AGAIN | Errno::IO | Errno::TIMEDOUT) => thread::sleep(RETRY_DELAY),
            result => return Ok(result?),
        }
    }
    Ok(call()?)
}

/// Creates a *handle* in the upstream or export directory `dir`. A handle is a temporary file through which
/// commands about that directory are sent to the leader.
pub fn open_handle(dir: &File) -> io::Result<File> {
    with_retries(|| kos_types::unnamed_file::create(dir, ".".as_ref(), OFlags::WRONLY)).map(File::from)
}

/// Sends a command, and waits until the leader has executed it.
pub fn send(handle: &File, command: &FetcherCommand) -> io::Result<()> {
    let value = postcard::to_vec(command).map_err(io::Error::other)?;
    with_retries(|| fsetxattr(handle, CALL_XATTR, &value, XattrFlags::empty()))
}

/// Sends a query about `file`.
pub fn query(file: &File, query: FetcherQuery) -> io::Result<UpstreamResponse> {
    let name = format!("{CALL_XATTR}.{}", crate::hex(&postcard::to_vec(&query).map_err(io::Error::other)?));
    let mut value = Vec::with_capacity(MESSAGE_BYTES_MAX);
    with_retries(|| fgetxattr(file, &name, spare_capacity(&mut value)))?;
    postcard::from_bytes(&value)
        .map_err(|e| io::Error::other(format!("cannot decode the mount's response: {e:?}")))
}

/// Returns the error for a response of the wrong kind.
#[must_use]
pub fn unexpected_response() -> io::Error {
    io::Error::other("the leader's response does not match the query")
}

/// Returns the status of the upstream or export directory to which `file` belongs.
pub fn status(file: &File) -> io::Result<LinkStatus> {
    match query(file, FetcherQuery::Status)? {
        UpstreamResponse::Status(status) => Ok(status),
        _ => Err(unexpected_response()),
    }
}

/// Collects paths or objects, and sends them in commands that stay within the protocol's limits.
#[derive(Debug)]
pub struct Batch<'a, T> {
    handle: &'a File,
    command: fn(Vec<T>) -> FetcherCommand,
    items: Vec<T>,
    bytes: usize,
}

impl<'a, T> Batch<'a, T> {
    pub fn new(handle: &'a File, command: fn(Vec<T>) -> FetcherCommand) -> Self {
        Self { handle, command, items: Vec::new(), bytes: 0 }
    }

    /// Adds an item whose strings have a total length of `text_bytes`.
    pub fn push(&mut self, text_bytes: usize, item: T) -> io::Result<()> {
        let bytes = text_bytes + ITEM_OVERHEAD_BYTES;
        if self.items.len() == BATCH_MAX || self.bytes + bytes > MESSAGE_BYTES_MAX {
            self.flush()?;
        }
        self.bytes += bytes;
        self.items.push(item);
        Ok(())
    }

    /// Sends the remaining items.
    pub fn flush(&mut self) -> io::Result<()> {
        if mem::take(&mut self.bytes) == 0 {
            return Ok(());
        }
        send(self.handle, &(self.command)(mem::take(&mut self.items)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kos_types::Time;
    use kos_types::upstream::RemoteObject;

    #[test]
    fn overhead_covers_the_largest_numbers() {
        let (text, mtime) = (|| "x".repeat(1024), Time { secs: i64::MIN, nanos: u32::MAX });
        let object = RemoteObject { path: text(), size: u64::MAX, mtime, version: text(), commit: text() };
        let encoded = postcard::to_vec(&FetcherCommand::Import(vec![object])).expect("encode");
        assert!(encoded.len() <= 3 * 1024 + ITEM_OVERHEAD_BYTES);
    }
}
