//! Permission checks for mounts whose machine's root user is not trusted. That user can impersonate any other
//! user, so the mount is allowed whatever some non-root user could do.

use kos_types::Attr;

/// The kind of access that an operation needs to an inode.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Need {
    /// Read a file's data or a directory's entries. Execute permission is enough, because running a program
    /// requires reading it.
    Read,
    /// Change a file's data or a directory's entries.
    Write,
    /// Look up names in a directory.
    Enter,
    /// Change the inode's attributes, which requires ownership.
    Own,
}

/// Returns true if some non-root user has this access, or could gain it by changing the mode of an inode that
/// they own.
#[must_use]
pub const fn anyone_may(attr: &Attr, need: Need) -> bool {
    let of_group = if attr.gid == 0 { 0 } else { attr.mode >> 3 };
    let bits = (attr.mode | of_group) & 7;
    attr.uid != 0
        || match need {
            Need::Read => bits & 5 != 0,
            Need::Write => bits & 2 != 0,
            Need::Enter => bits & 1 != 0,
            Need::Own => false,
        }
}

/// Returns true if some non-root user may remove the entry for `named` from `dir`.
#[must_use]
pub const fn anyone_may_remove(dir: &Attr, named: &Attr) -> bool {
    const STICKY: u32 = 0o1000;
    anyone_may(dir, Need::Write) && (dir.mode & STICKY == 0 || dir.uid != 0 || named.uid != 0)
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
    fn roots_files_are_as_closed_as_their_bits_say() {
        let all = [Need::Read, Need::Write, Need::Enter, Need::Own];
        for (attr, may) in [
            (of(0, 0, 0o770), [false; 4]),
            (of(0, 0, 0o755), [true, false, true, false]),
            (of(0, 5, 0o070), [true, true, true, false]),
            (of(0, 5, 0o002), [false, true, false, false]),
            (of(7, 0, 0), [true; 4]),
        ] {
            assert_eq!(all.map(|need| anyone_may(&attr, need)), may, "{attr:?}");
        }
    }

    #[test]
    fn what_root_has_in_a_sticky_directory_stays() {
        let tmp = of(0, 0, 0o1777);
        assert!(anyone_may_remove(&tmp, &of(7, 7, 0)) && !anyone_may_remove(&tmp, &of(0, 0, 0o666)));
        assert!(anyone_may_remove(&of(0, 0, 0o777), &of(0, 0, 0)));
        assert!(!anyone_may_remove(&of(0, 0, 0o755), &of(7, 7, 0)));
    }
}
