//! Sends an error reply for a request that has timed out. The thread that serves the request is blocked, so
//! another thread must reply.
//!
//! The kernel accepts a reply only on the descriptor that delivered the request, and each fuser thread has a
//! separate descriptor. This module therefore tries every /dev/fuse descriptor of the process. That is safe
//! only if the process serves a single mount.

use std::fs;
use std::io;
use std::os::fd::RawFd;
use std::path::Path;

use rustix::process::{ForeignRawFd, PidfdFlags, PidfdGetfdFlags, getpid, pidfd_getfd, pidfd_open};

/// Fails a request with `ETIMEDOUT`. Returns `NotFound` if it has already been answered.
pub(super) fn reply_timed_out(request: u64) -> io::Result<()> {
    let mut text = Vec::with_capacity(16);
    text.extend(16_u32.to_ne_bytes());
    text.extend((-libc::ETIMEDOUT).to_ne_bytes());
    text.extend(request.to_ne_bytes());
    let own = pidfd_open(getpid(), PidfdFlags::empty())?;
    let mut result = Err(io::ErrorKind::NotFound.into());
    for entry in fs::read_dir("/proc/self/fd")?.flatten() {
        let is_device = fs::read_link(entry.path()).is_ok_and(|to| to == Path::new("/dev/fuse"));
        let number = entry.file_name().to_str().and_then(|name| name.parse::<RawFd>().ok());
        let Some(number) = number.filter(|_| is_device) else { continue };
        let device = pidfd_getfd(&own, number as ForeignRawFd, PidfdGetfdFlags::empty())?;
        match rustix::io::write(&device, &text) {
            Ok(_) => return Ok(()),
            // The request is not pending on this /dev/fuse descriptor, so try the next one.
            Err(rustix::io::Errno::NOENT) => {}
            Err(e) => result = Err(e.into()),
        }
    }
    result
}
