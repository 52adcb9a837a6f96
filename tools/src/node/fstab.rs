//! Detects data directories whose filesystem is listed in `/etc/fstab` but is not mounted.

use crate::cli::{self, Failure, Outcome};
use crate::node::data_dir::DataDir;
use crate::process::mounts;
use std::ffi::OsString;
use std::io;
use std::os::unix::ffi::OsStringExt;
use std::path::{Path, PathBuf};

const FSTAB: &str = "/etc/fstab";

/// Checks whether a directory belongs on a filesystem that `/etc/fstab` lists but that is not mounted. If so,
/// returns that filesystem's mount point.
pub(crate) fn unmounted(dir: &Path) -> Outcome<Option<PathBuf>> {
    let fstab = match std::fs::read(FSTAB) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        fstab => fstab.map_err(|error| Failure::io("read", Path::new(FSTAB), &error))?,
    };
    let table = mounts::table().map_err(|error| Failure::io("read the mounts above", dir, &error))?;
    Ok(mount_point_of(&fstab, dir).filter(|point| !table.iter().any(|mount| mount.point == *point)))
}

/// Returns the innermost fstab mount point that contains `dir`. `/` is ignored, because it is always mounted.
fn mount_point_of(fstab: &[u8], dir: &Path) -> Option<PathBuf> {
    let point = |line: &[u8]| {
        let mut words = line.split(u8::is_ascii_whitespace).filter(|word| !word.is_empty());
        let source = words.next().filter(|word| !word.starts_with(b"#"));
        let point = source.and_then(|_| words.next())?;
        // Collecting the components removes a trailing slash.
        Some(PathBuf::from(OsString::from_vec(mounts::unescape(point))).components().collect::<PathBuf>())
    };
    let points = fstab.split(|byte| *byte == b'\n').filter_map(point);
    let above = points.filter(|point| point.parent().is_some() && dir.starts_with(point));
    above.max_by_key(|point| point.components().count())
}

/// Checks that the filesystems of the data directories are mounted. For a new node (`is_new`), an unmounted
/// disk is an error. For an existing node it causes only a warning, because that node can start without the
/// disk.
pub(crate) fn check_mounted<'a>(data_dirs: impl Iterator<Item = &'a DataDir>, is_new: bool) -> Outcome<()> {
    for data_dir in data_dirs {
        let Some(point) = unmounted(&data_dir.path)? else { continue };
        let (dir, word) = (data_dir.path.display(), cli::shell_quote(point.as_os_str()));
        let what = format!("{dir} is on a filesystem that is listed in {FSTAB} but is not mounted");
        if is_new {
            return Err(Failure::new(format!("{what}; run `mount {word}` and try again")));
        }
        cli::print_error(format_args!(
            "{what}; the node starts without that disk. To use the disk, run `kos down`, `mount {word}` and `kos up`"
        ));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn innermost_fstab_mount_point_is_found() {
        let fstab = b"# /dev/sdz /data/b ext4 defaults 0 0\nUUID=1 / ext4 errors=remount-ro 0 1\n\
            \t/dev/sda\t/data/ ext4 nofail 0 2\n/dev/sdb /data/a\\040b xfs\n/dev/sdc none swap sw 0 0\n/dev/sdd\n\n";
        let point =
            |dir: &str| mount_point_of(fstab, Path::new(dir)).map(|point| point.display().to_string());
        assert_eq!(point("/data"), Some("/data".into()));
        assert_eq!(point("/data/b/kosfs"), Some("/data".into()));
        assert_eq!(point("/data/a b/kosfs"), Some("/data/a b".into()));
        assert_eq!((point("/data2"), point("/var/lib/kosfs"), point("/")), (None, None, None));
    }
}
