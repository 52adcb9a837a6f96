//! Decides which paths a user may learn from control files, events and health.

use alloc::format;
use alloc::string::String;

use kos_types::{Attr, Ino, Result, Viewer};

use crate::acl::{self, Acl};
use crate::policy::DEPTH_MAX;
use crate::{MetadataRead, read};

const READ: u16 = 4;
const SEARCH: u16 = 1;

fn permits<T: MetadataRead>(tables: &T, viewer: &Viewer, attr: &Attr, bits: u16) -> Result<bool> {
    if viewer.is_anonymous() {
        let list = read::own_xattr(tables, attr.ino, acl::ACCESS)?;
        return Ok(kos_types::permits_everybody(attr.mode, list.as_deref(), bits as u8));
    }
    // An owner can change the mode.
    Ok(viewer.uid == attr.uid || permits_other(tables, viewer, attr, bits)?)
}

/// Whether an inode grants all permission `bits` to a user who is not its owner.
pub(crate) fn permits_other<T: MetadataRead>(
    tables: &T,
    viewer: &Viewer,
    attr: &Attr,
    bits: u16,
) -> Result<bool> {
    if let Some(list) = read::own_xattr(tables, attr.ino, acl::ACCESS)? {
        return Ok(Acl::decode(&list)?.permits(viewer, attr.gid, bits));
    }
    let shift = if viewer.groups.contains(&attr.gid) { 3 } else { 0 };
    Ok(attr.mode >> shift & u32::from(bits) == u32::from(bits))
}

/// Whether `viewer` may know the path of `ino`. The viewer must be able to search each directory on the way. The viewer
/// must also be able to list each name, unless the named inode belongs to the viewer or to one of the viewer's groups.
///
/// # Errors
/// `Io` if the metadata cannot be read.
pub fn may_know<T: MetadataRead>(tables: &T, viewer: &Viewer, ino: Ino) -> Result<bool> {
    if viewer.uid == 0 {
        return Ok(true);
    }
    let mut entry = read::inode(tables, ino)?.attr;
    for _ in 0..DEPTH_MAX {
        let Some(parent) = read::any_parent(tables, entry.ino)? else { return Ok(true) };
        let dir = read::inode(tables, parent)?.attr;
        let is_own = entry.uid == viewer.uid || viewer.groups.contains(&entry.gid);
        if !permits(tables, viewer, &dir, if is_own { SEARCH } else { SEARCH | READ })? {
            return Ok(false);
        }
        entry = dir;
    }
    Ok(false)
}

/// Whether `viewer` may also list the directory `dir`, and read its attributes.
///
/// # Errors
/// `Io` if the metadata cannot be read.
pub fn may_list<T: MetadataRead>(tables: &T, viewer: &Viewer, dir: Ino) -> Result<bool> {
    Ok(viewer.uid == 0
        || may_know(tables, viewer, dir)?
            && permits(tables, viewer, &read::inode(tables, dir)?.attr, SEARCH | READ)?)
}

/// Returns the path of `ino` below the mount point if every user may know it.
pub fn public_path<T: MetadataRead>(tables: &T, ino: Ino) -> Option<String> {
    read::path_below_mount(tables, ino).filter(|_| may_know(tables, &Viewer::ANYBODY, ino) == Ok(true))
}

/// Names an inode in a text that every user can read.
pub fn public_name<T: MetadataRead>(tables: &T, ino: Ino) -> String {
    public_path(tables, ino).unwrap_or_else(|| match read::inode(tables, ino) {
        Ok(inode) => format!("inode {} of user {}", ino.0, inode.attr.uid),
        Err(_) => format!("inode {}", ino.0),
    })
}
