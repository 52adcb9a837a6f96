//! Runs `kos-kernel --gpu-memory`, the helper process that makes CUDA calls for the service. Each helper
//! handles one request and exits, so that no CUDA context remains. At most one helper runs per GPU.

use std::fs::File;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::sync::{Arc, Condvar, Mutex, PoisonError, Weak};
use std::thread;
use std::time::{Duration, Instant};

use kos_types::lock;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;
use rustix::net::{AddressFamily, SocketFlags, SocketType, socketpair};

use super::packet::{receive, send};
use super::table::allocation_size;
use crate::{Gpu, KERNEL};

/// The fixed part of a request's timeout, which allows for CUDA's initialization.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(60);
/// The transfer rate that is assumed when computing a request's timeout. It is low enough to cover data that
/// is read from other machines.
const BYTES_PER_SECOND_MIN: u64 = 32 << 20;
/// How long a helper may take to exit after it has responded.
const EXIT_TIMEOUT: Duration = Duration::from_secs(20);
const POLL: Duration = Duration::from_millis(5);

/// A block of GPU memory. It stays allocated as long as its file descriptor is open.
#[derive(Debug)]
pub(super) struct GpuAllocation {
    pub(super) memory: OwnedFd,
    pub(super) bytes: u64,
    /// Keeps `/dev/nvidia<N>` open, because the driver resets a GPU that no process has open.
    _node: Arc<File>,
}

/// A request to the helper process that allocates and copies GPU memory. The `u64` in `Allocate` and `Save`
/// is the size in bytes.
pub(super) enum MoverCommand<'a> {
    /// Allocates GPU memory and uploads the file into it at `offset`.
    Load { file: &'a File, size: u64, offset: u64 },
    /// Allocates zeroed GPU memory.
    Allocate(u64),
    /// Writes GPU memory to the file and syncs the file.
    Save(&'a File, BorrowedFd<'a>, u64),
}

/// A GPU, with the lock that lets only one helper process use it at a time.
pub(super) struct GpuDevice {
    pub(super) gpu: Gpu,
    node: Mutex<Weak<File>>,
    /// The deadline of the running helper, or `None` if no helper is running.
    busy: Mutex<Option<Instant>>,
    free: Condvar,
}

/// The exclusive right to run a helper on a GPU, released on drop.
struct GpuGuard(Arc<GpuDevice>);

impl Drop for GpuGuard {
    fn drop(&mut self) {
        *lock(&self.0.busy) = None;
        self.0.free.notify_one();
    }
}

impl GpuDevice {
    pub(super) fn new(gpu: Gpu) -> Arc<Self> {
        Arc::new(Self { gpu, node: Mutex::default(), busy: Mutex::new(None), free: Condvar::new() })
    }

    /// Runs a helper for a request that allocates memory, and returns the allocation.
    pub(super) fn allocate(self: &Arc<Self>, request: &MoverCommand<'_>) -> io::Result<GpuAllocation> {
        // Open the device first. Otherwise the driver would reset the GPU when the helper's CUDA context is
        // destroyed.
        let node = self.open_device()?;
        let (response, memory) = self.run_mover(request)?;
        let bytes = response.strip_prefix("memory ").and_then(|bytes| bytes.parse().ok());
        match (bytes, memory) {
            (Some(bytes), Some(memory)) => Ok(GpuAllocation { memory, bytes, _node: node }),
            _ => Err(io::Error::other(response.strip_prefix("error ").unwrap_or(&response))),
        }
    }

    /// Writes a client's GPU memory to a file, and returns the memory so that it can stay resident.
    pub(super) fn save(
        self: &Arc<Self>,
        file: &File,
        memory: OwnedFd,
        size: u64,
    ) -> io::Result<GpuAllocation> {
        let node = self.open_device()?;
        let (response, _) = self.run_mover(&MoverCommand::Save(file, memory.as_fd(), size))?;
        if response != "done" {
            return Err(io::Error::other(response.strip_prefix("error ").unwrap_or(&response)));
        }
        Ok(GpuAllocation { memory, bytes: allocation_size(size), _node: node })
    }

    fn open_device(&self) -> io::Result<Arc<File>> {
        let mut node = lock(&self.node);
        if let Some(device_file) = node.upgrade() {
            return Ok(device_file);
        }
        let path = format!("/dev/nvidia{}", self.gpu.minor);
        let opened = File::options().read(true).write(true).open(&path);
        let opened = opened.map_err(|e| io::Error::new(e.kind(), format!("{path}: {e}")))?;
        let device_file = Arc::new(opened);
        *node = Arc::downgrade(&device_file);
        Ok(device_file)
    }

    /// Waits for exclusive use of the GPU. `limit` is how long the caller may then use it. The wait fails if
    /// the helper process that is using the GPU now runs past its own deadline.
    fn acquire(self: &Arc<Self>, limit: Duration) -> io::Result<GpuGuard> {
        let mut busy = lock(&self.busy);
        while let Some(until) = *busy {
            let left = until.saturating_duration_since(Instant::now());
            if left.is_zero() {
                return Err(io::Error::other(
                    "the GPU is not responding: the previous operation has not finished",
                ));
            }
            busy = self.free.wait_timeout(busy, left).unwrap_or_else(PoisonError::into_inner).0;
        }
        *busy = Some(Instant::now() + limit + EXIT_TIMEOUT);
        Ok(GpuGuard(Arc::clone(self)))
    }

    fn run_mover(self: &Arc<Self>, request: &MoverCommand<'_>) -> io::Result<(String, Option<OwnedFd>)> {
        let (text, files, size) = match *request {
            MoverCommand::Load { file, size, offset: 0 } => {
                (format!("load {size}"), vec![file.as_fd()], size)
            }
            MoverCommand::Load { file, size, offset } => {
                (format!("load {size} {offset}"), vec![file.as_fd()], size)
            }
            MoverCommand::Allocate(size) => (format!("make {size}"), Vec::new(), size),
            MoverCommand::Save(file, memory, size) => {
                (format!("save {size}"), vec![file.as_fd(), memory], size)
            }
        };
        let limit = STARTUP_TIMEOUT + Duration::from_secs(size / BYTES_PER_SECOND_MIN);
        let guard = self.acquire(limit)?;
        let (ours, theirs) =
            socketpair(AddressFamily::UNIX, SocketType::SEQPACKET, SocketFlags::CLOEXEC, None)?;
        let program = program()?;
        let mut command = Command::new(&program);
        command.arg("--gpu-memory").env("CUDA_VISIBLE_DEVICES", &self.gpu.uuid);
        command.stdin(theirs).stdout(Stdio::null());
        let started = command.spawn();
        let mover = started.map_err(|e| io::Error::new(e.kind(), format!("{}: {e}", program.display())))?;
        // The `Command` still holds a copy of the helper's end of the socket. Drop it to close that copy.
        drop(command);
        let response = send(ours.as_fd(), &text, &files).and_then(|()| receive_response(&ours, limit));
        let timed_out = response.as_ref().is_err_and(|e| e.kind() == io::ErrorKind::TimedOut);
        let end = move || reap(mover, if timed_out { Duration::ZERO } else { EXIT_TIMEOUT }, guard);
        if matches!(request, MoverCommand::Save(..)) && !timed_out {
            // Wait for the helper to exit, because it has the file open for writing until then.
            end();
        } else {
            // Reap the helper in the background, so that the response does not wait for its exit.
            thread::Builder::new().name("mover".into()).spawn(end)?;
        }
        response
    }
}

/// Returns the path of `kos-kernel`, which is in the same directory as the running executable.
fn program() -> io::Result<PathBuf> {
    std::env::current_exe().map(|own| own.with_file_name(KERNEL))
}

fn receive_response(socket: &OwnedFd, limit: Duration) -> io::Result<(String, Option<OwnedFd>)> {
    let until = Instant::now() + limit;
    loop {
        let left = until.saturating_duration_since(Instant::now());
        let left = Timespec { tv_sec: left.as_secs().cast_signed(), tv_nsec: left.subsec_nanos().into() };
        match poll(&mut [PollFd::new(socket, PollFlags::IN)], Some(&left)) {
            Err(Errno::INTR) => {}
            Ok(0) => {
                let what = format!("the GPU did not respond within {} s", limit.as_secs());
                return Err(io::Error::new(io::ErrorKind::TimedOut, what));
            }
            Ok(_) => break,
            Err(e) => return Err(e.into()),
        }
    }
    let response = receive(socket.as_fd())?;
    let response =
        response.ok_or_else(|| io::Error::other(format!("{KERNEL} ended without an answer; see the log")))?;
    Ok((response.text, response.files.into_iter().next()))
}

/// Waits for a helper to exit, killing it after `limit`, and then releases the GPU.
fn reap(mut mover: Child, limit: Duration, guard: GpuGuard) {
    let began = Instant::now();
    while matches!(mover.try_wait(), Ok(None)) {
        if began.elapsed() >= limit {
            // If the helper is stuck in the driver, this blocks until the driver lets it exit.
            if let Err(e) = mover.kill().and_then(|()| mover.wait()) {
                kos_types::log!("kos-kernels: GPU memory: cannot stop {KERNEL}: {e}");
            }
            break;
        }
        thread::sleep(POLL);
    }
    drop(guard);
}
