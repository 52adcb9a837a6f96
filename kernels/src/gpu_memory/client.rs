//! The node's client for the GPU memory service. Every request has a timeout.

use std::fs::File;
use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::path::{Path, PathBuf};
use std::sync::mpsc::{self, SyncSender};
use std::thread;
use std::time::Duration;

use kos_types::Ino;
use rustix::net::sockopt::{Timeout, set_socket_timeout};
use rustix::net::{AddressFamily, SocketAddrUnix, SocketFlags, SocketType, connect, socket_with};

use super::packet::{Packet, attachment, read_attachment, receive, send};
use super::socket_path::{short_path, socket};
use super::{PRELOADS_MAX, RESPONSE_TIMEOUT, STACK_BYTES};

/// The state of one GPU's memory tier, which is the part of the GPU's memory that caches files.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GpuMemoryStatus {
    /// The GPU's minor device number, the N in `/dev/nvidia<N>`.
    pub minor: u32,
    /// The bytes of GPU memory that files may occupy.
    pub bytes_total: u64,
    /// The bytes of GPU memory that files currently occupy.
    pub bytes_used: u64,
    /// Whether the GPU has been taken out of service (drained), and therefore accepts no files.
    pub is_drained: bool,
    /// The files that are resident on the GPU, largest first.
    pub files: Vec<GpuResidentFile>,
}

/// A file that is resident in GPU memory.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GpuResidentFile {
    /// The size of the file's GPU allocation.
    pub bytes: u64,
    /// The user to whom this copy of the file belongs.
    pub owner: u32,
    /// The number of client connections that are using the file.
    pub programs: usize,
    /// The path that the file had when it was loaded.
    pub name: String,
}

fn exchange(socket: &Path, request: &str, files: &[BorrowedFd<'_>], limit: Duration) -> io::Result<Packet> {
    let connection = socket_with(AddressFamily::UNIX, SocketType::SEQPACKET, SocketFlags::CLOEXEC, None)?;
    for direction in [Timeout::Recv, Timeout::Send] {
        set_socket_timeout(&connection, direction, Some(limit))?;
    }
    let dir = File::open(socket.parent().unwrap_or(socket))?;
    connect(&connection, &SocketAddrUnix::new(short_path(&dir, socket))?)?;
    send(connection.as_fd(), request, files)?;
    let response = receive(connection.as_fd())?;
    let response = response.ok_or_else(|| io::Error::other("the GPU memory service has stopped"))?;
    match response.text.strip_prefix("error ") {
        Some(why) => Err(io::Error::other(why.to_owned())),
        None => Ok(response),
    }
}

/// Sends a text command to the GPU memory service, without a file descriptor. For example, `drain GPU`
/// releases all memory on a GPU, and `undrain GPU` makes the GPU usable again.
///
/// # Errors
/// Fails if the service is unreachable or rejects the request.
pub fn send_command(socket: &Path, request: &str) -> io::Result<()> {
    exchange(socket, request, &[], RESPONSE_TIMEOUT).map(drop)
}

/// Evicts the unused files from a GPU, except those at or below the paths in `inputs`.
pub(crate) fn vacate(socket: &Path, minor: u32, inputs: &[PathBuf], limit: Duration) -> io::Result<()> {
    let inputs = attachment(&serde_json::to_string(inputs)?)?;
    exchange(socket, &format!("vacate {minor}"), &[inputs.as_fd()], limit).map(drop)
}

/// Stops preloading files into a GPU until the process with this pidfd has exited.
pub(crate) fn reserve(socket: &Path, minor: u32, pidfd: BorrowedFd<'_>, limit: Duration) -> io::Result<()> {
    exchange(socket, &format!("reserve {minor}"), &[pidfd], limit).map(drop)
}

/// Returns the number of checkpoints that the service is storing.
///
/// # Errors
/// Fails if the service does not respond.
pub fn pending_checkpoints(socket: &Path) -> io::Result<usize> {
    exchange(socket, "checkpoints", &[], RESPONSE_TIMEOUT)?.text.parse().map_err(io::Error::other)
}

/// Starts a thread that preloads files into GPU memory, and returns the thread's queue. The mount queues a
/// file's inode number when the file is sealed (made immutable). The thread then asks the GPU memory service
/// to load the file. `state` is the node's data directory.
///
/// # Errors
/// Fails if the thread cannot be started.
pub fn spawn_preloader(state: &Path, mount: &Path) -> io::Result<SyncSender<Ino>> {
    let (sender, files) = mpsc::sync_channel::<Ino>(PRELOADS_MAX);
    let (state, mount) = (state.to_owned(), std::path::absolute(mount)?);
    let forward = move || {
        for Ino(ino) in files {
            // If the service is not running, skip the file. It remains readable through the mount.
            let socket = socket(&state).ok().filter(|socket| socket.exists());
            let sent = socket
                .map_or(Ok(()), |socket| send_command(&socket, &format!("load {ino} {}", mount.display())));
            if let Err(e) = sent {
                kos_types::log!(
                    "kos-kernels: GPU memory: inode {ino}: {e}; the file will be loaded on first use"
                );
            }
        }
    };
    thread::Builder::new().name("gpu files".into()).stack_size(STACK_BYTES).spawn(forward)?;
    Ok(sender)
}

/// Returns the memory usage of all GPUs.
///
/// # Errors
/// Fails if the service does not respond within `limit`.
pub fn status(socket: &Path, limit: Duration) -> io::Result<Vec<GpuMemoryStatus>> {
    let response = exchange(socket, "status", &[], limit)?;
    let file = response
        .files
        .into_iter()
        .next()
        .ok_or_else(|| io::Error::other("the GPU memory service sent no status"))?;
    let text = read_attachment(file)?;
    parse(&text)
        .ok_or_else(|| io::Error::other(format!("invalid status from the GPU memory service: {text:?}")))
}

fn parse(text: &str) -> Option<Vec<GpuMemoryStatus>> {
    let mut all: Vec<GpuMemoryStatus> = Vec::new();
    for line in text.lines() {
        if let Some(file) = line.strip_prefix("file ") {
            let mut words = file.splitn(4, ' ');
            let [bytes, owner, programs] = [words.next()?, words.next()?, words.next()?];
            let (bytes, owner, programs) = (bytes.parse().ok()?, owner.parse().ok()?, programs.parse().ok()?);
            let name = words.next()?.to_owned();
            all.last_mut()?.files.push(GpuResidentFile { bytes, owner, programs, name });
            continue;
        }
        let words: Vec<_> = line.split(' ').collect();
        let ["gpu", minor, _, total, used, state, ..] = words[..] else { return None };
        all.push(GpuMemoryStatus {
            minor: minor.parse().ok()?,
            bytes_total: total.parse().ok()?,
            bytes_used: used.parse().ok()?,
            is_drained: state == "drained",
            files: Vec::new(),
        });
    }
    Some(all)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn status_text_is_parsed() {
        let text = "gpu 0 GPU-1 100 40 open\nfile 40 1000 2 /kos/mem/a b\ngpu 1 GPU-2 100 0 drained\n";
        let all = parse(text).expect("parses");
        let resident =
            GpuResidentFile { bytes: 40, owner: 1000, programs: 2, name: "/kos/mem/a b".to_owned() };
        assert_eq!((all[0].bytes_used, &all[0].files), (40, &vec![resident]));
        assert!(all[1].is_drained && all[1].files.is_empty());
        assert_eq!(parse("file 1\n"), None);
    }
}
