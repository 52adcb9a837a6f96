//! Identifies the disk that holds a directory.

use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use rustix::fs::{major, makedev};

use super::{MountEntry, containing, table};

/// Returns a number that is the same for all directories which share their free space and their failures. It is the
/// device number, except that each Btrfs subvolume and ZFS dataset has its own. Do not store the result.
///
/// # Errors
/// If `dir` or the mount table cannot be read.
pub fn disk_of(dir: &Path) -> io::Result<u64> {
    let device = dir.metadata()?.dev();
    if major(device) != 0 {
        return Ok(device);
    }
    Ok(containing(&table()?, &dir.canonicalize()?).and_then(pool).unwrap_or(device))
}

fn pool(mount: &MountEntry) -> Option<u64> {
    match &*mount.fstype {
        // The mount table has the number of the whole filesystem.
        "btrfs" => Some(makedev(mount.device.0, mount.device.1)),
        "zfs" => {
            let mut hasher = DefaultHasher::new();
            mount.source.split('/').next().hash(&mut hasher);
            Some(hasher.finish())
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn datasets_of_a_pool_are_one_disk() {
        let table = super::super::parse(
            b"1 0 0:51 / /a rw - zfs tank/a rw\n2 0 0:52 / /b rw - zfs tank rw\n3 0 0:53 / /c rw - zfs fast/a rw\n",
        );
        let [a, b, c] = [0, 1, 2].map(|at| super::pool(&table[at]));
        assert!(a.is_some() && a == b && a != c);
    }
}
