//! The notifier process. It runs one thread for each channel.

use std::io;
use std::os::fd::{AsFd as _, OwnedFd};
use std::process::ExitCode;
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::Duration;

use rustix::event::{PollFd, PollFlags};
use rustix::io::{Errno, retry_on_intr};
use rustix::net::SendFlags;
use rustix::process::{Pid, PidfdFlags, pidfd_open};

use super::{EXTEND, SHRINK, SUPERVISOR_VARIABLE, extend_size, invalidate, shrink_size};
use crate::arena::Arena;
use crate::mount;
use crate::supervisor::wire;

/// A request holds at most one file name.
const REQUEST_BYTES_MAX: usize = 8192;
const STACK_BYTES: usize = 128 << 10;
const POLL: Duration = Duration::from_millis(5);

struct Connection {
    arena: OwnedFd,
    device: OwnedFd,
    /// The number of running extensions, which share one file lock.
    extending: Mutex<usize>,
}

/// The main function of the notifier. It has no log, so its exit code is an error number.
pub fn run() -> ExitCode {
    ExitCode::from(u8::try_from(errno_of(serve())).unwrap_or(u8::MAX))
}

fn errno_of(result: io::Result<()>) -> i32 {
    result.map_or_else(|e| e.raw_os_error().unwrap_or(libc::EIO), |()| 0)
}

fn serve() -> io::Result<()> {
    // The namespace must stay open for as long as any thread has the FUSE descriptor.
    std::mem::forget(mount::namespace().map_err(io::Error::other)?);
    rustix::thread::set_name(c"kos-notifier")?;
    let supervisor = std::env::var(SUPERVISOR_VARIABLE).ok().and_then(|pid| open_process(pid.parse().ok()?));
    let (arena, device) = (receive()?, receive()?);
    let connection = Arc::new(Connection { arena, device, extending: Mutex::default() });
    while let Ok(channel) = receive() {
        let connection = Arc::clone(&connection);
        // A failure closes the channel, and the mount process then logs it and retries.
        drop(thread::Builder::new().stack_size(STACK_BYTES).spawn(move || connection.serve(&channel)));
    }
    // A blocked notification keeps the FUSE connection open. If no process is left to answer the request that
    // blocks it, programs would wait forever instead of getting an error.
    while Arc::strong_count(&connection) > 1 {
        thread::sleep(POLL);
        if let Some((server, number)) = Arena::server_of(connection.arena.as_fd())?
            && !supervisor.iter().chain(&open_process(server)).any(is_running)
            && !mount::is_disconnected(&connection.device)
        {
            return mount::abort(number);
        }
    }
    Ok(())
}

/// Waits for the next descriptor from the mount process.
fn receive() -> io::Result<OwnedFd> {
    let control = rustix::stdio::stdin();
    loop {
        wire::wait(&mut [PollFd::new(&control, PollFlags::IN)], None)?;
        match wire::receive(control).map(|message| message.descriptor) {
            Ok(Some(descriptor)) => return Ok(descriptor),
            Err(e) if e.kind() != io::ErrorKind::WouldBlock => return Err(e),
            // The kernel closes a descriptor for which this process has no room.
            _ => {}
        }
    }
}

/// Returns this thread's ID as /proc shows it. That differs from `gettid` if /proc belongs to another PID namespace.
fn thread_id_in_proc() -> Option<i32> {
    std::fs::read_link("/proc/thread-self").ok()?.file_name()?.to_str()?.parse().ok()
}

fn open_process(pid: u32) -> Option<OwnedFd> {
    pidfd_open(Pid::from_raw(pid.cast_signed())?, PidfdFlags::empty()).ok()
}

fn is_running(process: &OwnedFd) -> bool {
    let mut polled = [PollFd::new(process, PollFlags::IN)];
    wire::wait(&mut polled, Some(Duration::ZERO)).is_err() || polled[0].revents().is_empty()
}

impl Connection {
    fn shrink(self: &Arc<Self>, words: &[u8]) -> io::Result<()> {
        let (&[ino, size, thread], _) = words.as_chunks() else { return Err(Errno::INVAL.into()) };
        let [ino, size, thread] = [ino, size, thread].map(u64::from_ne_bytes);
        let (_, number) = Arena::server_of(self.arena.as_fd())?.ok_or(Errno::NOTCONN)?;
        // The reference makes a blocked `stat` count as a running notification.
        shrink_size::shrink((number, ino), size, thread, Arc::clone(self))
    }

    fn serve(self: &Arc<Self>, channel: &OwnedFd) -> Result<(), Errno> {
        let mut request = [0; REQUEST_BYTES_MAX];
        let reply = |number: i32| {
            retry_on_intr(|| rustix::net::send(channel, &number.to_ne_bytes(), SendFlags::NOSIGNAL))
        };
        reply(thread_id_in_proc().unwrap_or(0))?;
        loop {
            let len = retry_on_intr(|| rustix::io::read(channel, &mut request))?;
            let result = match &request[..len] {
                [] => return Ok(()),
                [EXTEND, notification @ ..] => extend_size::extend(
                    &self.device,
                    notification,
                    (self.arena.as_fd(), &self.extending),
                    channel.as_fd(),
                ),
                [SHRINK, words @ ..] => self.shrink(words),
                [_, notification @ ..] => invalidate(&self.device, notification),
            };
            reply(errno_of(result))?;
        }
    }
}
