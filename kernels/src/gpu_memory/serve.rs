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

use kos_types::{gone, lock};
use rustix::fs::FlockOperation;
use rustix::io::Errno;
use rustix::net::sockopt::socket_peercred;
use rustix::net::{AddressFamily, SocketAddrUnix, SocketFlags, SocketType, accept_with, bind, socket_with};

use super::handle::{self, Handle};
use super::holder::{Client, Holder};
use super::packet::{Packet, receive, send};
use super::place::short;
use super::table::ClientId;
use super::{CLIENTS_MAX, CLIENTS_OF_ONE_MAX, LOADS_MAX, STACK_BYTES};
use crate::Gpu;

/// The listen backlog of the socket.
const BACKLOG: i32 = 128;
/// The delay after `accept` fails, for example for lack of descriptors or memory.
const PAUSE: Duration = Duration::from_millis(100);

/// The service's listening socket. A lock file ensures that only one service uses its path.
#[derive(Debug)]
pub struct Listener {
    path: PathBuf,
    socket: OwnedFd,
    _lock: File,
}

/// Creates the service's socket at `path`.
///
/// # Errors
/// Fails with `WouldBlock` if another service is using the path, or with the error of a filesystem operation.
pub fn listen(path: &Path) -> io::Result<Listener> {
    let dir = path.parent().ok_or(io::ErrorKind::InvalidInput)?;
    // All users must be able to reach the socket.
    DirBuilder::new().recursive(true).mode(0o755).create(dir)?;
    let lock = File::options().create(true).truncate(false).write(true).open(dir.join("lock"))?;
    rustix::fs::flock(&lock, FlockOperation::NonBlockingLockExclusive)?;
    let draft = path.with_extension("new");
    gone(fs::remove_file(&draft))?;
    let socket = socket_with(AddressFamily::UNIX, SocketType::SEQPACKET, SocketFlags::CLOEXEC, None)?;
    // Bind through a descriptor of the directory, because the full path may be too long for a socket address.
    bind(&socket, &SocketAddrUnix::new(short(&File::open(dir)?, &draft))?)?;
    fs::set_permissions(&draft, Permissions::from_mode(0o666))?;
    rustix::net::listen(&socket, BACKLOG)?;
    fs::rename(&draft, path)?;
    Ok(Listener { path: path.to_owned(), socket, _lock: lock })
}

/// The number of open connections per user ID.
type Users = Arc<Mutex<BTreeMap<u32, usize>>>;

/// Counts one connection against the connection limits until it is dropped.
struct Seat(Users, u32);

impl Seat {
    fn take(users: &Users, user: u32) -> io::Result<Self> {
        let mut all = lock(users);
        let (count, own) = (all.values().sum::<usize>(), all.entry(user).or_default());
        if count >= CLIENTS_MAX || (user != 0 && *own >= CLIENTS_OF_ONE_MAX) {
            let what = format!("too many connections ({count} in total, {own} of them yours): close some");
            return Err(io::Error::other(what));
        }
        *own += 1;
        Ok(Self(Arc::clone(users), user))
    }
}

impl Drop for Seat {
    fn drop(&mut self) {
        let mut all = lock(&self.0);
        let own = all.entry(self.1).or_default();
        *own -= 1;
        if *own == 0 {
            all.remove(&self.1);
        }
    }
}

impl Listener {
    /// Starts the service's threads, which run until the process exits. The service uses at most `bytes` of
    /// each GPU's memory.
    ///
    /// # Errors
    /// Fails if a thread cannot be started.
    pub fn serve(&self, gpus: Vec<Gpu>, bytes: u64) -> io::Result<()> {
        let holder = Arc::new(Holder::new(gpus, bytes));
        let (loads, waiting) = mpsc::sync_channel(LOADS_MAX);
        let loader = Arc::clone(&holder);
        thread::Builder::new().name("loads".into()).spawn(move || load_all(&loader, &waiting))?;
        let (socket, users) = (self.socket.try_clone()?, Users::default());
        let accept = move || {
            // Client ID 0 is reserved for preloading.
            for number in 1.. {
                match accept_with(&socket, SocketFlags::CLOEXEC) {
                    Ok(connection) => begin(connection, ClientId(number), (&holder, &users, &loads)),
                    Err(Errno::INTR | Errno::CONNABORTED) => {}
                    Err(e) => {
                        kos_types::log!("kos-kernels: GPU memory: accept: {e}");
                        thread::sleep(PAUSE);
                    }
                }
            }
        };
        thread::Builder::new().name("accept".into()).spawn(accept).map(drop)
    }

    /// Removes the socket, so that no new clients can connect.
    ///
    /// # Errors
    /// Fails if the socket cannot be removed.
    pub fn close(self) -> io::Result<()> {
        fs::remove_file(&self.path)
    }
}

type Shared<'a> = (&'a Arc<Holder>, &'a Users, &'a SyncSender<Handle>);

fn begin(connection: OwnedFd, id: ClientId, (holder, users, loads): Shared<'_>) {
    let user = match socket_peercred(&connection) {
        Ok(peer) => peer.uid.as_raw(),
        Err(e) => return kos_types::log!("kos-kernels: GPU memory: cannot identify the client: {e}"),
    };
    let seat = match Seat::take(users, user) {
        Ok(seat) => seat,
        Err(e) => return refuse(&connection, &e),
    };
    let (holder, loads, client) = (Arc::clone(holder), loads.clone(), Client { id, user });
    let serve = move || {
        // An error only means that the client has disconnected or stopped reading.
        _ = converse(&connection, client, &holder, &loads);
        holder.leave(id);
        drop(seat);
    };
    let thread = thread::Builder::new().name(format!("client {}", id.0)).stack_size(STACK_BYTES).spawn(serve);
    if let Err(e) = thread {
        kos_types::log!("kos-kernels: GPU memory: cannot start a thread: {e}");
    }
}

fn refuse(connection: &OwnedFd, why: &io::Error) {
    // Ignore errors, because the client may have disconnected.
    _ = send(connection.as_fd(), &format!("error {why}"), &[]);
}

fn converse(
    connection: &OwnedFd,
    client: Client,
    holder: &Holder,
    loads: &SyncSender<Handle>,
) -> io::Result<()> {
    loop {
        let packet = match receive(connection.as_fd()) {
            Ok(Some(packet)) => packet,
            Ok(None) => return Ok(()),
            Err(e) if e.kind() == io::ErrorKind::InvalidInput => {
                refuse(connection, &e);
                continue;
            }
            Err(e) => return Err(e),
        };
        match answer(client, packet, holder, loads) {
            Ok((text, None)) => send(connection.as_fd(), &text, &[])?,
            Ok((text, Some(memory))) => send(connection.as_fd(), &text, &[memory.as_fd()])?,
            Err(e) => send(connection.as_fd(), &format!("error {e}"), &[])?,
        }
    }
}

fn answer(
    client: Client,
    packet: Packet,
    holder: &Holder,
    loads: &SyncSender<Handle>,
) -> io::Result<(String, Option<OwnedFd>)> {
    let Some(load) = packet.text.strip_prefix("load ") else { return holder.answer(client, packet) };
    holder.check_order(client)?;
    loads
        .try_send(load.parse()?)
        .map_err(|_| io::Error::other(format!("{LOADS_MAX} files are already waiting to be loaded")))?;
    Ok(("done".to_owned(), None))
}

/// Preloads the queued files one at a time. No client waits for these loads.
fn load_all(holder: &Holder, waiting: &Receiver<Handle>) {
    let nobody = ClientId(0);
    for file in waiting {
        match handle::open(&file).and_then(|file| holder.load(nobody, file)) {
            // The file was deleted after it was queued.
            Err(e) if e.raw_os_error() == Some(Errno::STALE.raw_os_error()) => {}
            Err(e) => kos_types::log!(
                "kos-kernels: GPU memory: inode {} of {}: {e}",
                file.ino,
                file.mount.display()
            ),
            Ok(()) => {}
        }
        holder.leave(nobody);
    }
}
