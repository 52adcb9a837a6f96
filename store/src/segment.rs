//! The naming of segment files, and the system calls that access them.

use std::fs::File;
use std::io::{self, IoSlice, IoSliceMut};
use std::os::fd::AsRawFd as _;
use std::path::{Path, PathBuf};

use rustix::fs::{FallocateFlags, fallocate};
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
