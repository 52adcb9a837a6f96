//! Gives jobs a writable home directory on the mount, because the user's real home is read-only in the
//! sandbox. The directory contains symbolic links to the entries of the real home.

use std::collections::HashSet;
use std::fs::{self, DirBuilder};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, lchown, symlink};
use std::path::{Path, PathBuf};

use rustix::fs::{XattrFlags, getxattr, setxattr};

use crate::Task;

/// Subdirectories of a home directory that programs commonly write to.
///
/// Most entries in a job's home are symbolic links into the user's real home, which is read-only. These names
/// get no such link, so programs can create writable directories in their place.
const WRITABLE_DIRS: [&str; 8] = [".cache", ".config", ".keras", ".local", ".npm", ".nv", ".ray", ".triton"];
/// Writable directories in which programs also need the user's existing files. In the job's home, each
/// contains one symbolic link per entry of the user's real directory.
const LINKED_SUBDIRS: [&str; 3] = [".config", ".local/bin", ".local/lib"];
/// The extended attribute that shows whether the symbolic links in a job's home are up to date. It stores the
/// path and mtime that the user's real home had when the links were made. If both are unchanged, a job does
/// not list the real home again.
const SCAN_XATTR: &str = "user.home";

/// Creates the user's private home directory on the mount if it is missing. Call this before dropping
/// privileges.
pub(crate) fn make(home: &Path, task: &Task) -> io::Result<()> {
    let found = fs::symlink_metadata(home);
    if found.as_ref().is_ok_and(|found| found.uid() == task.uid) {
        return Ok(());
    }
    match DirBuilder::new().mode(0o700).create(home) {
        // The directory may exist because a concurrent job created it, or because a job was killed before the
        // `lchown`.
        Err(e) if e.kind() != ErrorKind::AlreadyExists => Err(e),
        _ => lchown(home, Some(task.uid), Some(task.gid)),
    }
}

/// Updates the job home directory `home`. For each new entry in the user's real home, it adds a symbolic link
/// to that entry.
pub(crate) fn link(home: &Path, uid: u32) -> io::Result<()> {
    let Some((own, found)) = real_home(uid).and_then(|own| Some((fs::metadata(&own).ok()?, own))) else {
        return Ok(());
    };
    let seen = format!("{}.{} {}", own.mtime(), own.mtime_nsec(), found.display()).into_bytes();
    let mut known = vec![0; seen.len()];
    if getxattr(home, SCAN_XATTR, &mut known[..]) == Ok(seen.len()) && known == seen {
        return Ok(());
    }
    link_entries(&found, home, &WRITABLE_DIRS)?;
    for path in LINKED_SUBDIRS {
        link_entries(&found.join(path), &home.join(path), &[])?;
    }
    Ok(setxattr(home, SCAN_XATTR, &seen, XattrFlags::empty())?)
}

/// Looks up the user's real home directory in `/etc/passwd`.
fn real_home(uid: u32) -> Option<PathBuf> {
    let (users, uid) = (fs::read_to_string("/etc/passwd").ok()?, uid.to_string());
    let user = users.lines().find(|line| line.split(':').nth(2) == Some(&uid))?;
    user.split(':').nth(5).filter(|home| home.starts_with('/') && *home != "/").map(PathBuf::from)
}

fn link_entries(from: &Path, to: &Path, left_out: &[&str]) -> io::Result<()> {
    let Ok(entries) = fs::read_dir(from) else { return Ok(()) };
    fs::create_dir_all(to)?;
    let existing: HashSet<_> = fs::read_dir(to)?.flatten().map(|entry| entry.file_name()).collect();
    for name in entries.flatten().map(|entry| entry.file_name()) {
        if existing.contains(&name) || left_out.iter().any(|other| name == *other) {
            continue;
        }
        match symlink(from.join(&name), to.join(&name)) {
            // Ignore `AlreadyExists`, because a concurrent job may have created the same link.
            Err(e) if e.kind() != ErrorKind::AlreadyExists => return Err(e),
            _ => {}
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn writable_dirs_are_not_linked() {
        let path = std::env::temp_dir().join(format!("kos-home-{}", std::process::id()));
        let (own, home) = (path.join("own"), path.join("home"));
        for dir in ["work", ".cache/pip", ".ray"] {
            fs::create_dir_all(own.join(dir)).expect("mkdir");
        }
        fs::create_dir_all(home.join("work")).expect("mkdir");
        fs::write(own.join(".bashrc"), "words").expect("write");
        for _ in 0..2 {
            link_entries(&own, &home, &WRITABLE_DIRS).expect("linked");
        }
        let mut names: Vec<_> =
            fs::read_dir(&home).expect("lists").flatten().map(|e| e.file_name()).collect();
        names.sort();
        assert_eq!(names, [".bashrc", "work"]);
        assert!(!home.join("work").is_symlink(), "existing entries are preserved");
        assert_eq!(fs::read_to_string(home.join(".bashrc")).expect("reads"), "words");
        fs::remove_dir_all(path).expect("removed");
    }
}
