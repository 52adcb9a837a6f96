//! Gives jobs a writable home directory on the mount, because the user's real home is read-only in the
//! sandbox. The directory contains symbolic links to the entries of the real home.

use std::collections::HashSet;
use std::fs::{self, DirBuilder};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, lchown, symlink};
use std::path::{Path, PathBuf};

use rustix::fs::{XattrFlags, getxattr, setxattr};

use crate::Task;

/// Directories in a home to which programs commonly write. The job's home gets no links for these names,
/// because the real home is read-only. Programs create new directories instead.
const WRITABLE_DIRS: [&str; 8] = [".cache", ".config", ".keras", ".local", ".npm", ".nv", ".ray", ".triton"];
/// Directories within `WRITABLE_DIRS` whose existing contents programs also need. Their entries are linked
/// individually.
const LINKED_SUBDIRS: [&str; 3] = [".config", ".local/bin", ".local/lib"];
/// An extended attribute on the job's home. It records the path and mtime of the user's real home when its
/// entries were last linked. While both are unchanged, jobs skip listing the real home.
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

/// Adds links for any new entries in the user's real home.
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
            // A concurrent job may have created the same link.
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
