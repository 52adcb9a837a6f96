//! Finds out how disks and swap areas are encrypted, for `kos status` and `kos doctor`.

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStringExt as _;
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::{fs, io};

use rustix::fs::{major, minor};

use super::fscrypt;
use crate::process::mounts;

/// Returns `fscrypt`, `dm-crypt` or `none`.
pub(crate) fn method(dir: &Path) -> io::Result<&'static str> {
    if fscrypt::has_policy(dir)? {
        return Ok("fscrypt");
    }
    Ok(if is_on_dm_crypt(dir)? { "dm-crypt" } else { "none" })
}

pub(super) fn is_on_dm_crypt(path: &Path) -> io::Result<bool> {
    let found = path.metadata()?;
    let device = if found.file_type().is_block_device() { found.rdev() } else { found.dev() };
    if major(device) != 0 {
        return Ok(is_dm_crypt(Path::new(&format!("/sys/dev/block/{}:{}", major(device), minor(device)))));
    }
    // Btrfs gives its files a device number that belongs to no block device.
    let (table, path) = (mounts::table()?, path.canonicalize()?);
    let mount = kos_types::mounts::containing(&table, &path).filter(|mount| mount.fstype == "btrfs");
    let source = mount.and_then(|mount| Path::new(&mount.source).canonicalize().ok());
    Ok(source
        .as_deref()
        .and_then(Path::file_name)
        .is_some_and(|name| is_btrfs_encrypted(Path::new("/sys/fs/btrfs"), name)))
}

/// Whether all devices of the Btrfs filesystem that includes the device `name` are encrypted.
fn is_btrfs_encrypted(filesystems: &Path, name: &OsStr) -> bool {
    let mut all =
        fs::read_dir(filesystems).into_iter().flatten().flatten().map(|entry| entry.path().join("devices"));
    all.find(|devices| devices.join(name).exists()).is_some_and(|devices| are_dm_crypt(&devices))
}

/// Whether a directory of sysfs lists devices, and all of them are encrypted.
fn are_dm_crypt(list: &Path) -> bool {
    let devices: Vec<_> = fs::read_dir(list).into_iter().flatten().collect();
    !devices.is_empty()
        && devices.into_iter().all(|entry| entry.is_ok_and(|entry| is_dm_crypt(&entry.path())))
}

/// Whether sysfs shows that a device is encrypted, or is built only from encrypted devices.
fn is_dm_crypt(device: &Path) -> bool {
    let uuid = fs::read_to_string(device.join("dm/uuid")).unwrap_or_default();
    ["CRYPT-LUKS", "CRYPT-PLAIN"].iter().any(|prefix| uuid.starts_with(prefix))
        || are_dm_crypt(&device.join("slaves"))
}

/// Returns the areas in the text of `/proc/swaps` that are not known to be encrypted or in RAM.
pub(crate) fn plain_swap(swaps: &str) -> Vec<PathBuf> {
    let names = swaps.lines().skip(1).filter_map(|line| line.split_whitespace().next());
    names
        .filter(|name| !name.starts_with("/dev/zram"))
        .map(|name| PathBuf::from(OsString::from_vec(mounts::unescape(name.as_bytes()))))
        .filter(|path| !matches!(is_on_dm_crypt(path), Ok(true)))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn btrfs_is_encrypted_only_if_all_its_devices_are() {
        let sysfs = tempfile::tempdir().expect("creates");
        for (device, uuid) in [
            ("a/devices/dm-0", "CRYPT-LUKS2-x"),
            ("b/devices/dm-1", "CRYPT-LUKS2-y"),
            ("b/devices/dm-2", "LVM-z"),
        ] {
            let dir = sysfs.path().join(device).join("dm");
            fs::create_dir_all(&dir).and_then(|()| fs::write(dir.join("uuid"), uuid)).expect("writes");
        }
        assert_eq!(
            ["dm-0", "dm-1", "sda"].map(|name| is_btrfs_encrypted(sysfs.path(), name.as_ref())),
            [true, false, false]
        );
    }

    #[test]
    fn volume_is_encrypted_only_if_all_its_devices_are() {
        let volume = tempfile::tempdir().expect("directory");
        assert!(!is_dm_crypt(volume.path()));
        for (name, uuid, expected) in [("a", "CRYPT-LUKS2-1", true), ("b", "CRYPT-INTEGRITY-2", false)] {
            let dir = volume.path().join(format!("slaves/{name}/dm"));
            fs::create_dir_all(&dir).and_then(|()| fs::write(dir.join("uuid"), uuid)).expect("device");
            assert_eq!(is_dm_crypt(volume.path()), expected);
        }
    }

    #[test]
    fn swap_in_ram_is_not_reported() {
        let swaps = "Filename Type Size\n/dev/zram0 partition 8\n/no\\040such file 8\n";
        assert_eq!(plain_swap(swaps), [PathBuf::from("/no such")]);
    }
}
