//! Implements `kos-kernel --gpu-helper`, the helper process of the GPU memory service. The helper copies data
//! between files and GPU memory. The GPU memory stays allocated after the helper exits.

use std::fs::File;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::{io, thread};

use rustix::fs::{OFlags, fcntl_getfl};

use super::cuda::Cuda;
use super::memory::{SharedGpuMemory, allocation_size};
use super::packet;
use super::transfer::{Copier, TransferRange};
use crate::KernelError;

/// Serves the requests on standard input until the service closes it. Each request has its own thread, and its last
/// descriptor is the socket for its response. The service limits the number of concurrent requests.
pub(crate) fn serve_requests() -> Result<(), KernelError> {
    let gpu = Cuda::open();
    let copier = gpu.as_ref().map(Copier::new);
    thread::scope(|scope| {
        loop {
            let (request, mut fds) = match packet::receive(io::stdin().as_fd()) {
                Err(e) if e.kind() == io::ErrorKind::UnexpectedEof => return Ok(()),
                received => received.map_err(socket_error)?,
            };
            let socket =
                fds.pop().ok_or_else(|| KernelError::new("a request has no socket for its response"))?;
            let copier = copier.as_ref().map_err(|e| *e);
            let serve = move || {
                if let Err(KernelError(why)) = respond(copier, &request, fds, socket.as_fd()) {
                    eprintln!("kernel: {why}");
                }
            };
            let started = thread::Builder::new().spawn_scoped(scope, serve);
            started.map_err(|e| KernelError::new(format!("cannot start a thread: {e}")))?;
        }
    })
}

/// Serves one request, and responds on standard input.
pub(crate) fn serve_one_request() -> Result<(), KernelError> {
    let input = io::stdin();
    let (request, fds) = packet::receive(input.as_fd()).map_err(socket_error)?;
    let gpu = Cuda::open();
    respond(gpu.as_ref().map(Copier::new).as_ref().map_err(|e| *e), &request, fds, input.as_fd())
}

fn socket_error(e: io::Error) -> KernelError {
    KernelError::new(format!("cannot communicate with the GPU memory service: {e}"))
}

/// Executes a request. Errors are sent in the response, so this fails only if the service is unreachable.
fn respond(
    copier: Result<&Copier<'_>, &KernelError>,
    request: &str,
    fds: Vec<OwnedFd>,
    socket: BorrowedFd<'_>,
) -> Result<(), KernelError> {
    let run = |request: MoverRequest| request.run(copier.map_err(|e| KernelError::new(&e.0))?);
    let (response, memory) = match MoverRequest::parse(request, fds).and_then(run) {
        Ok(Some((bytes, memory))) => (format!("memory {bytes}"), Some(memory)),
        Ok(None) => ("done".to_owned(), None),
        Err(KernelError(why)) => (format!("error {why}"), None),
    };
    let memory: Vec<BorrowedFd<'_>> = memory.iter().map(AsFd::as_fd).collect();
    packet::send(socket, &response, &memory).map_err(socket_error)
}

/// A request from the GPU memory service. `size` is the file's size, without rounding to the allocation
/// granularity.
enum MoverRequest {
    /// Allocates GPU memory and uploads the file into it at `offset`.
    Load { file: File, size: usize, offset: u8 },
    /// Allocates zeroed GPU memory.
    Allocate { size: usize },
    /// Writes GPU memory to the file and syncs the file.
    Save { file: File, memory: OwnedFd, size: usize },
}

impl MoverRequest {
    fn parse(text: &str, fds: Vec<OwnedFd>) -> Result<Self, KernelError> {
        let (name, size) = text.split_once(' ').unwrap_or((text, ""));
        let (size, offset) =
            size.split_once(' ').map_or((size, Some(0)), |(size, at)| (size, at.parse().ok()));
        let size = size.parse().ok().filter(|&size: &usize| size > 0);
        let mut fds = fds.into_iter();
        match (name, size, offset, fds.next(), fds.next()) {
            ("load", Some(size), Some(offset), Some(file), None) => {
                Ok(Self::Load { file: file.into(), size, offset })
            }
            ("make", Some(size), Some(0), None, None) => Ok(Self::Allocate { size }),
            ("save", Some(size), Some(0), Some(file), Some(memory)) => {
                Ok(Self::Save { file: file.into(), memory, size })
            }
            _ => Err(KernelError::new(format!(
                "invalid request {text:?}: expected load SIZE with a file, make SIZE, or save SIZE with a \
                 file and memory"
            ))),
        }
    }

    /// Executes the request. If it allocates memory, returns the allocation's size and descriptor.
    fn run(self, copier: &Copier<'_>) -> Result<Option<(usize, OwnedFd)>, KernelError> {
        let gpu = copier.gpu;
        let stream = gpu.stream()?;
        // Zero the memory that the file's data does not cover, so that its previous contents cannot leak.
        let clear = |memory: &SharedGpuMemory, from: usize| match memory.bytes - from {
            0 => Ok(()),
            rest => stream.clear(memory.address + from as u64, rest),
        };
        match self {
            Self::Load { file, size, offset } => {
                let end = size.saturating_add(offset.into());
                let memory = SharedGpuMemory::new(gpu, end)?;
                if offset > 0 {
                    stream.clear(memory.address, offset.into())?;
                }
                clear(&memory, end)?;
                copier.upload(&[TransferRange {
                    file: &file,
                    range: 0..size,
                    memory: memory.address + u64::from(offset),
                }])?;
                Ok(Some((memory.bytes, memory.export()?)))
            }
            Self::Allocate { size } => {
                let memory = SharedGpuMemory::new(gpu, size)?;
                clear(&memory, 0)?;
                Ok(Some((memory.bytes, memory.export()?)))
            }
            Self::Save { file, memory, size } => {
                let file_error = |e: io::Error| KernelError::new(format!("cannot access the file: {e}"));
                if fcntl_getfl(&file).map_err(|e| file_error(e.into()))?.contains(OFlags::APPEND) {
                    return Err(KernelError::new(
                        "the file is open in append mode, but its parts are written out of order: open it \
                         without O_APPEND",
                    ));
                }
                let memory = SharedGpuMemory::import(gpu, memory.as_fd(), allocation_size(gpu, size)?, true)?;
                clear(&memory, size)?;
                copier.download(&[TransferRange { file: &file, range: 0..size, memory: memory.address }])?;
                file.sync_all().map_err(file_error)?;
                Ok(None)
            }
        }
    }
}
