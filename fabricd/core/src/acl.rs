//! POSIX access control lists (ACLs): their encoding in the `system.posix_acl_*` attributes, and their
//! relation to mode bits. The rules follow Linux's fs/posix_acl.c, whose function names the comments cite.

use alloc::vec::Vec;

use kos_types::{Error, Kind, Result, Viewer};

/// The extended attribute that holds the ACL used for permission checks.
pub(crate) const ACCESS: &[u8] = kos_types::xattr::ACL;
/// The extended attribute that stores a directory's default ACL. New files and subdirectories inherit that
/// ACL.
pub(crate) const DEFAULT: &[u8] = b"system.posix_acl_default";

const VERSION: u32 = 2;
const ENTRY_BYTES: usize = 8;
/// A placeholder for the ID field of an ACL entry. It is used if the entry names no specific user or group.
const NO_ID: u32 = u32::MAX;

const USER_OBJ: u16 = 0x01;
const USER: u16 = 0x02;
const GROUP_OBJ: u16 = 0x04;
const GROUP: u16 = 0x08;
const MASK: u16 = 0x10;
const OTHER: u16 = 0x20;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct AclEntry {
    tag: u16,
    perm: u16,
    id: u32,
}

/// An access control list that has passed validation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Acl(Vec<AclEntry>);

fn invalid_acl() -> Error {
    Error::new(Kind::Invalid, "the access control list is not valid")
}

impl Acl {
    /// Parses and validates an attribute value, like Linux's `posix_acl_from_xattr` and `posix_acl_valid`.
    pub(crate) fn decode(value: &[u8]) -> Result<Self> {
        let (version, rest) = value.split_first_chunk().ok_or_else(invalid_acl)?;
        let (entries, tail) = rest.as_chunks::<ENTRY_BYTES>();
        if u32::from_le_bytes(*version) != VERSION || !tail.is_empty() {
            return Err(invalid_acl());
        }
        let entry = |e: &[u8; ENTRY_BYTES]| AclEntry {
            tag: u16::from_le_bytes([e[0], e[1]]),
            perm: u16::from_le_bytes([e[2], e[3]]),
            id: u32::from_le_bytes([e[4], e[5], e[6], e[7]]),
        };
        let acl = Self(entries.iter().map(entry).collect());
        if acl.is_valid() { Ok(acl) } else { Err(invalid_acl()) }
    }

    fn is_valid(&self) -> bool {
        let count = |tag| self.0.iter().filter(|e| e.tag == tag).count();
        let named = count(USER) + count(GROUP);
        let known = self.0.iter().all(|e| {
            e.perm <= 7
                && match e.tag {
                    USER | GROUP => e.id != NO_ID,
                    USER_OBJ | GROUP_OBJ | MASK | OTHER => true,
                    _ => false,
                }
        });
        // Check that the entries are sorted by their numeric tags, because Linux requires that order.
        known
            && self.0.is_sorted_by_key(|e| e.tag)
            && [USER_OBJ, GROUP_OBJ, OTHER].into_iter().all(|tag| count(tag) == 1)
            && count(MASK) <= 1
            && (named == 0 || count(MASK) == 1)
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut out = VERSION.to_le_bytes().to_vec();
        for e in &self.0 {
            out.extend_from_slice(&e.tag.to_le_bytes());
            out.extend_from_slice(&e.perm.to_le_bytes());
            out.extend_from_slice(&e.id.to_le_bytes());
        }
        out
    }

    /// Returns the three ACL entries that correspond to the file mode's owner, group and other bits. Each is
    /// given as `(bit offset in the mode, permissions)`. If the ACL has a mask entry, the mask takes the
    /// place of the group entry.
    fn mode_entries(&mut self) -> [(u32, Option<&mut u16>); 3] {
        let group = if self.0.iter().any(|e| e.tag == MASK) { MASK } else { GROUP_OBJ };
        let (mut user, mut middle, mut other) = (None, None, None);
        for e in &mut self.0 {
            match e.tag {
                USER_OBJ => user = Some(&mut e.perm),
                OTHER => other = Some(&mut e.perm),
                tag if tag == group => middle = Some(&mut e.perm),
                _ => (),
            }
        }
        [(6, user), (3, middle), (0, other)]
    }

    /// Returns the mode's permission bits for this ACL, like Linux's `posix_acl_equiv_mode`.
    pub(crate) fn mode(&mut self) -> u32 {
        self.mode_entries()
            .into_iter()
            .fold(0, |mode, (shift, perm)| mode | u32::from(perm.map_or(0, |p| *p)) << shift)
    }

    /// Whether the list gives `viewer`, who does not own the inode, all the permissions in `bits`, like Linux's
    /// `posix_acl_permission`. `gid` is the inode's group.
    pub(crate) fn permits(&self, viewer: &Viewer, gid: u32, bits: u16) -> bool {
        let find = |tag| self.0.iter().find(|e| e.tag == tag).map(|e| e.perm);
        let grants = |e: &AclEntry| e.perm & find(MASK).unwrap_or(7) & bits == bits;
        if let Some(named) = self.0.iter().find(|e| e.tag == USER && e.id == viewer.uid) {
            return grants(named);
        }
        let is_member = |e: &&AclEntry| match e.tag {
            GROUP_OBJ => viewer.groups.contains(&gid),
            GROUP => viewer.groups.contains(&e.id),
            _ => false,
        };
        let mut groups = self.0.iter().filter(is_member).peekable();
        if groups.peek().is_some() { groups.any(grants) } else { find(OTHER).unwrap_or(0) & bits == bits }
    }

    /// Returns true if mode bits alone can express this ACL.
    pub(crate) fn is_minimal(&self) -> bool {
        self.0.iter().all(|e| matches!(e.tag, USER_OBJ | GROUP_OBJ | OTHER))
    }

    /// Updates the ACL for a `chmod`, like Linux's `__posix_acl_chmod_masq`.
    pub(crate) fn chmod(&mut self, mode: u32) {
        for (shift, perm) in self.mode_entries() {
            if let Some(perm) = perm {
                *perm = (mode >> shift & 7) as u16;
            }
        }
    }

    /// Turns a directory's default ACL into the access ACL of a new inode. Permissions that the requested
    /// `mode` does not include are removed. Returns the new inode's permission bits.
    ///
    /// This corresponds to Linux's `posix_acl_create_masq`.
    pub(crate) fn create(&mut self, mode: u32) -> u32 {
        for (shift, perm) in self.mode_entries() {
            if let Some(perm) = perm {
                *perm &= (mode >> shift & 7) as u16;
            }
        }
        self.mode()
    }
}

#[cfg(test)]
mod tests {
    use alloc::vec;

    use super::*;

    fn acl(entries: &[(u16, u16, u32)]) -> Acl {
        Acl(entries.iter().map(|&(tag, perm, id)| AclEntry { tag, perm, id }).collect())
    }

    fn extended() -> Acl {
        acl(&[(USER_OBJ, 7, NO_ID), (USER, 6, 1), (GROUP_OBJ, 5, NO_ID), (MASK, 6, NO_ID), (OTHER, 1, NO_ID)])
    }

    fn perm(list: &Acl, tag: u16) -> Option<u16> {
        list.0.iter().find(|e| e.tag == tag).map(|e| e.perm)
    }

    #[test]
    fn valid_lists_round_trip() {
        for list in [extended(), acl(&[(USER_OBJ, 7, NO_ID), (GROUP_OBJ, 5, NO_ID), (OTHER, 0, NO_ID)])] {
            assert_eq!(Acl::decode(&list.encode()), Ok(list));
        }
    }

    #[test]
    fn invalid_lists_are_refused() {
        let refused = |entries: &[(u16, u16, u32)]| assert!(Acl::decode(&acl(entries).encode()).is_err());
        refused(&[]);
        refused(&[(USER_OBJ, 7, NO_ID), (GROUP_OBJ, 5, NO_ID)]);
        refused(&[(USER_OBJ, 8, NO_ID), (GROUP_OBJ, 5, NO_ID), (OTHER, 0, NO_ID)]);
        refused(&[(GROUP_OBJ, 5, NO_ID), (USER_OBJ, 7, NO_ID), (OTHER, 0, NO_ID)]);
        refused(&[(USER_OBJ, 7, NO_ID), (USER, 7, 5), (GROUP_OBJ, 5, NO_ID), (OTHER, 0, NO_ID)]);
        refused(&[(USER_OBJ, 7, NO_ID), (GROUP_OBJ, 5, NO_ID), (OTHER, 0, NO_ID), (0x40, 0, NO_ID)]);
        let good = extended().encode();
        assert!(Acl::decode(&good[..good.len() - 1]).is_err() && Acl::decode(&good[..3]).is_err());
        let mut version = vec![1, 0, 0, 0];
        version.extend_from_slice(&good[4..]);
        assert!(Acl::decode(&version).is_err());
    }

    #[test]
    fn the_mask_stands_for_the_group_in_modes() {
        let mut list = extended();
        assert_eq!(list.mode(), 0o761);
        list.chmod(0o640);
        assert_eq!(list.mode(), 0o640);
        assert_eq!(perm(&list, GROUP_OBJ), Some(5), "untouched");
        let mut minimal = acl(&[(USER_OBJ, 7, NO_ID), (GROUP_OBJ, 5, NO_ID), (OTHER, 0, NO_ID)]);
        minimal.chmod(0o604);
        assert_eq!((minimal.mode(), minimal.is_minimal()), (0o604, true));
    }

    #[test]
    fn inherited_acl_is_restricted_by_requested_mode() {
        let mut list = extended();
        assert_eq!(list.create(0o640), 0o640);
        assert_eq!(perm(&list, MASK), Some(4));
        assert_eq!(perm(&list, USER), Some(6), "the mask restricts it");
    }
}
