//! Finds the live files that have not changed since a snapshot. A restore links such a file instead of cloning it in
//! two cases: to bring back a deleted name of the file, and if a quota has no room for a clone.

use crate::cli::{Failure, Outcome};
use crate::files::layout::FileLayout;
use crate::files::snap::have_same_attributes;
use crate::files::snapshot_paths::is_missing;
use crate::files::{beneath, quota, walk};
use kos_types::Ino;
use rustix::fs::{Advice, fadvise};
use rustix::io::Errno;
use std::collections::{HashMap, HashSet};
use std::fs::{self, DirBuilder, File, Metadata};
use std::io::{self, BufReader, ErrorKind, Read as _};
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

/// The number of bytes that are compared at a time.
const CHUNK_BYTES: u64 = 1 << 20;

/// A path in the snapshot, and the corresponding current path.
type PathPair = (PathBuf, PathBuf);

/// How a tree differs from its version in a snapshot.
#[derive(Debug, Default)]
pub(super) struct Survey {
    /// Maps the inode number of a file in the snapshot to the path and inode number of an identical live file.
    reusable: HashMap<u64, (PathBuf, Ino)>,
    /// The entries that are in the snapshot but not in the live tree. For a missing directory, only the
    /// directory itself is listed.
    pub(super) missing: Vec<PathPair>,
    /// The number of the snapshot's entries that still exist.
    pub(super) existing: u64,
    /// The directories that could not be compared because the user lacks permission.
    pub(super) unreadable: Vec<PathBuf>,
    /// Why nothing is restored into the directories that another user has taken over.
    pub(super) refusals: Vec<String>,
}

/// Whether the quotas allow a clone of the snapshot's `from` beside the directory `to`. Also true if `to` is not a
/// directory of the same filesystem, because no file could be reused then.
pub(super) fn has_room_for_clones(from: &Path, to: &Path) -> Outcome<bool> {
    let device = |path| fs::symlink_metadata(path).ok().filter(Metadata::is_dir).map(|dir| dir.dev());
    let Some(parent) = to.parent().filter(|_| device(to).is_some() && device(to) == device(from)) else {
        return Ok(true);
    };
    let (user, mut added, mut linked) = (rustix::process::geteuid(), HashMap::new(), HashSet::new());
    walk(from, |_, found| {
        if found.is_dir() || found.nlink() == 1 || linked.insert(found.ino()) {
            let (bytes, inodes) =
                added.entry(if user.is_root() { found.uid() } else { user.as_raw() }).or_insert((0, 0));
            *bytes += if found.is_file() { found.blocks() * 512 } else { 0 };
            *inodes += 1;
        }
        Ok(())
    })?;
    quota::has_room(parent, &added)
}

/// Removes the names in the replaced directory `before` of the files that the restored directory has taken over. Saving
/// under such a name would change the restored file.
pub(super) fn unshare(restored: &Path, before: &Path) -> Outcome<()> {
    let mut shared = HashSet::new();
    walk(restored, |_, found| {
        shared.extend((found.is_file() && found.nlink() > 1).then(|| found.ino()));
        Ok(())
    })?;
    let failed = |path: &Path, error| Failure::io("remove the restored file's second name", path, &error);
    let anchor = beneath::canonical_entry(before).and_then(|dir| beneath::pin(&dir));
    let anchor = anchor.map_err(|error| failed(before, error))?;
    walk(before, |path, found| match path.strip_prefix(before) {
        Ok(relative) if shared.contains(&found.ino()) => beneath::entry(&anchor, relative)
            .and_then(|name| fs::remove_file(&*name))
            .map_err(|error| failed(path, error)),
        _ => Ok(()),
    })
}

impl Survey {
    /// Compares the snapshot's directory `from` with `to`. The result is empty unless both are directories.
    pub(super) fn take(from: &Path, to: &Path) -> Outcome<Self> {
        let is_dir = |path| fs::symlink_metadata(path).is_ok_and(|found| found.is_dir());
        let (mut survey, mut dirs) = (Self::default(), Vec::new());
        dirs.extend((is_dir(from) && is_dir(to)).then(|| (from.to_owned(), to.to_owned())));
        while let Some((from, to)) = dirs.pop() {
            match survey.compare(&from, &to, &mut dirs) {
                Err(error) if error.kind() == ErrorKind::PermissionDenied => survey.unreadable.push(to),
                done => done.map_err(|error| Failure::io("compare the snapshot with", &to, &error))?,
            }
        }
        Ok(survey)
    }

    fn compare(&mut self, from: &Path, to: &Path, dirs: &mut Vec<PathPair>) -> io::Result<()> {
        for entry in fs::read_dir(from)? {
            let entry = entry?;
            let (from, to, old) = (entry.path(), to.join(entry.file_name()), entry.metadata()?);
            if crate::files::snapshot_paths::is_other_tree(&old) {
                continue;
            }
            let new = match fs::symlink_metadata(&to) {
                Err(error) if is_missing(&error) => {
                    self.missing.push((from, to));
                    continue;
                }
                new => new?,
            };
            self.existing += 1;
            // A current file that cannot be read, perhaps because it is damaged, counts as changed.
            if old.is_file() && is_unchanged((&from, &old), (&to, &new)).unwrap_or(false) {
                self.reusable.insert(old.ino(), (to, Ino(new.ino())));
            } else if old.is_dir() && new.is_dir() {
                match super::refusals::taken_over(&to, &old, &new) {
                    Some(why) => self.refusals.push(why),
                    None => dirs.push((from, to)),
                }
            }
        }
        Ok(())
    }

    /// Remembers the files that were just restored, in order to preserve hard links. A later step may restore
    /// another name of one of these files. That name then becomes a hard link instead of a second copy.
    ///
    /// `from` is the path in the snapshot, and `to` is the path to which it was restored.
    pub(super) fn add_restored(&mut self, from: &Path, to: &Path) -> io::Result<()> {
        each_file(from, to, |_, old, to| {
            if old.nlink() > 1 {
                let copy = fs::symlink_metadata(to)?;
                // The owner of the directory may already have replaced the copy.
                let is_copy =
                    (copy.uid(), copy.len(), copy.mtime_nsec()) == (old.uid(), old.len(), old.mtime_nsec());
                if is_copy || !rustix::process::geteuid().is_root() {
                    self.reusable.insert(old.ino(), (to.to_owned(), Ino(copy.ino())));
                }
            }
            Ok(())
        })
    }

    /// Starts a restore by hard-linking the unchanged live files into the new tree, so that they need not be
    /// copied. `from` is the tree in the snapshot, and `to` is the new tree. Returns the number of links
    /// created.
    pub(super) fn link_reusable(&self, from: &Path, to: &Path) -> io::Result<u64> {
        let mut linked = 0;
        each_file(from, to, |_, old, to| {
            let Some(((current, ino), dir)) = self.reusable.get(&old.ino()).zip(to.parent()) else {
                return Ok(());
            };
            DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
            match rustix::fs::link(current, to) {
                Ok(()) if Ino(fs::symlink_metadata(to)?.ino()) == *ino => linked += 1,
                // The live path has come to name another file since the survey.
                Ok(()) => fs::remove_file(to)?,
                // Skip a file that cannot be linked. The caller will copy it instead.
                Err(Errno::PERM | Errno::XDEV | Errno::MLINK | Errno::NOENT) => {}
                Err(error) => return Err(error.into()),
            }
            Ok(())
        })?;
        Ok(linked)
    }
}

/// Visits each regular file at or below `from`, with its metadata and the corresponding path under `to`.
pub(super) fn each_file(
    from: &Path,
    to: &Path,
    mut visit: impl FnMut(&Path, &Metadata, &Path) -> io::Result<()>,
) -> io::Result<()> {
    let mut left = vec![(from.to_owned(), to.to_owned())];
    while let Some((from, to)) = left.pop() {
        let found = fs::symlink_metadata(&from)?;
        if found.is_dir() {
            for entry in fs::read_dir(&from)? {
                let name = entry?.file_name();
                left.push((from.join(&name), to.join(&name)));
            }
        } else if found.is_file() {
            visit(&from, &found, &to)?;
        }
    }
    Ok(())
}

/// Returns whether a live file (`to`) is unchanged from its version in the snapshot (`from`). It must be the
/// same inode, with the same contents and attributes, and must not have lost data that the snapshot still has.
pub(super) fn is_unchanged(
    (from, old): (&Path, &Metadata),
    (to, new): (&Path, &Metadata),
) -> io::Result<bool> {
    let identity =
        |of: &Metadata| (of.dev(), Ino(of.ino()).in_view(0), of.len(), of.mtime(), of.mtime_nsec());
    if identity(old) != identity(new) {
        return Ok(false);
    }
    // An equal ctime proves that no program has changed the file. If the ctime differs, compare the attributes and
    // contents, because merely adding or removing a hard link also changes the ctime.
    let is_unmodified = (old.ctime(), old.ctime_nsec()) == (new.ctime(), new.ctime_nsec())
        || have_same_attributes((from, old), (to, new))? && have_same_contents(from, to)?;
    // Compaction and recoding give a file other stripes without changing its ctime, and those stripes can be lost.
    if is_unmodified && !share_all_stripes(from, to)? {
        read_uncached(to)?;
    }
    Ok(is_unmodified)
}

fn share_all_stripes(one: &Path, other: &Path) -> io::Result<bool> {
    let layouts = FileLayout::read(one)?.zip(FileLayout::read(other)?);
    Ok(layouts
        .is_some_and(|(one, other)| one.complete && other.complete && one.fingerprint == other.fingerprint))
}

/// Reads a whole file from its stripes. Cached pages would hide a loss.
fn read_uncached(path: &Path) -> io::Result<()> {
    let file = File::open(path)?;
    fadvise(&file, 0, None, Advice::DontNeed)?;
    io::copy(&mut BufReader::with_capacity(CHUNK_BYTES as usize, file), &mut io::sink()).map(drop)
}

pub(crate) fn have_same_contents(one: &Path, other: &Path) -> io::Result<bool> {
    let (one, other) = (File::open(one)?, File::open(other)?);
    let next = |file: &File| {
        let mut chunk = Vec::with_capacity(CHUNK_BYTES as usize);
        file.take(CHUNK_BYTES).read_to_end(&mut chunk).map(|_| chunk)
    };
    loop {
        let chunk = next(&one)?;
        if chunk != next(&other)? {
            return Ok(false);
        }
        if chunk.is_empty() {
            return Ok(true);
        }
    }
}
