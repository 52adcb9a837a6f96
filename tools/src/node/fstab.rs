//! Detects data directories whose filesystem is listed in `/etc/fstab` but is not mounted.

use crate::cli::{self, Failure, Outcome};
use crate::node::data_dir::DataDir;
use crate::process::mounts;
use kos_types::mounts::fstab::{self, PATH as FSTAB};
use std::path::{Path, PathBuf};

/// Checks whether a directory belongs on a filesystem that `/etc/fstab` lists but that is not mounted. If so,
/// returns that filesystem's mount point.
pub(crate) fn unmounted(dir: &Path) -> Outcome<Option<PathBuf>> {
    let entries = fstab::read().map_err(|error| Failure::io("read", Path::new(FSTAB), &error))?;
    let table = mounts::table().map_err(|error| Failure::io("read the mounts above", dir, &error))?;
    Ok(mount_point_of(entries, dir).filter(|point| !table.iter().any(|mount| mount.point == *point)))
}

/// Returns the innermost fstab mount point that contains `dir`. `/` is ignored, because it is always mounted.
fn mount_point_of(entries: Vec<fstab::Entry>, dir: &Path) -> Option<PathBuf> {
    let points = entries.into_iter().map(|entry| entry.point);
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
        let text = b"# /dev/sdz /data/b ext4 defaults 0 0\nUUID=1 / ext4 errors=remount-ro 0 1\n\
            \t/dev/sda\t/data/ ext4 nofail 0 2\n/dev/sdb /data/a\\040b xfs\n/dev/sdc none swap sw 0 0\n/dev/sdd\n\n";
        let point = |dir: &str| {
            mount_point_of(fstab::parse(text), Path::new(dir)).map(|point| point.display().to_string())
        };
        assert_eq!(point("/data"), Some("/data".into()));
        assert_eq!(point("/data/b/kosfs"), Some("/data".into()));
        assert_eq!(point("/data/a b/kosfs"), Some("/data/a b".into()));
        assert_eq!((point("/data2"), point("/var/lib/kosfs"), point("/")), (None, None, None));
    }
}
