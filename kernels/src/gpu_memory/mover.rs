//! Runs `kos-kernel --gpu-helper`, the helper process that makes CUDA calls for the service.
//!
//! Starting CUDA takes longer than loading most files, so one helper serves all requests for a GPU. The helper
//! exits when it has been idle for a while, because its CUDA context takes GPU memory and prevents a reset.

use std::fs::File;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::process::{Command, Stdio};
use std::sync::{Arc, Condvar, Mutex, PoisonError, Weak};
use std::thread;
use std::time::{Duration, Instant};

use kos_types::lock;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;
use rustix::net::{AddressFamily, SocketFlags, SocketType, socketpair};
use rustix::process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal};

use super::STACK_BYTES;
use super::packet::{receive, send};
use super::table::allocation_size;
use crate::launch::is_readable;
use crate::{Gpu, KERNEL};

/// The fixed part of a request's timeout, which allows for CUDA's initialization.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(60);
/// The transfer rate that is assumed when computing a request's timeout. It is low enough to cover data that
/// is read from other machines.
const BYTES_PER_SECOND_MIN: u64 = 32 << 20;
/// How long a helper stays after its last request.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// The most loads, and the most saves, that run on one GPU at a time. This bounds the helper's pinned buffers.
const TRANSFERS_MAX: usize = 4;
/// The most helpers that may exist for one GPU. A helper that is stuck in the driver cannot be killed.
const HELPERS_MAX: usize = 32;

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

/// A helper process that accepts requests. It is killed when the last reference to it is dropped.
struct Helper {
    requests: OwnedFd,
    pidfd: OwnedFd,
}

impl Helper {
    /// Starts a helper, and a thread that reaps it. That thread holds `alive` until the helper has exited.
    fn start(gpu: &Gpu, alive: Arc<()>) -> io::Result<Self> {
        let (requests, theirs) = socket_pair()?;
        let program = std::env::current_exe()?.with_file_name(KERNEL);
        let mut command = Command::new(&program);
        command.arg("--gpu-helper").env("CUDA_VISIBLE_DEVICES", &gpu.uuid);
        let started = command.stdin(theirs).stdout(Stdio::null()).spawn();
        let mut process =
            started.map_err(|e| io::Error::new(e.kind(), format!("{}: {e}", program.display())))?;
        let pidfd = pidfd_open(Pid::from_child(&process), PidfdFlags::empty());
        let reap = move || {
            if let Err(e) = process.wait() {
                kos_types::log!("kos-kernels: GPU memory: cannot wait for {KERNEL}: {e}");
            }
            drop(alive);
        };
        thread::Builder::new().name("helper".into()).stack_size(STACK_BYTES).spawn(reap)?;
        Ok(Self { requests, pidfd: pidfd? })
    }
}

impl Drop for Helper {
    fn drop(&mut self) {
        match pidfd_send_signal(&self.pidfd, Signal::KILL) {
            Ok(()) | Err(Errno::SRCH) => {}
            Err(e) => kos_types::log!("kos-kernels: GPU memory: cannot stop {KERNEL}: {e}"),
        }
    }
}

/// Limits the number of concurrent transfers. Each transfer has a timeout, so no thread waits forever.
#[derive(Default)]
struct TransferSlots {
    used: Mutex<usize>,
    freed: Condvar,
}

struct TransferSlot<'a>(&'a TransferSlots);

impl TransferSlots {
    fn acquire(&self) -> TransferSlot<'_> {
        let waited = self.freed.wait_while(lock(&self.used), |used| *used >= TRANSFERS_MAX);
        *waited.unwrap_or_else(PoisonError::into_inner) += 1;
        TransferSlot(self)
    }
}

impl Drop for TransferSlot<'_> {
    fn drop(&mut self) {
        *lock(&self.0.used) -= 1;
        self.0.freed.notify_one();
    }
}

/// A GPU and its helper process.
pub(super) struct GpuDevice {
    pub(super) gpu: Gpu,
    node: Mutex<Weak<File>>,
    /// The helper that receives new requests, and the time of its last use.
    helper: Mutex<Option<(Arc<Helper>, Instant)>>,
    /// Has one additional reference for each helper that has not exited.
    alive: Arc<()>,
    /// Loads and saves have separate slots, so that slow checkpoints do not delay the start of a program.
    loads: TransferSlots,
    saves: TransferSlots,
}

impl GpuDevice {
    pub(super) fn new(gpu: Gpu) -> Self {
        Self {
            gpu,
            node: Mutex::default(),
            helper: Mutex::default(),
            alive: Arc::default(),
            loads: TransferSlots::default(),
            saves: TransferSlots::default(),
        }
    }

    /// Sends a request that allocates memory to the helper, and returns the allocation.
    pub(super) fn allocate(&self, request: &MoverCommand<'_>) -> io::Result<GpuAllocation> {
        // Open the device first. Otherwise the driver would reset the GPU when the helper's CUDA context is
        // destroyed.
        let node = self.open_device()?;
        let _slot = self.loads.acquire();
        let (response, memory) = self.run(request)?;
        let bytes = response.strip_prefix("memory ").and_then(|bytes| bytes.parse().ok());
        match (bytes, memory) {
            (Some(bytes), Some(memory)) => Ok(GpuAllocation { memory, bytes, _node: node }),
            _ => Err(io::Error::other(format!("{KERNEL} sent the unexpected response {response:?}"))),
        }
    }

    /// Takes over GPU memory that a client has allocated. The memory then outlives the client.
    pub(super) fn adopt(&self, memory: OwnedFd, size: u64) -> io::Result<GpuAllocation> {
        Ok(GpuAllocation { memory, bytes: allocation_size(size), _node: self.open_device()? })
    }

    /// Writes the first `size` bytes of an allocation to a file, and syncs the file.
    pub(super) fn save(&self, file: &File, allocation: &GpuAllocation, size: u64) -> io::Result<()> {
        let _slot = self.saves.acquire();
        self.run(&MoverCommand::Save(file, allocation.memory.as_fd(), size)).map(drop)
    }

    /// Stops the helper if it has had no request for `IDLE_TIMEOUT`.
    pub(super) fn stop_idle_helper(&self) {
        self.retire_helper(|helper, used| Arc::strong_count(helper) == 1 && used.elapsed() >= IDLE_TIMEOUT);
    }

    /// Stops the helper as soon as its current requests have ended.
    pub(super) fn stop_helper(&self) {
        self.retire_helper(|_, _| true);
    }

    fn retire_helper(&self, should_retire: impl FnOnce(&Arc<Helper>, Instant) -> bool) {
        lock(&self.helper).take_if(|(helper, used)| should_retire(helper, *used));
    }

    /// Returns the helper, after starting it if necessary.
    fn helper(&self) -> io::Result<Arc<Helper>> {
        let mut current = lock(&self.helper);
        let helper = match current.take().filter(|(helper, _)| !is_readable(helper.pidfd.as_fd())) {
            Some((helper, _)) => helper,
            None if Arc::strong_count(&self.alive) > HELPERS_MAX => {
                return Err(io::Error::other(
                    "the GPU is not responding: earlier operations have not finished",
                ));
            }
            None => Arc::new(Helper::start(&self.gpu, Arc::clone(&self.alive))?),
        };
        *current = Some((Arc::clone(&helper), Instant::now()));
        Ok(helper)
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

    fn run(&self, request: &MoverCommand<'_>) -> io::Result<(String, Option<OwnedFd>)> {
        let (text, mut files, size) = match *request {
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
        let helper = self.helper()?;
        // Each request has its own socket for the response, so that requests can end in any order.
        let (responses, theirs) = socket_pair()?;
        files.push(theirs.as_fd());
        let sent = send(helper.requests.as_fd(), &text, &files);
        drop(theirs);
        let response = sent.and_then(|()| receive_response(&responses, limit));
        if response.is_err() {
            // A CUDA context can stay unusable after an error, so the next request gets a new helper.
            self.retire_helper(|current, _| Arc::ptr_eq(current, &helper));
        } else if let Some((_, used)) = &mut *lock(&self.helper) {
            *used = Instant::now();
        }
        response
    }
}

fn socket_pair() -> io::Result<(OwnedFd, OwnedFd)> {
    Ok(socketpair(AddressFamily::UNIX, SocketType::SEQPACKET, SocketFlags::CLOEXEC, None)?)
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
    match response.text.strip_prefix("error ") {
        Some(why) => Err(io::Error::other(why)),
        None => Ok((response.text, response.files.into_iter().next())),
    }
}
