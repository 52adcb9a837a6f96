//! A client of the GPU memory service, which caches files in GPU memory. A process can map the cached copy
//! instead of uploading the file.

use std::fs::File;
use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::path::PathBuf;
use std::time::Duration;

use rustix::fs::{Mode, OFlags, open};
use rustix::net::{AddressFamily, SocketAddrUnix, SocketFlags, SocketType, connect, socket_with};

use super::cuda::Cuda;
use super::memory::SharedGpuMemory;
use super::packet;

/// The minimum time to wait for a response from the GPU memory service. The service may have to load the file
/// first, so the timeout grows with the file's size. The extra time assumes a loading speed of
/// `BYTES_PER_SECOND`.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);
const BYTES_PER_SECOND: usize = 64 << 20;
/// Files below this size bypass the GPU memory service. Uploading them directly takes less time than the
/// service needs to start a load.
pub(super) const BYTES_MIN: usize = 32 << 20;

/// A connection to the GPU memory service. Memory obtained through it stays resident while the connection is
/// open.
pub(super) struct GpuMemoryClient {
    socket: OwnedFd,
    gpu: String,
}

impl GpuMemoryClient {
    /// Connects to the socket named by `KOS_GPU_MEMORY`. Returns `None` if the job has no such service or the
    /// connection fails.
    pub(super) fn from_env(gpu: &Cuda) -> Option<Self> {
        let path = std::env::var_os("KOS_GPU_MEMORY").filter(|path| !path.is_empty()).map(PathBuf::from)?;
        let reach = || {
            let socket = socket_with(AddressFamily::UNIX, SocketType::SEQPACKET, SocketFlags::CLOEXEC, None)?;
            packet::set_timeout(socket.as_fd(), RESPONSE_TIMEOUT)?;
            // Connect through a descriptor of the directory, because the full path may be too long for a
            // socket address.
            let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
            let dir = open(path.parent().unwrap_or(&path), flags, Mode::empty())?;
            let name = path.file_name().unwrap_or_default().display();
            let short_path = format!("/proc/self/fd/{}/{name}", dir.as_raw_fd());
            connect(&socket, &SocketAddrUnix::new(short_path)?)?;
            io::Result::Ok(socket)
        };
        let opened = reach().map_err(|e| e.to_string());
        match opened.and_then(|socket| Ok(Self { socket, gpu: gpu.uuid().map_err(|why| why.0)? })) {
            Ok(client) => Some(client),
            Err(why) => {
                eprintln!("kernel: {}: {why}; copying the files to the GPU instead", path.display());
                None
            }
        }
    }

    /// Asks the service for its copy of a file in GPU memory, and maps that copy. Returns `None` if the
    /// service declines, for example because the file is not sealed.
    ///
    /// The connection must not be reused after an error, because responses may no longer match requests.
    pub(super) fn acquire(
        &self,
        gpu: &Cuda,
        file: &File,
        size: usize,
    ) -> io::Result<Option<SharedGpuMemory>> {
        let time = RESPONSE_TIMEOUT + Duration::from_secs((size / BYTES_PER_SECOND) as u64);
        packet::set_timeout(self.socket.as_fd(), time)?;
        packet::send(self.socket.as_fd(), &format!("take {}", self.gpu), &[file.as_fd()])?;
        let (response, fds) = packet::receive(self.socket.as_fd())?;
        let (Some(bytes), [memory]) = (allocation_bytes(&response, size), &fds[..]) else { return Ok(None) };
        let imported = SharedGpuMemory::import(gpu, memory.as_fd(), bytes, false);
        imported.map(Some).map_err(|why| io::Error::other(why.0))
    }
}

/// Parses the allocation size from the service's response. Returns `None` unless the memory holds a whole
/// file of `size` bytes.
fn allocation_bytes(response: &str, size: usize) -> Option<usize> {
    let words: Vec<_> = response.split(' ').collect();
    let ["memory", bytes, of, _] = words[..] else { return None };
    let bytes = bytes.parse().ok()?;
    (of.parse() == Ok(size) && size <= bytes).then_some(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn response_with_wrong_size_is_rejected() {
        assert_eq!(allocation_bytes("memory 4194304 3000000 sealed", 3_000_000), Some(4_194_304));
        for response in [
            "error it is not sealed",
            "memory 4194304 3000001 sealed",
            "memory 2097152 3000000 sealed",
            "memory 4194304",
            "",
        ] {
            assert_eq!(allocation_bytes(response, 3_000_000), None, "{response}");
        }
    }
}
