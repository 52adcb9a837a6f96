//! The credentials of a client of the GPU memory service, with which the service changes names for that client.
#![expect(unsafe_code, reason = "no safe wrapper reads the groups of a socket's peer")]

use std::os::fd::{AsRawFd, BorrowedFd};
use std::{io, thread};

use rustix::net::sockopt::socket_peercred;
use rustix::process::{Gid, Uid, geteuid};
use rustix::thread::{set_thread_groups, set_thread_res_gid, set_thread_res_uid};

/// Linux's limit on the supplementary groups of a process.
const GROUPS_MAX: usize = 65_536;

/// The user and groups that a process had when it connected.
pub(super) struct PeerCredentials {
    uid: Uid,
    gid: Gid,
    groups: Vec<Gid>,
}

impl PeerCredentials {
    pub(super) fn of(socket: BorrowedFd<'_>) -> io::Result<Self> {
        let peer = socket_peercred(socket)?;
        let mut groups: Vec<libc::gid_t> = vec![0; GROUPS_MAX];
        let mut bytes = size_of_val(&groups[..]) as libc::socklen_t;
        // SAFETY: the buffer has the length in `bytes`, and Linux writes no more than that.
        let result = unsafe {
            let buffer = groups.as_mut_ptr().cast();
            libc::getsockopt(
                socket.as_raw_fd(),
                libc::SOL_SOCKET,
                libc::SO_PEERGROUPS,
                buffer,
                &raw mut bytes,
            )
        };
        if result != 0 {
            return Err(io::Error::last_os_error());
        }
        let groups = groups[..bytes as usize / size_of::<libc::gid_t>()].iter().copied().map(Gid::from_raw);
        Ok(Self { uid: peer.uid, gid: peer.gid, groups: groups.collect() })
    }

    /// Runs `work` with these credentials, in a thread that does nothing else.
    pub(super) fn run<T: Send>(&self, work: impl FnOnce() -> io::Result<T> + Send) -> io::Result<T> {
        thread::scope(|scope| {
            let thread =
                thread::Builder::new().spawn_scoped(scope, || self.assume().and_then(|()| work()))?;
            thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
        })
    }

    fn assume(&self) -> io::Result<()> {
        if !geteuid().is_root() {
            return if geteuid() == self.uid { Ok(()) } else { Err(io::ErrorKind::PermissionDenied.into()) };
        }
        set_thread_groups(&self.groups)?;
        // Only the effective IDs change. With another real user ID, that user could send signals to the service.
        set_thread_res_gid(Gid::ROOT, self.gid, Gid::ROOT)?;
        Ok(set_thread_res_uid(Uid::ROOT, self.uid, Uid::ROOT)?)
    }
}
