//! Forces the kernel to lower its cached size of a file.
//!
//! Only the reply to a request can do that. The notifier therefore calls `stat` on the file, which it reaches through
//! the descriptor of a program that is reading it.

use std::fs;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use rustix::fs::{AtFlags, Mode, OFlags, Statx, StatxFlags, open, statx};
use rustix::io::Errno;

/// The `stat` needs a lease, and may therefore wait for another mount's flush.
const WAIT_MAX: Duration = Duration::from_secs(2);
const POLL: Duration = Duration::from_micros(200);

/// The number of a FUSE connection, and an inode number.
type FileId = (u32, u64);

/// Returns once the kernel's size of a file that `reader` has open is at most `size`. Keeps `guard` until the `stat`
/// has ended.
pub(super) fn shrink(id: FileId, size: u64, reader: u64, guard: impl Send + 'static) -> io::Result<()> {
    let file = Arc::new(find_descriptor(id, reader)?);
    let cached_size = || cached(&*file).map(|found| found.stx_size);
    let before = cached_size()?;
    if before <= size {
        return Ok(());
    }
    // The call sets the size, and then blocks on the locked pages of the waiting reads.
    let own = Arc::clone(&file);
    let stat = thread::Builder::new().spawn(move || {
        let _guard = guard;
        statx(&*own, "", AtFlags::EMPTY_PATH | AtFlags::STATX_FORCE_SYNC, StatxFlags::SIZE)
    })?;
    let started = Instant::now();
    while cached_size()? == before && !stat.is_finished() && started.elapsed() < WAIT_MAX {
        thread::sleep(POLL);
    }
    if cached_size()? <= size { Ok(()) } else { Err(Errno::AGAIN.into()) }
}

/// Returns cached attributes, so that no other filesystem of the reader can block the notifier.
fn cached(file: impl AsFd) -> io::Result<Statx> {
    Ok(statx(file, "", AtFlags::EMPTY_PATH | AtFlags::STATX_DONT_SYNC, StatxFlags::INO | StatxFlags::SIZE)?)
}

fn find_descriptor(id: FileId, reader: u64) -> io::Result<OwnedFd> {
    let is_wanted = |found: Statx| (found.stx_dev_major << 20 | found.stx_dev_minor, found.stx_ino) == id;
    for entry in fs::read_dir(format!("/proc/{reader}/fd"))? {
        // Another thread of the reader may close or replace a descriptor at any time.
        if let Ok(file) = open(entry?.path(), OFlags::PATH | OFlags::CLOEXEC, Mode::empty())
            && cached(&file).is_ok_and(is_wanted)
        {
            return Ok(file);
        }
    }
    Err(Errno::NOENT.into())
}
