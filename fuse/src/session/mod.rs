//! Sessions: each speaks the kernel's protocol in its own way and calls [`Fs`]. Nothing else knows that protocol, and a session
//! decides nothing.

mod enlarge;
mod fuser;
mod own;
mod protocol;
mod read_buffer;
mod requests;

use std::collections::HashMap;
use std::fs;
use std::io;
use std::os::fd::OwnedFd;
use std::sync::Arc;

use kos_types::Fabric;

use crate::fs::Fs;
use crate::kernel_cache::{Backing, Caches};

pub(crate) use self::fuser::Fuser;
pub(crate) use self::own::Own;
pub(crate) use self::protocol::notify::inval_inode;

/// The kernel's limit of pages in a request, for all mounts of the machine.
const PAGES_LIMIT: &str = "/proc/sys/fs/fuse/max_pages_limit";
const PAGE_BYTES: u32 = 4096;
/// Bytes of one write: 1 MiB, and one page more, which memory that does not begin with a page reaches into. Without it
/// the kernel would cut each write of 1 MiB from such memory in two, in the middle of a block.
pub(crate) const WRITE_BYTES_MAX: u32 = (1 << 20) + PAGE_BYTES;
/// Bytes of one read: a whole part of a stripe, where the kernel reads ahead.
pub(crate) const READ_BYTES_MAX: u32 = 1 << 20;
/// Requests the kernel may have in flight in the background.
const BACKGROUND_MAX: u16 = 64;

/// Raise the kernel's limit for requests to `bytes`. It applies to mounts made from then on; where it is refused,
/// requests stay smaller.
pub(crate) fn raise_pages(bytes: u32) -> io::Result<()> {
    if takes_pages(bytes) {
        return Ok(());
    }
    fs::write(PAGES_LIMIT, bytes.div_ceil(PAGE_BYTES).to_string()).map_err(|e| match e.kind() {
        io::ErrorKind::NotFound => {
            io::Error::new(io::ErrorKind::Unsupported, "this kernel lacks requests of more than 1 MiB")
        }
        _ => e,
    })
}

/// Whether the limit allows requests of `bytes`.
fn takes_pages(bytes: u32) -> bool {
    let limit = fs::read_to_string(PAGES_LIMIT).ok().and_then(|limit| limit.trim().parse::<u32>().ok());
    limit.is_some_and(|limit| limit >= bytes.div_ceil(PAGE_BYTES))
}

/// One mount's connection to the kernel, which is ready to be served.
pub(crate) trait Session<F: Fabric>: Sized + Send + 'static {
    /// Prepare what the kernel reads when a mount is made.
    fn before_mount() {}

    /// Agree with the kernel on the terms. `device` is attached to a directory already, and
    /// `threads` requests are to be served at once.
    ///
    /// # Errors
    /// When the kernel speaks another protocol, or is gone.
    fn begin(fs: Arc<Fs<F>>, device: OwnedFd, threads: usize) -> io::Result<Self>;

    /// Take over the connection of an earlier process, with the terms that it agreed on. Nothing is served yet.
    ///
    /// # Errors
    /// When the session cannot.
    fn resume(_fs: Arc<Fs<F>>, _devices: Vec<OwnedFd>, _threads: usize) -> io::Result<Self> {
        let what = "this FUSE backend cannot take over a running mount; stop the other process first";
        Err(io::Error::new(io::ErrorKind::Unsupported, what))
    }

    /// Have the requests served that an earlier process left unanswered, before new ones.
    fn serve_unanswered(&self) {}

    /// The descriptors by which another process could take the connection over; none where it could not.
    fn devices(&self) -> Vec<Arc<OwnedFd>> {
        Vec::new()
    }

    /// A descriptor for invalidations of the kernel's caches.
    fn notifier(&self) -> Option<Arc<OwnedFd>> {
        None
    }

    /// The copies that an earlier process registered with the kernel, by the kernel's numbers.
    fn copies(&self) -> HashMap<u32, Backing> {
        HashMap::new()
    }

    /// What the kernel caches of this mount.
    fn caches(&self) -> Box<dyn Caches>;

    /// Answer requests until the mount is gone.
    ///
    /// # Errors
    /// When the connection breaks.
    fn serve(self) -> io::Result<()>;
}
