//! The program that calls CUDA. It is given one order, answers it and ends, so that no CUDA context stays. One runs on a GPU at
//! a time.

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
use super::table::whole;
use crate::{Gpu, KERNEL};

/// For CUDA to begin, however little is copied.
const BEGIN_LIMIT: Duration = Duration::from_secs(60);
/// Bytes in a second that any way to a GPU has, also from files that lie on other machines.
const BYTES_PER_SECOND_LEAST: u64 = 32 << 20;
/// For one that has answered to end.
const END_LIMIT: Duration = Duration::from_secs(20);
const POLL: Duration = Duration::from_millis(5);

/// Memory of a GPU: it is there as long as this.
#[derive(Debug)]
pub(super) struct Memory {
    pub(super) memory: OwnedFd,
    pub(super) bytes: u64,
    /// A GPU that nobody has open is reset.
    _node: Arc<File>,
}

/// What a mover is to do, with so many bytes.
pub(super) enum Order<'a> {
    /// New memory with what is in a file.
    Load(&'a File, u64),
    /// New memory with zeros.
    Make(u64),
    /// Write memory to a file, which is synced.
    Save(&'a File, BorrowedFd<'a>, u64),
}

/// A GPU, and whoever works there.
pub(super) struct Device {
    pub(super) gpu: Gpu,
    node: Mutex<Weak<File>>,
    /// Until when who works there now may.
    busy: Mutex<Option<Instant>>,
    free: Condvar,
}

/// Nobody else works on the GPU until it is dropped.
struct Turn(Arc<Device>);

impl Drop for Turn {
    fn drop(&mut self) {
        *lock(&self.0.busy) = None;
        self.0.free.notify_one();
    }
}

impl Device {
    pub(super) fn new(gpu: Gpu) -> Arc<Self> {
        Arc::new(Self { gpu, node: Mutex::default(), busy: Mutex::new(None), free: Condvar::new() })
    }

    /// Have new memory made.
    pub(super) fn make(self: &Arc<Self>, order: &Order<'_>) -> io::Result<Memory> {
        // Before there is a context, or the GPU would be reset with that.
        let node = self.hold()?;
        let (said, memory) = self.ask(order)?;
        let bytes = said.strip_prefix("memory ").and_then(|bytes| bytes.parse().ok());
        match (bytes, memory) {
            (Some(bytes), Some(memory)) => Ok(Memory { memory, bytes, _node: node }),
            _ => Err(io::Error::other(said.strip_prefix("error ").unwrap_or(&said))),
        }
    }

    /// Have memory that a program made written to a file. It stays.
    pub(super) fn save(self: &Arc<Self>, file: &File, memory: OwnedFd, size: u64) -> io::Result<Memory> {
        let node = self.hold()?;
        let (said, _) = self.ask(&Order::Save(file, memory.as_fd(), size))?;
        if said != "done" {
            return Err(io::Error::other(said.strip_prefix("error ").unwrap_or(&said)));
        }
        Ok(Memory { memory, bytes: whole(size), _node: node })
    }

    fn hold(&self) -> io::Result<Arc<File>> {
        let mut node = lock(&self.node);
        if let Some(held) = node.upgrade() {
            return Ok(held);
        }
        let path = format!("/dev/nvidia{}", self.gpu.minor);
        let opened = File::options().read(true).write(true).open(&path);
        let opened = opened.map_err(|e| io::Error::new(e.kind(), format!("{path}: {e}")))?;
        let held = Arc::new(opened);
        *node = Arc::downgrade(&held);
        Ok(held)
    }

    /// Each before this one has a limit of its own.
    fn turn(self: &Arc<Self>, limit: Duration) -> io::Result<Turn> {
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
        *busy = Some(Instant::now() + limit + END_LIMIT);
        Ok(Turn(Arc::clone(self)))
    }

    fn ask(self: &Arc<Self>, order: &Order<'_>) -> io::Result<(String, Option<OwnedFd>)> {
        let (text, files, size) = match *order {
            Order::Load(file, size) => (format!("load {size}"), vec![file.as_fd()], size),
            Order::Make(size) => (format!("make {size}"), Vec::new(), size),
            Order::Save(file, memory, size) => (format!("save {size}"), vec![file.as_fd(), memory], size),
        };
        let limit = BEGIN_LIMIT + Duration::from_secs(size / BYTES_PER_SECOND_LEAST);
        let turn = self.turn(limit)?;
        let (ours, theirs) =
            socketpair(AddressFamily::UNIX, SocketType::SEQPACKET, SocketFlags::CLOEXEC, None)?;
        let program = program()?;
        let mut command = Command::new(&program);
        command.arg("--gpu-memory").env("CUDA_VISIBLE_DEVICES", &self.gpu.uuid);
        command.stdin(theirs).stdout(Stdio::null());
        let started = command.spawn();
        let mover = started.map_err(|e| io::Error::new(e.kind(), format!("{}: {e}", program.display())))?;
        // It has the other end, which the command would keep open.
        drop(command);
        let answer = send(ours.as_fd(), &text, &files).and_then(|()| answer(&ours, limit));
        let is_late = answer.as_ref().is_err_and(|e| e.kind() == io::ErrorKind::TimedOut);
        let end = move || end(mover, if is_late { Duration::ZERO } else { END_LIMIT }, turn);
        if matches!(order, Order::Save(..)) && !is_late {
            // Until then it has the file open.
            end();
        } else {
            // Nobody who waits for memory waits for this.
            thread::Builder::new().name("mover".into()).spawn(end)?;
        }
        answer
    }
}

/// The one that belongs to this program, also when both were replaced.
fn program() -> io::Result<PathBuf> {
    std::env::current_exe().map(|own| own.with_file_name(KERNEL))
}

fn answer(socket: &OwnedFd, limit: Duration) -> io::Result<(String, Option<OwnedFd>)> {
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
    let said = receive(socket.as_fd())?;
    let said =
        said.ok_or_else(|| io::Error::other(format!("{KERNEL} ended without an answer; see the log")))?;
    Ok((said.text, said.files.into_iter().next()))
}

/// Nobody else works on the GPU before it has ended.
fn end(mut mover: Child, limit: Duration, turn: Turn) {
    let began = Instant::now();
    while matches!(mover.try_wait(), Ok(None)) {
        if began.elapsed() >= limit {
            // One that the driver holds ends when that lets go.
            if let Err(e) = mover.kill().and_then(|()| mover.wait()) {
                kos_types::log!("kos-kernels: GPU memory: cannot stop {KERNEL}: {e}");
            }
            break;
        }
        thread::sleep(POLL);
    }
    drop(turn);
}
