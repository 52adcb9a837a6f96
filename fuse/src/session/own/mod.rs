//! kosfs's native FUSE backends: `dev`, which reads /dev/fuse, and `uring`, which uses io_uring.
//!
//! With `dev`, a thread pool (`threads`, `serve`) reads requests directly into the arena, so that the next
//! process can replay them after a crash (`unanswered`). With `uring`, one thread per CPU (`ring`) serves
//! short requests and passes the others to a pool (`deferred`). If io_uring is unavailable, `uring` falls
//! back to `dev`.
//!
//! Both decode requests in `dispatch`. Each request gets at most one reply, and a reply that is dropped
//! unsent becomes EIO (`reply`).

mod answer;
mod busy_poll;
mod caches;
mod copies;
mod deferred;
mod device;
mod dispatch;
mod ioctl;
mod reply;
mod ring;
mod ringed;
mod serve;
mod slow;
mod threads;
mod timed;
mod unanswered;

use std::collections::HashMap;
use std::io;
use std::os::fd::OwnedFd;
use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock};
use std::thread;

use kos_types::Fabric;
use rustix::event::{PollFd, PollFlags, Timespec, poll};

use self::copies::Copies;
use self::deferred::Deferred;
use self::device::Channels;
use self::dispatch::Dispatch;
use self::ring::{Prepared, Refused, Ring, Shape, switch_on};
use self::ringed::Ringed;
use self::serve::{serve_deferred, serve_device};
use super::protocol::{
    Agreed, HEADER_BYTES, Header, InitIn, OutHeader, Refused as Unspoken, Wanted, agree, flag, opcode,
};
use super::requests::Requests;
use super::{BACKGROUND_MAX, PAGE_BYTES, Session, WRITE_BYTES_MAX};
use crate::fs::Fs;
use crate::kernel_cache::{Backing, Caches};

/// A readahead limit above anything that the kernel offers. The actual readahead is set through sysfs after
/// mounting.
const MAX_READAHEAD: u32 = 1 << 30;
/// How long to wait for INIT, which the kernel sends immediately at mount time.
const HANDSHAKE_SECONDS: i64 = 10;
/// The size of the buffer for reading INIT.
const HANDSHAKE_BYTES: usize = 8192;
/// The FUSE features to request, each with the description that is logged if the kernel lacks it.
const WANTED: [(u64, &str); 16] = [
    (flag::ASYNC_READ, "asynchronous readahead"),
    (flag::EXPORT_SUPPORT, "file handles for NFS export"),
    (flag::BIG_WRITES, "writes of more than a page"),
    (flag::PARALLEL_DIROPS, "parallel lookups in one directory"),
    (flag::DO_READDIRPLUS, "readdirplus"),
    (flag::READDIRPLUS_AUTO, "adaptive readdirplus"),
    (flag::ASYNC_DIO, "asynchronous O_DIRECT"),
    (flag::HANDLE_KILLPRIV_V2, "writes without a capability lookup"),
    (flag::DIRECT_IO_ALLOW_MMAP, "mmap of direct I/O files"),
    (flag::CACHE_SYMLINKS, "caching of symbolic links"),
    (flag::MAX_PAGES, "requests of more than 128 KiB"),
    (flag::POSIX_ACL, "POSIX ACLs"),
    (flag::DONT_MASK, "default POSIX ACLs"),
    (flag::PASSTHROUGH, "passthrough reads of cached copies"),
    (flag::HAS_EXPIRE_ONLY, "caching of directory entries while other mounts exist"),
    (flag::INIT_EXT, "extended INIT flags"),
];

/// The initial number of entries per ring. A ring can grow to `ENTRIES_MAX`.
const DEPTH: usize = 4;
const ENTRIES_MAX: usize = 512;
/// Minimum number of pool threads for io_uring requests that may block.
const WORKERS: usize = 8;

/// A FUSE connection served by kosfs's own backend. `RING` says whether to try io_uring.
pub(crate) struct Own<F, const RING: bool> {
    dispatch: Arc<Dispatch<F>>,
    channels: Arc<Channels>,
    deferred: Arc<Deferred>,
    ring: Option<Ring>,
    threads: usize,
}

/// Applies the negotiated features to `fs`, and creates the connection's request dispatcher.
fn dispatch<F: Fabric + 'static>(
    fs: Arc<Fs<F>>,
    agreed: Agreed,
    channels: &Arc<Channels>,
    deferred: &Arc<Deferred>,
) -> Arc<Dispatch<F>> {
    let maps = agreed.has(flag::DIRECT_IO_ALLOW_MMAP);
    fs.streams.store(maps && super::takes_pages(WRITE_BYTES_MAX), Ordering::Relaxed);
    fs.in_place.store(agreed.has(flag::PASSTHROUGH), Ordering::Relaxed);
    fs.expires_names.store(agreed.has(flag::HAS_EXPIRE_ONLY), Ordering::Relaxed);
    fs.signals.will_be_told();
    let (late, late_deferred) = (Arc::downgrade(channels), Arc::clone(deferred));
    let give_up = move |unique| match late_deferred.answer(unique, libc::ETIMEDOUT) {
        Ok(()) => Ok(()),
        Err(_) => late.upgrade().map_or(Ok(()), |all| all.answer(unique, libc::ETIMEDOUT)),
    };
    let (signalled, signalled_deferred) = (Arc::downgrade(channels), Arc::clone(deferred));
    let look = move || {
        signalled_deferred.look();
        _ = signalled.upgrade().map(|all| all.look());
    };
    let copies = Copies::new(&fs.arena, channels);
    let requests = Requests::new(fs, give_up, look);
    Arc::new(Dispatch {
        requests,
        agreed,
        channels: Arc::downgrade(channels),
        copies,
        deferred: Arc::clone(deferred),
    })
}

/// Sets up the io_uring queues, or logs the reason and returns `None` if io_uring is unavailable.
fn prepare<F: Fabric + 'static>(wanted: &Wanted, ringed: &Arc<Ringed<F>>) -> Option<Prepared> {
    let payload_bytes = (u32::from(wanted.max_pages) * PAGE_BYTES) as usize;
    let shape = Shape { payload_bytes, depth: DEPTH, entries_max: ENTRIES_MAX };
    let prepared = switch_on().and_then(|_| Ring::prepare(shape, ringed));
    prepared.inspect_err(|e| kos_types::log!("kos-fuse: no io_uring: {e}; using /dev/fuse instead")).ok()
}

/// Reads the kernel's INIT request, replies, and returns the negotiated parameters.
fn shake_hands(device: &OwnedFd, wanted: &Wanted) -> io::Result<Agreed> {
    let mut buffer = vec![0; HANDSHAKE_BYTES];
    // A kernel with a newer major version sends INIT a second time after it has learned the supported
    // version.
    for _ in 0..2 {
        let mut polled = [PollFd::new(device, PollFlags::IN)];
        let limit = Timespec { tv_sec: HANDSHAKE_SECONDS, tv_nsec: 0 };
        if poll(&mut polled, Some(&limit))? == 0 {
            return Err(io::Error::new(
                io::ErrorKind::TimedOut,
                "the kernel did not send the FUSE INIT request in time",
            ));
        }
        let len = rustix::io::read(device, &mut buffer)?;
        let header = Header::decode(&buffer[..len]).map_err(io::Error::other)?;
        if header.opcode != opcode::INIT {
            return Err(io::Error::other("the kernel's first request is not INIT"));
        }
        let init = InitIn::decode(&buffer[HEADER_BYTES..len]).map_err(io::Error::other)?;
        let (agreed, body) = match agree(&init, wanted) {
            Ok((agreed, body)) => (Some(agreed), body),
            Err(Unspoken::Newer(body)) => (None, body),
            Err(refused) => {
                let error = OutHeader::error(header.unique, libc::EPROTO).encode();
                rustix::io::write(device, &error)?;
                return Err(io::Error::other(refused));
            }
        };
        let mut answer = OutHeader::answer(header.unique, body.len()).encode().to_vec();
        answer.extend(body);
        rustix::io::write(device, &answer)?;
        if let Some(agreed) = agreed {
            return Ok(agreed);
        }
    }
    Err(io::Error::other("the kernel does not support version 7 of the FUSE protocol"))
}

impl<F: Fabric + 'static, const RING: bool> Session<F> for Own<F, RING> {
    fn before_mount() {
        // An error is ignored here, because it is logged when the rings are created.
        if RING && switch_on().unwrap_or(false) {
            kos_types::log!(
                "kos-fuse: enabled io_uring for FUSE; this applies to all new FUSE mounts on this machine"
            );
        }
    }

    fn begin(fs: Arc<Fs<F>>, device: OwnedFd, threads: usize) -> io::Result<Self> {
        let locks = if fs.share_locks { flag::POSIX_LOCKS | flag::FLOCK_LOCKS } else { 0 };
        let shifts = if fs.shifts_users { flag::ALLOW_IDMAP } else { 0 };
        let unwanted = if fs.lists_attributes() { 0 } else { flag::DO_READDIRPLUS | flag::READDIRPLUS_AUTO };
        let mut wanted = Wanted {
            flags: WANTED.iter().fold(locks | shifts, |all, (flag, _)| all | flag) & !unwanted,
            max_write: WRITE_BYTES_MAX,
            max_readahead: MAX_READAHEAD,
            max_pages: WRITE_BYTES_MAX.div_ceil(PAGE_BYTES) as u16,
            max_background: BACKGROUND_MAX,
            // Backing files are on a filesystem that is not stacked, so a depth of 1 suffices.
            max_stack_depth: 1,
            ..Wanted::default()
        };
        let deferred = Arc::<Deferred>::default();
        let ringed = Arc::new(Ringed { dispatch: OnceLock::new(), deferred: Arc::clone(&deferred) });
        // Create the rings before the handshake, because a failure after agreeing to io_uring could hang the
        // mount.
        let prepared = if RING { prepare(&wanted, &ringed) } else { None };
        if prepared.is_some() {
            wanted.flags |= flag::OVER_IO_URING;
        }
        let agreed = shake_hands(&device, &wanted)?;
        if prepared.is_some() && !agreed.has(flag::OVER_IO_URING) {
            kos_types::log!("kos-fuse: no io_uring: this kernel does not offer it; using /dev/fuse instead");
        }
        if shifts != 0 && !agreed.has(shifts) {
            return Err(io::Error::new(
                io::ErrorKind::Unsupported,
                "idmap: id-mapped mounts need Linux 6.12 or later",
            ));
        }
        let lacks = WANTED.iter().filter(|(flag, _)| agreed.lacks(&wanted) & flag != 0);
        let lacks: Vec<_> = lacks.map(|&(_, what)| what).collect();
        if !lacks.is_empty() {
            kos_types::log!(
                "kos-fuse: continuing without features that this kernel lacks: {}",
                lacks.join("; ")
            );
        }
        fs.arena.set_terms(agreed.to_words());
        let device = Arc::new(device);
        let channels = Arc::new(Channels::new(Arc::clone(&device)));
        let dispatch = dispatch(fs, agreed, &channels, &deferred);
        let mut ring = None;
        if let Some(prepared) = prepared.filter(|_| agreed.has(flag::OVER_IO_URING)) {
            serve_deferred(&deferred, WORKERS.max(threads), &dispatch)?;
            // This cannot fail, because the cell is set only here.
            drop(ringed.dispatch.set(Arc::clone(&dispatch)));
            match prepared.start(&device) {
                Ok(rings) => ring = Some(rings),
                Err(Refused { error, usable: true }) => {
                    kos_types::log!("kos-fuse: no io_uring: {error}; using /dev/fuse instead");
                }
                Err(Refused { error, .. }) => return Err(error),
            }
        }
        if ring.is_none() {
            (1..threads).try_for_each(|_| channels.more())?;
        }
        Ok(Self { dispatch, channels, deferred, ring, threads })
    }

    fn resume(fs: Arc<Fs<F>>, devices: Vec<OwnedFd>, threads: usize) -> io::Result<Self> {
        let other = || {
            io::Error::new(
                io::ErrorKind::InvalidData,
                "the previous process ran an incompatible version of kosfs",
            )
        };
        let agreed = fs.arena.terms().and_then(Agreed::of_words).ok_or_else(other)?;
        let mut devices = devices.into_iter();
        let first = devices.next().ok_or(io::ErrorKind::NotConnected)?;
        let channels = Arc::new(Channels::new(Arc::new(first)));
        devices.for_each(|device| channels.add(device));
        let deferred = Arc::<Deferred>::default();
        let dispatch = dispatch(fs, agreed, &channels, &deferred);
        Ok(Self { dispatch, channels, deferred, ring: None, threads })
    }

    fn serve_unanswered(&self) {
        let told = self.channels.inherit(self.dispatch.requests.fs.files.buffers.unanswered());
        told.iter().for_each(|forget| self.dispatch.forget_left(forget));
    }

    /// Returns no descriptors with io_uring. A takeover is unsafe there, because a request that arrives while
    /// a ring's thread is being killed can be lost.
    fn devices(&self) -> Vec<Arc<OwnedFd>> {
        if self.ring.is_some() {
            return Vec::new();
        }
        self.channels.all().iter().map(|channel| Arc::clone(channel.device())).collect()
    }

    fn notifier(&self) -> Option<Arc<OwnedFd>> {
        Some(Arc::clone(self.channels.first().device()))
    }

    fn copies(&self) -> HashMap<u32, Backing> {
        self.dispatch.copies.left(self.dispatch.requests.fs.arena.memory())
    }

    fn caches(&self) -> Box<dyn Caches> {
        Box::new(caches::Kernel(Arc::downgrade(&self.channels)))
    }

    fn serve(self) -> io::Result<()> {
        let Self { dispatch, channels, deferred, ring, threads } = self;
        let Some(ring) = ring else { return serve_device(&dispatch, &channels, threads) };
        // With io_uring, /dev/fuse delivers only FORGET and INTERRUPT, so one thread is enough.
        let end = ring.ender();
        let serve = move || {
            let ended = serve_device(&dispatch, &channels, 1);
            end();
            ended
        };
        let device = thread::Builder::new().name("fuse".into()).spawn(serve)?;
        let ended = ring.join();
        deferred.end();
        // If one queue failed, return without waiting. The other queues keep serving until the caller ends
        // the connection.
        ended?;
        device.join().unwrap_or_else(|_| Err(io::Error::other("a thread panicked")))
    }
}
