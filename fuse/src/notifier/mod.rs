//! Sends cache invalidations to the kernel through a child process, the *notifier*.
//!
//! An invalidation can wait uninterruptibly until the mount answers a request. If a thread of the mount process
//! waited there, the process could neither exit nor `exec`. The notifier outlives it instead, and the next mount
//! process answers the request.
//!
//! Each running invalidation has its own socket, a *channel*, and its own thread in the notifier. A blocked
//! invalidation therefore delays no other one. Both processes run the same binary, so the protocol may change.

mod extend_size;
mod process;
mod shrink_size;

use std::io;
use std::os::fd::{AsFd as _, OwnedFd};
use std::os::unix::process::CommandExt as _;
use std::process::{Command, Stdio};
use std::sync::{Arc, Mutex, Weak};
use std::thread;
use std::time::Duration;

use kos_types::lease::Span;
use kos_types::{Ino, lock};
use rustix::event::{PollFd, PollFlags};
use rustix::io::{Errno, retry_on_intr};
use rustix::net::SendFlags;
use rustix::process::{Pid, WaitOptions, waitpid};

pub use self::process::run;
use crate::arena::Arena;
use crate::backend::notify;
use crate::kernel_cache::{KernelCache, MetadataCache, Watch};
use crate::leases::to_range;
use crate::mount::is_disconnected;
use crate::supervisor::wire::{self, LinkMessageKind};
use crate::thread_state;

/// The value of `argv[1]` that marks a notifier. A program that mounts must check for it, and then call [`run`].
pub const MODE: &str = "--notifier";
/// The environment variable that holds the PID of the supervisor, if one would keep the mount alive.
const SUPERVISOR_VARIABLE: &str = "KOS_MOUNT_SUPERVISOR";
/// The first byte of a request says whether it extends a file, invalidates a cache or shrinks a file.
const EXTEND: u8 = 0;
const INVALIDATE: u8 = 1;
const SHRINK: u8 = 2;
const IDLE_CHANNELS_MAX: usize = 8;
const RETRY_DELAY: Duration = Duration::from_millis(20);
const WATCH_PERIOD: Duration = Duration::from_millis(2);

struct Channel {
    socket: OwnedFd,
    /// The ID of the notifier's thread in /proc, which is the channel's first message.
    thread: u32,
}

fn receive_number(socket: &OwnedFd) -> io::Result<i32> {
    let mut number = [0; 4];
    if retry_on_intr(|| rustix::io::read(socket, &mut number))? < number.len() {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    Ok(i32::from_ne_bytes(number))
}

/// The mount process's handle of its notifier, which exits when this value is dropped.
pub(crate) struct Notifier {
    device: Weak<OwnedFd>,
    arena: Arc<Arena>,
    supervisor: Option<u32>,
    /// The socket on which the notifier receives new channels.
    control: Mutex<OwnedFd>,
    idle_channels: Mutex<Vec<Channel>>,
}

impl Notifier {
    /// Starts a notifier. After a takeover, the previous notifier changes no file size once this has returned.
    pub(crate) fn start(
        device: &Arc<OwnedFd>,
        arena: Arc<Arena>,
        supervisor: Option<u32>,
    ) -> io::Result<Self> {
        extend_size::await_predecessor(arena.memory())?;
        let follows_exec = arena.server().is_some_and(|(process, _)| process == std::process::id());
        arena.notifier().filter(|_| follows_exec).map_or(Ok(()), reap)?;
        let control = Mutex::new(spawn(device, &arena, supervisor)?);
        Ok(Self {
            device: Arc::downgrade(device),
            arena,
            supervisor,
            control,
            idle_channels: Mutex::default(),
        })
    }

    /// Returns the kernel's result for a notification. Retries for as long as the notifier cannot be reached,
    /// because the caller would otherwise return a lease with stale data in the cache.
    fn send(&self, kind: u8, notification: &[u8], watch: Option<Watch<'_>>) -> io::Result<()> {
        let (request, mut has_logged) = ([&[kind], notification].concat(), false);
        while self.device.strong_count() > 0 {
            match self.exchange(&request, watch) {
                Ok(0) => break,
                Ok(errno) => return Err(io::Error::from_raw_os_error(errno)),
                Err(_) if has_logged => thread::sleep(RETRY_DELAY),
                Err(e) => {
                    kos_types::log!("kos-fuse: cannot reach the notifier process: {e}; retrying");
                    lock(&self.idle_channels).clear();
                    has_logged = true;
                }
            }
        }
        Ok(())
    }

    fn exchange(&self, request: &[u8], watch: Option<Watch<'_>>) -> io::Result<i32> {
        let idle = lock(&self.idle_channels).pop();
        let channel = idle.map_or_else(|| self.open_channel(), Ok)?;
        retry_on_intr(|| rustix::net::send(&channel.socket, request, SendFlags::NOSIGNAL))?;
        if let Some(watch) = watch {
            let mut polled = [PollFd::new(&channel.socket, PollFlags::IN)];
            while wire::wait(&mut polled, Some(WATCH_PERIOD)).map(|()| polled[0].revents().is_empty())? {
                if watch(&|| thread_state::is_blocked(channel.thread)).is_break() {
                    // This closes the channel, so the notifier's thread exits after the invalidation.
                    return Ok(libc::ECANCELED);
                }
            }
        }
        let errno = receive_number(&channel.socket)?;
        let mut idle = lock(&self.idle_channels);
        if idle.len() < IDLE_CHANNELS_MAX {
            idle.push(channel);
        }
        Ok(errno)
    }

    /// Opens a channel, after replacing the notifier if it has died.
    fn open_channel(&self) -> io::Result<Channel> {
        let mut control = lock(&self.control);
        if wire::is_closed(control.as_fd()) {
            let device = self.device.upgrade().ok_or(Errno::NOTCONN)?;
            *control = spawn(&device, &self.arena, self.supervisor)?;
        }
        let (ours, theirs) = wire::pair()?;
        wire::send(control.as_fd(), LinkMessageKind::Channel, Some(theirs.as_fd()))?;
        drop((control, theirs));
        Ok(Channel { thread: receive_number(&ours)?.cast_unsigned(), socket: ours })
    }
}

impl KernelCache for Notifier {
    fn invalidate_pages(&self, file: Ino, span: Span, watch: Watch<'_>) -> io::Result<()> {
        let (off, len) = to_range(span);
        self.send(INVALIDATE, &notify::inval_inode(file.0, off.cast_signed(), len.cast_signed()), Some(watch))
    }

    fn extend_size(&self, file: Ino, size: u64) -> io::Result<()> {
        self.send(EXTEND, &notify::store(file.0, size - 1, 1), None)
    }

    fn shrink_size(&self, file: Ino, size: u64, thread: u32) -> io::Result<()> {
        self.send(SHRINK, [file.0, size, thread.into()].map(u64::to_ne_bytes).as_flattened(), None)
    }
}

impl MetadataCache for Notifier {
    fn invalidate_entry(&self, (dir, name): (Ino, &[u8]), expire_only: bool) -> io::Result<()> {
        self.send(
            INVALIDATE,
            &notify::inval_entry(dir.0, name, if expire_only { notify::EXPIRE_ONLY } else { 0 }),
            None,
        )
    }

    /// This notification never blocks, so the mount process sends it itself.
    fn invalidate_attributes(&self, file: Ino) -> io::Result<()> {
        self.device
            .upgrade()
            .map_or(Ok(()), |device| invalidate(&device, &notify::inval_inode(file.0, -1, 0)))
    }
}

fn invalidate(device: &OwnedFd, notification: &[u8]) -> io::Result<()> {
    match rustix::io::write(device, notification) {
        // ENOENT means that the kernel has nothing to invalidate.
        Ok(_) | Err(Errno::NOENT) => Ok(()),
        // After an unmount or an abort, no program can read the caches.
        Err(_) if is_disconnected(device) => Ok(()),
        Err(e) => Err(e.into()),
    }
}

/// Starts a notifier process, and returns its control socket.
fn spawn(device: &OwnedFd, arena: &Arena, supervisor: Option<u32>) -> io::Result<OwnedFd> {
    let (ours, theirs) = wire::pair()?;
    wire::send(ours.as_fd(), LinkMessageKind::Memory, Some(arena.memory()))?;
    wire::send(ours.as_fd(), LinkMessageKind::Device, Some(device.as_fd()))?;
    let args: &[_] = if cfg!(test) { &["--ignored", "--exact", "tests::live::notifier"] } else { &[MODE] };
    let mut command = Command::new("/proc/self/exe");
    command.arg0("kos-notifier").args(args).env(SUPERVISOR_VARIABLE, supervisor.unwrap_or(0).to_string());
    // The notifier exits after the mount process, so it must keep no data directory busy, not even with the log.
    command.current_dir("/").stdin(theirs).stdout(Stdio::null()).stderr(Stdio::null());
    let pid = Pid::from_child(&command.spawn()?);
    arena.set_notifier(pid);
    reap(pid).map(|()| ours)
}

/// Starts a thread that collects a notifier's exit status.
fn reap(pid: Pid) -> io::Result<()> {
    let wait = move || {
        if let Ok(Some((_, status))) = retry_on_intr(|| waitpid(Some(pid), WaitOptions::empty()))
            && status.exit_status() != Some(0)
        {
            let signal = status.terminating_signal().map(|signal| format!("signal {signal}"));
            let errno = status.exit_status().map(|errno| io::Error::from_raw_os_error(errno).to_string());
            kos_types::log!(
                "kos-fuse: the notifier process has failed: {}",
                signal.or(errno).unwrap_or_default()
            );
        }
    };
    thread::Builder::new().name("notifier-wait".into()).spawn(wait).map(drop)
}
