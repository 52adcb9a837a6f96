//! Chooses the position of a safetensors file in GPU memory, so that its tensors are aligned.
//!
//! Such a file consists of an 8-byte length, a JSON header of that length, and the tensors without gaps.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;

use serde::Deserialize;

/// The alignment of `cudaMalloc`.
const ALLOCATION_ALIGNMENT: u64 = 256;
/// The alignment that GPU libraries require of a tensor. Clients copy a tensor that lacks it.
const TENSOR_ALIGNMENT: u64 = 16;
/// A larger header is not read, and its file's first tensor is aligned.
const HEADER_BYTES_MAX: u64 = 16 << 20;

/// A tensor, or the header's metadata.
#[derive(Deserialize)]
struct HeaderEntry {
    #[serde(default)]
    data_offsets: [u64; 2],
}

/// Returns how many bytes of padding to put before a file of `size` bytes. Returns 0 for other file formats.
pub(super) fn aligning_offset(file: &File, size: u64) -> io::Result<u64> {
    let mut start = [0; 9];
    if size < start.len() as u64 {
        return Ok(0);
    }
    file.read_exact_at(&mut start, 0)?;
    let [length @ .., b'{'] = start else { return Ok(0) };
    let length = u64::from_le_bytes(length);
    if length.saturating_add(8) >= size {
        return Ok(0);
    }
    let mut header = vec![0; if length <= HEADER_BYTES_MAX { length as usize } else { 0 }];
    file.read_exact_at(&mut header, 8)?;
    let anchor = (8 + length).wrapping_add(anchor(&header));
    Ok(anchor.wrapping_neg() % ALLOCATION_ALIGNMENT)
}

/// Returns the offset of the tensor whose alignment also aligns the most bytes of other tensors. That is not always
/// the first tensor: in a quantized model, the weights follow scales of four bytes each.
fn anchor(header: &[u8]) -> u64 {
    // The client reports an invalid header, and may also map such a file as plain bytes.
    let entries: BTreeMap<String, HeaderEntry> = serde_json::from_slice(header).unwrap_or_default();
    let mut groups = [(0_u64, u64::MAX); TENSOR_ALIGNMENT as usize];
    for [start, end] in entries.values().map(|entry| entry.data_offsets).filter(|[start, end]| start < end) {
        let (bytes, first) = &mut groups[(start % TENSOR_ALIGNMENT) as usize];
        *bytes = bytes.saturating_add(end - start);
        *first = start.min(*first);
    }
    let groups = groups.into_iter().filter(|&(bytes, _)| bytes > 0);
    groups.max_by_key(|&(bytes, first)| (bytes, !first)).map_or(0, |(_, first)| first)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn anchor_is_the_first_tensor_of_the_largest_aligned_group() {
        let header = |offsets: &[u64]| {
            let entry = |pair: &[u64]| format!(r#","{}":{{"dtype":"U8","data_offsets":{pair:?}}}"#, pair[0]);
            format!(
                r#"{{"__metadata__":{{"format":"pt"}}{}}}"#,
                offsets.windows(2).map(entry).collect::<String>()
            )
        };
        assert_eq!(anchor(header(&[0, 1024, 2048, 2050]).as_bytes()), 0);
        assert_eq!(anchor(header(&[0, 4, 8, 12, 1036, 2060]).as_bytes()), 12);
        assert_eq!(anchor(header(&[0, 8, 16]).as_bytes()), 0);
        assert_eq!(anchor(b"{\"cut"), 0);
    }
}
