//! Mounts [`TestFiles`] over io_uring, and runs test threads against the mount.

use std::ffi::CString;
use std::fs::File;
use std::io::IoSlice;
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender};
use std::thread;
use std::time::{Duration, Instant};

use rustix::mount::{MountFlags, UnmountFlags, unmount};
use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};
use tempfile::TempDir;

use super::super::super::handshake;
use super::super::{PreparedRing, Ring, RingConfig, RingStartError, enable_uring};
use super::PAYLOAD_BYTES;
use super::files::{TestFiles, TestReply, args_bytes};
use crate::backend::protocol::{InitConfig, flag};

/// A timeout that is generous even on a busy machine.
pub(super) const DEADLINE: Duration = Duration::from_secs(60);
const FLAGS: u64 = flag::ASYNC_READ
    | flag::BIG_WRITES
    | flag::ASYNC_DIO
    | flag::PARALLEL_DIROPS
    | flag::MAX_PAGES
    | flag::INIT_EXT
    | flag::OVER_IO_URING;

/// A test mount. Dropping it forces an unmount, even if requests are pending.
pub(super) struct RingMount {
    pub(super) files: Arc<TestFiles>,
    pub(super) refused: Option<RingStartError>,
    dir: TempDir,
    stopper: Option<Box<dyn Fn() + Send + Sync>>,
    ring: Option<Ring>,
    device: Option<thread::JoinHandle<()>>,
    /// Dropping this sender stops the watchdog thread.
    watched: Option<Sender<()>>,
}

/// Tries to enable FUSE over io_uring. If this returns false, the test must be skipped.
pub(super) fn uring_available() -> bool {
    enable_uring().inspect_err(|e| eprintln!("not tested: no FUSE over io_uring: {e}")).is_ok()
}

/// Returns the CPUs on which this process may run.
pub(super) fn processors() -> Vec<usize> {
    let allowed = sched_getaffinity(None).expect("affinity");
    (0..CpuSet::MAX_CPU).filter(|processor| allowed.is_set(*processor)).collect()
}

/// Runs the closure on a thread that is pinned to the given CPU. Returns a channel that receives the
/// closure's result.
pub(super) fn run_on_cpu<T: Send + 'static>(
    processor: usize,
    run: impl FnOnce() -> T + Send + 'static,
) -> Receiver<T> {
    let (done, result) = mpsc::channel();
    let run = move || {
        let mut only = CpuSet::new();
        only.set(processor);
        sched_setaffinity(None, &only).expect("a processor that is allowed");
        // Ignore a send error, because the test may have stopped waiting for the result.
        let _ = done.send(run());
    };
    thread::Builder::new().spawn(run).expect("thread");
    result
}

pub(super) fn wait_for(what: &str, is: impl Fn() -> bool) {
    let start = Instant::now();
    while !is() {
        assert!(start.elapsed() < DEADLINE, "{what}: not in time");
        thread::sleep(Duration::from_millis(2));
    }
}

impl RingMount {
    pub(super) fn ring(config: RingConfig) -> Self {
        let mounted = Self::new(config, |prepared| prepared);
        assert!(mounted.refused.is_none(), "{:?}", mounted.refused);
        mounted
    }

    pub(super) fn new(config: RingConfig, change: impl FnOnce(PreparedRing) -> PreparedRing) -> Self {
        let dir = tempfile::Builder::new().prefix("kos-ring").tempdir().expect("temporary directory");
        let device =
            File::options().read(true).write(true).open("/dev/fuse").expect("/dev/fuse: is this root?");
        let data = format!("fd={},rootmode=40000,user_id=0,group_id=0,allow_other", device.as_raw_fd());
        let data = CString::new(data).expect("no NUL");
        rustix::mount::mount("ring", dir.path(), "fuse.ring", MountFlags::empty(), Some(data.as_c_str()))
            .expect("mount");
        let device = Arc::new(OwnedFd::from(device));
        let files = Arc::new(TestFiles::new());
        let mut mounted = Self {
            files: Arc::clone(&files),
            refused: None,
            stopper: None,
            ring: None,
            device: None,
            watched: Some(watch(dir.path().into())),
            dir,
        };
        let prepared = change(Ring::prepare(config, &files).expect("rings"));
        let wanted = InitConfig {
            flags: FLAGS,
            max_write: PAYLOAD_BYTES as u32,
            max_readahead: 128 << 10,
            max_pages: (PAYLOAD_BYTES / 4096) as u16,
            max_background: 64,
            congestion_threshold: 48,
            ..InitConfig::default()
        };
        let agreed = handshake(&device, &wanted).expect("INIT");
        assert!(agreed.has(flag::OVER_IO_URING), "FUSE over io_uring is not offered");
        match prepared.start(&device) {
            Ok(ring) => {
                mounted.stopper = Some(Box::new(ring.stopper()));
                mounted.ring = Some(ring);
            }
            Err(refused) => mounted.refused = Some(refused),
        }
        mounted.device = Some(thread::spawn(move || serve_device(&device, &files)));
        mounted
    }

    pub(super) fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Forces an unmount, even if requests are pending, and waits for all threads to exit.
    pub(super) fn end(mut self) {
        unmount(self.dir.path(), UnmountFlags::FORCE | UnmountFlags::DETACH).expect("unmount");
        let (done, ended) = mpsc::channel();
        let (ender, ring, device) = (self.stopper.take(), self.ring.take(), self.device.take());
        thread::spawn(move || {
            device.map_or(Ok(()), thread::JoinHandle::join).expect("the device's thread");
            if let Some(end) = ender {
                end();
            }
            let _ = done.send(ring.map_or(Ok(()), Ring::join));
        });
        ended.recv_timeout(DEADLINE).expect("the end in time").expect("no queue failed");
    }
}

impl Drop for RingMount {
    fn drop(&mut self) {
        drop(self.watched.take());
        // Force an unmount, in case the test failed early. If the test has already unmounted, this does
        // nothing.
        let _ = unmount(self.dir.path(), UnmountFlags::FORCE | UnmountFlags::DETACH);
    }
}

/// Starts a watchdog that forces an unmount if the test takes too long. A thread that waits for a FUSE reply
/// cannot be killed, and would keep this process alive.
fn watch(dir: PathBuf) -> Sender<()> {
    let (watched, end) = mpsc::channel();
    thread::spawn(move || {
        if end.recv_timeout(3 * DEADLINE) == Err(RecvTimeoutError::Timeout) {
            eprintln!("cut off: {}", dir.display());
            let _ = unmount(&dir, UnmountFlags::FORCE | UnmountFlags::DETACH);
        }
    });
    watched
}

fn reply(device: &OwnedFd, unique: &[u8], error: i32, body: &[u8]) {
    let len = (16 + body.len()) as u32;
    let head = [&len.to_ne_bytes()[..], &error.to_ne_bytes(), unique].concat();
    // Send the reply, and ignore errors. The write fails if the calling program or the FUSE connection is
    // gone.
    let _ = rustix::io::writev(device, &[IoSlice::new(&head), IoSlice::new(body)]);
}

/// Serves requests from /dev/fuse until the connection ends.
fn serve_device(device: &OwnedFd, files: &TestFiles) {
    let mut request = vec![0; PAYLOAD_BYTES + 8192];
    let mut body = vec![0; PAYLOAD_BYTES];
    loop {
        let len = match rustix::io::read(device, &mut *request) {
            Ok(len) => len,
            Err(rustix::io::Errno::NODEV) => return,
            Err(_) => continue,
        };
        let opcode = u32::from_ne_bytes(request[4..8].try_into().expect("four"));
        let (header, rest) = request[..len].split_first_chunk::<40>().expect("a header");
        // FORGET, INTERRUPT and BATCH_FORGET are not answered.
        if [2, 36, 42].contains(&opcode) {
            continue;
        }
        let (args, payload) = rest.split_at(args_bytes(opcode).min(rest.len()));
        let unique = &header[8..16];
        match files.answer(header, args, payload) {
            TestReply::Error(errno) => reply(device, unique, -errno, &[]),
            TestReply::Small(bytes, len) => reply(device, unique, 0, &bytes[..len]),
            TestReply::Long { value, .. } => reply(device, unique, 0, &value),
            TestReply::Read { file, off, len } => {
                files.copy(file, off, &mut body[..len]);
                reply(device, unique, 0, &body[..len]);
            }
            TestReply::Special(..) => reply(device, unique, -libc::EIO, &[]),
        }
    }
}
