//! kosfs's two native FUSE backends, named `dev` and `uring`.
//!
//! The `dev` backend reads /dev/fuse with a thread pool. It reads requests directly into shared memory that
//! survives a crash, so a restarted process can replay them. See the modules `threads`, `serve` and
//! `unanswered`.
//!
//! The `uring` backend uses io_uring. One thread per CPU serves short requests, and passes the others to a
//! thread pool. See the modules `ring` and `deferred`. If io_uring is unavailable, this backend falls back to
//! `dev`.
//!
//! Both backends decode requests in the `dispatch` module, and answer them in the `reply` module. Each
//! request gets at most one reply. If a handler drops a request without replying, the request fails with EIO.

mod busy_poll;

mod convert;
mod deferred;
mod device;
mod dispatch;
mod ioctl;
mod latency;
mod passthrough;
mod reply;
mod ring;
mod ring_router;
mod serve;
mod slow;
mod threads;
mod unanswered;

use std::collections::HashMap;
use std::io;
use std::os::fd::OwnedFd;
use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock};
use std::thread;

use kos_types::Fabric;
use rustix::event::{PollFd, PollFlags, Timespec, poll};

use self::deferred::DeferredQueue;
use self::device::Channels;
use self::dispatch::FuseDispatcher;
use self::passthrough::BackingFiles;
use self::ring::{PreparedRing, Ring, RingConfig, RingStartError, enable_uring};
use self::ring_router::RingRouter;
use self::serve::{serve_deferred, serve_device};
use super::protocol::{
    HEADER_BYTES, InHeader, InitConfig, InitIn, InitVersionError, Negotiated, OutHeader, flag, negotiate,
    opcode,
};
use super::requests::RequestHandler;
use super::{BACKGROUND_MAX, CONGESTION_THRESHOLD, FuseBackend, WRITE_BYTES_MAX};
use crate::fs::Fs;
use crate::kernel_cache::Backing;

/// The readahead limit to request in the INIT handshake. It is deliberately higher than any value that the
/// kernel offers. The actual readahead is set through sysfs after mounting.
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
    (flag::HAS_EXPIRE_ONLY, "caching of files' names while other mounts exist"),
    (flag::INIT_EXT, "extended INIT flags"),
];

/// The initial number of entries in each io_uring queue. An entry holds one request. A queue can grow to
/// `ENTRIES_MAX` entries.
const DEPTH: usize = 4;
const ENTRIES_MAX: usize = 512;
/// With io_uring, background requests must leave some of a queue's entries to other requests.
const RING_BACKGROUND_MAX: u16 = 384;
/// The minimum size of the thread pool that serves blocking requests for the io_uring backend.
const WORKERS: usize = 8;

/// A FUSE connection served by kosfs's own backend. `RING` says whether to try io_uring.
pub(crate) struct NativeBackend<F, const RING: bool> {
    dispatch: Arc<FuseDispatcher<F>>,
    channels: Arc<Channels>,
    deferred: Arc<DeferredQueue>,
    ring: Option<Ring>,
    threads: usize,
}

/// Applies the negotiated features to `fs`, and creates the connection's request dispatcher.
fn dispatch<F: Fabric + 'static>(
    fs: Arc<Fs<F>>,
    negotiated: Negotiated,
    channels: &Arc<Channels>,
    deferred: &Arc<DeferredQueue>,
) -> Arc<FuseDispatcher<F>> {
    let maps = negotiated.has(flag::DIRECT_IO_ALLOW_MMAP);
    fs.maps_direct.store(maps, Ordering::Relaxed);
    fs.direct_writes.store(maps && super::max_pages_allows(WRITE_BYTES_MAX), Ordering::Relaxed);
    fs.passthrough.store(negotiated.has(flag::PASSTHROUGH), Ordering::Relaxed);
    fs.set_expires_names(negotiated.has(flag::HAS_EXPIRE_ONLY));
    fs.interrupts.use_backend_interrupts();
    let (late, late_deferred) = (Arc::downgrade(channels), Arc::clone(deferred));
    let time_out = move |unique| match late_deferred.fail_request(unique, libc::ETIMEDOUT) {
        Ok(()) => Ok(()),
        Err(_) => late.upgrade().map_or(Ok(()), |all| all.fail_request(unique, libc::ETIMEDOUT)),
    };
    let (signalled, signalled_deferred) = (Arc::downgrade(channels), Arc::clone(deferred));
    let cancel_killed = move || {
        signalled_deferred.cancel_killed();
        _ = signalled.upgrade().map(|all| all.cancel_killed());
    };
    let backings = BackingFiles::new(&fs.arena, channels);
    let requests = RequestHandler::new(fs, time_out, cancel_killed);
    Arc::new(FuseDispatcher {
        requests,
        negotiated,
        channels: Arc::downgrade(channels),
        backings,
        deferred: Arc::clone(deferred),
    })
}

/// Sets up the io_uring queues. If io_uring is unavailable, logs the reason and returns `None`.
fn prepare<F: Fabric + 'static>(wanted: &InitConfig, router: &Arc<RingRouter<F>>) -> Option<PreparedRing> {
    let payload_bytes = usize::from(wanted.max_pages) * rustix::param::page_size();
    let config = RingConfig { payload_bytes, depth: DEPTH, entries_max: ENTRIES_MAX };
    let prepared = enable_uring().and_then(|_| Ring::prepare(config, router));
    prepared.inspect_err(|e| kos_types::log!("kos-fuse: no io_uring: {e}; using /dev/fuse instead")).ok()
}

/// Reads the kernel's INIT request, replies, and returns the negotiated parameters.
fn handshake(device: &OwnedFd, wanted: &InitConfig) -> io::Result<Negotiated> {
    let mut buffer = vec![0; HANDSHAKE_BYTES];
    // The kernel may send INIT twice. That happens if its major protocol version is newer than kosfs's. The
    // first reply tells it which version kosfs supports, and it then tries again.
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
        let header = InHeader::decode(&buffer[..len]).map_err(io::Error::other)?;
        if header.opcode != opcode::INIT {
            return Err(io::Error::other("the kernel's first request is not INIT"));
        }
        let init = InitIn::decode(&buffer[HEADER_BYTES..len]).map_err(io::Error::other)?;
        let (negotiated, body) = match negotiate(&init, wanted) {
            Ok((negotiated, body)) => (Some(negotiated), body),
            Err(InitVersionError::Newer(body)) => (None, body),
            Err(refused) => {
                let error = OutHeader::error(header.unique, libc::EPROTO).encode();
                rustix::io::write(device, &error)?;
                return Err(io::Error::other(refused));
            }
        };
        let mut answer = OutHeader::success(header.unique, body.len()).encode().to_vec();
        answer.extend(body);
        rustix::io::write(device, &answer)?;
        if let Some(negotiated) = negotiated {
            return Ok(negotiated);
        }
    }
    Err(io::Error::other("the kernel does not support version 7 of the FUSE protocol"))
}

impl<F: Fabric + 'static, const RING: bool> FuseBackend<F> for NativeBackend<F, RING> {
    fn before_mount() {
        // Try to enable the kernel's io_uring support for FUSE. Ignore a failure here, because it is logged
        // later, when the io_uring queues are created.
        if RING && enable_uring().unwrap_or(false) {
            kos_types::log!(
                "kos-fuse: enabled io_uring for FUSE; this applies to all new FUSE mounts on this machine"
            );
        }
    }

    fn init(fs: Arc<Fs<F>>, device: OwnedFd, threads: usize) -> io::Result<Self> {
        let locks = if fs.share_locks { flag::POSIX_LOCKS | flag::FLOCK_LOCKS } else { 0 };
        let idmap = if fs.idmapped { flag::ALLOW_IDMAP } else { 0 };
        let unwanted = if fs.uses_readdirplus() { 0 } else { flag::DO_READDIRPLUS | flag::READDIRPLUS_AUTO };
        let unwanted = unwanted | if super::hides_direct_mmap() { flag::DIRECT_IO_ALLOW_MMAP } else { 0 };
        let mut wanted = InitConfig {
            flags: WANTED.iter().fold(locks | idmap, |all, (flag, _)| all | flag) & !unwanted,
            max_write: WRITE_BYTES_MAX,
            max_readahead: MAX_READAHEAD,
            max_pages: super::pages(WRITE_BYTES_MAX) as u16,
            max_background: if RING { RING_BACKGROUND_MAX } else { BACKGROUND_MAX },
            congestion_threshold: CONGESTION_THRESHOLD,
            // Passthrough backing files are never on a stacked filesystem such as overlayfs, so a stacking
            // depth of 1 is enough.
            max_stack_depth: 1,
            ..InitConfig::default()
        };
        let deferred = Arc::<DeferredQueue>::default();
        let router = Arc::new(RingRouter { dispatch: OnceLock::new(), deferred: Arc::clone(&deferred) });
        // Create the rings before the INIT handshake. Once the handshake has enabled io_uring, a failure to
        // create them could hang the mount.
        let prepared = if RING { prepare(&wanted, &router) } else { None };
        if prepared.is_some() {
            wanted.flags |= flag::OVER_IO_URING;
        }
        let negotiated = handshake(&device, &wanted)?;
        if prepared.is_some() && !negotiated.has(flag::OVER_IO_URING) {
            kos_types::log!("kos-fuse: no io_uring: this kernel does not offer it; using /dev/fuse instead");
        }
        if idmap != 0 && !negotiated.has(idmap) {
            return Err(io::Error::new(
                io::ErrorKind::Unsupported,
                "idmap: id-mapped mounts need Linux 6.12 or later",
            ));
        }
        let lacks = WANTED.iter().filter(|(flag, _)| negotiated.missing_flags(&wanted) & flag != 0);
        let lacks: Vec<_> = lacks.map(|&(_, what)| what).collect();
        if !lacks.is_empty() {
            kos_types::log!(
                "kos-fuse: continuing without features that this kernel lacks: {}",
                lacks.join("; ")
            );
        }
        fs.arena.set_init_params(negotiated.to_words());
        let device = Arc::new(device);
        let channels = Arc::new(Channels::new(Arc::clone(&device)));
        let dispatch = dispatch(fs, negotiated, &channels, &deferred);
        let mut ring = None;
        if let Some(prepared) = prepared.filter(|_| negotiated.has(flag::OVER_IO_URING)) {
            serve_deferred(&deferred, WORKERS.max(threads), &dispatch)?;
            // This cannot fail, because the cell is set only here.
            drop(router.dispatch.set(Arc::clone(&dispatch)));
            match prepared.start(&device) {
                Ok(rings) => ring = Some(rings),
                Err(RingStartError { error, usable: true }) => {
                    kos_types::log!("kos-fuse: no io_uring: {error}; using /dev/fuse instead");
                }
                Err(RingStartError { error, .. }) => return Err(error),
            }
        }
        if ring.is_none() {
            (1..threads).try_for_each(|_| channels.add_clone())?;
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
        let negotiated = fs.arena.init_params().and_then(Negotiated::from_words).ok_or_else(other)?;
        let mut devices = devices.into_iter();
        let first = devices.next().ok_or(io::ErrorKind::NotConnected)?;
        let channels = Arc::new(Channels::new(Arc::new(first)));
        devices.for_each(|device| channels.add(device));
        let deferred = Arc::<DeferredQueue>::default();
        let dispatch = dispatch(fs, negotiated, &channels, &deferred);
        Ok(Self { dispatch, channels, deferred, ring: None, threads })
    }

    fn replay_unanswered(&self) {
        let forgets = self.channels.inherit(self.dispatch.requests.fs.files.buffers.inherited_requests());
        forgets.iter().for_each(|forget| self.dispatch.replay_forget(forget));
    }

    /// Returns the descriptors that another process needs to take over the connection.
    ///
    /// With io_uring, returns an empty list to prevent a takeover. A takeover could lose a request that
    /// arrives while the old process's io_uring thread is being killed.
    fn devices(&self) -> Vec<Arc<OwnedFd>> {
        if self.ring.is_some() {
            return Vec::new();
        }
        self.channels.all().iter().map(|channel| Arc::clone(channel.device())).collect()
    }

    fn primary_device(&self) -> Arc<OwnedFd> {
        Arc::clone(self.channels.primary().device())
    }

    fn inherited_backings(&self) -> HashMap<u32, Backing> {
        self.dispatch.backings.inherited(self.dispatch.requests.fs.arena.memory())
    }

    fn serve(self) -> io::Result<()> {
        let Self { dispatch, channels, deferred, ring, threads } = self;
        let Some(ring) = ring else { return serve_device(&dispatch, &channels, threads) };
        // With io_uring, /dev/fuse delivers only FORGET and INTERRUPT, so one thread is enough.
        let end = ring.stopper();
        let serve = move || {
            let ended = serve_device(&dispatch, &channels, 1);
            end();
            ended
        };
        let device = thread::Builder::new().name("fuse".into()).spawn(serve)?;
        let ended = ring.join();
        deferred.shut_down();
        // If an io_uring queue failed, return its error without waiting for the /dev/fuse thread. The other
        // queues keep serving until the caller ends the connection.
        ended?;
        device.join().unwrap_or_else(|_| Err(io::Error::other("a thread panicked")))
    }
}
