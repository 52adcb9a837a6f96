//! Redirects the path of a former first data directory to the current one. A redirect is stored outside the data
//! disks, because the former directory is usually on a dead disk.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};
use std::{env, fs, io};

use kos_types::{atomic_file, ignore_not_found};

use super::canonical;
use crate::statedir::disks::{Disks, LIST};

/// The file in the first data directory that lists the paths which are redirected to it, one on each line.
pub(super) const FORMER_DIRS: &str = "former-dirs";
const DIR: &str = "kosfs.moved";

/// Returns the directory that holds this user's redirects.
fn store() -> PathBuf {
    if cfg!(test) {
        return env::temp_dir().join(DIR);
    }
    match env::home_dir().filter(|_| !rustix::process::geteuid().is_root()) {
        Some(home) => home.join(".local/state").join(DIR),
        None => Path::new("/var/lib").join(DIR),
    }
}

fn name(former: &Path) -> String {
    blake3::hash(former.as_os_str().as_bytes()).to_hex()[..32].to_owned()
}

/// The record that a node has left a first data directory.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Redirect {
    /// The file that holds this record.
    pub file: PathBuf,
    /// The first data directory after the move.
    pub to: PathBuf,
    /// The version of the disk list after the move.
    pub version: u64,
}

/// Returns the stored redirect of `named`. The redirect may be left over from a node that no longer exists.
#[must_use]
pub fn redirect(named: &Path) -> Option<Redirect> {
    // Few machines have redirects. The others must not wait for a hung data disk here.
    let file = Some(store()).filter(|store| store.exists())?.join(name(&canonical(named)));
    let text = fs::read(&file).ok()?;
    let mut lines = text.split(|byte| *byte == b'\n');
    let version = str::from_utf8(lines.next()?).ok()?.parse().ok()?;
    Some(Redirect { file, to: OsStr::from_bytes(lines.next()?).into(), version })
}

/// Returns the first data directory of the node that was started with `named`.
#[must_use]
pub fn current(named: &Path) -> PathBuf {
    let is_valid = |to: &PathBuf| to.join(LIST).exists() && former_dirs(to).contains(&canonical(named));
    redirect(named).map(|redirect| redirect.to).filter(is_valid).unwrap_or_else(|| named.to_owned())
}

/// Returns the current path of a file in the first data directory.
#[must_use]
pub fn current_file(path: &Path) -> PathBuf {
    path.parent().zip(path.file_name()).map_or_else(|| path.to_owned(), |(dir, name)| current(dir).join(name))
}

/// Returns the paths that are redirected to the first data directory `first`.
#[must_use]
pub fn former_dirs(first: &Path) -> Vec<PathBuf> {
    let text = fs::read(first.join(FORMER_DIRS)).unwrap_or_default();
    text.split(|byte| *byte == b'\n')
        .filter(|line| !line.is_empty())
        .map(|line| OsStr::from_bytes(line).into())
        .collect()
}

/// Redirects `former` to the first directory of `list`. The redirects take effect once that list has been written.
pub(super) fn write(list: &Disks, former: &[PathBuf]) -> io::Result<()> {
    let (first, version) = (list.first(), list.version().to_string());
    if former.is_empty() {
        return ignore_not_found(fs::remove_file(first.join(FORMER_DIRS)));
    }
    let lines: Vec<_> = former.iter().map(|dir| dir.as_os_str().as_bytes()).collect();
    atomic_file::write(first, FORMER_DIRS, lines.join(&b'\n'))?;
    former.iter().try_for_each(|dir| {
        let lines = [version.as_bytes(), first.as_os_str().as_bytes(), dir.as_os_str().as_bytes()];
        atomic_file::write(&store(), &name(dir), lines.join(&b'\n'))
            .map_err(|e| io::Error::new(e.kind(), format!("{}: {e}", store().display())))
    })
}

pub(super) fn remove(named: &Path) -> io::Result<()> {
    redirect(named).map_or(Ok(()), |redirect| ignore_not_found(fs::remove_file(redirect.file)))
}

/// Deletes the redirects to a first data directory that is about to be wiped.
///
/// # Errors
/// If a redirect cannot be deleted.
pub fn forget_redirects(first: &Path) -> io::Result<()> {
    former_dirs(first).iter().try_for_each(|dir| remove(dir))
}
