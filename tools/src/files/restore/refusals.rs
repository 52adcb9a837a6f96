//! The cases in which a restore to the original path would harm another user, or would not do what its user expects.

use super::reuse;
use crate::cli::{Failure, Outcome, shell_quote};
use crate::files::snapshot_paths::VersionedPath;
use crate::files::walk;
use rustix::fs::{Access, access};
use rustix::io::Errno;
use rustix::process::geteuid;
use std::fs::{self, Metadata};
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

/// Says why root must not restore the files of a closed directory into the directory that now has its path, if so.
pub(super) fn taken_over(path: &Path, old: &Metadata, new: &Metadata) -> Option<String> {
    let is_taken_over = old.mode() & 0o005 != 0o005 && ![0, old.uid()].contains(&new.uid());
    (is_taken_over && geteuid().is_root()).then(|| {
        let (path, before, now) = (path.display(), old.uid(), new.uid());
        format!("{path} was a closed directory of user {before}, and now belongs to user {now}; restore its files with --to")
    })
}

/// Applies [`taken_over`] to the directories above a path. `from` is the path's version in the snapshot.
pub(super) fn check_parents(from: &Path, past: &VersionedPath) -> Outcome<()> {
    for (old, new) in
        from.ancestors().zip(past.path.ancestors()).take(past.relative.components().count()).skip(1)
    {
        if let (Ok(before), Ok(now)) = (fs::symlink_metadata(old), fs::symlink_metadata(new))
            && let Some(why) = taken_over(new, &before, &now)
        {
            return Err(Failure::new(why));
        }
    }
    Ok(())
}

/// Refuses to replace a symbolic link with an equal one, or a file with an equal version that the user has not
/// chosen. Such a restore would report success, and leave the damage.
pub(super) fn check_changed(from: &Path, to: &Path, is_chosen: bool) -> Outcome<()> {
    let path = shell_quote(to.as_os_str());
    if let (Ok(before), Ok(now)) = (fs::read_link(from), fs::read_link(to))
        && before == now
    {
        let target = shell_quote(to.with_file_name(now).as_os_str());
        return Err(Failure::new(format!(
            "{path} is a symbolic link that has not changed; to restore its target, run `kos restore {target}`"
        )));
    }
    // A current file that cannot be read, perhaps because it is damaged, counts as changed.
    if let (Ok(old), Ok(new)) = (fs::symlink_metadata(from), fs::symlink_metadata(to))
        && !is_chosen
        && old.is_file()
        && reuse::is_unchanged((from, &old), (to, &new)).unwrap_or(false)
    {
        return Err(Failure::new(format!(
            "{path} has not changed since its newest snapshot; run `kos history {path}`, and choose a version with --from"
        )));
    }
    Ok(())
}

/// Returns false if `to` is a directory that this user may fill but not rename, such as a home.
pub(super) fn can_replace(to: &Path) -> Outcome<bool> {
    let is_closed = |dir: &Path| access(dir, Access::WRITE_OK) == Err(Errno::ACCESS);
    match to.parent().filter(|parent| is_closed(parent)) {
        None => Ok(true),
        Some(_) if fs::symlink_metadata(to).is_ok_and(|found| found.is_dir()) && !is_closed(to) => Ok(false),
        Some(parent) => Err(Failure::new(format!(
            "cannot restore {}: you may not write to {}; choose another path with --to",
            to.display(),
            parent.display()
        ))),
    }
}

/// Whether this user's copy of an entry would have another owner than the entry.
pub(super) fn is_foreign(entry: &Metadata) -> bool {
    !geteuid().is_root() && entry.uid() != geteuid().as_raw()
}

/// Refuses a restore that would give another user's files to this user.
pub(super) fn check_owners(from: &Path, to: &Path) -> Outcome<()> {
    let check = |path: &Path, found: &Metadata| {
        if !is_foreign(found) {
            return Ok(());
        }
        Err(Failure::new(format!(
            "cannot restore {}: {} belongs to user {}, and only root can restore its owner; restore your own files \
             separately, or make a copy of your own with --to",
            to.display(),
            path.display(),
            found.uid()
        )))
    };
    let top = fs::symlink_metadata(from).map_err(|error| Failure::io("access", from, &error))?;
    if top.is_dir() && !geteuid().is_root() { walk(from, check) } else { check(from, &top) }
}
