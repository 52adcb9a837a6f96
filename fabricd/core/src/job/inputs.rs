//! Predicts which sealed (immutable) files a job will read, so that the scheduler can prefer nodes that have
//! cached those files.

use alloc::borrow::ToOwned;
use alloc::collections::VecDeque;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use kos_types::{Attr, FileKind, HOMES, Ino, JOBS, Kind, ROOT, Result, Submitter};

use super::spec::Spec;
use crate::{MetadataRead, read};

/// The maximum number of directory entries that are examined when searching for one job's input files.
pub const NAMES_MAX: usize = 1000;
/// The path at which jobs see the filesystem, regardless of the host's mount point.
const KOS: &str = "/kos";
/// The mount's top-level directories that can hold job inputs, with their inodes.
const TOP_LEVEL_DIRS: [(&str, Ino); 3] = [("mem", ROOT), ("home", HOMES), ("jobs", JOBS)];
/// The maximum number of symbolic links followed in one path, as in Linux.
const LINKS_MAX: usize = 40;
/// Known script interpreters. In a command such as `python train.py`, the word after the interpreter is the
/// script.
const INTERPRETERS: [&str; 8] = ["python", "bash", "sh", "perl", "Rscript", "julia", "node", "ruby"];

/// Resolves paths in the metadata with the permissions of a job's submitter.
#[derive(Debug)]
pub struct InputFinder<'a, T> {
    /// The metadata store.
    pub tables: &'a T,
    /// The filesystem's mount point. Paths may start with either this or `/kos`.
    pub mount: &'a str,
    /// The user whose permissions apply. Only mode bits are checked, not ACLs. That is enough, because the
    /// result only influences which node runs the job. ACLs are still enforced when the job opens the files.
    pub user: &'a Submitter,
}

/// Returns the program that a command runs. For an interpreter command such as `python train.py`, returns the
/// script instead.
fn program(words: &[String]) -> Option<&str> {
    let (program, args) = words.split_first()?;
    // Strip a version suffix, as in `python3.11`.
    let name = program.rsplit('/').next()?.trim_end_matches(|c: char| c.is_ascii_digit() || c == '.');
    args.first().filter(|_| INTERPRETERS.contains(&name)).or(Some(program)).map(String::as_str)
}

/// The sealed (immutable) files found under a path.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SealedInputs {
    /// The inode and size of each sealed file, in breadth-first order.
    pub files: Vec<(Ino, u64)>,
    /// The number of directory entries examined.
    pub names: usize,
}

impl<T: MetadataRead> InputFinder<'_, T> {
    /// Returns the paths that a job is expected to use:
    ///
    /// - the paths listed in the job file under `reads` and `writes`;
    /// - for a compute kernel, the arguments that are file paths;
    /// - the directory of the job's program.
    ///
    /// `dropped` is the name of the job file.
    ///
    /// # Errors
    /// `Io` if the metadata cannot be read.
    pub fn inputs(&self, spec: &Spec, dropped: &[u8]) -> Result<Vec<String>> {
        let kernel_files = spec.args.iter().filter(|word| spec.kernel.is_some() && word.starts_with('/'));
        let named: Vec<_> = spec.reads.iter().chain(&spec.writes).cloned().collect();
        // Include the program's directory only if the job file sets neither `reads` nor `writes`. A job that
        // sets them can open only the paths listed there.
        let program = if named.is_empty() { self.program_dir(spec, dropped)? } else { None };
        Ok(named.into_iter().chain(kernel_files.cloned()).chain(program).collect())
    }

    /// Returns the directory that contains the job's program. The `dropped` argument is the name of the job
    /// file.
    ///
    /// If the job file is a script, the script itself is the program. The function then looks for a file of
    /// the same name in the submitter's working directory. If that file exists, it returns the working
    /// directory.
    fn program_dir(&self, spec: &Spec, dropped: &[u8]) -> Result<Option<String>> {
        let path = match &spec.command {
            _ if spec.kernel.is_some() => None,
            None => Some([&self.user.cwd, &b"/"[..], dropped].concat()),
            Some(words) => program(words).map(|program| program.as_bytes().to_vec()),
        };
        let path =
            path.and_then(|path| String::from_utf8(path).ok()).filter(|path| self.is_in_subdirectory(path));
        let Some(path) = path else { return Ok(None) };
        let exists = spec.command.is_some() || self.resolve(&path)?.is_some();
        Ok(path.rsplit_once('/').filter(|_| exists).map(|(dir, _)| dir.to_owned()))
    }

    /// Returns true if `path` is at least three levels below the mount point. For example,
    /// `/kos/mem/project/run.sh` qualifies. `/kos/mem/run.sh` does not, because it is directly inside a
    /// shared top-level directory.
    fn is_in_subdirectory(&self, path: &str) -> bool {
        let names = self
            .strip_mount_point(path.as_bytes())
            .into_iter()
            .flat_map(|path| path.split(|&byte| byte == b'/'));
        names.filter(|name| !name.is_empty()).count() > 2
    }

    /// Finds the sealed (immutable) files at or below `path` that the user can read. The search stops after
    /// [`NAMES_MAX`] directory entries.
    ///
    /// # Errors
    /// `Io` if the metadata cannot be read.
    pub fn sealed(&self, path: &str) -> Result<SealedInputs> {
        let mut found: Vec<Attr> = self.resolve(path)?.into_iter().collect();
        let mut at = 0;
        while let Some(attr) = found.get(at) {
            if attr.kind == FileKind::Dir && self.has_permission(attr, 5) && found.len() < NAMES_MAX {
                let entries = read::list(self.tables, attr.ino, 0, NAMES_MAX - found.len());
                found.extend(if_found(entries)?.into_iter().flatten().map(|entry| entry.attr));
            }
            at += 1;
        }
        let files = found.iter().filter(|attr| attr.sealed && self.has_permission(attr, 4));
        Ok(SealedInputs {
            files: files.map(|attr| (attr.ino, attr.size)).collect(),
            names: found.len().max(1),
        })
    }

    /// Returns the inode at `path` if the user may read it and it is at or below an upstream directory (a
    /// mirror of remote storage).
    ///
    /// # Errors
    /// `Io` if the metadata cannot be read.
    pub fn upstream(&self, path: &str) -> Result<Option<Ino>> {
        let is_readable =
            |attr: &Attr| self.has_permission(attr, if attr.kind == FileKind::Dir { 5 } else { 4 });
        Ok(self.resolve(path)?.filter(|attr| attr.is_upstream() && is_readable(attr)).map(|attr| attr.ino))
    }

    /// Resolves `path`, following symbolic links. Returns `None` if it is missing, outside the mount, or not
    /// accessible to the user.
    pub(super) fn resolve(&self, path: &str) -> Result<Option<Attr>> {
        self.resolve_through(path, |_| true)
    }

    /// Like [`Self::resolve`], but also returns `None` unless `accepts` holds for each inode on the way.
    pub(super) fn resolve_through(
        &self,
        path: &str,
        accepts: impl Fn(&Attr) -> bool,
    ) -> Result<Option<Attr>> {
        let (mut links, mut names) = (0, VecDeque::new());
        let Some(top) = self.enter(path.as_bytes(), &mut names) else { return Ok(None) };
        let mut at = read::inode(self.tables, top)?.attr;
        while let Some(name) = names.pop_front() {
            if !self.has_permission(&at, 1) {
                return Ok(None);
            }
            let next = match &name[..] {
                b".." => read::parent(self.tables, at.ino)
                    .and_then(|dir| read::inode(self.tables, dir))
                    .map(|dir| dir.attr),
                name => read::lookup(self.tables, at.ino, name),
            };
            let Some(next) = if_found(next)?.filter(&accepts) else { return Ok(None) };
            if next.kind != FileKind::Symlink {
                at = next;
                continue;
            }
            links += 1;
            let Some(target) =
                if_found(read::readlink(self.tables, next.ino))?.filter(|_| links <= LINKS_MAX)
            else {
                return Ok(None);
            };
            if target.starts_with(b"/") {
                let Some(top) = self.enter(&target, &mut names) else { return Ok(None) };
                at = read::inode(self.tables, top)?.attr;
            } else {
                push_components(&mut names, &target);
            }
        }
        Ok(Some(at))
    }

    /// Begins resolving an absolute path. Returns the inode of the first directory below the mount point,
    /// such as `mem`. Pushes the remaining path components onto the front of `names`.
    fn enter(&self, path: &[u8], names: &mut VecDeque<Vec<u8>>) -> Option<Ino> {
        push_components(names, self.strip_mount_point(path)?);
        let first = names.pop_front()?;
        TOP_LEVEL_DIRS.iter().find(|(name, _)| name.as_bytes() == first).map(|&(_, ino)| ino)
    }

    /// Strips the mount point from an absolute path. Returns `None` if the path is outside the mount.
    fn strip_mount_point<'p>(&self, path: &'p [u8]) -> Option<&'p [u8]> {
        let below = |mount: &str| path.strip_prefix(mount.trim_end_matches('/').as_bytes());
        [self.mount, KOS].into_iter().filter_map(below).find(|rest| rest.is_empty() || rest.starts_with(b"/"))
    }

    /// Returns true if the inode's mode gives the user all of the requested permissions. `bits` holds those
    /// permissions as an `rwx` mask.
    fn has_permission(&self, attr: &Attr, bits: u32) -> bool {
        let Submitter { uid, gid, groups, .. } = self.user;
        let shift = match () {
            () if *uid == attr.uid => 6,
            () if *gid == attr.gid || groups.contains(&attr.gid) => 3,
            () => 0,
        };
        *uid == 0 || attr.mode >> shift & bits == bits
    }
}

/// Describes for users how much of a job's input data a node has cached. Returns an empty string if the job
/// has no input data.
#[must_use]
pub fn describe_cached_share(cached: u64, total: u64) -> String {
    let (unit, name) = match total {
        0 => return String::new(),
        1..10_000_000 => (1000, "kB"),
        10_000_000..10_000_000_000 => (1_000_000, "MB"),
        _ => (1_000_000_000, "GB"),
    };
    let size = total.div_ceil(unit);
    match cached {
        0 => format!("none of its data, {size} {name}"),
        cached if cached >= total => format!("all of its data, {size} {name}"),
        cached => format!("{} of {size} {name} of its data", cached / unit),
    }
}

/// Pushes the components of `path` onto the front of `names`, the queue of components still to resolve.
fn push_components(names: &mut VecDeque<Vec<u8>>, path: &[u8]) {
    let new = path.split(|&byte| byte == b'/').filter(|name| !name.is_empty() && name != b".");
    new.rev().for_each(|name| names.push_front(name.to_vec()));
}

/// Converts lookup failures, such as a missing file, to `None`. Only I/O errors are passed on.
fn if_found<V>(found: Result<V>) -> Result<Option<V>> {
    match found {
        Ok(found) => Ok(Some(found)),
        Err(e) if e.kind() == Kind::Io => Err(e),
        Err(_) => Ok(None),
    }
}
