//! Generates names for the temporary files and partly recovered files that a rescue creates. A generated name
//! never collides with a user's file in the same directory. Every run generates the same names, so that it
//! can replace what an earlier run left.

use std::collections::HashSet;
use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt as _;

use kos_types::Ino;
use kos_types::limits::NAME_BYTES_MAX;

/// The temporary name of a file while it is being written.
const TEMP_FILE: &str = ".kos-rescue-part";
/// The suffix for the name of a file whose contents are partly lost.
const DAMAGED_SUFFIX: &str = ".damaged";

/// File names that the rescue must not use for its temporary or `.damaged` files. The user already has files
/// with these names in the directory being copied.
#[derive(Default)]
pub(super) struct ReservedNames(HashSet<Vec<u8>>);

impl ReservedNames {
    /// Records a name that exists in the source directory, so that no temporary or damaged file is given the
    /// same name.
    pub(super) fn reserve(&mut self, name: &[u8]) {
        let text = String::from_utf8_lossy(name);
        if text.starts_with(TEMP_FILE) || text.contains(DAMAGED_SUFFIX) {
            self.0.insert(name.to_vec());
        }
    }

    /// Returns the temporary name that a file has while it is being copied.
    pub(super) fn temporary(&self, ino: Ino) -> OsString {
        self.unused(b"", TEMP_FILE, ino)
    }

    /// Returns the name to give a file that could be recovered only in part. `name` is the file's original
    /// name.
    pub(super) fn damaged(&self, name: &[u8], ino: Ino) -> OsString {
        self.unused(name, DAMAGED_SUFFIX, ino)
    }

    /// Returns an unused file name made of `stem` and `suffix`. If the plain name is taken or too long,
    /// appends the inode number and a counter, and shortens the stem to fit. The inode number keeps two files
    /// distinct even if their shortened stems are equal.
    fn unused(&self, stem: &[u8], suffix: &str, ino: Ino) -> OsString {
        let (mut name, mut attempt) = ([stem, suffix.as_bytes()].concat(), 0_u64);
        while name.len() > NAME_BYTES_MAX || self.0.contains(&name) {
            attempt += 1;
            let suffix = format!("{suffix}-{}-{attempt}", ino.0);
            name = [&stem[..stem.len().min(NAME_BYTES_MAX - suffix.len())], suffix.as_bytes()].concat();
        }
        OsString::from_vec(name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn generated_names_avoid_user_files_and_each_other() {
        let mut names = ReservedNames::default();
        ["x.damaged", "x.damaged-7-1"].iter().for_each(|name| names.reserve(name.as_bytes()));
        assert_eq!(names.damaged(b"x", Ino(7)), "x.damaged-7-2");
        assert_eq!(names.damaged(b"y", Ino(8)), "y.damaged");
        let [one, other] = [1, 2].map(|ino| names.damaged(&[b'a'; NAME_BYTES_MAX], Ino(ino)));
        assert!(one != other && one.len() == NAME_BYTES_MAX);
    }
}
