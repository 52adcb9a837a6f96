//! The list of the paths that a mirror's copy lacks. The receiver stores it in the copy, and the sender sends those
//! paths again in the next round.
//!
//! Each list belongs to one snapshot, so the list on which an interrupted transfer is based does not change.

use super::stream::{Lack, RelativePath, Snapshot};
use crate::cli::shell_quote;
use kos_types::{atomic_file, ignore_not_found};
use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs::{self, DirBuilder, File, FileTimes};
use std::io::{self, ErrorKind};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

/// The directory in a copy that holds the lists, and the entries that were in the way of a transfer. It exists only
/// while it has contents. A mirror does not send an entry of this name.
pub(super) const OWN_DIR: &str = ".kos-mirror";
const LIST_PREFIX: &str = "missing-";
/// A transfer fails if its list would grow beyond this size.
pub(super) const BYTES_MAX: usize = 16 << 20;
/// The number of paths that a message names.
pub(super) const NAMED_MAX: usize = 20;

/// The paths that a copy lacks. In the encoding, each path follows the letter `a` or `c` and ends with a zero byte.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct MissingPaths {
    pub(super) paths: BTreeMap<RelativePath, Lack>,
    bytes: usize,
}

impl MissingPaths {
    pub(super) fn add(&mut self, path: &[u8], lack: Lack) -> io::Result<()> {
        if let Some(known) = self.paths.get_mut(path) {
            *known = lack.max(*known);
            return Ok(());
        }
        if self.bytes + path.len() + 2 > BYTES_MAX {
            return Err(io::Error::other("too many files cannot be copied; run `kos check` at both sites"));
        }
        self.bytes += path.len() + 2;
        self.paths.insert(path.to_vec(), lack);
        Ok(())
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        let letter = |lack| if lack == Lack::Contents { b"c" } else { b"a" };
        self.paths.iter().flat_map(|(path, &lack)| [letter(lack), &path[..], b"\0"].concat()).collect()
    }

    pub(super) fn decode(bytes: &[u8]) -> io::Result<Self> {
        let mut list = Self::default();
        for record in bytes.split_inclusive(|&byte| byte == 0) {
            match record {
                [b'a', path @ .., 0] => list.add(path, Lack::Attributes)?,
                [b'c', path @ .., 0] => list.add(path, Lack::Contents)?,
                _ => {
                    return Err(io::Error::new(
                        ErrorKind::InvalidData,
                        "the list of missing files is malformed",
                    ));
                }
            }
        }
        Ok(list)
    }

    /// Reads the list of `snapshot` from the copy at `top`.
    pub(super) fn load(top: &Path, snapshot: &Snapshot) -> io::Result<Self> {
        let Some(dir) = own_dir(top)? else { return Ok(Self::default()) };
        match fs::read(dir.join(file_name(snapshot))) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(Self::default()),
            bytes => Self::decode(&bytes?),
        }
    }

    /// Stores the list durably, unless it is empty.
    pub(super) fn save(&self, top: &Path, snapshot: &Snapshot) -> io::Result<()> {
        if self.paths.is_empty() {
            return Ok(());
        }
        atomic_file::write(&create_own_dir(top)?, &file_name(snapshot), self.encode())
    }

    /// Names the first paths, and says where the whole list is. Returns `None` if nothing is missing.
    pub(super) fn describe(&self, top: &Path) -> Option<String> {
        let name = |(path, lack): (&RelativePath, &Lack)| {
            let part = if *lack == Lack::Attributes { " (attributes)" } else { "" };
            format!("{}{part}", shell_quote(OsStr::from_bytes(if path.is_empty() { b"." } else { path })))
        };
        let named: Vec<_> = self.paths.iter().take(NAMED_MAX).map(name).collect();
        let more = match self.paths.len() - named.len() {
            0 => String::new(),
            count => format!(", and {count} more, which {} lists", top.join(OWN_DIR).display()),
        };
        (!named.is_empty())
            .then(|| format!("these paths are missing or out of date: {}{more}", named.join(", ")))
    }
}

fn file_name(snapshot: &Snapshot) -> String {
    format!("{LIST_PREFIX}{}", &blake3::hash(format!("{snapshot:?}").as_bytes()).to_hex()[..16])
}

/// Returns [`OWN_DIR`] of a copy. An entry of that name that a stream has brought does not count.
pub(super) fn own_dir(top: &Path) -> io::Result<Option<PathBuf>> {
    let dir = top.join(OWN_DIR);
    match fs::symlink_metadata(&dir) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        found => found.map(|found| {
            (found.is_dir() && found.uid() == rustix::process::geteuid().as_raw()).then_some(dir)
        }),
    }
}

pub(super) fn create_own_dir(top: &Path) -> io::Result<PathBuf> {
    let dir = top.join(OWN_DIR);
    if own_dir(top)?.is_none() {
        keeping_times(top, || {
            // A user may have taken the name before it was reserved.
            let unique = std::time::UNIX_EPOCH.elapsed().unwrap_or_default().as_nanos();
            ignore_not_found(fs::rename(&dir, top.join(format!("{OWN_DIR}.{unique}"))))?;
            DirBuilder::new().mode(0o700).create(&dir)
        })?;
    }
    Ok(dir)
}

/// Deletes the lists of all snapshots but `current`, and then their directory if it is empty.
pub(super) fn remove_others(top: &Path, current: Option<&Snapshot>) -> io::Result<()> {
    let (Some(dir), keep) = (own_dir(top)?, current.map(file_name)) else { return Ok(()) };
    for entry in fs::read_dir(&dir)? {
        let name = entry?.file_name().to_string_lossy().into_owned();
        if name.contains(LIST_PREFIX) && Some(&name) != keep.as_ref() {
            fs::remove_file(dir.join(name))?;
        }
    }
    if fs::read_dir(&dir)?.next().is_none() { keeping_times(top, || fs::remove_dir(&dir)) } else { Ok(()) }
}

/// Changes the entries of the copy's root, whose modification time must stay that of the snapshot.
fn keeping_times(top: &Path, change: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
    let dir = File::open(top)?;
    let modified = dir.metadata()?.modified()?;
    change()?;
    dir.set_times(FileTimes::new().set_modified(modified))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_list_is_kept_for_its_snapshot_and_leaves_no_trace() {
        let dir = tempfile::tempdir().expect("a directory");
        let [old, new] = [1, 2].map(|secs| Snapshot { name: b"s".to_vec(), taken: (secs, 0) });
        let mut list = MissingPaths::default();
        for (path, lack) in [("a\nb", Lack::Contents), ("a\nb", Lack::Attributes), ("", Lack::Attributes)] {
            list.add(path.as_bytes(), lack).expect("adds");
        }
        assert_eq!(list.encode(), b"a\0ca\nb\0");
        list.save(dir.path(), &old).expect("saves");
        let load = |snapshot| MissingPaths::load(dir.path(), snapshot).expect("loads");
        assert_eq!((load(&old), load(&new)), (list.clone(), MissingPaths::default()));
        remove_others(dir.path(), Some(&new)).expect("removes");
        assert_eq!(fs::read_dir(dir.path()).expect("lists").count(), 0);
        assert!(list.add(&vec![b'x'; BYTES_MAX], Lack::Contents).is_err());
        assert!(MissingPaths::decode(b"ctorn").is_err());
    }
}
