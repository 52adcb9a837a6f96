//! Reads the kernel's mount table without accessing any mount, and lazily unmounts dead kosfs mounts.

use std::collections::HashSet;
use std::ffi::OsString;
use std::io;
use std::os::unix::ffi::OsStringExt;
use std::path::{Path, PathBuf};

/// The filesystem types under which kosfs appears in the mount table. `fuseblk` is FUSE with a block device.
/// kosfs uses it where possible, because Linux does not forward sync(2) to plain FUSE mounts.
const FSTYPES: [&str; 2] = ["fuse.kosfs", "fuseblk.kosfs"];

const SYMLINKS_MAX: usize = 40;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct MountEntry {
    id: u64,
    parent: u64,
    pub(crate) point: PathBuf,
    pub(crate) fstype: String,
    pub(crate) source: String,
}

impl MountEntry {
    pub(crate) fn is_kosfs(&self) -> bool {
        FSTYPES.contains(&&*self.fstype)
    }
}

/// Returns the mounts in this process's mount namespace. A mount is left out if another mount covers one of
/// its parent directories. If several mounts are stacked on the same directory, all of them are returned.
pub(crate) fn table() -> io::Result<Vec<MountEntry>> {
    Ok(reachable(parse(&std::fs::read("/proc/self/mountinfo")?)))
}

/// Filters the unreachable mounts out of the table. A mount is unreachable if another mount covers one of its
/// parent directories. Its submounts are then unreachable too.
fn reachable(mut table: Vec<MountEntry>) -> Vec<MountEntry> {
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

/// Returns the topmost mount at `dir`, if `dir` is a mount point.
pub(crate) fn at(dir: &Path) -> io::Result<Option<MountEntry>> {
    Ok(topmost(&table()?, dir).cloned())
}

fn topmost<'a>(table: &'a [MountEntry], dir: &Path) -> Option<&'a MountEntry> {
    let here = || table.iter().filter(|mount| mount.point == dir);
    here().find(|mount| !here().any(|other| other.parent == mount.id && other.id != mount.id))
}

fn parse(mountinfo: &[u8]) -> Vec<MountEntry> {
    mountinfo.split(|byte| *byte == b'\n').filter_map(parse_line).collect()
}

/// Parses a mountinfo line: `id parent major:minor root point options [optional…] - fstype source
/// super-options`.
fn parse_line(line: &[u8]) -> Option<MountEntry> {
    let words: Vec<&[u8]> = line.split(|byte| *byte == b' ').collect();
    let dash = 6 + words.get(6..)?.iter().position(|word| *word == b"-")?;
    let number = |at: usize| std::str::from_utf8(words.get(at)?).ok()?.parse().ok();
    let text = |at: usize| words.get(at).map(|word| String::from_utf8_lossy(&unescape(word)).into_owned());
    Some(MountEntry {
        id: number(0)?,
        parent: number(1)?,
        point: PathBuf::from(OsString::from_vec(unescape(words.get(4)?))),
        fstype: text(dash + 1)?,
        source: text(dash + 2)?,
    })
}

/// Undoes the kernel's escapes: a space is written `\040`, a backslash `\134`.
pub(crate) fn unescape(word: &[u8]) -> Vec<u8> {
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

/// Returns the canonical socket path in a mount source of the form `DIR/kos.sock[:/subtree]`. Returns `None`
/// for other sources, or if `DIR` does not exist.
pub(crate) fn socket_of(source: &str) -> Option<PathBuf> {
    let end = source.rfind("kos.sock:/").map_or(source.len(), |at| at + "kos.sock".len());
    let socket = Path::new(&source[..end]);
    let dir = socket.parent()?.canonicalize().ok()?;
    (socket.file_name()? == "kos.sock").then(|| dir.join("kos.sock"))
}

/// Returns the absolute path of a mount point, with symbolic links resolved. Never accesses the mounted
/// filesystem, which may hang.
pub(crate) fn resolve(dir: &Path) -> io::Result<PathBuf> {
    let table = table()?;
    let mut path = std::path::absolute(dir)?;
    for _hop in 0..SYMLINKS_MAX {
        path = canonicalize_parent(&path)?;
        if table.iter().any(|mount| mount.point == path) {
            return Ok(path);
        }
        let Ok(target) = std::fs::read_link(&path) else { return Ok(path) };
        path = path.parent().unwrap_or_else(|| Path::new("/")).join(target);
    }
    Err(io::Error::other("too many levels of symbolic links"))
}

/// Canonicalizes the parent directory but not the last component. If the parent does not exist, the path is
/// returned unchanged.
fn canonicalize_parent(path: &Path) -> io::Result<PathBuf> {
    let (Some(parent), Some(name)) = (path.parent(), path.file_name()) else {
        // The path is `/` or ends in `..`, so it has no last component to preserve.
        return path.canonicalize();
    };
    match parent.canonicalize() {
        Ok(parent) => Ok(parent.join(name)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(path.to_path_buf()),
        Err(error) => Err(error),
    }
}

/// Lazily unmounts a kosfs mount. Panics for any other filesystem.
pub(crate) fn detach(mount: &MountEntry) -> io::Result<()> {
    assert!(mount.is_kosfs(), "refusing to unmount a filesystem that is not kosfs");
    kos_fuse::detach_dead(&mount.point)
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

    #[test]
    fn a_source_names_its_socket() {
        let root = Some(PathBuf::from("/kos.sock"));
        assert_eq!(socket_of("/kos.sock"), root);
        assert_eq!(socket_of("/proc/../kos.sock:/mem/a:/b"), root);
        assert_eq!(socket_of("/none/kos.sock"), None);
        assert_eq!(socket_of("kosfs"), None);
    }

    #[test]
    fn a_path_resolves_without_its_last_name_existing() {
        assert_eq!(resolve(Path::new("/proc/../no-such-dir")).ok(), Some(PathBuf::from("/no-such-dir")));
        assert_eq!(resolve(Path::new("/")).ok(), Some(PathBuf::from("/")));
    }
}
