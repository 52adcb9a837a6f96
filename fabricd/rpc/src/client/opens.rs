//! Tracks open files and defers closes.
//!
//! The client postpones reporting a close if the file was only read and the client holds its read lease. The
//! leader then still counts the file as open, so the next open need not be reported either. This saves two
//! requests.

use kos_types::{Access, Attr, Error, Ino, Kind, Result, Seal, lock};

use super::{Client, unexpected};
use crate::protocol::message::{MountRequest, MountResponse};

/// Counts how many times the client currently has one file open in one access mode.
#[derive(Default)]
pub(super) struct OpenFileCount {
    pub(super) count: u32,
    /// True if the client has postponed reporting one close. The server then counts one more open than
    /// `count`.
    pub(super) has_deferred_close: bool,
    /// Identifies the sealed (immutable) version of the file, as reported at open. `None` if the file is not
    /// sealed.
    pub(super) seal: Option<Seal>,
    /// True once the client has requested a cached copy of the file. The request tells the server that the
    /// file is worth caching on this machine.
    pub(super) cache_requested: bool,
}

impl Client {
    pub(super) fn open_file(&self, ino: Ino, access: Access) -> Result<Attr> {
        if let Some(attr) = self.reuse_deferred_open(ino, access) {
            return Ok(attr);
        }
        let (attr, seal) = match self.call(&MountRequest::Open(ino, access, 1))? {
            MountResponse::Opened(attr, seal) => (attr, seal),
            other => return Err(unexpected(&other)),
        };
        // Refuse the open if this mount still uses an outdated cached copy of the file.
        //
        // This check must come after the open request above. The client learns that a copy is outdated only
        // when it connects to a new server. The open request may have made that connection.
        if lock(&self.loans).is_stale(ino) {
            drop(self.call_once(&MountRequest::Close(ino, access)));
            let what = "open: the file is still open with passthrough from a lost session; close it first";
            return Err(Error::new(Kind::Stale, what));
        }
        let mut open_files = lock(&self.open_files);
        let open = open_files.entry((ino, access)).or_default();
        open.count += 1;
        // Keep the newest sealed version of the file, because responses to concurrent opens can arrive in any
        // order. A newer version compares as greater.
        open.seal = open.seal.max(seal);
        Ok(attr)
    }

    fn reuse_deferred_open(&self, ino: Ino, access: Access) -> Option<Attr> {
        if lock(&self.loans).is_stale(ino) {
            return None;
        }
        let mut open_files = lock(&self.open_files);
        let open = open_files.get_mut(&(ino, access)).filter(|open| open.has_deferred_close)?;
        let attr = self.metadata_cache.with(|cache, now| cache.attr(now, ino)).filter(|attr| !attr.sealed)?;
        (open.count, open.has_deferred_close) = (open.count + 1, false);
        Some(attr)
    }

    pub(super) fn close_file(&self, ino: Ino, access: Access) {
        let mut open_files = lock(&self.open_files);
        if let Some(open) = open_files.get_mut(&(ino, access)).filter(|open| open.count > 0) {
            open.count -= 1;
            if open.count == 0 {
                open.seal.take().into_iter().for_each(|seal| self.sealed_cache.close(seal));
                open.cache_requested = false;
            }
            if access == Access::Read
                && !open.has_deferred_close
                && self.metadata_cache.with(|cache, now| cache.defer_close(now, ino))
            {
                open.has_deferred_close = true;
                return;
            }
            if open.count == 0 && !open.has_deferred_close {
                open_files.remove(&(ino, access));
            }
        }
        drop(open_files);
        // Ignore a failure. If the server has gone, the client tells the next server only about the files
        // that are still open.
        drop(self.call_once(&MountRequest::Close(ino, access)));
    }

    /// Tells the leader that a file was closed, if the client had postponed that report.
    pub(crate) fn send_deferred_close(&self, ino: Ino) -> Result<()> {
        let mut open_files = lock(&self.open_files);
        let Some(open) = open_files.get_mut(&(ino, Access::Read)).filter(|open| open.has_deferred_close)
        else {
            return Ok(());
        };
        open.has_deferred_close = false;
        if open.count == 0 {
            open_files.remove(&(ino, Access::Read));
        }
        drop(open_files);
        self.call_once(&MountRequest::Close(ino, Access::Read)).map(drop)
    }
}
