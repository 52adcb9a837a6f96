//! Reads the kernel's mount table without accessing any mount.

use std::collections::HashSet;
use std::ffi::OsString;
use std::io;
use std::os::unix::ffi::OsStringExt;
use std::path::{Path, PathBuf};

/// The mount table of this process. The file reports `POLLPRI` after each change.
pub const OWN_TABLE: &str = "/proc/self/mountinfo";
/// The filesystem types under which kosfs appears in the mount table. `fuseblk` is FUSE with a block device.
/// kosfs uses it where possible, because Linux does not forward sync(2) to plain FUSE mounts.
const FSTYPES: [&str; 2] = ["fuse.kosfs", "fuseblk.kosfs"];

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MountEntry {
    pub id: u64,
    /// The ID of the mount that holds the mount point.
    pub parent: u64,
    /// The major and the minor number. Bind mounts have those of their origin.
    pub device: (u32, u32),
    /// The directory of the mounted filesystem that appears at `point`.
    pub root: PathBuf,
    pub point: PathBuf,
    pub is_read_only: bool,
    pub fstype: String,
    pub source: String,
    /// The filesystem's options, separated by commas.
    options: String,
}

impl MountEntry {
    #[must_use]
    pub fn is_kosfs(&self) -> bool {
        FSTYPES.contains(&&*self.fstype)
    }

    #[must_use]
    pub fn has_option(&self, option: &str) -> bool {
        self.options.split(',').any(|own| own == option)
    }
}

/// Returns all mounts of this process's mount namespace.
///
/// # Errors
/// Fails if `/proc` is not available.
pub fn all() -> io::Result<Vec<MountEntry>> {
    Ok(parse(&std::fs::read(OWN_TABLE)?))
}

/// Returns all mounts that another thread sees.
///
/// # Errors
/// Fails if the thread is not visible in `/proc`.
pub fn all_of(thread: u32) -> io::Result<Vec<MountEntry>> {
    Ok(parse(&std::fs::read(format!("/proc/{thread}/mountinfo"))?))
}

/// Returns the mounts of this process that are [`reachable`]. If several mounts are stacked on the same directory,
/// all of them are returned.
///
/// # Errors
/// Fails if `/proc` is not available.
pub fn table() -> io::Result<Vec<MountEntry>> {
    all().map(reachable)
}

/// Filters the unreachable mounts out of the table. A mount is unreachable if another mount covers one of its
/// parent directories. Its submounts are then unreachable too.
#[must_use]
pub fn reachable(mut table: Vec<MountEntry>) -> Vec<MountEntry> {
    let points: HashSet<(u64, &Path)> = table.iter().map(|mount| (mount.parent, &*mount.point)).collect();
    let is_covered = |mount: &&MountEntry| {
        // Ignore mounts on `/` itself. They hide nothing, because path lookup starts at the process's root
        // directory and does not enter a mount stacked on it.
        let mut above = mount.point.ancestors().skip(1).filter(|dir| dir.parent().is_some());
        above.any(|dir| points.contains(&(mount.parent, dir)))
    };
    let mut hidden: HashSet<u64> = table.iter().filter(is_covered).map(|mount| mount.id).collect();
    loop {
        let on_hidden = |mount: &&MountEntry| hidden.contains(&mount.parent) && !hidden.contains(&mount.id);
        let more: Vec<u64> = table.iter().filter(on_hidden).map(|mount| mount.id).collect();
        if more.is_empty() {
            break;
        }
        hidden.extend(more);
    }
    table.retain(|mount| !hidden.contains(&mount.id));
    table
}

/// Returns the visible mount at `dir`, if `dir` is a mount point.
#[must_use]
pub fn topmost<'a>(table: &'a [MountEntry], dir: &Path) -> Option<&'a MountEntry> {
    let here = || table.iter().filter(|mount| mount.point == dir);
    here().find(|mount| !here().any(|other| other.parent == mount.id && other.id != mount.id))
}

/// Returns the mount that holds a path, which must be absolute and free of symbolic links.
#[must_use]
pub fn containing<'a>(table: &'a [MountEntry], path: &Path) -> Option<&'a MountEntry> {
    path.ancestors().find_map(|dir| topmost(table, dir))
}

#[must_use]
pub fn parse(mountinfo: &[u8]) -> Vec<MountEntry> {
    mountinfo.split(|byte| *byte == b'\n').filter_map(parse_line).collect()
}

/// Parses a mountinfo line: `id parent major:minor root point options [optional…] - fstype source
/// super-options`.
fn parse_line(line: &[u8]) -> Option<MountEntry> {
    let words: Vec<&[u8]> = line.split(|byte| *byte == b' ').collect();
    let dash = 6 + words.get(6..)?.iter().position(|word| *word == b"-")?;
    let number = |at: usize| std::str::from_utf8(words.get(at)?).ok()?.parse().ok();
    let text = |at: usize| words.get(at).map(|word| String::from_utf8_lossy(&unescape(word)).into_owned());
    let path = |at: usize| words.get(at).map(|word| PathBuf::from(OsString::from_vec(unescape(word))));
    let (major, minor) = std::str::from_utf8(words[2]).ok()?.split_once(':')?;
    Some(MountEntry {
        id: number(0)?,
        parent: number(1)?,
        device: (major.parse().ok()?, minor.parse().ok()?),
        root: path(3)?,
        point: path(4)?,
        is_read_only: words[5].split(|byte| *byte == b',').any(|option| option == b"ro"),
        fstype: text(dash + 1)?,
        source: text(dash + 2)?,
        options: text(dash + 3)?,
    })
}

/// Undoes the kernel's escapes: a space is written `\040`, a backslash `\134`.
#[must_use]
pub fn unescape(word: &[u8]) -> Vec<u8> {
    let mut plain = Vec::with_capacity(word.len());
    let mut rest = word;
    while let Some((first, tail)) = rest.split_first() {
        match octal(rest) {
            Some(byte) => {
                plain.push(byte);
                rest = &rest[4..];
            }
            None => {
                plain.push(*first);
                rest = tail;
            }
        }
    }
    plain
}

fn octal(text: &[u8]) -> Option<u8> {
    let [b'\\', digits @ ..] = text.get(..4)? else { return None };
    digits.iter().try_fold(0_u8, |value, digit| {
        let digit = digit.checked_sub(b'0').filter(|digit| *digit < 8)?;
        value.checked_mul(8)?.checked_add(digit)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const TABLE: &[u8] = b"\
22 1 8:1 / / rw,relatime shared:1 - ext4 /dev/sda1 rw
40 22 0:45 / /kos rw,nosuid shared:7 master:2 - fuse.kosfs kosfs rw,user_id=0
41 22 0:46 / /mnt/a\\040b\\134c\\011d rw - fuse.kosfs ko\\040s rw
42 40 0:47 / /kos rw - tmpfs none rw
nonsense
43 22 0:48 / /short rw shared:3
";

    #[test]
    fn lines_are_read_with_any_number_of_optional_words() {
        let table = parse(TABLE);
        assert_eq!(table.len(), 4);
        assert_eq!((table[0].id, table[0].parent, table[0].fstype.as_str()), (22, 1, "ext4"));
        assert_eq!((table[1].point.as_path(), table[1].source.as_str()), (Path::new("/kos"), "kosfs"));
        assert!(table[1].is_kosfs() && !table[0].is_kosfs());
    }

    #[test]
    fn octal_escapes_are_undone() {
        let table = parse(TABLE);
        assert_eq!(table[2].point, Path::new("/mnt/a b\\c\td"));
        assert_eq!(table[2].source, "ko s");
        assert_eq!(unescape(br"a\04"), br"a\04");
        assert_eq!(unescape(br"\0409"), b" 9");
        assert_eq!(unescape(br"\777\089"), br"\777\089");
        assert_eq!(unescape(br"\377"), [0xff]);
    }

    #[test]
    fn topmost_stacked_mount_is_returned() {
        let table = parse(TABLE);
        assert_eq!(topmost(&table, Path::new("/kos")).map(|mount| mount.fstype.as_str()), Some("tmpfs"));
        assert_eq!(topmost(&table, Path::new("/")).map(|mount| mount.id), Some(22));
        assert_eq!(topmost(&table, Path::new("/kos/mem")), None);
    }

    #[test]
    fn hidden_mounts_are_omitted() {
        let table = parse(
            b"22 1 8:1 / / rw - ext4 /dev/sda1 rw\n\
              30 22 0:45 / /var/lib/kosfs/ram rw - tmpfs kosfs-ram rw\n\
              31 30 0:46 / /var/lib/kosfs/ram/deep rw - tmpfs none rw\n\
              32 22 0:47 / /var/lib rw - tmpfs none rw\n\
              33 32 0:48 / /var/lib/kosfs/ram rw - tmpfs kosfs-ram rw\n\
              34 22 0:49 / / rw - tmpfs none rw\n\
              35 33 0:50 / /var/lib/kosfs/ram rw - tmpfs none rw\n",
        );
        let left: Vec<u64> = reachable(table).iter().map(|mount| mount.id).collect();
        assert_eq!(left, [22, 32, 33, 34, 35]);
    }
}
