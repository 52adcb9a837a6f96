//! `kos restore`: restores a file or directory from a snapshot. The restored files share their data with the
//! snapshot, and an existing version is kept under another name.

use crate::cli::progress::{Progress, Unit};
use crate::cli::{self, Exit, Failure, Outcome, print_line, shell_quote};
use crate::files::seal;
use crate::files::snapshot_paths::{VersionedPath, is_missing};
use crate::files::walk;
use rustix::fs::{CWD, RenameFlags, getxattr, renameat_with};
use rustix::io::Errno;
use std::fs;
use std::io::{self, BufRead as _, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

/// The suffix added to the name of the version that a restore replaces.
const REPLACED: &str = "before-restore";
/// The limit on numbered names that are tried for the replaced version.
const NAMES_MAX: u32 = 1000;

pub(crate) fn run(args: &cli::Restore) -> Outcome {
    let past = VersionedPath::resolve(&args.path)?;
    let snapshot = args.from.clone().map_or_else(|| past.newest(), Ok)?;
    let from = past.in_snapshot(&snapshot);
    if let Err(error) = fs::symlink_metadata(&from) {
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
    let to = args.to.as_ref().unwrap_or(&past.path);
    let to = std::path::absolute(to).map_err(|error| Failure::io("restore to", to, &error))?;
    if let Some(before) = restore_path(&from, &to)? {
        print_line(format_args!("renamed the current version to {}", before.display()));
    }
    print_line(format_args!("restored {} from the snapshot {}", to.display(), snapshot.to_string_lossy()));
    Ok(Exit::Done)
}

/// Restores the top-level entries of `from` that are missing in `to`. Existing entries are not changed.
fn restore_missing(from: &Path, to: &Path) -> Outcome {
    let failed = |error| Failure::io("read", from, &error);
    let (mut restored, mut left) = (0, 0);
    for entry in fs::read_dir(from).map_err(failed)? {
        let name = entry.map_err(failed)?.file_name();
        if fs::symlink_metadata(to.join(&name)).is_ok() {
            left += 1;
        } else {
            restore_path(&from.join(&name), &to.join(&name))?;
            restored += 1;
        }
    }
    print_line(format_args!(
        "{restored} files and directories restored to {} from {}; {left} already existed and were not changed",
        to.display(),
        from.display()
    ));
    Ok(Exit::Done)
}

/// Restores one file or directory. Returns the new path of the version that it replaced, if any.
fn restore_path(from: &Path, to: &Path) -> Outcome<Option<PathBuf>> {
    let part = to.with_file_name(format!(".kos-restore-{}", std::process::id()));
    let put = copy(from, &part).and_then(|()| move_into_place(&part, to));
    put.map_err(|error| {
        // Remove the partial copy. Ignore a failure to do so, because the original error matters more.
        let is_dir = fs::symlink_metadata(&part).is_ok_and(|found| found.is_dir());
        drop(if is_dir { fs::remove_dir_all(&part) } else { fs::remove_file(&part) });
        match to.parent() {
            Some(dir) if is_missing(&error) && !dir.exists() => Failure::new(format!(
                "cannot restore {}: the directory {} does not exist; restore or create it first",
                to.display(),
                dir.display()
            )),
            _ => Failure::io("restore", to, &error),
        }
    })
}

/// Copies a tree with `cp --archive`, which preserves attributes and shares the data through
/// copy_file_range(2).
fn copy(from: &Path, to: &Path) -> io::Result<()> {
    let dir = to.parent().unwrap_or_else(|| Path::new("/"));
    fs::metadata(dir)?;
    let total = count(from);
    let mut command = Command::new("cp");
    command.args(["--archive", "--verbose", "--no-target-directory", "--"]).arg(from).arg(to);
    let mut child = command.stdout(Stdio::piped()).spawn()?;
    // cp prints one line for each file or directory.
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
    // cp reports the directories that cannot be read.
    walked.map_or(0, |()| total)
}

/// Seals each file under `to` whose original under `from` is sealed, because copying does not preserve seals.
fn copy_seals(from: &Path, to: &Path) -> io::Result<()> {
    let mut left = vec![(from.to_owned(), to.to_owned())];
    while let Some((from, to)) = left.pop() {
        let kind = fs::symlink_metadata(&from)?.file_type();
        if kind.is_dir() {
            for entry in fs::read_dir(&from)? {
                let name = entry?.file_name();
                left.push((from.join(&name), to.join(&name)));
            }
        } else if kind.is_file() {
            let mut value = [0_u8; 16];
            let len = getxattr(&from, seal::SEAL, &mut value)?;
            if value[..len] == *b"1" {
                seal::seal(&to)?;
            }
        }
    }
    Ok(())
}

/// Renames `part` to `to`. An existing `to` is swapped out atomically, so that the path always exists, and
/// its new name is returned.
fn move_into_place(part: &Path, to: &Path) -> io::Result<Option<PathBuf>> {
    match renameat_with(CWD, part, CWD, to, RenameFlags::NOREPLACE) {
        Err(Errno::EXIST) => renameat_with(CWD, part, CWD, to, RenameFlags::EXCHANGE)?,
        done => return Ok(done.map(|()| None)?),
    }
    let name = to.file_name().unwrap_or_default().to_string_lossy().into_owned();
    for nth in 1..NAMES_MAX {
        let number = if nth == 1 { String::new() } else { format!("-{nth}") };
        let before = to.with_file_name(format!("{name}.{REPLACED}{number}"));
        match renameat_with(CWD, part, CWD, &before, RenameFlags::NOREPLACE) {
            Err(Errno::EXIST) => {}
            // The name is too long for a suffix, so the old version keeps the temporary name.
            Err(Errno::NAMETOOLONG) => return Ok(Some(part.to_owned())),
            done => return Ok(done.map(|()| Some(before))?),
        }
    }
    Ok(Some(part.to_owned()))
}
