//! Throws what the kernel keeps of a mount out when the mount's session is over and its own process does not do so: one that
//! is stopped, or hangs. Others may change the files from then on, and what the kernel kept would be old. And it ends
//! a mount whose process was killed and cannot end.

use std::fs;
use std::io;
use std::os::fd::{AsFd as _, OwnedFd};
use std::path::PathBuf;
use std::process::{Command, ExitCode, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags};
use rustix::io::Errno;
use rustix::mm::{MlockAllFlags, mlockall};
use rustix::net::{AddressFamily, SocketFlags, SocketType, socketpair};
use rustix::time::{ClockId, clock_gettime};

use super::link::{self, Link};
use super::wire::{self, Word};
use crate::arena::Arena;
use crate::leases::SWEEPER;
use crate::mount::abort;
use crate::session::inval_inode;
use crate::side_by_side::side_by_side;

/// Between looks at a mount without a session.
const IDLE: Duration = Duration::from_millis(500);
/// A mount's process that runs does it by itself, and leaves out what requests have.
const OWN_MICROS: u64 = 100_000;
/// What is thrown out within it is so before anybody else is given a lease.
const LIMIT: Duration = Duration::from_millis(300);

/// A killed process whose thread waits for so long waits for an answer of its own.
const STUCK: Duration = Duration::from_secs(1);

/// Whether a killed process cannot exit because one of its threads waits in the kernel: for a directory's lock, or for a page that
/// the process itself would have to write back. No signal ends that wait, and the connection stays open until it ends.
fn is_stuck(process: u32) -> bool {
    let stat = |dir: PathBuf| fs::read_to_string(dir.join("stat")).unwrap_or_default();
    let dir = PathBuf::from(format!("/proc/{process}"));
    let main = stat(dir.clone());
    let waits = |thread: fs::DirEntry| holds_connection(&main, &stat(thread.path()));
    fs::read_dir(dir.join("task")).is_ok_and(|all| all.flatten().any(waits))
}

/// The same decision, from the `stat` files of the main thread and of another one. A daemon's other threads may wait for a disk,
/// and its successor takes the mount over. No process takes over from `mount.kosfs`.
fn holds_connection(main: &str, thread: &str) -> bool {
    main.contains("(mount.kosfs) Z ") && thread.contains(") D ")
        || main.contains(") Z ") && thread.contains(&format!("({SWEEPER}) D "))
}

/// As [`Arena::valid_until`].
fn now() -> u64 {
    let time = clock_gettime(ClockId::Boottime);
    // Since the machine's start, so neither is negative.
    time.tv_sec.unsigned_abs() * 1_000_000 + time.tv_nsec.unsigned_abs() / 1000
}

/// When to step in after a session's end. That of a node that is alone never comes, and is the largest number.
const fn due(until: u64) -> u64 {
    until.saturating_add(OWN_MICROS)
}

/// Of one mount.
#[derive(Debug)]
pub(super) struct Watchdog {
    arena: Arc<Arena>,
    device: Arc<OwnedFd>,
    /// The end that was answered already.
    answered: u64,
    /// Since when the mount's process cannot end.
    stuck: Option<Instant>,
}

impl Watchdog {
    pub(super) const fn new(arena: Arc<Arena>, device: Arc<OwnedFd>) -> Self {
        Self { arena, device, answered: 0, stuck: None }
    }

    /// Until the next look.
    pub(super) fn rest(&self) -> Duration {
        match self.arena.valid_until() {
            0 => IDLE,
            until if until == self.answered => IDLE,
            until => Duration::from_micros(due(until).saturating_sub(now())).min(IDLE),
        }
    }

    fn end_what_is_stuck(&mut self) {
        let Some((_, connection)) = self.arena.server().filter(|&(process, _)| is_stuck(process)) else {
            self.stuck = None;
            return;
        };
        if self.stuck.get_or_insert_with(Instant::now).elapsed() > STUCK {
            self.stuck = None;
            match abort(connection) {
                Ok(()) => kos_types::log!(
                    "kos-fuse: the mount's process was killed but could not exit; the mount was aborted"
                ),
                Err(e) => kos_types::log!(
                    "kos-fuse: the mount's process was killed but cannot exit: {e}; \
                     run `umount -f` on the mount point"
                ),
            }
        }
    }

    /// Throw everything out, if the session is over.
    pub(super) fn look(&mut self) {
        self.end_what_is_stuck();
        let until = self.arena.valid_until();
        if until == 0 || until == self.answered || now() < due(until) {
            return;
        }
        self.answered = until;
        let inodes: Vec<u64> = self.arena.kernel_inodes().taken().into_iter().map(|(_, [ino])| ino).collect();
        let count = inodes.len();
        let device = Arc::clone(&self.device);
        // What waits has changed pages, or a request has some.
        let waiting = side_by_side(inodes, Instant::now() + LIMIT, move |ino| tell(&device, ino)).len();
        kos_types::log!(
            "kos-fuse: the mount's process has not renewed its session in time; invalidating the \
             kernel's cache of {count} inodes, of which {waiting} must wait until the process \
             runs again"
        );
    }
}

fn tell(device: &OwnedFd, ino: u64) {
    match rustix::io::write(device, &inval_inode(ino, 0, 0)) {
        // The kernel has forgotten it; or the mount is gone.
        Ok(_) | Err(Errno::NOENT | Errno::NOTCONN | Errno::NODEV | Errno::CONNABORTED) => {}
        Err(e) => kos_types::log!(
            "kos-fuse: cannot invalidate the page cache of inode {ino}, so reads may return stale data: {e}"
        ),
    }
}

/// Start `command` as the watchdog of this process's mount, which calls [`watch`]. It ends with this process.
///
/// # Errors
/// When it cannot be started.
pub fn watched(mut command: Command) -> io::Result<Link> {
    let (ours, theirs) = socketpair(AddressFamily::UNIX, SocketType::SEQPACKET, SocketFlags::CLOEXEC, None)?;
    let child = command.stdin(Stdio::from(theirs)).stdout(Stdio::null()).spawn()?;
    Ok(Link::to_watchdog(ours, child.id()))
}

/// Be the watchdog of the process that is at the other end of the standard input, until that ends.
#[must_use]
pub fn watch() -> ExitCode {
    // What is on the way out to a swap file cannot wait for a disk. Without the right to it, it is swapped at worst.
    let _unlocked = mlockall(MlockAllFlags::CURRENT | MlockAllFlags::FUTURE | MlockAllFlags::ONFAULT);
    match link::standard_input().and_then(|socket| watch_by(&socket)) {
        Ok(()) => ExitCode::SUCCESS,
        Err(e) => {
            kos_types::log!("kos-fuse: watchdog: {e}");
            ExitCode::FAILURE
        }
    }
}

fn watch_by(socket: &OwnedFd) -> io::Result<()> {
    let (mut memory, mut watchdog) = (None, None::<Watchdog>);
    loop {
        match wire::receive(socket.as_fd()) {
            Ok(message) => match (message.word, message.descriptor) {
                (Some(Word::Memory), Some(shared)) => memory = Some(Arena::adopt(shared)?),
                (Some(Word::Device), Some(device)) => {
                    watchdog = memory.take().map(|arena| Watchdog::new(arena, Arc::new(device)));
                }
                _ => {}
            },
            Err(e) if e.kind() == io::ErrorKind::WouldBlock => {
                let rest = watchdog.as_ref().map_or(IDLE, Watchdog::rest);
                wire::wait(&mut [PollFd::new(socket, PollFlags::IN)], Some(rest))?;
                watchdog.iter_mut().for_each(Watchdog::look);
            }
            // The mount's process has ended.
            Err(_) => return Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_session_without_an_end_is_not_over() {
        let (arena, device) = (Arena::new().expect("arena"), fs::File::open("/dev/null").expect("open"));
        let mut watchdog = Watchdog::new(Arc::clone(&arena), Arc::new(device.into()));
        for (until, answered) in [(u64::MAX, 0), (1, 1)] {
            arena.set_valid_until(until);
            watchdog.look();
            assert_eq!((watchdog.answered, watchdog.rest()), (answered, IDLE));
        }
    }

    #[test]
    fn a_killed_mount_process_is_stuck_if_any_thread_waits_in_the_kernel() {
        let (recall, sweep) = ("8 (lease-return) D 1", format!("8 ({SWEEPER}) D 1"));
        assert!(
            holds_connection("7 (mount.kosfs) Z 1", recall) && holds_connection("7 (fabricd) Z 1", &sweep)
        );
        assert!(
            !holds_connection("7 (mount.kosfs) S 1", recall) && !holds_connection("7 (fabricd) Z 1", recall)
        );
    }
}
