//! Applies random operations to two files and compares the results with two byte arrays. The tests run both
//! directly on `Fs` and through a kernel mount with every kind of descriptor.

use std::fs::{self, File, OpenOptions};
use std::os::fd::AsFd;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use kos_types::{Ino, ROOT, SetAttr, SetSize, linux_since};
use memmap2::MmapMut;
use rustix::fs::{FallocateFlags, SeekFrom, copy_file_range, fallocate, seek};

use super::{LiveMount, ModelFabric, Rng, arena, create, put, read, unmounted};
use crate::fs::{Allocate, Fs};

/// The maximum file size, which is larger than a stripe but small enough to read in full.
const BYTES_MAX: usize = 5 << 20;
/// The maximum file size in the small-file rounds. About half of these files fit inline in the metadata.
const SMALL_MAX: usize = 9000;
const NAMES: [&str; 2] = ["a", "b"];

/// The system under test, which provides two files with the indexes 0 and 1.
trait FileTarget {
    fn write(&mut self, file: usize, off: usize, data: &[u8]);
    fn append(&mut self, file: usize, data: &[u8]);
    fn truncate(&mut self, file: usize, size: usize);
    fn allocate(&mut self, file: usize, off: usize, len: usize, mode: Allocate);
    fn copy(&mut self, from: (usize, usize), to: (usize, usize), len: usize) -> usize;
    fn read(&mut self, file: usize, off: usize, len: usize) -> Vec<u8>;
    fn seek(&mut self, file: usize, off: usize, data: bool) -> Option<usize>;
    fn size(&mut self, file: usize) -> usize;
    fn flush(&mut self, file: usize);
    /// Flushes everything and drops the in-memory state.
    fn restart(&mut self);
}

/// The expected contents of the two files.
type Bytes = [Vec<u8>; 2];

fn write(bytes: &mut Vec<u8>, off: usize, data: &[u8]) {
    bytes.resize(bytes.len().max(off + data.len()), 0);
    bytes[off..off + data.len()].copy_from_slice(data);
}

/// Returns a random offset and length within `0..end`. Most ranges are short, but some cover whole pages or
/// several stripes.
fn range(rng: &mut Rng, end: usize) -> (usize, usize) {
    let len = match rng.below(8) {
        0 => rng.below(end),
        1..3 => rng.below(200_000),
        3 => (1 + rng.below(40)) * 4096,
        _ => rng.below(5000),
    };
    let len = len.clamp(1, end);
    let off = rng.below(end - len + 1);
    (if rng.below(3) == 0 { off & !4095 } else { off }, len)
}

fn data(rng: &mut Rng, len: usize) -> Vec<u8> {
    // Sometimes write zeros, because they are stored as holes.
    if rng.below(4) == 0 { vec![0; len] } else { rng.bytes(len) }
}

/// Applies `steps` random operations and checks each result. Files grow to at most `max` bytes. Returns the
/// expected final contents.
fn compare(target: &mut impl FileTarget, rng: &mut Rng, steps: usize, max: usize) -> Bytes {
    let mut bytes = Bytes::default();
    for step in 0..steps {
        let file = rng.below(2);
        let (off, len) = range(rng, max);
        let size = bytes[file].len();
        match rng.below(20) {
            0..6 => {
                let data = data(rng, len);
                target.write(file, off, &data);
                write(&mut bytes[file], off, &data);
            }
            6..8 if size + len <= max => {
                let data = data(rng, len);
                target.append(file, &data);
                write(&mut bytes[file], size, &data);
            }
            8 => {
                target.truncate(file, off);
                bytes[file].resize(off, 0);
            }
            9 => {
                target.allocate(file, off, len, Allocate::Punch);
                let end = size.min(off + len);
                bytes[file][off.min(end)..end].fill(0);
            }
            10 => {
                let keep = rng.below(2) == 0;
                target.allocate(file, off, len, Allocate::Zero(keep));
                let end = if keep { size.min(off + len) } else { off + len };
                if off < end {
                    write(&mut bytes[file], off, &vec![0; end - off]);
                }
            }
            11 => {
                let keep = rng.below(2) == 0;
                target.allocate(file, off, len, if keep { Allocate::Reserve } else { Allocate::Extend });
                if !keep {
                    bytes[file].resize(size.max(off + len), 0);
                }
            }
            12 => copy(target, rng, &mut bytes, (file, off, len), (step, max)),
            13 => target.flush(file),
            14 if rng.below(5) == 0 => target.restart(),
            15 => check_seek(target, rng, file, &bytes[file], (step, max)),
            _ => {
                let out = target.read(file, off, len);
                let end = size.min(off + len);
                assert!(out == bytes[file][off.min(end)..end], "step {step}: {len} bytes at {off}");
            }
        }
        assert_eq!(target.size(file), bytes[file].len(), "step {step}: size");
    }
    for (file, bytes) in bytes.iter().enumerate() {
        assert!(target.read(file, 0, BYTES_MAX) == *bytes, "at the end: file {file}");
    }
    bytes
}

/// Copies a range to a random position in either file. Overlapping copies are skipped.
fn copy(
    target: &mut impl FileTarget,
    rng: &mut Rng,
    bytes: &mut Bytes,
    (file, off, len): (usize, usize, usize),
    (step, max): (usize, usize),
) {
    let (to, to_off) = (rng.below(2), rng.below(max - len + 1));
    if file == to && off < to_off + len && to_off < off + len {
        return;
    }
    let end = bytes[file].len().min(off + len);
    let copied = target.copy((file, off), (to, to_off), len);
    assert_eq!(copied, end.saturating_sub(off), "step {step}: copied");
    if copied > 0 {
        let part = bytes[file][off..end].to_vec();
        write(&mut bytes[to], to_off, &part);
    }
}

/// Checks `SEEK_DATA` and `SEEK_HOLE` at a random offset. A reported hole must contain only zeros. Both kinds
/// of seek must fail past the end of the file.
fn check_seek(
    target: &mut impl FileTarget,
    rng: &mut Rng,
    file: usize,
    bytes: &[u8],
    (step, max): (usize, usize),
) {
    let off = rng.below(max);
    let data = target.seek(file, off, true);
    let hole = target.seek(file, off, false);
    if off >= bytes.len() {
        assert_eq!((data, hole), (None, None), "step {step}: beyond the end");
        return;
    }
    assert!(bytes[off..data.unwrap_or(bytes.len())].iter().all(|&b| b == 0), "step {step}: data in a hole");
    assert!(hole.is_some_and(|at| (off..=bytes.len()).contains(&at)), "step {step}: hole at {hole:?}");
    assert!(data == Some(off) || hole == Some(off), "step {step}: neither data nor hole");
}

/// A target that calls `Fs` directly, without the kernel.
struct DirectFiles {
    fs: Fs<ModelFabric>,
    files: [Ino; 2],
}

impl FileTarget for &DirectFiles {
    fn write(&mut self, file: usize, off: usize, data: &[u8]) {
        self.fs.write(self.files[file], Some(off as u64), data, false).expect("write");
    }

    fn append(&mut self, file: usize, data: &[u8]) {
        self.fs.write(self.files[file], None, data, false).expect("append");
    }

    fn truncate(&mut self, file: usize, size: usize) {
        let set = SetAttr { size: Some(SetSize { size: size as u64 }), ..SetAttr::default() };
        assert_eq!(self.fs.set_attr(self.files[file], set).expect("truncate").size, size as u64);
    }

    fn allocate(&mut self, file: usize, off: usize, len: usize, mode: Allocate) {
        self.fs.allocate(self.files[file], off as u64, len as u64, mode, 0).expect("allocate");
    }

    fn copy(&mut self, from: (usize, usize), to: (usize, usize), len: usize) -> usize {
        let (from, to) = ((self.files[from.0], from.1 as u64), (self.files[to.0], to.1 as u64));
        self.fs.copy(from, to, len as u64, 0).expect("copy") as usize
    }

    fn read(&mut self, file: usize, off: usize, len: usize) -> Vec<u8> {
        read(&self.fs, self.files[file], off as u64, len).expect("read")
    }

    fn seek(&mut self, file: usize, off: usize, data: bool) -> Option<usize> {
        self.fs.seek(self.files[file], off as u64, data).expect("seek").map(|at| at as usize)
    }

    fn size(&mut self, file: usize) -> usize {
        self.fs.attr(self.files[file]).expect("attributes").size as usize
    }

    fn flush(&mut self, file: usize) {
        self.fs.files.flush(self.files[file]).expect("flush");
    }

    fn restart(&mut self) {
        self.fs.flush_all(None).expect("flush");
    }
}

#[test]
fn the_filesystem_equals_a_byte_array() {
    let mut rng = Rng::seeded(1);
    for round in 0..18 {
        let max = if round % 3 == 0 { BYTES_MAX } else { SMALL_MAX };
        let (model, fs) = unmounted();
        let files = NAMES.map(|name| create(&fs, name));
        let mut target = &DirectFiles { fs, files };
        let bytes = compare(&mut target, &mut rng, 500, max);
        // After a flush, a new `Fs` on the same model must see all data.
        target.restart();
        assert_eq!(model.reserved.load(Ordering::Relaxed), 0, "a flush releases all reservations");
        let again = &DirectFiles { fs: Fs::new(model.clone(), Vec::new(), arena()), files };
        for (file, bytes) in bytes.iter().enumerate() {
            assert!({ again }.read(file, 0, BYTES_MAX) == *bytes, "flushed: file {file}");
        }
        for name in NAMES {
            target.fs.unlink((ROOT, name.as_bytes())).expect("unlink");
        }
        for ino in files {
            target.fs.forget(ino, 1);
        }
        target.fs.files.reap();
        assert_eq!((model.stripes(), model.orphans()), (0, Vec::new()), "nothing is left");
    }
}

#[test]
fn the_filesystem_equals_a_byte_array_while_it_is_flushed() {
    let mut rng = Rng::seeded(2);
    for round in 0..8 {
        let max = if round % 2 == 0 { BYTES_MAX } else { SMALL_MAX };
        let (model, fs) = unmounted();
        let files = NAMES.map(|name| create(&fs, name));
        let target = &DirectFiles { fs, files };
        let stop = AtomicBool::new(false);
        thread::scope(|scope| {
            scope.spawn(|| {
                while !stop.load(Ordering::Relaxed) {
                    target.fs.flush_all(None).expect("flush");
                    thread::sleep(Duration::from_micros(200));
                }
            });
            let stops = StopWhenDropped(&stop);
            compare(&mut { target }, &mut rng, 500, max);
            drop(stops);
        });
        target.fs.flush_all(None).expect("flush");
        assert_eq!(model.reserved.load(Ordering::Relaxed), 0, "a flush releases all reservations");
    }
}

/// Sets a stop flag on drop, so that background threads also stop if the test panics.
struct StopWhenDropped<'a>(&'a AtomicBool);

impl Drop for StopWhenDropped<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// Runs the test's operations through a kernel mount. It uses buffered, `O_DIRECT`, `O_APPEND` and write-only
/// descriptors, and closes and reopens them at random.
struct MountedFiles {
    /// The open descriptors of each file. Declared first so that they are closed before the unmount.
    open: [[Option<File>; 4]; 2],
    live: LiveMount,
    rng: Rng,
}

/// The extra open flags of each kind of descriptor. The last kind is write-only, and the others are
/// read-write.
const KINDS: [i32; 4] = [0, libc::O_DIRECT, libc::O_APPEND, 0];
const CACHED: usize = 0;
const APPEND: usize = 2;
const STREAM: usize = 3;

impl MountedFiles {
    fn new(rng: Rng, threads: usize) -> Self {
        let live = LiveMount::with_threads(threads);
        for name in NAMES {
            put(&live.path(name), b"");
        }
        Self { live, rng, open: Default::default() }
    }

    fn file(&mut self, file: usize, kind: usize) -> &File {
        if self.rng.below(10) == 0 {
            // Close a random descriptor, so that it is reopened later while others are still open.
            let kind = self.rng.below(4);
            self.open[file][kind] = None;
        }
        self.open[file][kind].get_or_insert_with(|| {
            let mut options = OpenOptions::new();
            options.read(kind != STREAM).write(true).custom_flags(KINDS[kind]);
            options.open(self.live.path(NAMES[file])).expect("open")
        })
    }

    fn any(&mut self, file: usize) -> &File {
        let kind = self.rng.below(2);
        self.file(file, kind)
    }

    /// Creates a shared mapping of the whole file, through a randomly chosen read-write descriptor. Returns
    /// `None` if the file is empty.
    fn map(&mut self, file: usize) -> Option<MmapMut> {
        let kind = self.rng.below(3);
        let file = self.file(file, kind);
        let len = file.metadata().expect("stat").len();
        (len > 0).then(|| {
            #[expect(unsafe_code, reason = "mapping a file is unsafe in Rust; the test owns the file")]
            // SAFETY: Only this thread accesses the file. It does not access the file in any other way while
            // it holds a slice of the mapping.
            unsafe { MmapMut::map_mut(file) }.expect("mmap")
        })
    }
}

impl FileTarget for MountedFiles {
    fn write(&mut self, file: usize, off: usize, data: &[u8]) {
        if self.rng.below(4) == 0
            && let Some(mut map) = self.map(file)
            && off + data.len() <= map.len()
        {
            map[off..off + data.len()].copy_from_slice(data);
            if self.rng.below(2) == 0 {
                map.flush().expect("msync");
            }
            return;
        }
        let stream = self.rng.below(3) == 0;
        let file = if stream { self.file(file, STREAM) } else { self.any(file) };
        file.write_all_at(data, off as u64).expect("write");
    }

    fn append(&mut self, file: usize, data: &[u8]) {
        use std::io::Write;
        self.file(file, APPEND).write_all(data).expect("append");
    }

    fn truncate(&mut self, file: usize, size: usize) {
        self.any(file).set_len(size as u64).expect("truncate");
    }

    fn allocate(&mut self, file: usize, off: usize, len: usize, mode: Allocate) {
        let flags = match mode {
            Allocate::Extend => FallocateFlags::empty(),
            Allocate::Reserve => FallocateFlags::KEEP_SIZE,
            Allocate::Punch => FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE,
            Allocate::Zero(false) => FallocateFlags::ZERO_RANGE,
            Allocate::Zero(true) => FallocateFlags::ZERO_RANGE | FallocateFlags::KEEP_SIZE,
        };
        fallocate(self.any(file), flags, off as u64, len as u64).expect("fallocate");
    }

    fn copy(&mut self, from: (usize, usize), to: (usize, usize), len: usize) -> usize {
        let (mut from_off, mut to_off) = (from.1 as u64, to.1 as u64);
        let source = self.any(from.0).as_fd().try_clone_to_owned().expect("dup");
        let target = self.any(to.0).as_fd().try_clone_to_owned().expect("dup");
        copy_file_range(source, Some(&mut from_off), target, Some(&mut to_off), len).expect("copy")
    }

    fn read(&mut self, file: usize, off: usize, len: usize) -> Vec<u8> {
        if self.rng.below(3) == 0
            && let Some(map) = self.map(file)
        {
            let end = map.len().min(off + len);
            return map[off.min(end)..end].to_vec();
        }
        let (mut out, mut at) = (vec![0; len], 0);
        while at < len {
            match self.any(file).read_at(&mut out[at..], (off + at) as u64).expect("read") {
                0 => break,
                n => at += n,
            }
        }
        out.truncate(at);
        out
    }

    fn seek(&mut self, file: usize, off: usize, data: bool) -> Option<usize> {
        let from = if data { SeekFrom::Data(off as u64) } else { SeekFrom::Hole(off as u64) };
        // On Linux before 6.16, sync the file first so that lseek(2) sees data written through a mapping. On
        // those kernels, neither munmap(2) nor lseek(2) waits for dirty pages to be written back.
        if !linux_since((6, 16)) {
            self.flush(file);
        }
        match seek(self.any(file), from) {
            Ok(at) => Some(at as usize),
            Err(e) => {
                assert_eq!(e, rustix::io::Errno::NXIO);
                None
            }
        }
    }

    fn size(&mut self, file: usize) -> usize {
        fs::metadata(self.live.path(NAMES[file])).expect("stat").len() as usize
    }

    fn flush(&mut self, file: usize) {
        self.file(file, CACHED).sync_all().expect("fsync");
    }

    fn restart(&mut self) {
        self.open = Default::default();
        self.live.remount();
    }
}

#[test]
fn a_mount_equals_a_byte_array_by_descriptors_of_every_kind() {
    let mut rng = Rng::seeded(3);
    let mut target = MountedFiles::new(rng.split(), 4);
    compare(&mut target, &mut rng, 2000, BYTES_MAX);
}

/// Checks that the mount works with a single thread. It would deadlock if one request had to wait for another
/// request, such as a write-back of mapped pages.
#[test]
fn one_thread_serves_descriptors_of_every_kind() {
    let mut rng = Rng::seeded(4);
    let mut target = MountedFiles::new(rng.split(), 1);
    compare(&mut target, &mut rng, 1000, BYTES_MAX);
}
