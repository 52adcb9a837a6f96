//! Packs the dirty ranges of files into stripes.

use std::borrow::Cow;

use kos_types::limits::STRIPE_BYTES_MAX;
use kos_types::{ExtentPut, StripeId};

use super::dirty::DirtyRanges;
use super::zeros::is_zero;

/// The block size for detecting holes. An aligned block that contains only zeros is stored as a hole. The
/// size is small enough for sparse images, and large enough to keep the number of extents low.
pub(super) const HOLE_BYTES: usize = 64 << 10;

/// Maps `len` bytes at offset `off` of a file to offset `at` of a stripe.
#[derive(Debug)]
struct PackedRange {
    /// Index of the file in the list that is being packed.
    file: usize,
    off: u64,
    len: u64,
    at: u64,
}

/// A stripe that is ready to be written. `ranges` says which file each part of `data` belongs to.
#[derive(Debug, Default)]
pub(crate) struct PackedStripe<'a> {
    pub(crate) data: Cow<'a, [u8]>,
    ranges: Vec<PackedRange>,
}

impl PackedStripe<'_> {
    /// Returns one file's extents in this stripe. `file` is an index into the list of packed files, and
    /// `stripe` is the ID that this stripe was given.
    pub(crate) fn extents(&self, file: usize, stripe: StripeId) -> impl Iterator<Item = ExtentPut> {
        let own = self.ranges.iter().filter(move |range| range.file == file);
        own.map(move |r| ExtentPut { off: r.off, len: r.len, stripe, at: r.at })
    }
}

/// The stripes and holes that a flush writes.
#[derive(Debug, Default)]
pub(crate) struct FlushPlan<'a> {
    pub(crate) stripes: Vec<PackedStripe<'a>>,
    /// All-zero ranges that become holes, as file index, offset and length.
    holes: Vec<(usize, u64, u64)>,
}

impl FlushPlan<'_> {
    /// Returns the offset and length of each hole in the file with index `file`.
    pub(crate) fn holes(&self, file: usize) -> Vec<(u64, u64)> {
        self.holes.iter().filter(|hole| hole.0 == file).map(|&(_, off, len)| (off, len)).collect()
    }
}

/// Returns the first run of blocks in `bytes`. In a run, either all blocks become holes or all blocks are
/// stored as data. The returned flag is true for holes. `off` is the file offset at which the slice starts.
fn next_run(off: u64, bytes: &[u8]) -> (&[u8], bool) {
    let block = |at: usize| {
        let to_boundary = HOLE_BYTES - (off as usize + at) % HOLE_BYTES;
        &bytes[at..bytes.len().min(at + to_boundary)]
    };
    let is_hole = |part: &[u8]| part.len() == HOLE_BYTES && is_zero(part);
    let (mut end, zeros) = (block(0).len(), is_hole(block(0)));
    while end < bytes.len() && is_hole(block(end)) == zeros {
        end += block(end).len();
    }
    (&bytes[..end], zeros)
}

/// Divides the buffered data of `files` into stripes and holes. Contiguous data that can fill a whole stripe
/// gets its own stripe. All remaining data is packed into shared stripes, ordered by file and offset.
/// `keeps_zeros` receives the index of a file, and returns true if that file must get no holes.
pub(crate) fn pack<'a>(files: &[&'a DirtyRanges], keeps_zeros: impl Fn(usize) -> bool) -> FlushPlan<'a> {
    let mut plan = FlushPlan::default();
    let mut rest = PackedStripe::default();
    let ranges = files.iter().enumerate().flat_map(|(i, dirty)| dirty.iter().map(move |(o, b)| (i, o, b)));
    for (file, mut off, mut bytes) in ranges {
        while !bytes.is_empty() {
            let (run, zeros) = if keeps_zeros(file) { (bytes, false) } else { next_run(off, bytes) };
            if zeros {
                plan.holes.push((file, off, run.len() as u64));
                (off, bytes) = (off + run.len() as u64, &bytes[run.len()..]);
                continue;
            }
            // If the data fills a whole stripe, refer to its write buffer instead of copying it.
            let whole = run.len() >= STRIPE_BYTES_MAX;
            let available = if whole { STRIPE_BYTES_MAX } else { STRIPE_BYTES_MAX - rest.data.len() };
            let (head, _) = run.split_at(run.len().min(available));
            let (len, at) = (head.len() as u64, rest.data.len() as u64);
            if whole {
                let ranges = vec![PackedRange { file, off, len, at: 0 }];
                plan.stripes.push(PackedStripe { data: Cow::Borrowed(head), ranges });
            } else {
                match rest.ranges.last_mut() {
                    // Merge ranges that are adjacent in the file into one extent.
                    Some(last) if last.file == file && last.off + last.len == off => last.len += len,
                    _ => rest.ranges.push(PackedRange { file, off, len, at }),
                }
                rest.data.to_mut().extend_from_slice(head);
                if rest.data.len() == STRIPE_BYTES_MAX {
                    plan.stripes.push(std::mem::take(&mut rest));
                }
            }
            (off, bytes) = (off + len, &bytes[head.len()..]);
        }
    }
    if !rest.data.is_empty() {
        plan.stripes.push(rest);
    }
    plan
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::file::dirty::tests::owner;

    #[test]
    fn packed_stripes_hold_every_range_of_every_file() {
        let owner = owner();
        let bytes: Vec<u8> = (0..2 * STRIPE_BYTES_MAX + 999).map(|i| (i % 251) as u8).collect();
        let file = |ranges: &[(u64, usize)]| {
            let mut dirty = DirtyRanges::default();
            for &(off, len) in ranges {
                dirty.insert(&owner, off, &bytes[..len]).expect("room");
            }
            dirty
        };
        let files = [
            file(&[(0, 10), (100, 5000), (1 << 20, bytes.len()), (1 << 30, 77), (1 << 31, STRIPE_BYTES_MAX)]),
            file(&[(0, 1)]),
            file(&[]),
            file(&[(1, 16 << 10), (1 << 40, STRIPE_BYTES_MAX - 1)]),
        ];
        let packed = pack(&files.each_ref(), |_| false).stripes;
        assert!(packed.iter().all(|p| !p.data.is_empty() && p.data.len() <= STRIPE_BYTES_MAX));
        let stored: usize = packed.iter().map(|p| p.data.len()).sum();
        assert_eq!(stored, files.iter().map(DirtyRanges::bytes).sum::<usize>());
        for (number, dirty) in files.iter().enumerate() {
            let mut found = DirtyRanges::default();
            for stripe in &packed {
                for put in stripe.extents(number, StripeId(1)) {
                    let data = &stripe.data[put.at as usize..(put.at + put.len) as usize];
                    found.insert(&owner, put.off, data).expect("room");
                }
            }
            assert_eq!(found.bytes(), dirty.bytes());
            for (off, expected) in dirty.iter() {
                let mut out = vec![0; expected.len()];
                found.overlay(off, &mut out);
                assert!(out == expected, "{number} {off}");
            }
        }
    }

    #[test]
    fn whole_blocks_of_zeros_are_holes() {
        let block = HOLE_BYTES as u64;
        let (owner, mut dirty) = (owner(), DirtyRanges::default());
        let mut insert = |off, data: &[u8]| dirty.insert(&owner, off, data).expect("room");
        // These zeros start mid-block: they cover half a block, two whole blocks and half of the next.
        insert(block / 2, &vec![0; 3 * HOLE_BYTES]);
        insert(10 * block, &vec![7; HOLE_BYTES]);
        insert(11 * block, &vec![0; HOLE_BYTES]);
        let files = [&dirty];
        let plan = pack(&files, |_| false);
        assert_eq!(plan.holes(0), [(block, 2 * block), (11 * block, block)]);
        assert!(plan.holes(1).is_empty());
        let stored: usize = plan.stripes.iter().map(|p| p.data.len()).sum();
        assert_eq!(stored, HOLE_BYTES / 2 + HOLE_BYTES / 2 + HOLE_BYTES);
    }
}
