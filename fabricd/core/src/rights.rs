//! Permission checks for a mount on a machine whose root user is not trusted.
//!
//! That root user can impersonate any other user, so the user ID in a request proves nothing. These checks
//! therefore allow an operation if at least one non-root user could perform it.

use kos_types::Attr;

/// The kind of access that an operation needs to an inode.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RequiredAccess {
    /// Read a file's data or a directory's entries. Execute permission is enough, because running a program
    /// requires reading it.
    Read,
    /// Change a file's data or a directory's entries.
    Write,
    /// Look up names in a directory.
    Search,
    /// Change the inode's attributes, which requires ownership.
    Own,
}

/// Returns true if at least one non-root user has the required access. This is always true if a non-root user
/// owns the inode, because the owner can change the inode's mode.
#[must_use]
pub const fn non_root_may(attr: &Attr, need: RequiredAccess) -> bool {
    let of_group = if attr.gid == 0 { 0 } else { attr.mode >> 3 };
    let bits = (attr.mode | of_group) & 7;
    attr.uid != 0
        || match need {
            RequiredAccess::Read => bits & 5 != 0,
            RequiredAccess::Write => bits & 2 != 0,
            RequiredAccess::Search => bits & 1 != 0,
            RequiredAccess::Own => false,
        }
}

/// Returns true if at least one non-root user may remove an entry from the directory `dir`. `named` holds the
/// attributes of the inode that the entry refers to.
#[must_use]
pub const fn non_root_may_remove(dir: &Attr, named: &Attr) -> bool {
    const STICKY: u32 = 0o1000;
    non_root_may(dir, RequiredAccess::Write) && (dir.mode & STICKY == 0 || dir.uid != 0 || named.uid != 0)
}

#[cfg(test)]
mod tests {
    use kos_types::{FileKind, Ino, Time};

    use super::*;

    fn of(uid: u32, gid: u32, mode: u32) -> Attr {
        let time = Time::default();
        Attr {
            ino: Ino(9),
            kind: FileKind::File,
            mode,
            nlink: 1,
            uid,
            gid,
            rdev: 0,
            size: 0,
            bytes: 0,
            atime: time,
            mtime: time,
            ctime: time,
            btime: time,
            sealed: false,
        }
    }

    #[test]
    fn access_to_root_owned_files_follows_mode_bits() {
        let all = [RequiredAccess::Read, RequiredAccess::Write, RequiredAccess::Search, RequiredAccess::Own];
        for (attr, may) in [
            (of(0, 0, 0o770), [false; 4]),
            (of(0, 0, 0o755), [true, false, true, false]),
            (of(0, 5, 0o070), [true, true, true, false]),
            (of(0, 5, 0o002), [false, true, false, false]),
            (of(7, 0, 0), [true; 4]),
        ] {
            assert_eq!(all.map(|need| non_root_may(&attr, need)), may, "{attr:?}");
        }
    }

    #[test]
    fn root_owned_entry_in_sticky_directory_cannot_be_removed() {
        let tmp = of(0, 0, 0o1777);
        assert!(non_root_may_remove(&tmp, &of(7, 7, 0)) && !non_root_may_remove(&tmp, &of(0, 0, 0o666)));
        assert!(non_root_may_remove(&of(0, 0, 0o777), &of(0, 0, 0)));
        assert!(!non_root_may_remove(&of(0, 0, 0o755), &of(7, 7, 0)));
    }
}
