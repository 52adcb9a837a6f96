//! Finds data ranges in sparse files, and compares and hashes their contents.

use super::stream::{DATA_BYTES_MAX, Hash};
use rustix::fs::{SeekFrom, seek};
use rustix::io::Errno;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt as _;

/// The block size for comparing and hashing.
const BLOCK: usize = 4096;

/// Whether a read has failed because the file's data is lost or out of reach.
pub(super) fn is_lost(error: &io::Error) -> bool {
    Errno::from_io_error(error) == Some(Errno::IO)
}

/// Returns the first range of data within `at..end`, skipping holes.
pub(super) fn next_data_range(file: &File, at: u64, end: u64) -> io::Result<Option<Range<u64>>> {
    if at >= end {
        return Ok(None);
    }
    match seek(file, SeekFrom::Data(at)) {
        Ok(start) if start < end => Ok(Some(start..seek(file, SeekFrom::Hole(start))?.min(end))),
        Ok(_) | Err(Errno::NXIO) => Ok(None),
        Err(errno) => Err(errno.into()),
    }
}

/// Splits a range into `(offset, length)` pieces that each fit into one frame.
pub(super) fn pieces(range: Range<u64>) -> impl Iterator<Item = (u64, usize)> {
    let end = range.end;
    range.step_by(DATA_BYTES_MAX).map(move |at| (at, (end - at).min(DATA_BYTES_MAX as u64) as usize))
}

/// Reads `len` bytes at offset `at`, padding with zeros beyond the file's `size`.
pub(super) fn read(file: &File, size: u64, (at, len): (u64, usize)) -> io::Result<Vec<u8>> {
    let mut bytes = vec![0; len];
    let available = size.saturating_sub(at).min(len as u64) as usize;
    file.read_exact_at(&mut bytes[..available], at).map(|()| bytes)
}

/// Returns the ranges of blocks in which two buffers of equal length differ.
pub(super) fn differences(old: &[u8], new: &[u8]) -> Vec<Range<usize>> {
    let mut found: Vec<Range<usize>> = Vec::new();
    for (at, (old, new)) in (0..).step_by(BLOCK).zip(old.chunks(BLOCK).zip(new.chunks(BLOCK))) {
        match found.last_mut() {
            _ if old == new => {}
            Some(last) if last.end == at => last.end += new.len(),
            _ => found.push(at..at + new.len()),
        }
    }
    found
}

/// Hashes a file's size and contents. A hole gives the same hash as written zeros.
pub(super) fn checksum(file: &File) -> io::Result<Hash> {
    let (size, block) = (file.metadata()?.len(), BLOCK as u64);
    let (mut hasher, mut done) = (blake3::Hasher::new(), 0);
    hasher.update(&size.to_le_bytes());
    while let Some(range) = next_data_range(file, done, size)? {
        done = range.end.next_multiple_of(block);
        for piece in pieces(range.start / block * block..done) {
            let bytes = read(file, size, piece)?;
            let blocks = (piece.0..).step_by(BLOCK).zip(bytes.chunks(BLOCK));
            for (at, bytes) in blocks.filter(|(_, bytes)| *bytes != [0; BLOCK]) {
                hasher.update(&at.to_le_bytes()).update(blake3::hash(bytes).as_bytes());
            }
        }
    }
    Ok(hasher.finalize().into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn adjacent_differing_blocks_are_merged() {
        let (old, mut new) = (vec![0; 4 * BLOCK + 9], vec![0; 4 * BLOCK + 9]);
        assert_eq!(differences(&old, &new), []);
        [5, 3 * BLOCK + 1, 4 * BLOCK + 8].into_iter().for_each(|at| new[at] = 1);
        assert_eq!(differences(&old, &new), [0..BLOCK, 3 * BLOCK..4 * BLOCK + 9]);
    }

    #[test]
    fn checksum_treats_holes_as_zeros() {
        let sum_of = |zeros: usize, at: u64, size: u64| {
            let file = tempfile::tempfile().expect("a file");
            let written = file.write_all_at(&vec![0; zeros], 0).and_then(|()| file.write_all_at(b"x", at));
            written.and_then(|()| file.set_len(size)).and_then(|()| checksum(&file)).expect("a sum")
        };
        let sparse = sum_of(0, 3 << 20, 5 << 20);
        assert_eq!(sparse, sum_of(5 << 20, 3 << 20, 5 << 20));
        assert!(sparse != sum_of(0, 2 << 20, 5 << 20) && sparse != sum_of(0, 3 << 20, 6 << 20));
    }
}
