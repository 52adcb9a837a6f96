//! A pool of network namespaces that contain only a loopback interface.
//!
//! Creating a namespace costs as much as starting several processes, so namespaces are reused. A namespace is
//! reused only for jobs of the same user, because a process outside the finished job may still hold a socket
//! in it.
#![expect(unsafe_code, reason = "no safe wrapper sets an interface's flags")]

use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::{AsFd, AsRawFd, OwnedFd};

use rustix::net::{AddressFamily, SocketType, socket};
use rustix::pipe::{PipeFlags, pipe_with};
use rustix::process::{WaitOptions, waitpid};
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};

use super::{exit_child, fork};

/// The maximum number of unused namespaces in the pool.
const IDLE_MAX: usize = 32;

/// A network namespace, and the user whose jobs may use it.
#[derive(Debug)]
pub(crate) struct NetworkNamespace {
    uid: u32,
    namespace: OwnedFd,
}

impl NetworkNamespace {
    /// Moves the calling process into the namespace.
    pub(super) fn enter(&self) -> io::Result<()> {
        Ok(move_into_link_name_space(self.namespace.as_fd(), Some(LinkNameSpaceType::Network))?)
    }
}

/// The network namespaces that no job is currently using.
#[derive(Debug, Default)]
pub(super) struct NetworkNamespacePool {
    idle: Vec<NetworkNamespace>,
}

impl NetworkNamespacePool {
    pub(super) fn acquire(&mut self, uid: u32) -> io::Result<NetworkNamespace> {
        match self.idle.iter().position(|network| network.uid == uid) {
            Some(at) => Ok(self.idle.swap_remove(at)),
            None => Ok(NetworkNamespace { uid, namespace: create()? }),
        }
    }

    pub(super) fn release(&mut self, network: NetworkNamespace) {
        if self.idle.len() == IDLE_MAX {
            self.idle.remove(0);
        }
        self.idle.push(network);
    }
}

/// Creates a network namespace. A child process does this, because the launcher may lack the privileges to
/// return to its original namespace.
fn create() -> io::Result<OwnedFd> {
    let (ready_reader, ready_writer) = pipe_with(PipeFlags::CLOEXEC)?;
    let (exit_reader, exit_writer) = pipe_with(PipeFlags::CLOEXEC)?;
    let Some(child) = fork(libc::CLONE_NEWNET)? else {
        drop(exit_writer);
        // Disable TCP's `TIME_WAIT` state, which is unnecessary on loopback. It would keep ports busy for a
        // minute, when the next job may need them. This is best effort, because `/proc` may be read-only.
        let _ = std::fs::write("/proc/sys/net/ipv4/tcp_max_tw_buckets", "0");
        let reported = raise_loopback().and_then(|()| File::from(ready_writer).write_all(b"!"));
        // Stay alive until the parent has opened the namespace, which it signals by closing the pipe.
        exit_child(i32::from(reported.and_then(|()| File::from(exit_reader).read(&mut [0])).is_err()));
    };
    drop(ready_writer);
    let namespace = File::from(ready_reader)
        .read_exact(&mut [0])
        .and_then(|()| File::open(format!("/proc/{}/ns/net", child.as_raw_nonzero())));
    drop(exit_writer);
    waitpid(Some(child), WaitOptions::empty())?;
    Ok(namespace?.into())
}

fn raise_loopback() -> io::Result<()> {
    let any = socket(AddressFamily::INET, SocketType::DGRAM, None)?;
    let mut name = [0; libc::IFNAMSIZ];
    name[..2].copy_from_slice(&b"lo".map(|byte| byte as libc::c_char));
    let up = libc::__c_anonymous_ifr_ifru { ifru_flags: libc::IFF_UP as libc::c_short };
    let request = libc::ifreq { ifr_name: name, ifr_ifru: up };
    // SAFETY: `request` is the `ifreq` that this ioctl expects, and it outlives the call.
    let done = unsafe { libc::ioctl(any.as_raw_fd(), libc::SIOCSIFFLAGS, &raw const request) };
    if done == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}
