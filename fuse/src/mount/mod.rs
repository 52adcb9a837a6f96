//! Starts and stops a mount.
//!
//! The function `mount` first gets a FUSE connection. It either attaches a new one (see the modules `attach`
//! and `loop_device`) or takes over the connection of a previous process. It then starts the lease client,
//! the FUSE backend and the background threads. In a takeover, all inherited state is restored before any
//! request is served.
//!
//! The function returns a `Mounted` handle. With this handle, the caller can flush the mount, hand it over to
//! a new process, or unmount it.

mod attach;
mod loop_device;
mod mounted;
mod options;

use std::fs::{self, File};
use std::io;
use std::os::fd::{AsFd as _, OwnedFd};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{self, Receiver, Sender};
use std::sync::{Arc, PoisonError};
use std::thread;

use kos_types::lease::{LeasedCache, Leases, Span};
use kos_types::sizing::Sizing;
use kos_types::{Error, Fabric, Ino, Kind, Result};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::{major, minor};

use crate::arena::Arena;
use crate::backend::{
    FuseBackend, FuserBackend, NativeBackend, READ_BYTES_MAX, WRITE_BYTES_MAX, raise_max_pages,
};
use crate::control::ControlFile;
use crate::file::{Flusher, REQUEST_TIMEOUT};
use crate::fs::{CacheThreads, Cause, Fs, KernelCaches, MountCache};
use crate::kernel_cache::KernelCache;
use crate::notifier::Notifier;
use crate::supervisor::{Inherited, SupervisorLink};
use crate::waiting::{WaiterThread, fetches_changed};

pub(crate) use self::attach::{Detach, abort, attach, detach};
pub use self::attach::{detach_dead, program as fusermount};
#[cfg(test)]
pub(crate) use self::loop_device::SINCE as LOOP_DEVICE_SINCE;
use self::mounted::HandOver;
pub use self::mounted::{MountRecall, Mounted, SetControl};
pub use self::options::{FuseBackendKind, MountFlags, MountOptions};

/// Mounts the filesystem. The mount is serving requests when this returns.
///
/// - `fabric` provides the filesystem's metadata and data.
/// - `control` lists the virtual control files to show in the mount.
/// - `supervised` holds the link to the supervisor or watchdog, and the state inherited from a previous
///   process. If that state includes a FUSE connection, this process takes the connection over.
/// - `lease` creates the lease client for the mount's caches. It may return `None` if the filesystem will
///   never have another mount (see [`Fabric::shared`]).
/// - `ended` is called when the mount is gone, no matter who unmounted it.
///
/// # Errors
/// `Io` if the kernel refuses, for example because /dev/fuse, the mount point or a privilege is missing.
pub fn mount<F: Fabric + 'static>(
    fabric: Arc<F>,
    options: &MountOptions,
    supervised: Option<(&SupervisorLink, Inherited)>,
    control: Vec<ControlFile>,
    lease: impl FnOnce(Arc<dyn LeasedCache>) -> Result<Option<Arc<dyn Leases>>>,
    ended: impl FnOnce() + Send + 'static,
) -> Result<Mounted> {
    match options.backend {
        FuseBackendKind::Fuser => {
            mount_with_backend::<F, FuserBackend<F>>(fabric, options, supervised, control, lease, ended)
        }
        FuseBackendKind::Dev => mount_with_backend::<F, NativeBackend<F, false>>(
            fabric, options, supervised, control, lease, ended,
        ),
        FuseBackendKind::Uring => mount_with_backend::<F, NativeBackend<F, true>>(
            fabric, options, supervised, control, lease, ended,
        ),
    }
}

/// Attaches a new mount and performs the FUSE INIT handshake.
fn start_new<F: Fabric + 'static, S: FuseBackend<F>>(fs: &Arc<Fs<F>>, options: &MountOptions) -> Result<S> {
    if let Err(e) = raise_max_pages(WRITE_BYTES_MAX) {
        kos_types::log!("kos-fuse: {e}; write-only files will use the page cache");
    }
    S::before_mount();
    let device = attach(options, READ_BYTES_MAX)?;
    S::init(Arc::clone(fs), device, options.threads).map_err(|e| {
        // The handshake failed, so remove the mount. No process would serve it, and every access would fail
        // with ENOTCONN.
        let _ = detach(&options.dir, Detach::Forced);
        Error::io("mount: handshake with the kernel", &e)
    })
}

/// Opens this process's mount namespace. The open file keeps the namespace alive. Every process that holds a
/// FUSE connection must keep this file open.
///
/// Otherwise the process could deadlock when it is killed:
/// 1. The process leaves its namespace while its descriptors are still open.
/// 2. If nothing else uses the namespace, the kernel destroys it and unmounts the filesystem.
/// 3. The unmount waits forever for a FUSE reply from the dying process.
pub(crate) fn namespace() -> Result<File> {
    File::open("/proc/self/ns/mnt").map_err(|e| Error::io("cannot open the mount namespace", &e))
}

/// Sends the mount's shared memory (the arena) and its FUSE descriptors to the supervisor or watchdog.
fn send_to_supervisor<F: Fabric, S: FuseBackend<F>>(
    link: &SupervisorLink,
    arena: &Arena,
    backend: &S,
) -> io::Result<()> {
    let devices = if link.is_watchdog() { vec![backend.primary_device()] } else { backend.devices() };
    if devices.is_empty() {
        return Err(io::Error::new(
            io::ErrorKind::Unsupported,
            "this FUSE backend cannot be handed over to another process",
        ));
    }
    // Send the shared memory first, because the FUSE descriptors are useless without the state in it.
    link.store_arena(arena.memory())?;
    devices.iter().try_for_each(|device| link.store_device(device.as_fd()))
}

/// Whether the kernel has ended a connection.
pub(crate) fn is_disconnected(device: &OwnedFd) -> bool {
    let mut polled = [PollFd::new(device, PollFlags::empty())];
    let asked = poll(&mut polled, Some(&Timespec { tv_sec: 0, tv_nsec: 0 }));
    asked.is_ok() && polled[0].revents().contains(PollFlags::ERR)
}

fn apply_options<F>(fs: &mut Fs<F>, options: &MountOptions) {
    fs.share_locks = options.share_locks;
    fs.updates_access_times = !options.flags.intersects(MountFlags::NOATIME | MountFlags::RDONLY);
    fs.idmapped = options.idmapped;
    fs.gpu_prefetch = options.gpu_prefetch.clone();
    fs.is_client_mount = options.remote;
}

fn mount_with_backend<F: Fabric + 'static, S: FuseBackend<F>>(
    fabric: Arc<F>,
    options: &MountOptions,
    supervised: Option<(&SupervisorLink, Inherited)>,
    control: Vec<ControlFile>,
    lease: impl FnOnce(Arc<dyn LeasedCache>) -> Result<Option<Arc<dyn Leases>>>,
    ended: impl FnOnce() + Send + 'static,
) -> Result<Mounted> {
    let (link, inherited) =
        supervised.map_or_else(|| (None, Inherited::default()), |(link, inherited)| (Some(link), inherited));
    let arena = open_arena(inherited.memory)?;
    let resumes = !inherited.devices.is_empty();
    let mut fs = Fs::with_timeout(fabric, control, arena, REQUEST_TIMEOUT + options.leader_wait);
    fs.is_resumable.store(options.remote || link.is_some_and(|link| !link.is_watchdog()), Ordering::Relaxed);
    apply_options(&mut fs, options);
    fs.start_crash_journal();
    let fs = Arc::new(fs);
    if resumes && options.remote {
        // Leak a reference, so that the filesystem is never dropped. If this process fails to start, the
        // inherited write buffers must remain for the next process.
        std::mem::forget(Arc::clone(&fs));
    }
    let backend = if resumes {
        resume(&fs, inherited.devices, options.threads)?
    } else {
        start_new::<F, S>(&fs, options)?
    };
    if let Some(link) = link.filter(|_| !resumes)
        && let Err(e) = send_to_supervisor(link, &fs.arena, &backend)
    {
        kos_types::log!(
            "kos-fuse: cannot pass the mount to the supervisor: {e}; the mount will not outlive this process"
        );
    }

    // A failure removes a new mount. An inherited mount stays, so that the next process can take it over.
    let remove_new_mount = |_: &Error| drop((!resumes).then(|| detach(&options.dir, Detach::Forced)));
    let kernel = start_notifier(&backend.primary_device(), &fs.arena, link).inspect_err(remove_new_mount)?;
    let caches = Arc::new(KernelCaches { fs: Arc::clone(&fs), kernel });
    let cache = MountCache { fs: Arc::clone(&fs), caches: Arc::clone(&caches) };
    // Install the lease client as soon as it is created. After a crash, the client's threads need to find it
    // in `fs.leases` the moment that `recover` finishes.
    let lease = || Ok(lease(Arc::new(cache))?.inspect(|leases| fs.leases.set_client(leases)));
    let leases = if resumes {
        recover(&fs, &backend, &inherited.handover_state, lease)?
    } else {
        lease().inspect_err(remove_new_mount)?
    };
    if options.recovers_submissions {
        fs.recover_submissions(resumes)?;
    }
    let threads = leases.is_some().then(|| CacheThreads::start(&caches)).transpose()?;
    if resumes {
        backend.replay_unanswered();
    }
    let was_gone = resumes && backend.devices().iter().any(|device| is_disconnected(device));
    let hand_over = hand_over(&fs, &backend);
    let device = Arc::downgrade(&backend.primary_device());
    let backend_ended = serve(backend, ended)?;
    let connection = match fs.arena.server() {
        // The mount was unmounted or aborted, and its number may belong to another mount by now.
        _ if was_gone => None,
        // Reuse the connection number that the previous process saved. Looking it up by path could go wrong,
        // because the mount may have been moved or covered by another mount.
        Some((_, connection)) if options.remote => Some(connection),
        _ => Some(find_connection(&options.dir)?),
    };
    connection.inspect(|&connection| fs.arena.set_server(std::process::id(), connection));
    let flusher = Flusher::start(Arc::clone(&fs.files))?;
    let waiter_threads = (
        WaiterThread::start(&fs.fabric, &fs.job_waiters, F::jobs_changed)?,
        WaiterThread::start(&fs.fabric, &fs.locks, F::locks_changed)?,
        WaiterThread::start(&fs.fabric, &fs.fetch_waiters, fetches_changed)?,
    );
    Ok(Mounted {
        dir: options.dir.clone(),
        connection,
        device,
        abort: connection.and_then(|connection| attach::AbortHandle::open(connection).ok()),
        write_back: Arc::new({
            let (fs, caches) = (Arc::clone(&fs), Arc::clone(&caches));
            move || write_back(&caches, &fs.leases.mappable_files())
        }),
        free_orphans: Box::new({
            let fs = Arc::clone(&fs);
            move || fs.free_orphans()
        }),
        flush_inherited_caches: Box::new({
            let caches = Arc::clone(&caches);
            move || {
                if resumes {
                    caches.fs.flush_inherited_caches(&caches);
                }
            }
        }),
        hand_over,
        set_control: set_control(&fs),
        drop_pages: Arc::new({
            let (fs, caches) = (Arc::clone(&fs), Arc::clone(&caches));
            move || {
                fs.drain()?;
                fs.mark_all_stale();
                write_back(&caches, &fs.inodes_with_droppable_pages())
            }
        }),
        flush: Arc::new(move |user| fs.flush_all(user)),
        _namespace: namespace()?,
        ended: backend_ended,
        _flusher: flusher,
        _waiter_threads: waiter_threads,
        _cache_threads: threads,
        _leases: leases,
    })
}

fn start_notifier(
    device: &Arc<OwnedFd>,
    arena: &Arc<Arena>,
    link: Option<&SupervisorLink>,
) -> Result<Arc<dyn KernelCache>> {
    let supervisor =
        link.filter(|link| !link.is_watchdog() && link.holds_devices()).map(SupervisorLink::supervisor);
    let notifier = Notifier::start(device, Arc::clone(arena), supervisor);
    Ok(Arc::new(notifier.map_err(|e| Error::io("mount: cannot start the notifier process", &e))?))
}

/// Adopts the shared memory of the previous process, or creates new shared memory.
fn open_arena(inherited: Option<OwnedFd>) -> Result<Arc<Arena>> {
    let arena = inherited.map_or_else(Arena::new, Arena::adopt);
    arena.map_err(|e| Error::io("mount: cannot set up the memory that is shared with the next process", &e))
}

/// Returns the FUSE connection number of the mount at `dir`. Also raises the kernel's readahead size for that
/// mount. The mount must already be serving requests.
fn find_connection(dir: &Path) -> Result<u32> {
    let dev = fs::metadata(dir).map_err(|e| Error::io("mount: stat", &e))?.dev();
    if let Err(e) = raise_readahead(dev) {
        kos_types::log!("kos-fuse: readahead stays at the kernel's default: {e}");
    }
    // The connection number is the device number in the kernel's internal encoding.
    Ok(major(dev) << 20 | minor(dev))
}

/// Takes over the FUSE connection of a previous process.
fn resume<F: Fabric + 'static, S: FuseBackend<F>>(
    fs: &Arc<Fs<F>>,
    devices: Vec<OwnedFd>,
    threads: usize,
) -> Result<S> {
    S::resume(Arc::clone(fs), devices, threads).map_err(|e| Error::io("cannot resume the mount", &e))
}

/// Starts the lease client, and then restores the state of the previous mount process.
///
/// The lease client must start first, because it keeps the mount's session with the leader alive. Restoring
/// many open files can take so long that the session would otherwise expire.
fn recover<F: Fabric, S: FuseBackend<F>, L>(
    fs: &Fs<F>,
    backend: &S,
    note: &str,
    lease: impl FnOnce() -> Result<L>,
) -> Result<L> {
    let recovery = fs.leases.recovery.write().unwrap_or_else(PoisonError::into_inner);
    let leases = lease()?;
    let recovered = fs.restore_deferred().and_then(|notes| {
        fs.recover(backend.inherited_backings())?;
        fs.inherit(&notes, note)
    });
    // Release the recovery lock first. If recovery failed, the next line drops the lease client, and that
    // client's threads may still be waiting for the lock.
    drop(recovery);
    recovered.map(|()| leases)
}

fn set_control<F: Fabric + 'static>(fs: &Arc<Fs<F>>) -> Arc<SetControl> {
    let fs = Arc::downgrade(fs);
    Arc::new(move |files, hidden| {
        if let Some(fs) = fs.upgrade() {
            fs.control.set_files(files);
            fs.control.hide(hidden);
        }
    })
}

fn hand_over<F: Fabric + 'static, S: FuseBackend<F>>(fs: &Arc<Fs<F>>, backend: &S) -> Box<HandOver> {
    // Keep only weak references to the FUSE descriptors. Strong references would keep the connection open
    // after the backend has dropped the descriptors.
    let devices: Vec<_> = backend.devices().iter().map(Arc::downgrade).collect();
    let fs = Arc::clone(fs);
    Box::new(move |timeout, exec| {
        let devices: Vec<_> = devices.iter().filter_map(std::sync::Weak::upgrade).collect();
        if devices.is_empty() {
            return Error::new(Kind::Unsupported, "this needs the FUSE backend session=dev");
        }
        let inherited = |note| {
            let devices = devices.iter().map(|device| device.try_clone()).collect::<io::Result<_>>()?;
            io::Result::Ok(Inherited {
                memory: Some(fs.arena.memory().try_clone_to_owned()?),
                devices,
                handover_state: note,
            })
        };
        fs.hand_over(timeout, &|note| {
            inherited(note)
                .map_or_else(|e| Error::io("cannot duplicate the mount's file descriptors", &e), exec)
        })
    })
}

/// Serves FUSE requests on a new thread. Returns a channel on which the caller can wait until serving has
/// stopped. The channel disconnects once the FUSE backend has exited and has dropped its reference to the
/// `Fabric`.
fn serve<F: Fabric, S: FuseBackend<F>>(
    backend: S,
    ended: impl FnOnce() + Send + 'static,
) -> Result<Receiver<()>> {
    let (alive, backend_ended) = mpsc::channel();
    let serve = move || {
        if let Err(e) = backend.serve() {
            kos_types::log!("kos-fuse: the session ended: {e}");
        }
        drop::<Sender<()>>(alive);
        ended();
    };
    thread::Builder::new()
        .name("session".into())
        .spawn(serve)
        .map_err(|e| Error::io("cannot start the mount's thread", &e))?;
    Ok(backend_ended)
}

/// Makes the kernel write back the files' dirty memory-mapped pages, by invalidating the pages. syncfs(2)
/// cannot be used, because on FUSE it does not wait for the write-back.
///
/// Must not be called on a thread that serves FUSE requests.
fn write_back<F: Fabric>(caches: &KernelCaches<F>, files: &[Ino]) -> Result<()> {
    let mut files = files.iter();
    files
        .try_for_each(|&file| caches.try_drop_pages(file, Span::ALL, Cause::Update))
        .map_err(|e| Error::io("unmount: cannot write back memory-mapped pages", &e))
}

fn raise_readahead(dev: u64) -> io::Result<()> {
    // In sysfs, the directory of a `fuseblk` mount has the suffix `-fuseblk`. Only such a mount has a nonzero
    // major device number.
    let kind = if major(dev) == 0 { "" } else { "-fuseblk" };
    let path = format!("/sys/class/bdi/{}:{}{kind}/read_ahead_kb", major(dev), minor(dev));
    fs::write(path, (Sizing::local().kernel_read_ahead_bytes >> 10).to_string())
}
