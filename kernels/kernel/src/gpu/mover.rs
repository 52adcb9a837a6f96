//! `kos-kernel --gpu-memory`, the helper process that transfers data between a file and GPU memory that
//! outlives the process. It receives one request from the GPU memory service on standard input, and sends one
//! response.

use std::fs::File;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::time::Duration;

use rustix::fs::{OFlags, fcntl_getfl};

use super::cuda::Cuda;
use super::memory::{Shared, whole};
use super::packet;
use super::ring::{self, Piece};
use crate::Failed;

/// The socket timeout. It can be short, because the request is already queued when this process starts.
const ORDER_DEADLINE: Duration = Duration::from_secs(10);

/// Handles one request. Errors are sent in the response, so this fails only if the service is unreachable.
pub(crate) fn run() -> Result<(), Failed> {
    let (input, alone) =
        (std::io::stdin(), |e| Failed::new(format!("cannot communicate with the GPU memory service: {e}")));
    packet::wait_at_most(input.as_fd(), ORDER_DEADLINE).map_err(alone)?;
    let (order, beside) = packet::receive(input.as_fd()).map_err(alone)?;
    let (answer, memory) = match Order::parse(&order, beside).and_then(Order::run) {
        Ok(Some((bytes, memory))) => (format!("memory {bytes}"), Some(memory)),
        Ok(None) => ("done".to_owned(), None),
        Err(Failed(why)) => (format!("error {why}"), None),
    };
    let memory: Vec<BorrowedFd<'_>> = memory.iter().map(AsFd::as_fd).collect();
    packet::send(input.as_fd(), &answer, &memory).map_err(alone)
}

/// A request from the GPU memory service. `size` is the file's size, without rounding to the allocation
/// granularity.
enum Order {
    /// Allocates GPU memory and uploads the file into it.
    Load { file: File, size: usize },
    /// Allocates zeroed GPU memory.
    Make { size: usize },
    /// Writes GPU memory to the file and syncs the file.
    Save { file: File, memory: OwnedFd, size: usize },
}

impl Order {
    fn parse(text: &str, beside: Vec<OwnedFd>) -> Result<Self, Failed> {
        let (name, size) = text.split_once(' ').unwrap_or((text, ""));
        let size = size.parse().ok().filter(|&size: &usize| size > 0);
        let mut beside = beside.into_iter();
        match (name, size, beside.next(), beside.next()) {
            ("load", Some(size), Some(file), None) => Ok(Self::Load { file: file.into(), size }),
            ("make", Some(size), None, None) => Ok(Self::Make { size }),
            ("save", Some(size), Some(file), Some(memory)) => {
                Ok(Self::Save { file: file.into(), memory, size })
            }
            _ => Err(Failed::new(format!(
                "invalid request {text:?}: expected load SIZE with a file, make SIZE, or save SIZE with a \
                 file and memory"
            ))),
        }
    }

    /// Executes the request. If it allocates memory, returns the allocation's size and descriptor.
    fn run(self) -> Result<Option<(usize, OwnedFd)>, Failed> {
        let gpu = Cuda::open()?;
        let lane = gpu.lane()?;
        // Zero the memory that the file's data does not cover, so that its previous contents cannot leak.
        let clear = |memory: &Shared, from: usize| match memory.bytes - from {
            0 => Ok(()),
            rest => lane.clear(memory.address + from as u64, rest),
        };
        match self {
            Self::Load { file, size } => {
                let memory = Shared::new(&gpu, size)?;
                clear(&memory, size)?;
                ring::send(&gpu, &[Piece { file: &file, range: 0..size, memory: memory.address }])?;
                Ok(Some((memory.bytes, memory.descriptor()?)))
            }
            Self::Make { size } => {
                let memory = Shared::new(&gpu, size)?;
                clear(&memory, 0)?;
                Ok(Some((memory.bytes, memory.descriptor()?)))
            }
            Self::Save { file, memory, size } => {
                let said = |e: std::io::Error| Failed::new(format!("cannot access the file: {e}"));
                if fcntl_getfl(&file).map_err(|e| said(e.into()))?.contains(OFlags::APPEND) {
                    return Err(Failed::new(
                        "the file is open in append mode, but its parts are written out of order: open it \
                         without O_APPEND",
                    ));
                }
                let memory = Shared::take(&gpu, memory.as_fd(), whole(&gpu, size)?, true)?;
                clear(&memory, size)?;
                ring::fetch(&gpu, &[Piece { file: &file, range: 0..size, memory: memory.address }])?;
                file.sync_all().map_err(said)?;
                Ok(None)
            }
        }
    }
}
