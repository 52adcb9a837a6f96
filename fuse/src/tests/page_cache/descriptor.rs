//! The system calls of a program on the model of the kernel.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex, mpsc};

use kos_types::{Ino, SetAttr, SetSize, lock};

use super::kernel::{Kernel, Page, to_channel};
use crate::backend::requests::{FuseResult, OpenReply, WriteArgs};
use crate::kernel_cache::{Backing, CacheMode, no_passthrough};

const ALL_PAGES: Range<u64> = 0..u64::MAX;

impl OpenReply for mpsc::Sender<FuseResult<(u64, CacheMode)>> {
    fn register(&self, copy: &File) -> io::Result<Backing> {
        no_passthrough(copy)
    }

    fn opened(self, answer: FuseResult<(u64, CacheMode)>) {
        to_channel(self)(answer);
    }
}

/// An open file, which is also mapped if it is readable.
pub(super) struct Descriptor {
    kernel: Arc<Kernel>,
    ino: Ino,
    handle: u64,
    flags: i32,
    is_direct: bool,
}

/// Splits a byte range at page boundaries. Returns each page's number and the part of the page.
fn pieces(kernel: &Kernel, bytes: Range<u64>) -> impl Iterator<Item = (u64, Range<usize>)> {
    kernel.pages_of(bytes.clone()).map(move |index| {
        let start = index * kernel.page_bytes;
        (
            index,
            bytes.start.saturating_sub(start) as usize..(bytes.end - start).min(kernel.page_bytes) as usize,
        )
    })
}

impl Descriptor {
    pub(super) fn open(kernel: &Arc<Kernel>, ino: Ino, flags: i32) -> FuseResult<Self> {
        let (handle, mode) =
            kernel.request("OPEN", |context, reply| kernel.handler.open(ino, flags, context, reply))?;
        if matches!(mode, CacheMode::Invalidate | CacheMode::Direct) {
            kernel.drop_pages(ino, ALL_PAGES, &AtomicBool::default());
        }
        kernel.with_file(ino, |file| file.descriptors += 1);
        let is_direct = matches!(mode, CacheMode::Direct | CacheMode::DirectKeep);
        Ok(Self { kernel: Arc::clone(kernel), ino, handle, flags, is_direct })
    }

    pub(super) fn close(self) -> FuseResult<()> {
        let Self { kernel, ino, handle, .. } = &self;
        kernel.write_back(*ino, ALL_PAGES);
        kernel.with_file(*ino, |file| file.descriptors -= 1);
        let flushed = kernel.handler.flush(*ino, *handle, *handle, kernel.context());
        kernel.handler.release(*handle).and(flushed)
    }

    fn with_inode_lock<T>(&self, act: impl FnOnce() -> T) -> T {
        self.kernel.wait(self.ino, "locking the inode", |file| {
            (!std::mem::replace(&mut file.is_locked, true)).then_some(())
        });
        let result = act();
        self.kernel.with_file(self.ino, |file| file.is_locked = false);
        result
    }

    /// Requests pages that the caller has locked. The reply unlocks them. Returns a place for the read's error.
    pub(super) fn request_pages(&self, pages: Range<u64>) -> Arc<Mutex<Option<i32>>> {
        let (kernel, ino, failure) = (Arc::clone(&self.kernel), self.ino, Arc::new(Mutex::new(None)));
        let (bytes, error) =
            (pages.start * kernel.page_bytes..pages.end * kernel.page_bytes, Arc::clone(&failure));
        self.kernel.delay();
        self.kernel.send_read((ino, self.handle), bytes, true, move |read| {
            *lock(&error) = read.as_ref().err().copied();
            kernel.delay();
            kernel.with_file(ino, |file| {
                let mut contents = read.iter().flat_map(|data| data.chunks(kernel.page_bytes as usize));
                for index in pages {
                    let page = file.page(index);
                    (page.data, page.lock) = (contents.next().map(<[u8]>::to_vec), None);
                }
            });
        });
        failure
    }

    /// Calls `access` on a page once it is up to date. A miss reads up to `window` pages. After a failed read-ahead, the
    /// kernel requests the page alone.
    fn fault<T>(
        &self,
        (index, mut window): (u64, u64),
        mut access: impl FnMut(&mut Page) -> Option<T>,
    ) -> FuseResult<T> {
        let mut failure: Option<Arc<Mutex<Option<i32>>>> = None;
        loop {
            let outcome = self.kernel.wait(self.ino, "waiting for a page", |file| {
                let page = file.page(index);
                if page.data.is_some() {
                    return access(page).map(|value| Ok(Ok(value)));
                }
                page.lock.is_none().then_some(())?;
                match failure.take().and_then(|failure| *lock(&failure)) {
                    Some(errno) if window == 1 => return Some(Ok(Err(errno))),
                    Some(_) => window = 1,
                    None => {}
                }
                let absent = (index..index + window).take_while(|&other| {
                    let page = file.page(other);
                    let is_absent = page.data.is_none() && page.lock.is_none();
                    if is_absent {
                        page.lock = Some("a read");
                    }
                    is_absent
                });
                Some(Err(index..index + absent.count() as u64))
            });
            match outcome {
                Ok(accessed) => return accessed,
                Err(locked) => failure = Some(self.request_pages(locked)),
            }
        }
    }

    /// Reads through the mapping.
    pub(super) fn load(&self, bytes: Range<u64>, window: u64) -> FuseResult<Vec<u8>> {
        let parts = pieces(&self.kernel, bytes).map(|(index, part)| {
            self.fault((index, window), |page| Some(page.data.as_ref()?[part.clone()].to_vec()))
        });
        Ok(parts.collect::<FuseResult<Vec<_>>>()?.concat())
    }

    /// Writes through the mapping.
    pub(super) fn store(&self, off: u64, mut data: &[u8], window: u64) -> FuseResult<()> {
        pieces(&self.kernel, off..off + data.len() as u64).try_for_each(|(index, part)| {
            let own = data.split_off(..part.len()).expect("the pieces add up");
            self.fault((index, window), |page| {
                (page.lock.is_none() && !page.is_written_back).then_some(())?;
                page.data.as_mut()?[part.clone()].copy_from_slice(own);
                page.dirty = Some(self.handle);
                Some(())
            })
        })
    }

    pub(super) fn read(&self, bytes: Range<u64>, window: u64) -> FuseResult<Vec<u8>> {
        if !self.is_direct {
            return self.load(bytes, window);
        }
        if self.kernel.maps_direct {
            self.kernel.write_back(self.ino, self.kernel.pages_of(bytes.clone()));
        }
        self.kernel.request("READ", |_, reply| {
            self.kernel.send_read((self.ino, self.handle), bytes, false, to_channel(reply));
        })
    }

    fn send_write(&self, off: u64, data: &[u8]) -> FuseResult<()> {
        let Self { handle, flags, .. } = *self;
        let write = WriteArgs { handle, off, data, flags, mapped: false, kill_suidgid: false };
        self.kernel.send_write(self.ino, write).map(|len| assert_eq!(len as usize, data.len()))
    }

    pub(super) fn write(&self, mut off: u64, mut data: &[u8]) -> FuseResult<()> {
        self.with_inode_lock(|| {
            if self.is_direct && self.kernel.maps_direct {
                let pages = self.kernel.pages_of(off..off + data.len() as u64);
                self.kernel.drop_pages(self.ino, pages, &AtomicBool::default());
            }
            if self.is_direct {
                return self.send_write(off, data);
            }
            while !data.is_empty() {
                let len = self.write_through_cache(off, data)?;
                (off, data) = (off + len as u64, &data[len..]);
            }
            Ok(())
        })
    }

    /// Copies data into the pages and sends it. A page that stays out of date ends the request, and stays locked until
    /// the reply. Returns the number of bytes written.
    fn write_through_cache(&self, off: u64, data: &[u8]) -> FuseResult<usize> {
        let (mut len, mut locked) = (0, None);
        for (index, part) in pieces(&self.kernel, off..off + data.len() as u64) {
            let own = &data[len..len + part.len()];
            len += own.len();
            locked = self.kernel.wait(self.ino, "locking a page for a write", |file| {
                let page = file.page(index);
                (page.lock.is_none() && !page.is_written_back).then_some(())?;
                match &mut page.data {
                    Some(cached) => cached[part.clone()].copy_from_slice(own),
                    None if own.len() as u64 == self.kernel.page_bytes => page.data = Some(own.to_vec()),
                    None => page.lock = Some("a write"),
                }
                let locked = page.lock.map(|_| index);
                file.writing = off..off + len as u64;
                Some(locked)
            });
            if locked.is_some() {
                break;
            }
        }
        let written = self.send_write(off, &data[..len]);
        self.kernel.with_file(self.ino, |file| {
            file.writing = 0..0;
            locked.map(|index| file.pages.remove(&index));
        });
        written.map(|()| len)
    }

    pub(super) fn truncate(&self, size: u64) -> FuseResult<()> {
        let Self { kernel, ino, .. } = self;
        self.with_inode_lock(|| {
            kernel.with_file(*ino, |file| file.is_truncating = true);
            kernel.wait(*ino, "waiting for write-backs before a truncation", |file| {
                file.pages.values().all(|page| !page.is_written_back).then_some(())
            });
            let set = SetAttr { size: Some(SetSize { size }), ..SetAttr::default() };
            let truncated = kernel.request("SETATTR", |context, reply| {
                kernel.handler.setattr(*ino, (set, true), context, to_channel(reply));
            });
            kernel.with_file(*ino, |file| file.is_truncating = false);
            truncated.map(|_| kernel.drop_pages(*ino, ALL_PAGES, &AtomicBool::default()))
        })
    }

    pub(super) fn stat(&self) -> FuseResult<()> {
        let Self { kernel, ino, .. } = self;
        kernel
            .request("GETATTR", |context, reply| kernel.handler.getattr(*ino, context, to_channel(reply)))
            .map(drop)
    }

    pub(super) fn fsync(&self) -> FuseResult<()> {
        let Self { kernel, ino, handle, .. } = self;
        self.with_inode_lock(|| {
            kernel.write_back(*ino, ALL_PAGES);
            kernel.request("FSYNC", |context, reply| {
                kernel.handler.fsync(*ino, *handle, context, to_channel(reply));
            })
        })
    }
}
