//! Tracks open files and defers closes.
//!
//! If a file was only read and the client holds its read lease, the client does not report the close to the
//! leader. The next open then reuses the registered open, which saves two requests.

use kos_types::{Access, Attr, Error, Ino, Kind, Result, Seal, lock};

use super::{Client, unexpected};
use crate::message::{Answer, Request};

/// The client's opens of one file in one access mode.
#[derive(Default)]
pub(super) struct Opens {
    pub(super) times: u32,
    /// True if a close was deferred, so that the server counts one more open than `times`.
    pub(super) has_spare: bool,
    /// The file's seal as reported at open, or `None` if the file is not sealed.
    pub(super) seal: Option<Seal>,
    /// True once a cached copy was requested, which tells the server that caching the file on this machine is
    /// useful.
    pub(super) asked: bool,
}

impl Client {
    pub(super) fn open_file(&self, ino: Ino, access: Access) -> Result<Attr> {
        if let Some(attr) = self.open_spare(ino, access) {
            return Ok(attr);
        }
        let (attr, seal) = match self.ask(&Request::Open(ino, access, 1))? {
            Answer::Opened(attr, seal) => (attr, seal),
            other => return Err(unexpected(&other)),
        };
        // Check only after the response, because the request may have reconnected to a new server and thereby
        // marked the borrowed copy as stale.
        if lock(&self.loans).is_stale(ino) {
            drop(self.ask_once(&Request::Close(ino, access)));
            let what = "open: the file is still open with passthrough from a lost session; close it first";
            return Err(Error::new(Kind::Stale, what));
        }
        let mut held = lock(&self.held);
        let open = held.entry((ino, access)).or_default();
        open.times += 1;
        // Responses to concurrent opens can arrive in any order, so keep the newest seal, which compares
        // highest.
        open.seal = open.seal.max(seal);
        Ok(attr)
    }

    fn open_spare(&self, ino: Ino, access: Access) -> Option<Attr> {
        if lock(&self.loans).is_stale(ino) {
            return None;
        }
        let mut held = lock(&self.held);
        let open = held.get_mut(&(ino, access)).filter(|open| open.has_spare)?;
        let attr = self.keeping.with(|kept, now| kept.attr(now, ino)).filter(|attr| !attr.sealed)?;
        (open.times, open.has_spare) = (open.times + 1, false);
        Some(attr)
    }

    pub(super) fn close_file(&self, ino: Ino, access: Access) {
        let mut held = lock(&self.held);
        if let Some(open) = held.get_mut(&(ino, access)).filter(|open| open.times > 0) {
            open.times -= 1;
            if open.times == 0 {
                open.seal.take().into_iter().for_each(|seal| self.copies.close(seal));
                open.asked = false;
            }
            if access == Access::Read
                && !open.has_spare
                && self.keeping.with(|kept, now| kept.spares(now, ino))
            {
                open.has_spare = true;
                return;
            }
            if open.times == 0 && !open.has_spare {
                held.remove(&(ino, access));
            }
        }
        drop(held);
        // Ignore a failure: a new server is told only about the files that are still open.
        drop(self.ask_once(&Request::Close(ino, access)));
    }

    /// Sends a file's deferred close to the leader, if there is one.
    pub(crate) fn close_spare(&self, ino: Ino) -> Result<()> {
        let mut held = lock(&self.held);
        let Some(open) = held.get_mut(&(ino, Access::Read)).filter(|open| open.has_spare) else {
            return Ok(());
        };
        open.has_spare = false;
        if open.times == 0 {
            held.remove(&(ino, Access::Read));
        }
        drop(held);
        self.ask_once(&Request::Close(ino, Access::Read)).map(drop)
    }
}
