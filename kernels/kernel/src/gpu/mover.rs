//! `kos-kernel --gpu-memory`: bytes between a file and memory of the GPU that outlives this process. One order from whoever
//! holds such memory, on standard input, and one answer.

use std::fs::File;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::time::Duration;

use rustix::fs::{OFlags, fcntl_getfl};

use super::cuda::Cuda;
use super::memory::{Shared, whole};
use super::packet;
use super::ring::{self, Piece};
use crate::Failed;

/// The order is there when this starts.
const ORDER_DEADLINE: Duration = Duration::from_secs(10);

/// What went wrong is in the answer; this fails when nobody can be answered.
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

/// Sizes are those of the file.
enum Order {
    /// Have a file's bytes in new memory.
    Load { file: File, size: usize },
    /// New memory, with zeros.
    Make { size: usize },
    /// Have memory's bytes in a file, and stable.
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

    /// Bytes and descriptor of memory that was made, if the order is for some.
    fn run(self) -> Result<Option<(usize, OwnedFd)>, Failed> {
        let gpu = Cuda::open()?;
        let lane = gpu.lane()?;
        // Nobody is to see what lay there before.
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
