//! The watchdog, which monitors a mount from another process.
//!
//! If the mount process is stopped or hung, its session with the leader expires and other mounts may change
//! the files. The watchdog then invalidates the kernel's caches, which would otherwise serve stale data.

use std::collections::HashSet;
use std::io;
use std::os::fd::{AsFd as _, OwnedFd};
use std::process::{Command, ExitCode, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags};
use rustix::io::Errno;
use rustix::mm::{MlockAllFlags, mlockall};

use super::link::{self, SupervisorLink};
use super::wire::{self, LinkMessageKind};
use crate::arena::{Arena, boot_micros};
use crate::backend::notify::inval_inode;
use crate::mount::abort;
use crate::parallel::run_parallel;

/// The normal interval between the watchdog's checks. The watchdog checks sooner if the mount's session with
/// the leader is about to expire.
const IDLE: Duration = Duration::from_millis(500);
/// How long the watchdog waits after the mount's session has expired, before it invalidates the kernel's
/// caches.
///
/// If the mount process is still responsive, the delay lets it invalidate the caches itself. That is
/// preferable, because the mount process can skip pages that are locked by requests in progress.
const GRACE_MICROS: u64 = 100_000;
/// The time limit for invalidating the kernel's caches. They must be empty before the leader gives this
/// mount's expired leases to another mount.
const LIMIT: Duration = Duration::from_millis(300);

/// Returns the time at which the watchdog invalidates the caches, given the session's expiry time. The
/// addition saturates, because a standalone node uses `u64::MAX` for a session that never expires.
const fn due(until: u64) -> u64 {
    until.saturating_add(GRACE_MICROS)
}

/// Monitors one mount from outside its process.
#[derive(Debug)]
pub(super) struct Watchdog {
    arena: Arc<Arena>,
    device: Arc<OwnedFd>,
    /// The time of the last session expiry that the watchdog has handled. It keeps the watchdog from
    /// invalidating the caches twice for the same expiry.
    handled_expiry: u64,
}

impl Watchdog {
    pub(super) const fn new(arena: Arc<Arena>, device: Arc<OwnedFd>) -> Self {
        Self { arena, device, handled_expiry: 0 }
    }

    /// Returns the time until the next check.
    pub(super) fn next_check_in(&self) -> Duration {
        match self.arena.valid_until() {
            0 => IDLE,
            until if until == self.handled_expiry => IDLE,
            until => Duration::from_micros(due(until).saturating_sub(boot_micros())).min(IDLE),
        }
    }

    /// Aborts the mount's FUSE connection. Call this when no process will serve the mount again. Without the
    /// abort, a cache invalidation that is blocked on a locked page would keep this process and the
    /// connection alive forever.
    pub(super) fn give_up(&self) {
        let connection = self.arena.server().filter(|_| !crate::mount::is_disconnected(&self.device));
        if let Some(Err(e)) = connection.map(|(_, connection)| abort(connection)) {
            kos_types::log!(
                "kos-fuse: cannot abort the mount: {e}; if it hangs, run `umount -f` on the mount point"
            );
        }
    }

    /// Invalidates all cached inodes if the mount's session with the leader has expired.
    pub(super) fn check(&mut self) {
        let until = self.arena.valid_until();
        if until == 0 || until == self.handled_expiry || boot_micros() < due(until) {
            return;
        }
        self.handled_expiry = until;
        let mut inodes: Vec<u64> =
            self.arena.kernel_inodes().occupied().into_iter().map(|(_, [ino])| ino).collect();
        // Open files come first. A program cannot open another one without the mount process.
        let open: HashSet<u64> =
            self.arena.handles().occupied().into_iter().map(|(_, [_, ino, ..])| ino).collect();
        inodes.sort_unstable_by_key(|ino| !open.contains(ino));
        let count = inodes.len();
        let device = Arc::clone(&self.device);
        // Invalidate the inodes in parallel, because some calls may block. That happens if a file has dirty
        // pages, or pages that a request has locked.
        let waiting = run_parallel(inodes, Instant::now() + LIMIT, move |ino| invalidate(&device, ino)).len();
        kos_types::log!(
            "kos-fuse: the mount's process has not renewed its session in time; invalidating the \
             kernel's cache of {count} inodes, of which {waiting} must wait until the process \
             runs again"
        );
    }
}

fn invalidate(device: &OwnedFd, ino: u64) {
    match rustix::io::write(device, &inval_inode(ino, 0, 0)) {
        // These errors mean that the inode is no longer cached or the mount is gone.
        Ok(_) | Err(Errno::NOENT | Errno::NOTCONN | Errno::NODEV | Errno::CONNABORTED) => {}
        Err(e) => kos_types::log!(
            "kos-fuse: cannot invalidate the page cache of inode {ino}, so reads may return stale data: {e}"
        ),
    }
}

/// Starts a watchdog process for this process's mount. The program that `command` runs must call
/// [`run_watchdog`]. The watchdog exits when this process does.
///
/// # Errors
/// Fails if the command cannot be started.
pub fn spawn_watchdog(mut command: Command) -> io::Result<SupervisorLink> {
    let (ours, theirs) = wire::pair()?;
    let child = command.stdin(Stdio::from(theirs)).stdout(Stdio::null()).spawn()?;
    Ok(SupervisorLink::to_watchdog(ours, child.id()))
}

/// The main function of the watchdog process. Standard input must be a socket that is connected to the mount
/// process. Returns when the mount process exits.
pub fn run_watchdog() -> ExitCode {
    // Lock the watchdog into RAM, so that it never has to wait for swap. If the process lacks the privilege
    // to lock memory, the watchdog runs anyway.
    let _unlocked = mlockall(MlockAllFlags::CURRENT | MlockAllFlags::FUTURE | MlockAllFlags::ONFAULT);
    match link::standard_input().and_then(|socket| watch_socket(&socket)) {
        Ok(()) => ExitCode::SUCCESS,
        Err(e) => {
            kos_types::log!("kos-fuse: watchdog: {e}");
            ExitCode::FAILURE
        }
    }
}

fn watch_socket(socket: &OwnedFd) -> io::Result<()> {
    let (mut memory, mut watchdog) = (None, None::<Watchdog>);
    loop {
        match wire::receive(socket.as_fd()) {
            Ok(message) => match (message.kind, message.descriptor) {
                (Some(LinkMessageKind::Memory), Some(shared)) => memory = Some(Arena::adopt(shared)?),
                (Some(LinkMessageKind::Device), Some(device)) => {
                    watchdog = memory.take().map(|arena| Watchdog::new(arena, Arc::new(device)));
                }
                _ => {}
            },
            Err(e) if e.kind() == io::ErrorKind::WouldBlock => {
                let timeout = watchdog.as_ref().map_or(IDLE, Watchdog::next_check_in);
                wire::wait(&mut [PollFd::new(socket, PollFlags::IN)], Some(timeout))?;
                watchdog.iter_mut().for_each(Watchdog::check);
            }
            // The mount's process has ended, so the watchdog exits too.
            Err(_) => {
                watchdog.iter().for_each(Watchdog::give_up);
                return Ok(());
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unlimited_session_never_expires() {
        let (arena, device) = (Arena::new().expect("arena"), std::fs::File::open("/dev/null").expect("open"));
        let mut watchdog = Watchdog::new(Arc::clone(&arena), Arc::new(device.into()));
        for (until, answered) in [(u64::MAX, 0), (1, 1)] {
            arena.set_valid_until(until);
            watchdog.check();
            assert_eq!((watchdog.handled_expiry, watchdog.next_check_in()), (answered, IDLE));
        }
    }
}
