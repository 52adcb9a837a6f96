//! `kos restore`: restores a file or directory from a snapshot. The restored files share their data with the
//! snapshot, and an existing version is kept under another name.

mod refusals;
pub(super) mod reuse;
mod settings;

use crate::cli::progress::{Progress, Unit};
use crate::cli::{self, Exit, Failure, Outcome, print_error, print_line, shell_quote};
use crate::files::snapshot_paths::{VersionedPath, is_missing, resolve_parents};
use crate::files::walk;
use crate::files::{beneath, seal};
use reuse::Survey;
use rustix::fs::{CWD, RenameFlags, getxattr, renameat_with};
use rustix::io::Errno;
use settings::Settings;
use std::fs::{self, DirBuilder, Permissions};
use std::io::{self, BufRead as _, BufReader};
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::UNIX_EPOCH;

/// A restore keeps the file or directory that it replaces, and adds this suffix to its name.
const REPLACED: &str = "before-restore";
/// The suffix instead of [`REPLACED`] if the replaced directory keeps only the files that differ from the snapshot.
const REPLACED_CHANGES: &str = "changed-before-restore";
/// The maximum number of names to try when renaming a replaced file. If the usual name is taken, a number is
/// appended.
const NAMES_MAX: u32 = 1000;

pub(crate) fn run(args: &cli::Restore) -> Outcome {
    let past = VersionedPath::resolve(&args.path)?;
    let snapshot = args.from.clone().map_or_else(|| past.newest(), Ok)?;
    let from = past.in_snapshot(&snapshot);
    if let Err(error) = past.find_in(&snapshot) {
        let advice = format!("kos history {}", shell_quote(past.path.as_os_str()));
        return Err(match is_missing(&error) {
            true => Failure::new(format!(
                "cannot restore from {}: it does not exist; run `{advice}` to see which snapshots contain the path",
                from.display()
            )),
            false => Failure::io("access", &from, &error),
        });
    }
    if past.relative.as_os_str().is_empty() && args.to.is_none() {
        return restore_missing(&from, &past.path);
    }
    if args.to.is_none() {
        refusals::check_parents(&from, &past)?;
        refusals::check_changed(&from, &past.path, args.from.is_some())?;
        if !refusals::can_replace(&past.path)? {
            let path = past.path.display();
            print_line(format_args!(
                "you cannot rename {path}, so only the files that are missing in it are restored"
            ));
            return restore_missing(&from, &past.path);
        }
        refusals::check_owners(&from, &past.path)?;
    }
    let to = args.to.as_ref().unwrap_or(&past.path);
    let to = resolve_parents(to).map_err(|error| Failure::io("restore to", to, &error))?;
    if reuse::has_room_for_clones(&from, &to)? {
        if let Some(before) = restore_path((&from, &to), &Survey::default(), REPLACED)? {
            print_line(format_args!("renamed the current version to {}", before.display()));
        }
    } else if let Some(before) = restore_path((&from, &to), &Survey::take(&from, &to)?, REPLACED_CHANGES)? {
        reuse::unshare(&to, &before)?;
        print_line(format_args!(
            "a quota has no room for two versions, so {} keeps only the new and changed files of the current version",
            before.display()
        ));
    }
    print_line(format_args!("restored {} from the snapshot {}", to.display(), snapshot.to_string_lossy()));
    Ok(Exit::Done)
}

/// Restores the files and directories that no longer exist, at any depth. `from` is a directory in a
/// snapshot, and `to` is the live directory. Existing files are not changed. If one entry fails, the error is
/// reported and the others are still restored.
fn restore_missing(from: &Path, to: &Path) -> Outcome {
    let mut survey = Survey::take(from, to)?;
    for dir in &survey.unreadable {
        print_error(format_args!("skipped {}: permission denied", dir.display()));
    }
    let (mut restored, left, mut exit) = (0, survey.existing, Exit::Done);
    for why in &survey.refusals {
        print_error(why);
        exit = Exit::Failed;
    }
    let (own, foreign): (Vec<_>, Vec<_>) = std::mem::take(&mut survey.missing)
        .into_iter()
        .partition(|(from, _)| !fs::symlink_metadata(from).is_ok_and(|old| refusals::is_foreign(&old)));
    if !foreign.is_empty() {
        print_line(format_args!("skipped {} missing files and directories of other users", foreign.len()));
    }
    for (from, to) in own {
        match refusals::check_owners(&from, &to).and_then(|()| restore_path((&from, &to), &survey, REPLACED))
        {
            Ok(_) => {
                restored += 1;
                survey.add_restored(&from, &to).map_err(|error| Failure::io("read", &from, &error))?;
            }
            Err(failure) => {
                print_error(failure.message);
                exit = Exit::Failed;
            }
        }
    }
    print_line(format_args!(
        "{restored} files and directories restored to {} from {}; {left} already existed and were not changed",
        to.display(),
        from.display()
    ));
    Ok(exit)
}

/// Restores one file or directory. Returns the new path of the version that it replaced, if any, which ends
/// with `suffix`.
fn restore_path((from, to): (&Path, &Path), survey: &Survey, suffix: &str) -> Outcome<Option<PathBuf>> {
    // Make the temporary name unique by including the time as well as the process ID. An earlier restore may
    // have had the same process ID, and may have left the user's files under its temporary name.
    let nanos = UNIX_EPOCH.elapsed().unwrap_or_default().as_nanos();
    let name = format!(".kos-restore-{}-{nanos}", std::process::id());
    let resolved = beneath::canonical_entry(to).map_err(|error| restore_failure(to, &error))?;
    let part = resolved.with_file_name(&name);
    let discard = |error: &io::Error| discard(&part, to, error);
    copy_privately(from, &part, survey).map_err(|error| discard(&error))?;
    move_into_place(&to.with_file_name(&name), (to, suffix), discard, |to, flags| {
        renameat_with(CWD, &part, CWD, resolved.with_file_name(to.file_name().unwrap_or_default()), flags)
    })
}

/// Copies `from` to `to`. The owner of the parent directory could replace a growing copy with a symbolic link, so root
/// builds the copy in a directory that nobody else can enter.
fn copy_privately(from: &Path, to: &Path, survey: &Survey) -> io::Result<()> {
    if !rustix::process::geteuid().is_root() {
        return copy(from, to, survey);
    }
    let path = to.with_extension("private");
    DirBuilder::new().mode(0o700).create(&path)?;
    let dir = beneath::pin(&path)?;
    let found = dir.metadata()?;
    if !found.is_dir() || found.uid() != 0 || found.mode() & 0o077 != 0 {
        return Err(io::Error::other("another program has replaced the temporary directory"));
    }
    let draft = beneath::by_descriptor(&dir).join("copy");
    match copy(from, &draft, survey).and_then(|()| fs::rename(&draft, to)) {
        Ok(()) => fs::remove_dir(path),
        Err(error) => {
            // `error` matters more to the user than a failure to clean up.
            drop(fs::remove_dir_all(path));
            Err(error)
        }
    }
}

/// Cleans up after a failed restore. Removes the temporary copy at `part`, and converts `error` into a
/// message for the user.
fn discard(part: &Path, to: &Path, error: &io::Error) -> Failure {
    // Ignore a failure to remove the copy, because `error` matters more to the user.
    let is_dir = fs::symlink_metadata(part).is_ok_and(|found| found.is_dir());
    if is_dir && !rustix::process::geteuid().is_root() {
        // The walk visits each directory before it lists that directory.
        drop(walk(part, |path, found| match found.is_dir() {
            true => fs::set_permissions(path, Permissions::from_mode(0o700))
                .map_err(|e| Failure::io("open", path, &e)),
            false => Ok(()),
        }));
    }
    drop(if is_dir { fs::remove_dir_all(part) } else { fs::remove_file(part) });
    restore_failure(to, error)
}

fn restore_failure(to: &Path, error: &io::Error) -> Failure {
    match to.parent() {
        Some(dir) if is_missing(error) && !dir.exists() => Failure::new(format!(
            "cannot restore {}: the directory {} does not exist; restore or create it first",
            to.display(),
            dir.display()
        )),
        _ => Failure::io("restore", to, error),
    }
}

/// Copies a directory tree out of a snapshot, in three steps:
/// 1. The live files that `survey` has found unchanged are hard-linked into the copy.
/// 2. `cp --archive --update` copies the remaining files with their attributes. It uses copy_file_range(2),
///    so the copies share their data with the snapshot.
/// 3. The policies, quotas and seals follow, which `cp` does not see.
fn copy(from: &Path, to: &Path, survey: &Survey) -> io::Result<()> {
    let dir = to.parent().unwrap_or_else(|| Path::new("/"));
    let settings = Settings::find(from, to)?;
    settings.prepare_directories()?;
    let total = count(from).saturating_sub(survey.link_reusable(from, to)?);
    let mut command = Command::new("cp");
    command.args(["--archive", "--update", "--verbose", "--no-target-directory", "--"]).arg(from);
    // The child process does not inherit the descriptor at which `dir` starts.
    command.arg(to.file_name().unwrap_or_default()).current_dir(dir);
    let mut child = command.stdout(Stdio::piped()).spawn()?;
    // Measure progress by counting the lines of `cp --verbose`, which prints one for each file or directory.
    let mut lines = BufReader::new(child.stdout.take().ok_or(io::ErrorKind::BrokenPipe)?).split(b'\n');
    let (mut progress, mut done) = (Progress::new("restoring", Unit::Items("files")), 0);
    while lines.next().transpose()?.is_some() {
        done += 1;
        progress.update(done, total);
    }
    drop(progress);
    if !child.wait()?.success() {
        return Err(io::Error::other("cp failed; see its messages above"));
    }
    settings.apply()?;
    copy_seals(from, to)
}

/// Counts the files and directories in a tree for the progress bar. Returns 0 if the number is unknown.
fn count(top: &Path) -> u64 {
    if !fs::symlink_metadata(top).is_ok_and(|metadata| metadata.is_dir()) {
        return 1;
    }
    let (mut progress, mut total) = (Progress::new("listing", Unit::Items("files")), 0);
    let walked = walk(top, |_, _| {
        total += 1;
        progress.update(total, 0);
        Ok(())
    });
    // Do not report a failed walk, because `cp` will report the unreadable directories later.
    walked.map_or(0, |()| total)
}

/// Seals the restored files (makes them immutable) if they are sealed in the snapshot. Copying does not
/// preserve seals. `from` is the tree in the snapshot, and `to` is its copy.
fn copy_seals(from: &Path, to: &Path) -> io::Result<()> {
    let is_sealed = |path: &Path| {
        let mut value = [0_u8; 16];
        getxattr(path, seal::SEAL, &mut value).map(|len| value[..len] == *b"1")
    };
    reuse::each_file(from, to, |from, _, to| {
        if is_sealed(from)? && is_sealed(to) != Ok(true) { seal::seal(to) } else { Ok(()) }
    })
}

/// Renames the restored copy from its temporary path (`part`) to its destination (`to`).
///
/// If the destination exists, the two paths are swapped atomically, so that the destination is never missing.
/// After the swap, the temporary path holds the user's previous version and must never be deleted. Returns
/// the path at which that version ends up.
fn move_into_place(
    part: &Path,
    (to, suffix): (&Path, &str),
    discard: impl Fn(&io::Error) -> Failure,
    rename: impl Fn(&Path, RenameFlags) -> Result<(), Errno>,
) -> Outcome<Option<PathBuf>> {
    match rename(to, RenameFlags::NOREPLACE) {
        Ok(()) => return Ok(None),
        Err(Errno::EXIST) => {}
        Err(error) => return Err(discard(&error.into())),
    }
    rename(to, RenameFlags::EXCHANGE).map_err(|error| match error {
        Errno::ACCESS | Errno::PERM | Errno::INVAL | Errno::XDEV => discard(&error.into()),
        // After any other error, do not delete the temporary path. The rename that swaps it with the
        // destination may have succeeded, with only the reply lost. The temporary path would then hold the
        // user's previous version.
        _ => Failure::new(format!(
            "cannot restore {}: {error}; either the current or the restored version is at {}",
            to.display(),
            part.display()
        )),
    })?;
    let name = to.file_name().unwrap_or_default().to_string_lossy().into_owned();
    for nth in 1..NAMES_MAX {
        let number = if nth == 1 { String::new() } else { format!("-{nth}") };
        let before = to.with_file_name(format!("{name}.{suffix}{number}"));
        match rename(&before, RenameFlags::NOREPLACE) {
            Ok(()) => return Ok(Some(before)),
            Err(Errno::EXIST) => {}
            Err(error) => {
                print_error(format_args!("warning: cannot create {}: {error}", before.display()));
                break;
            }
        }
    }
    Ok(Some(part.to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::cell::Cell;

    #[test]
    fn current_version_survives_a_failure_of_any_rename() {
        for (failing, takes_effect) in (0..3).flat_map(|nth| [(nth, false), (nth, true)]) {
            let dir = tempfile::tempdir().expect("a directory");
            let (part, to) = (dir.path().join("part"), dir.path().join("file"));
            fs::write(&part, "restored").and_then(|()| fs::write(&to, "current")).expect("write");
            let calls = Cell::new(0);
            let moved = move_into_place(
                &part,
                (&to, REPLACED),
                |error| discard(&part, &to, error),
                |to, flags| {
                    let fails = calls.replace(calls.get() + 1) == failing;
                    let done = (!fails || takes_effect).then(|| renameat_with(CWD, &part, CWD, to, flags));
                    done.filter(|_| !fails).unwrap_or(Err(Errno::IO))
                },
            );
            assert_eq!(moved.is_ok(), failing == 2);
            let mut files = fs::read_dir(dir.path()).expect("lists").flatten();
            assert!(files.any(|file| fs::read(file.path()).expect("reads") == b"current"), "{failing}");
        }
    }
}
