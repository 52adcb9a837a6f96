//! A model of the page cache of one Linux mount. It locks pages as fs/fuse/file.c and mm/truncate.c do, and sends
//! requests to the real request handlers. File sizes are not modelled: programs stay below the smallest size.
//!
//! A *page* of the model is a folio, which has the same size throughout one kernel.

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, mpsc};
use std::thread;
use std::time::Duration;

use kos_types::lease::Span;
use kos_types::{Ino, lock};

use super::DEADLINE;
use super::link::MountFabric;
use crate::backend::requests::{FuseResult, ReadReply, RequestContext, RequestHandler, WriteArgs};
use crate::file::ReadData;
use crate::kernel_cache::{KernelCache, MetadataCache, Watch};
use crate::leases::page_bytes;
use crate::tests::Rng;

const WATCH_PERIOD: Duration = Duration::from_millis(1);

/// The features of a kernel that matter to the model.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Release {
    Old,
    /// Linux 6.6 and later.
    MapsDirect,
    /// Linux 7.4 and later.
    LargeFolios,
}

#[derive(Default)]
pub(super) struct Page {
    /// The contents, if the page is up to date.
    pub(super) data: Option<Vec<u8>>,
    /// The request or invalidation that has locked the page.
    pub(super) lock: Option<&'static str>,
    /// The handle of the mapping that has modified the page.
    pub(super) dirty: Option<u64>,
    pub(super) is_written_back: bool,
}

#[derive(Default)]
pub(super) struct File {
    pub(super) pages: BTreeMap<u64, Page>,
    /// The inode's lock, which writes, truncations and syncs hold.
    pub(super) is_locked: bool,
    /// A truncation keeps the kernel from sending write-backs.
    pub(super) is_truncating: bool,
    pub(super) descriptors: u32,
    /// The bytes of a cached write that has no reply yet.
    pub(super) writing: Range<u64>,
}

impl File {
    pub(super) fn page(&mut self, index: u64) -> &mut Page {
        self.pages.entry(index).or_default()
    }
}

pub(super) struct Kernel {
    pub(super) handler: RequestHandler<MountFabric>,
    /// Whether this is Linux 6.6 or later.
    pub(super) maps_direct: bool,
    pub(super) page_bytes: u64,
    files: Mutex<BTreeMap<Ino, File>>,
    changed: Condvar,
    requests: AtomicU64,
    delays: Mutex<Rng>,
    /// The number of invalidations that the kernel will reject.
    pub(super) rejections: AtomicU64,
}

/// Passes the reply to a read to a callback.
struct ReadCallback<C>(C);

impl<C: FnOnce(FuseResult<Vec<u8>>) + Send + 'static> ReadReply for ReadCallback<C> {
    fn fill(self, len: usize, fill: impl FnOnce(&mut [u8]) -> FuseResult<ReadData>) {
        let mut out = vec![0; len];
        let read = fill(&mut out).map(|read| read.bytes(&out).to_vec());
        self.0(read);
    }
}

impl Kernel {
    pub(super) fn new(handler: RequestHandler<MountFabric>, release: Release, delays: Rng) -> Arc<Self> {
        Arc::new(Self {
            handler,
            maps_direct: release != Release::Old,
            page_bytes: page_bytes() * if release == Release::LargeFolios { 2 } else { 1 },
            files: Mutex::default(),
            changed: Condvar::new(),
            requests: AtomicU64::new(1),
            delays: Mutex::new(delays),
            rejections: AtomicU64::new(0),
        })
    }

    /// Returns the numbers of the pages that hold the given bytes.
    pub(super) const fn pages_of(&self, bytes: Range<u64>) -> Range<u64> {
        bytes.start / self.page_bytes..bytes.end.div_ceil(self.page_bytes)
    }

    /// Sometimes delays the calling thread, as a queue or a busy machine would.
    pub(super) fn delay(&self) {
        let draw = lock(&self.delays).below(200);
        match draw {
            0 => thread::sleep(Duration::from_millis(15)),
            1..20 => thread::sleep(Duration::from_micros(100 * draw as u64)),
            _ => {}
        }
    }

    pub(super) fn with_file<T>(&self, ino: Ino, change: impl FnOnce(&mut File) -> T) -> T {
        let changed = change(lock(&self.files).entry(ino).or_default());
        self.changed.notify_all();
        changed
    }

    /// Waits until `attempt` returns a value, and fails the test if that takes too long.
    pub(super) fn wait<T>(&self, ino: Ino, what: &str, mut attempt: impl FnMut(&mut File) -> Option<T>) -> T {
        let mut done = None;
        let waited = self.changed.wait_timeout_while(lock(&self.files), DEADLINE, |files| {
            done = attempt(files.entry(ino).or_default());
            done.is_none()
        });
        let files = waited.expect("no panic").0;
        let state = done.is_none().then(|| describe(&files));
        drop(files);
        self.changed.notify_all();
        done.unwrap_or_else(|| panic!("inode {}: hung while {what}: {}", ino.0, state.unwrap_or_default()))
    }

    /// Sends a request, and waits for its reply.
    pub(super) fn request<T>(&self, what: &str, send: impl FnOnce(RequestContext, mpsc::Sender<T>)) -> T {
        let (reply, replied) = mpsc::channel();
        self.delay();
        send(self.context(), reply);
        let reply = replied.recv_timeout(DEADLINE);
        reply.unwrap_or_else(|e| {
            let state = describe(&lock(&self.files));
            panic!("{what} got no reply: {e}: {state}")
        })
    }

    pub(super) fn context(&self) -> RequestContext {
        let thread = rustix::thread::gettid().as_raw_pid().cast_unsigned();
        RequestContext::begin(self.requests.fetch_add(2, Ordering::Relaxed), (0, 0, thread))
    }

    pub(super) fn send_read(
        &self,
        (ino, handle): (Ino, u64),
        bytes: Range<u64>,
        locks_pages: bool,
        reply: impl FnOnce(FuseResult<Vec<u8>>) + Send + 'static,
    ) {
        let range = (bytes.start, (bytes.end - bytes.start) as u32);
        self.handler.read((ino, handle), range, locks_pages, self.context(), ReadCallback(reply));
    }

    pub(super) fn send_write(&self, ino: Ino, write: WriteArgs<'_>) -> FuseResult<u32> {
        self.request("WRITE", |context, reply| self.handler.write(ino, write, context, to_channel(reply)))
    }

    /// Writes back a page that the caller has marked as under write-back.
    fn send_write_back(&self, ino: Ino, index: u64, (handle, data): (u64, Vec<u8>)) {
        let off = index * self.page_bytes;
        let write = WriteArgs { handle, off, data: &data, flags: 0, mapped: true, kill_suidgid: false };
        assert_eq!(self.send_write(ino, write), Ok(data.len() as u32), "the write-back of page {index}");
        self.with_file(ino, |file| file.page(index).is_written_back = false);
    }

    /// Takes the modified contents of a page that the caller has locked. Returns `None` while a truncation or an
    /// earlier write-back is in the way.
    fn start_write_back(file: &mut File, index: u64) -> Option<Option<(u64, Vec<u8>)>> {
        let is_truncating = file.is_truncating;
        let page = file.page(index);
        if page.is_written_back || page.dirty.is_some() && is_truncating {
            return None;
        }
        page.is_written_back = page.dirty.is_some();
        Some(page.dirty.take().map(|handle| (handle, page.data.clone().expect("a dirty page is up to date"))))
    }

    fn next_page(&self, ino: Ino, pages: &Range<u64>) -> Option<u64> {
        let is_present = |page: &Page| page.data.is_some() || page.lock.is_some();
        self.with_file(ino, |file| {
            file.pages.range(pages.clone()).find(|(_, page)| is_present(page)).map(|(&index, _)| index)
        })
    }

    /// Writes back the modified pages of a range, and waits for that.
    pub(super) fn write_back(&self, ino: Ino, mut pages: Range<u64>) {
        while let Some(index) = self.next_page(ino, &pages) {
            let modified = self.wait(ino, "writing back a page", |file| {
                let page = file.page(index);
                (page.dirty.is_none() || page.lock.is_none()).then(|| Self::start_write_back(file, index))?
            });
            modified.into_iter().for_each(|page| self.send_write_back(ino, index, page));
            pages.start = index + 1;
        }
    }

    /// Writes back and drops the pages of a range, in ascending order. `is_blocked` is true while this waits.
    pub(super) fn drop_pages(&self, ino: Ino, mut pages: Range<u64>, is_blocked: &AtomicBool) {
        let block = |is_done: bool| is_blocked.store(!is_done, Ordering::SeqCst);
        while let Some(index) = self.next_page(ino, &pages) {
            self.wait(ino, "locking a page to drop it", |file| {
                let lock = &mut file.page(index).lock;
                block(lock.is_none());
                lock.is_none().then(|| *lock = Some("an invalidation"))
            });
            let modified = self.wait(ino, "starting the write-back of a page to drop it", |file| {
                let started = Self::start_write_back(file, index);
                block(matches!(started, Some(None)));
                started
            });
            modified.into_iter().for_each(|page| self.send_write_back(ino, index, page));
            block(true);
            self.with_file(ino, |file| file.pages.remove(&index));
            self.delay();
            pages.start = index + 1;
        }
    }
}

fn describe(files: &MutexGuard<'_, BTreeMap<Ino, File>>) -> String {
    let pages = files.iter().flat_map(|(ino, file)| file.pages.iter().map(move |page| (ino.0, page)));
    let described = pages.filter_map(|(ino, (index, page))| match (page.lock, &page.data) {
        (Some(holder), _) => Some(format!("page {ino}/{index} is locked by {holder}")),
        (None, Some(_)) => Some(format!("page {ino}/{index} is cached")),
        (None, None) => None,
    });
    described.collect::<Vec<_>>().join(", ")
}

pub(super) fn to_channel<T: Send + 'static>(channel: mpsc::Sender<T>) -> impl FnOnce(T) + Send + 'static {
    move |reply| channel.send(reply).unwrap_or_else(|_| panic!("a reply came after the deadline"))
}

/// Stands for the notifier process: each invalidation has a thread, which continues if its caller stops waiting.
pub(super) struct Notifier(pub(super) Arc<Kernel>);

impl KernelCache for Notifier {
    fn invalidate_pages(&self, file: Ino, span: Span, watch: Watch<'_>) -> io::Result<()> {
        let count_down = |left: u64| left.checked_sub(1);
        if self.0.rejections.try_update(Ordering::SeqCst, Ordering::SeqCst, count_down).is_ok() {
            return Err(io::Error::from_raw_os_error(libc::ENOMEM));
        }
        let pages = self.0.pages_of(span.start..span.end);
        let (kernel, is_blocked) = (Arc::clone(&self.0), Arc::new(AtomicBool::new(false)));
        let (blocks, (running, ended)) = (Arc::clone(&is_blocked), mpsc::channel::<()>());
        let invalidation = thread::spawn(move || {
            kernel.delay();
            kernel.drop_pages(file, pages, &blocks);
            drop(running);
        });
        while ended.recv_timeout(WATCH_PERIOD) == Err(mpsc::RecvTimeoutError::Timeout) {
            if watch(&|| is_blocked.load(Ordering::SeqCst)).is_break() {
                return Err(io::Error::from_raw_os_error(libc::ECANCELED));
            }
        }
        invalidation.join().expect("the invalidation ends");
        Ok(())
    }

    fn extend_size(&self, _file: Ino, _size: u64) -> io::Result<()> {
        Ok(())
    }

    fn shrink_size(&self, _file: Ino, _size: u64, _thread: u32) -> io::Result<()> {
        Ok(())
    }
}

impl MetadataCache for Notifier {
    fn invalidate_entry(&self, _name: (Ino, &[u8]), _expire_only: bool) -> io::Result<()> {
        Ok(())
    }

    fn invalidate_attributes(&self, _file: Ino) -> io::Result<()> {
        Ok(())
    }
}
