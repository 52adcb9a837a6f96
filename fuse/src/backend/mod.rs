//! The FUSE backends, which exchange requests and replies with the kernel. Each backend implements
//! `FuseBackend`. They contain no filesystem logic, and only this module encodes the wire protocol.
//!
//! - `native` is kosfs's own backend. It uses /dev/fuse or io_uring.
//! - `protocol` encodes and decodes messages for `native`.
//! - `fuser` is a fallback backend.
//! - `requests` receives the decoded requests from both backends. It acquires leases and calls [`Fs`].

mod fuser;
mod native;
mod protocol;
mod read_buffer;
pub(crate) mod requests;

use std::collections::HashMap;
use std::fs;
use std::io;
use std::os::fd::OwnedFd;
use std::sync::Arc;

use kos_types::Fabric;

use crate::fs::Fs;
use crate::kernel_cache::Backing;

pub(crate) use self::fuser::FuserBackend;
pub(crate) use self::native::NativeBackend;
pub(crate) use self::protocol::notify;

/// The sysctl that limits the number of pages in a FUSE request. It applies to all mounts on the machine.
const PAGES_LIMIT: &str = "/proc/sys/fs/fuse/max_pages_limit";
/// The maximum write size: a little over 1 MiB. A 1 MiB application buffer touches one extra page if it is
/// not page-aligned. Without room for that page, the kernel would split the write in the middle of a block.
pub(crate) const WRITE_BYTES_MAX: u32 = (1 << 20) + 4096;
/// The maximum read size. The stripe size is a multiple of it, so that readahead requests line up with
/// stripes.
pub(crate) const READ_BYTES_MAX: u32 = 1 << 20;
/// The maximum number of background requests, such as readahead, that the kernel may have in flight. It must exceed the
/// 1,024 requests that can wait for leases. Otherwise waiting reads could take every slot, and the kernel would hold back
/// write-backs, and reads whose pages it has already locked. An invalidation would wait for both.
const BACKGROUND_MAX: u16 = 2048;
/// The kernel stops speculative readahead while this many background requests are in flight.
const CONGESTION_THRESHOLD: u16 = 48;

/// Raises the kernel's limit on the size of a FUSE request to `bytes`. The new limit applies only to mounts
/// that are created afterwards. If this fails, mounts still work but use smaller requests.
pub(crate) fn raise_max_pages(bytes: u32) -> io::Result<()> {
    if max_pages_allows(bytes) {
        return Ok(());
    }
    fs::write(PAGES_LIMIT, pages(bytes).to_string()).map_err(|e| match e.kind() {
        io::ErrorKind::NotFound => {
            io::Error::new(io::ErrorKind::Unsupported, "this kernel lacks requests of more than 1 MiB")
        }
        _ => e,
    })
}

/// Returns the number of pages that hold `bytes`.
fn pages(bytes: u32) -> u32 {
    bytes.div_ceil(rustix::param::page_size() as u32)
}

/// Whether the kernel allows FUSE requests of the given size.
fn max_pages_allows(bytes: u32) -> bool {
    let limit = fs::read_to_string(PAGES_LIMIT).ok().and_then(|limit| limit.trim().parse::<u32>().ok());
    limit.is_some_and(|limit| limit >= pages(bytes))
}

/// A FUSE backend, which serves one mount's connection to the kernel.
pub(crate) trait FuseBackend<F: Fabric>: Sized + Send + 'static {
    /// Applies system settings that the kernel reads at mount time.
    fn before_mount() {}

    /// Performs the INIT handshake on `device`, which must already be mounted. `threads` is the number of
    /// serving threads.
    ///
    /// # Errors
    /// Fails if the kernel's protocol version is unsupported or the connection has ended.
    fn init(fs: Arc<Fs<F>>, device: OwnedFd, threads: usize) -> io::Result<Self>;

    /// Takes over the FUSE connection of a previous process, and keeps the parameters that were already
    /// negotiated. This does not start serving requests.
    ///
    /// # Errors
    /// Fails if this backend does not support a takeover, or the previous process's state is incompatible.
    fn resume(_fs: Arc<Fs<F>>, _devices: Vec<OwnedFd>, _threads: usize) -> io::Result<Self> {
        let what = "this FUSE backend cannot take over a running mount; stop the other process first";
        Err(io::Error::new(io::ErrorKind::Unsupported, what))
    }

    /// Queues the requests that the previous process left unanswered, to be replayed before new ones.
    fn replay_unanswered(&self) {}

    /// Returns the descriptors that another process needs to take over the connection. Empty if a takeover is
    /// not supported.
    fn devices(&self) -> Vec<Arc<OwnedFd>> {
        Vec::new()
    }

    /// Returns a file descriptor for sending cache invalidations to the kernel.
    fn primary_device(&self) -> Arc<OwnedFd>;

    /// Returns the backing files that the previous mount process registered for FUSE passthrough. The key is
    /// the ID that the kernel assigned to each file.
    fn inherited_backings(&self) -> HashMap<u32, Backing> {
        HashMap::new()
    }

    /// Answer requests until the mount is gone.
    ///
    /// # Errors
    /// When the connection breaks.
    fn serve(self) -> io::Result<()>;
}

/// Whether tests have asked for the behaviour on kernels before 6.6, which cannot map a direct I/O descriptor.
fn hides_direct_mmap() -> bool {
    std::env::var_os("KOS_NO_DIRECT_MMAP").is_some_and(|value| value == "1")
}
