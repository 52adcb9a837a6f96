//! Parses the extensions that the kernel may append to a request that creates an inode.

use super::cursor::{Cursor, Fault, Malformed};

/// The length of an extension's header in bytes. The header holds the extension's type and total size. That
/// total includes the header itself.
const HEAD_BYTES: u32 = 8;
/// The size of each extension is a multiple of this.
const ALIGNMENT: u32 = 8;
/// The type code of the extension that lists supplementary groups. It is 32 because the codes 0 to 31 are
/// used for lists of security contexts. In that range, the code is the number of contexts.
const GROUPS: u32 = 32;

/// Removes the extensions from the end of `payload` and parses them. The `bytes` argument is their total
/// length.
///
/// Returns the remaining payload, and the group ID from the extensions, if any. That ID is the group of the
/// parent directory. The kernel sends it only if the caller has this group as a supplementary group.
pub(super) fn split_off(payload: &[u8], bytes: u32) -> Result<(&[u8], Option<u32>), Malformed> {
    let short = Malformed::new("payload with extensions", Fault::Short);
    let at = payload.len().checked_sub(bytes as usize).ok_or(short)?;
    let (payload, extensions) = payload.split_at(at);
    let mut from = Cursor::new(extensions, "extension");
    let mut group = None;
    while !from.is_empty() {
        let (size, kind) = (from.u32()?, from.u32()?);
        if size < HEAD_BYTES || !size.is_multiple_of(ALIGNMENT) {
            return Err(Malformed::new("size of an extension", Fault::Range));
        }
        let inner = from.bytes((size - HEAD_BYTES) as usize)?;
        if kind == GROUPS && group.is_none() {
            group = first_group(inner)?;
        }
    }
    Ok((payload, group))
}

/// Returns the first group in the list. The kernel sends only one group, but this still checks that the list
/// is as long as its count field says.
fn first_group(groups: &[u8]) -> Result<Option<u32>, Malformed> {
    let mut from = Cursor::new(groups, "list of groups");
    let count = from.u32()?;
    let mut first = None;
    for _ in 0..count {
        let group = from.u32()?;
        first = first.or(Some(group));
    }
    Ok(first)
}
