//! Gives jobs a writable home directory on the mount, if the user's real home is read-only in the
//! sandbox. The directory contains symbolic links to the entries of the real home.

use std::collections::HashSet;
use std::ffi::OsStr;
use std::fs::{self, DirBuilder};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, lchown, symlink};
use std::path::{Path, PathBuf};

use rustix::fs::{XattrFlags, getxattr, setxattr};

use crate::Task;

/// The hidden directories of which a job gets its own, empty version, because programs fill them by themselves. So do
/// the directories of editors' servers, whose names end in `-server`.
const OWN_DIRS: [&str; 7] = [".cache", ".keras", ".local", ".npm", ".nv", ".ray", ".triton"];
/// The directories within those that are mirrored nevertheless.
const MIRRORED_SUBDIRS: [&str; 2] = [".local/bin", ".local/lib"];
/// A hidden directory with more entries is linked as a whole.
const MIRRORED_ENTRIES_MAX: usize = 1000;
/// The extended attribute that shows whether a job's home is up to date. It is a hash of the paths and the modification
/// times of the real directories.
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

/// Updates the substitute `home`, if the user has a real one.
pub(crate) fn link(home: &Path, task: &Task) -> io::Result<()> {
    let real = task.site.account.as_ref().map(|account| &account.user.home);
    real.filter(|real| real.is_absolute() && real.parent().is_some())
        .map_or(Ok(()), |real| mirror(real, home))
}

fn is_own(name: &OsStr) -> bool {
    OWN_DIRS.iter().any(|own| name == *own) || is_editor_server(name)
}

fn is_editor_server(name: &OsStr) -> bool {
    let bytes = name.as_encoded_bytes();
    bytes.starts_with(b".") && bytes.ends_with(b"-server")
}

/// Lists a real directory, which is empty to a user who cannot read it.
fn list(dir: &Path) -> impl Iterator<Item = fs::DirEntry> {
    fs::read_dir(dir).into_iter().flatten().flatten()
}

/// Links each entry of `real` into `home`. A hidden directory, in which programs keep their settings and their state,
/// instead becomes a directory with a link to each of its entries, so that programs can add files to it.
fn mirror(real: &Path, home: &Path) -> io::Result<()> {
    let is_mirrored = |entry: &fs::DirEntry| {
        entry.file_name().as_encoded_bytes().starts_with(b".")
            && entry.file_type().is_ok_and(|kind| kind.is_dir())
    };
    let (dirs, others): (Vec<_>, Vec<_>) =
        list(real).filter(|entry| !is_own(&entry.file_name())).partition(is_mirrored);
    let mut dirs: Vec<_> = dirs.iter().map(|entry| PathBuf::from(entry.file_name())).collect();
    dirs.extend(MIRRORED_SUBDIRS.map(PathBuf::from).into_iter().filter(|dir| real.join(dir).is_dir()));
    let mut hasher = DefaultHasher::new();
    for dir in dirs.iter().map(|dir| real.join(dir)).chain([real.to_owned()]) {
        (fs::metadata(&dir).and_then(|found| found.modified()).ok(), dir).hash(&mut hasher);
    }
    let (seen, mut known) = (hasher.finish().to_be_bytes(), [0; 8]);
    if getxattr(home, SCAN_XATTR, &mut known) == Ok(seen.len()) && known == seen {
        return Ok(());
    }
    add_links(others, home)?;
    // An editor that has used this machine before expects its directory to exist.
    for entry in list(real).filter(|entry| is_editor_server(&entry.file_name()) && is_mirrored(entry)) {
        match fs::create_dir(home.join(entry.file_name())) {
            Err(e) if e.kind() != ErrorKind::AlreadyExists => return Err(e),
            _ => {}
        }
    }
    for dir in dirs {
        let (from, to) = (real.join(&dir), home.join(&dir));
        let entries: Vec<_> = list(&from).take(MIRRORED_ENTRIES_MAX + 1).collect();
        if entries.len() > MIRRORED_ENTRIES_MAX && !to.is_dir() {
            fs::create_dir_all(to.parent().unwrap_or(home))?;
            add_link(&from, &to)?;
        } else if entries.len() <= MIRRORED_ENTRIES_MAX || !to.is_symlink() {
            // Earlier releases linked the directory itself. Another job may be replacing that link right now.
            if fs::read_link(&to).is_ok_and(|target| target == from)
                && let Err(e) = fs::remove_file(&to)
                && to.is_symlink()
            {
                return Err(e);
            }
            // Anything else under this name is the user's own.
            if to.symlink_metadata().map_or(true, |found| found.is_dir()) {
                fs::create_dir_all(&to)?;
                add_links(list(&from), &to)?;
            }
        }
    }
    Ok(setxattr(home, SCAN_XATTR, &seen, XattrFlags::empty())?)
}

fn add_links(entries: impl IntoIterator<Item = fs::DirEntry>, to: &Path) -> io::Result<()> {
    let existing: HashSet<_> = fs::read_dir(to)?.flatten().map(|entry| entry.file_name()).collect();
    let mut missing = entries.into_iter().filter(|entry| !existing.contains(&entry.file_name()));
    missing.try_for_each(|entry| add_link(&entry.path(), &to.join(entry.file_name())))
}

fn add_link(target: &Path, link: &Path) -> io::Result<()> {
    match symlink(target, link) {
        // A concurrent job may have created the same link.
        Err(e) if e.kind() != ErrorKind::AlreadyExists => Err(e),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn programs_can_add_files_to_any_hidden_directory() {
        let path = tempfile::tempdir().expect("a directory");
        let (own, home) = (path.path().join("own"), path.path().join("home"));
        for dir in ["work", "data", ".cache/pip", ".vscode-server/cli", ".jupyter", ".local/bin"] {
            fs::create_dir_all(own.join(dir)).expect("mkdir");
        }
        fs::create_dir_all(home.join("work")).expect("mkdir");
        symlink(own.join(".jupyter"), home.join(".jupyter")).expect("an earlier release's link");
        for file in [".bashrc", ".jupyter/config", ".local/bin/tool"] {
            fs::write(own.join(file), "words").expect("write");
            mirror(&own, &home).expect("linked");
            assert!(
                home.join(file).is_symlink() && fs::read(home.join(file)).expect("reads") == b"words",
                "{file}"
            );
        }
        let mut names: Vec<_> =
            list(&home).map(|entry| (entry.file_name(), entry.path().is_symlink())).collect();
        names.sort();
        let expected = [
            (".bashrc", true),
            (".jupyter", false),
            (".local", false),
            (".vscode-server", false),
            ("data", true),
            ("work", false),
        ];
        assert_eq!(names, expected.map(|(name, is_link)| (name.into(), is_link)));
    }
}
