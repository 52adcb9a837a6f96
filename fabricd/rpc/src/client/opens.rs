//! Opens and closes. The leader does not hear of the close of a file that is kept and was only read: that open is spare, and
//! serves as the next one.

use kos_types::{Access, Attr, Error, Ino, Kind, Result, Seal, lock};

use super::{Client, unexpected};
use crate::message::{Answer, Request};

/// How often a file is open.
#[derive(Default)]
pub(super) struct Opens {
    pub(super) times: u32,
    /// The present server counts one more.
    pub(super) has_spare: bool,
    /// The seal that it has.
    pub(super) seal: Option<Seal>,
    /// The server was asked for a copy, by which it knows that one is of use here.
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
        // Looked at after the answer: whoever gave it has said what it knows.
        if lock(&self.loans).is_stale(ino) {
            drop(self.ask_once(&Request::Close(ino, access)));
            let what = "open: the file is still open with passthrough from a lost session; close it first";
            return Err(Error::new(Kind::Stale, what));
        }
        let mut held = lock(&self.held);
        let open = held.entry((ino, access)).or_default();
        open.times += 1;
        // A later seal is a higher number: the answers to two opens may come in any order.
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
        // A server that is away has forgotten it anyway, and is told only what is still open.
        drop(self.ask_once(&Request::Close(ino, access)));
    }

    /// Close the spare open of a file, if it has one.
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
