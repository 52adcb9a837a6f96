//! The socket server of the GPU memory service. Each connection has its own thread, so that a stalled client
//! or file does not block other clients.

use std::collections::BTreeMap;
use std::fs::{self, DirBuilder, File, Permissions};
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::mpsc::{self, Receiver, SyncSender};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::Duration;

use kos_types::{ignore_not_found, lock};
use rustix::fs::FlockOperation;
use rustix::io::Errno;
use rustix::net::sockopt::socket_peercred;
use rustix::net::{AddressFamily, SocketAddrUnix, SocketFlags, SocketType, accept_with, bind, socket_with};

use super::handle::InodeHandle;
use super::mover::GpuDevice;
use super::packet::{Packet, receive, send};
use super::service::{GpuClient, GpuMemoryService};
use super::socket_path::short_path;
use super::table::GpuClientId;
use super::{CLIENTS_MAX, CLIENTS_PER_USER_MAX, PRELOADS_MAX, STACK_BYTES};
use crate::Gpu;

/// The listen backlog of the socket.
const BACKLOG: i32 = 128;
/// The delay after `accept` fails, for example for lack of descriptors or memory.
const PAUSE: Duration = Duration::from_millis(100);
/// The interval between two searches for memory that is no longer needed.
const CLEANUP_INTERVAL: Duration = Duration::from_secs(5);

/// The service's listening socket. A lock file ensures that only one service uses its path.
#[derive(Debug)]
pub struct GpuMemoryListener {
    path: PathBuf,
    socket: OwnedFd,
    _lock: File,
}

/// Creates the service's socket at `path`.
///
/// # Errors
/// Fails with `WouldBlock` if another service is using the path, or with the error of a filesystem operation.
pub fn listen(path: &Path) -> io::Result<GpuMemoryListener> {
    let dir = path.parent().ok_or(io::ErrorKind::InvalidInput)?;
    // All users must be able to reach the socket.
    DirBuilder::new().recursive(true).mode(0o755).create(dir)?;
    let lock = File::options().create(true).truncate(false).write(true).open(dir.join("lock"))?;
    rustix::fs::flock(&lock, FlockOperation::NonBlockingLockExclusive)?;
    let temporary = path.with_extension("new");
    ignore_not_found(fs::remove_file(&temporary))?;
    let socket = socket_with(AddressFamily::UNIX, SocketType::SEQPACKET, SocketFlags::CLOEXEC, None)?;
    // Bind through a descriptor of the directory, because the full path may be too long for a socket address.
    bind(&socket, &SocketAddrUnix::new(short_path(&File::open(dir)?, &temporary))?)?;
    fs::set_permissions(&temporary, Permissions::from_mode(0o666))?;
    rustix::net::listen(&socket, BACKLOG)?;
    fs::rename(&temporary, path)?;
    Ok(GpuMemoryListener { path: path.to_owned(), socket, _lock: lock })
}

/// The number of open connections per user ID.
type ConnectionCounts = Arc<Mutex<BTreeMap<u32, usize>>>;

/// Counts one connection against the connection limits until it is dropped.
struct ConnectionPermit(ConnectionCounts, u32);

impl ConnectionPermit {
    fn acquire(users: &ConnectionCounts, user: u32) -> io::Result<Self> {
        let mut all = lock(users);
        let (count, own) = (all.values().sum::<usize>(), all.entry(user).or_default());
        if count >= CLIENTS_MAX || (user != 0 && *own >= CLIENTS_PER_USER_MAX) {
            let what = format!("too many connections ({count} in total, {own} of them yours): close some");
            return Err(io::Error::other(what));
        }
        *own += 1;
        Ok(Self(Arc::clone(users), user))
    }
}

impl Drop for ConnectionPermit {
    fn drop(&mut self) {
        let mut all = lock(&self.0);
        let own = all.entry(self.1).or_default();
        *own -= 1;
        if *own == 0 {
            all.remove(&self.1);
        }
    }
}

impl GpuMemoryListener {
    /// Starts the service's threads, which run until the process exits. `bytes` is the most memory that the
    /// service may use on each GPU.
    ///
    /// # Errors
    /// Fails if a thread cannot be started.
    pub fn serve(&self, gpus: Vec<Gpu>, bytes: u64) -> io::Result<RunningService> {
        let service = Arc::new(GpuMemoryService::new(gpus, bytes));
        let (loads, waiting) = mpsc::sync_channel(PRELOADS_MAX);
        let loader = Arc::clone(&service);
        thread::Builder::new().name("loads".into()).spawn(move || preload_all(&loader, &waiting))?;
        // These tasks have separate threads, because looking for deleted files blocks if a mount hangs.
        repeat("helpers", &service, |service| service.devices.iter().for_each(GpuDevice::stop_idle_helper))?;
        repeat("buffers", &service, GpuMemoryService::free_deleted_buffers)?;
        let running = RunningService(Arc::clone(&service));
        let (socket, users) = (self.socket.try_clone()?, ConnectionCounts::default());
        let accept = move || {
            // Number the clients from 1, because the thread that preloads files uses client ID 0.
            for number in 1..=u64::MAX {
                match accept_with(&socket, SocketFlags::CLOEXEC) {
                    Ok(connection) => {
                        spawn_connection(connection, GpuClientId(number), (&service, &users, &loads))
                    }
                    Err(Errno::INTR | Errno::CONNABORTED) => {}
                    Err(e) => {
                        kos_types::log!("kos-kernels: GPU memory: accept: {e}");
                        thread::sleep(PAUSE);
                    }
                }
            }
        };
        thread::Builder::new().name("accept".into()).spawn(accept)?;
        Ok(running)
    }

    /// Removes the socket, so that no new clients can connect.
    ///
    /// # Errors
    /// Fails if the socket cannot be removed.
    pub fn close(self) -> io::Result<()> {
        fs::remove_file(&self.path)
    }
}

/// A GPU memory service whose threads are running.
pub struct RunningService(Arc<GpuMemoryService>);

impl std::fmt::Debug for RunningService {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("RunningService").finish_non_exhaustive()
    }
}

impl RunningService {
    /// Refuses new checkpoints, and waits until the accepted ones are stored.
    pub fn finish_checkpoints(&self) {
        self.0.checkpoints.close();
    }
}

/// Starts a thread that runs `work` at intervals.
fn repeat(name: &str, service: &Arc<GpuMemoryService>, work: fn(&GpuMemoryService)) -> io::Result<()> {
    let service = Arc::clone(service);
    let run = move || {
        loop {
            thread::sleep(CLEANUP_INTERVAL);
            work(&service);
        }
    };
    thread::Builder::new().name(name.into()).stack_size(STACK_BYTES).spawn(run).map(drop)
}

type ServerContext<'a> = (&'a Arc<GpuMemoryService>, &'a ConnectionCounts, &'a SyncSender<InodeHandle>);

fn spawn_connection(connection: OwnedFd, id: GpuClientId, (service, users, loads): ServerContext<'_>) {
    let user = match socket_peercred(&connection) {
        Ok(peer) => peer.uid.as_raw(),
        Err(e) => return kos_types::log!("kos-kernels: GPU memory: cannot identify the client: {e}"),
    };
    let permit = match ConnectionPermit::acquire(users, user) {
        Ok(permit) => permit,
        Err(e) => return send_error(&connection, &e),
    };
    let (service, loads, client) = (Arc::clone(service), loads.clone(), GpuClient { id, user });
    let serve = move || {
        // An error only means that the client has disconnected or stopped reading.
        _ = serve_connection(&connection, client, &service, &loads);
        service.disconnect(id);
        drop(permit);
    };
    let thread = thread::Builder::new().name(format!("client {}", id.0)).stack_size(STACK_BYTES).spawn(serve);
    if let Err(e) = thread {
        kos_types::log!("kos-kernels: GPU memory: cannot start a thread: {e}");
    }
}

fn send_error(connection: &OwnedFd, why: &io::Error) {
    // Ignore errors, because the client may have disconnected.
    _ = send(connection.as_fd(), &format!("error {why}"), &[]);
}

fn serve_connection(
    connection: &OwnedFd,
    client: GpuClient,
    service: &GpuMemoryService,
    loads: &SyncSender<InodeHandle>,
) -> io::Result<()> {
    loop {
        let packet = match receive(connection.as_fd()) {
            Ok(Some(packet)) => packet,
            Ok(None) => return Ok(()),
            Err(e) if e.kind() == io::ErrorKind::InvalidInput => {
                send_error(connection, &e);
                continue;
            }
            Err(e) => return Err(e),
        };
        match handle_request(connection, client, packet, service, loads) {
            Ok((text, None)) => send(connection.as_fd(), &text, &[])?,
            Ok((text, Some(memory))) => send(connection.as_fd(), &text, &[memory.as_fd()])?,
            Err(e) => send(connection.as_fd(), &format!("error {e}"), &[])?,
        }
    }
}

fn handle_request(
    connection: &OwnedFd,
    client: GpuClient,
    packet: Packet,
    service: &GpuMemoryService,
    loads: &SyncSender<InodeHandle>,
) -> io::Result<(String, Option<OwnedFd>)> {
    if packet.text.starts_with("store ") {
        let checkpoint = service.accept_checkpoint(client, connection.as_fd(), packet)?;
        // Ignore errors, because the checkpoint must also be stored if the client has exited.
        _ = send(connection.as_fd(), "accepted", &[]);
        return checkpoint.store().map(|()| ("done".to_owned(), None));
    }
    let Some(load) = packet.text.strip_prefix("load ") else { return service.handle(client, packet) };
    service.check_admin(client)?;
    loads
        .try_send(load.parse()?)
        .map_err(|_| io::Error::other(format!("{PRELOADS_MAX} files are already waiting to be loaded")))?;
    Ok(("done".to_owned(), None))
}

/// Preloads the queued files one at a time. No client waits for these loads.
fn preload_all(service: &GpuMemoryService, waiting: &Receiver<InodeHandle>) {
    let preloader = GpuClientId(0);
    for file in waiting {
        match file.open().and_then(|file| service.preload(preloader, file)) {
            // Skip the file silently, because it was deleted after it was queued.
            Err(e) if e.raw_os_error() == Some(Errno::STALE.raw_os_error()) => {}
            Err(e) => kos_types::log!(
                "kos-kernels: GPU memory: inode {} of {}: {e}",
                file.ino,
                file.mount.display()
            ),
            Ok(()) => {}
        }
        service.disconnect(preloader);
    }
}
