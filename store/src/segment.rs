//! The naming of segment files, and the system calls that access them.

use std::fs::File;
use std::io::{self, IoSlice, IoSliceMut};
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use kos_types::limits::BLOCK_BYTES;
use rustix::fs::{FallocateFlags, fallocate, fstatfs};
use rustix::io::{Errno, ReadWriteFlags, preadv2, pwritev, retry_on_intr};

use crate::limits::WRITE_PARTS_MAX;

const PREFIX: &str = "seg-";
const SUFFIX: &str = ".kos";

/// Returns the path of the segment file with the given number.
#[must_use]
pub fn path(dir: &Path, number: u64) -> PathBuf {
    dir.join(format!("{PREFIX}{number:016x}{SUFFIX}"))
}

/// Parses a segment number from a file name. Returns `None` unless the name is exactly in the form that
/// `path` produces.
pub(crate) fn number(name: &str) -> Option<u64> {
    let digits = name.strip_prefix(PREFIX)?.strip_suffix(SUFFIX)?;
    let number = u64::from_str_radix(digits, 16).ok()?;
    (digits == format!("{number:016x}")).then_some(number)
}

/// Creates an empty segment file for writing. Fails if it already exists.
pub(crate) fn create(dir: &Path, number: u64) -> io::Result<File> {
    File::options().write(true).create_new(true).open(path(dir, number))
}

/// Writes the concatenation of `parts` at offset `at`, continuing after short writes.
pub(crate) fn write(file: &File, parts: &[&[u8]], mut at: u64) -> io::Result<()> {
    let mut slices: Vec<_> = parts.iter().filter(|p| !p.is_empty()).map(|p| IoSlice::new(p)).collect();
    let mut left = &mut slices[..];
    while !left.is_empty() {
        let now = left.len().min(WRITE_PARTS_MAX);
        let written = retry_on_intr(|| pwritev(file, &left[..now], at))?;
        if written == 0 {
            return Err(io::ErrorKind::WriteZero.into());
        }
        at += written as u64;
        IoSlice::advance_slices(&mut left, written);
    }
    Ok(())
}

/// Writes a range from the page cache to the disk, and waits for that. The range is not durable afterwards, because
/// neither the file's metadata nor the disk's cache is flushed.
#[expect(unsafe_code, reason = "sync_file_range(2) has no safe wrapper")]
pub(crate) fn write_out(file: &File, at: u64, len: u64) -> io::Result<()> {
    let flags =
        libc::SYNC_FILE_RANGE_WAIT_BEFORE | libc::SYNC_FILE_RANGE_WRITE | libc::SYNC_FILE_RANGE_WAIT_AFTER;
    // SAFETY: the call takes no pointers, and `file` keeps the descriptor open.
    let result =
        unsafe { libc::sync_file_range(file.as_raw_fd(), at.cast_signed(), len.cast_signed(), flags) };
    if result == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

/// Reads from the page cache without blocking, and returns the number of bytes read. Returns `None` if
/// nothing is cached at `at`, or if the filesystem does not support `RWF_NOWAIT`.
pub(crate) fn read_cached(file: &File, out: &mut [u8], at: u64) -> Option<usize> {
    let mut out = [IoSliceMut::new(out)];
    let read = retry_on_intr(|| preadv2(file, &mut out, at, ReadWriteFlags::NOWAIT));
    read.ok().filter(|&bytes| bytes > 0)
}

/// Frees the blocks of a range by punching a hole. Does nothing if the filesystem does not support that.
pub(crate) fn punch(file: &File, at: u64, len: u64) -> io::Result<()> {
    let hole = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
    match retry_on_intr(|| fallocate(file, hole, at, len)) {
        Ok(()) | Err(Errno::OPNOTSUPP) => Ok(()),
        Err(errno) => Err(errno.into()),
    }
}

/// What a filesystem needs so that punching a hole frees space.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct HoleRules {
    /// The bytes to leave unwritten after each append. Btrfs joins adjacent writes into one extent, which it frees
    /// only as a whole.
    pub(crate) gap: u64,
    /// The size of a page, if the filesystem is a tmpfs whose pages hold several blocks.
    pub(crate) shared_page: Option<u64>,
}

impl HoleRules {
    pub(crate) fn of(dir: &File) -> io::Result<Self> {
        let (found, block) = (fstatfs(dir)?, BLOCK_BYTES as u64);
        let unit = found.f_bsize.unsigned_abs().max(block);
        Ok(match found.f_type {
            // This gap contains a whole sector, wherever it starts.
            libc::BTRFS_SUPER_MAGIC => Self { gap: 2 * unit - block, shared_page: None },
            libc::TMPFS_MAGIC if unit > block => Self { gap: 0, shared_page: Some(unit) },
            _ => Self::default(),
        })
    }
}

/// Frees the pages at both ends of a punched range if they hold only zeros. A hole that covers part of a page merely
/// zeroes that part. No write to the file may run meanwhile.
pub(crate) fn punch_zero_pages(file: &File, at: u64, len: u64, page: u64) -> io::Result<()> {
    let size = file.metadata()?.len();
    for start in [at, at + len - 1].map(|offset| offset - offset % page) {
        let mut bytes = vec![0; size.saturating_sub(start).min(page) as usize];
        // Reading does not allocate a page that is already a hole.
        file.read_exact_at(&mut bytes, start)?;
        if bytes.iter().all(|&byte| byte == 0) {
            punch(file, start, page)?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_exact_names_are_segments() {
        for n in [0, 1, 0xabc, u64::MAX] {
            let path = path(Path::new("/d"), n);
            assert_eq!(path.file_name().and_then(|f| f.to_str()).and_then(number), Some(n));
        }
        for name in [
            "lock",
            "seg-1.kos",
            "seg-000000000000000G.kos",
            "seg-00000000000000AB.kos",
            "seg-+00000000000000a.kos",
            "seg-0000000000000001.kos~",
            "seg-00000000000000001.kos",
        ] {
            assert_eq!(number(name), None, "{name}");
        }
    }

    #[test]
    fn large_page_is_freed_when_only_zeros_remain() {
        const PAGE: u64 = 64 << 10;
        let file =
            File::from(rustix::fs::memfd_create("pages", rustix::fs::MemfdFlags::CLOEXEC).expect("a file"));
        // The freed range spans two pages, and the second still has a live byte.
        write(&file, &[&vec![0; 2 * PAGE as usize - 1], &[7]], 0).expect("writes");
        punch_zero_pages(&file, PAGE - 4096, 8192, PAGE).expect("punches");
        assert_eq!(rustix::fs::seek(&file, rustix::fs::SeekFrom::Data(0)), Ok(PAGE));
        let mut last = [0];
        file.read_exact_at(&mut last, 2 * PAGE - 1).expect("reads");
        assert_eq!(last, [7]);
    }

    #[test]
    fn more_parts_than_one_call_takes_are_all_written() {
        let file = tempfile::tempfile().expect("temporary file");
        let bytes: Vec<u8> = (0..3 * WRITE_PARTS_MAX as u32).map(|i| (i % 251) as u8).collect();
        let parts: Vec<&[u8]> = bytes.chunks(1).flat_map(|b| [b, &[]]).collect();
        write(&file, &parts, 10).expect("writes");
        let mut read = vec![0; bytes.len()];
        std::os::unix::fs::FileExt::read_exact_at(&file, &mut read, 10).expect("reads");
        assert_eq!(read, bytes);
    }
}
