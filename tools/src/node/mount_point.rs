//! Creates and write-protects the mount point.
//!
//! The protection matters while kosfs is not mounted, for example after a power failure. Without it, programs
//! could write files into the bare directory, and the next mount would hide those files.

use crate::cli::{self, Failure, Outcome, print_line, shell_quote};
use crate::node::data_dir::DataDir;
use crate::node::mount_probe::PROBE_TIMEOUT;
use crate::process::mounts;
use crate::process::notify;
use kos_fuse::probe;
use rustix::fs::{Access, IFlags, Mode, access, fchmod, ioctl_getflags, ioctl_setflags};
use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// The mode of a write-protected mount point. It does not restrict root.
const PROTECTED_MODE: Mode = Mode::from_raw_mode(0o555);
/// The maximum number of file names in the error about a non-empty mount point.
const NAMED_MAX: usize = 3;

/// The state of the mount point before mounting.
#[derive(Debug, PartialEq, Eq)]
enum MountPointState {
    Missing,
    Empty,
    DeadMount,
}

fn inspect(dir: &Path) -> Outcome<MountPointState> {
    let failed = |error: io::Error| Failure::io("access the mount directory", dir, &error);
    let shown = dir.display();
    if let Some(found) = mounts::at(dir).map_err(failed)? {
        if !found.is_kosfs() {
            let (fstype, source) = (found.fstype, found.source);
            return Err(Failure::new(format!(
                "{shown} already holds a mount of type {fstype} ({source}); choose another directory with --mount"
            )));
        }
        if probe::statfs(dir, PROBE_TIMEOUT).map_err(failed)?.is_dead() {
            return Ok(MountPointState::DeadMount);
        }
        return Err(Failure::new(format!(
            "{shown} is the mount point of another kosfs node; choose another directory with --mount, or \
             stop that node first"
        )));
    }
    match names(dir) {
        Ok(names) if names.is_empty() => may_write(dir).map(|()| MountPointState::Empty).map_err(failed),
        Ok(names) => Err(Failure::new(not_empty_message(dir, names, Path::exists))),
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(failed(error)),
        // A missing mount point is acceptable if its parent directory exists. `kos` creates and removes only
        // the mount point itself, never its parents.
        Err(_) if dir.parent().is_some_and(Path::is_dir) => {
            let created = dir.parent().map_or(Ok(()), may_write);
            created
                .map(|()| MountPointState::Missing)
                .map_err(|error| Failure::io("make the mount directory", dir, &error))
        }
        Err(_) => Err(Failure::new(format!(
            "the parent directory of {shown} is missing; create it first, or choose another --mount"
        ))),
    }
}

fn names(dir: &Path) -> io::Result<Vec<String>> {
    let names = std::fs::read_dir(dir)?.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned()));
    let mut names = names.collect::<io::Result<Vec<_>>>()?;
    names.sort();
    Ok(names)
}

/// Builds the error message for a mount point that is not empty. The message suggests commands that move the
/// files to an unused path. The callback `exists` reports whether a path is already taken.
fn not_empty_message(dir: &Path, names: Vec<String>, exists: impl Fn(&Path) -> bool) -> String {
    let more = names.len().saturating_sub(NAMED_MAX);
    let more = if more > 0 { format!(" and {more} more") } else { String::new() };
    // The message suggests a `cp` command that copies the stray files into the mount's `mem` directory. If
    // the stray files are already in a directory named `mem`, copy only its contents. They would otherwise
    // end up in `mem/mem`.
    let from = if names.iter().any(|name| name == "mem") { "mem/." } else { "." };
    let named = names.into_iter().take(NAMED_MAX).map(|name| format!("{name:?}")).collect::<Vec<_>>();
    let sibling = |nth: u32| {
        let mut name = dir.as_os_str().to_owned();
        name.push(if nth == 0 { ".aside".to_owned() } else { format!(".aside{nth}") });
        PathBuf::from(name)
    };
    let aside = (0..).map(sibling).find(|aside| !exists(aside)).unwrap_or_else(|| sibling(0));
    let word = |path: &Path| shell_quote(path.as_os_str());
    format!(
        "{} is not empty: it holds {}{more}, written while nothing was mounted there. Choose an empty \
         directory with --mount, or run: mv {} {}\nThen start kosfs again, and copy the files into the \
         mount with: cp -a {} {}",
        dir.display(),
        named.join(", "),
        word(dir),
        word(&aside),
        word(&aside.join(from)),
        word(&dir.join("mem")),
    )
}

/// Checks for write access to `dir`, which a non-root user needs in order to mount there.
fn may_write(dir: &Path) -> io::Result<()> {
    if rustix::process::geteuid().is_root() {
        return Ok(());
    }
    Ok(access(dir, Access::WRITE_OK | Access::EXEC_OK)?)
}

/// Checks that the data directories and the mount point do not overlap. None of them may be inside another.
/// Otherwise the mount could hide a node's data, or `kos down --wipe` could delete too much.
pub(crate) fn refuse_overlaps(data_dirs: &[DataDir], mount: &Path) -> Outcome<()> {
    let data_dirs: Vec<&Path> = data_dirs.iter().map(|data_dir| data_dir.path.as_path()).collect();
    for (nth, one) in data_dirs.iter().enumerate() {
        for other in data_dirs[nth + 1..].iter().chain([&mount]) {
            if one.starts_with(other) || other.starts_with(one) {
                let (one, other) = (one.display(), other.display());
                return Err(Failure::new(format!(
                    "{one} and {other} overlap, because one contains the other; choose separate directories"
                )));
            }
        }
    }
    Ok(())
}

/// Returns the error for a `--mount` that differs from the running node's mount point.
pub(crate) fn mounted_elsewhere(node: &DataDir, dir: &Path, requested: &Path) -> Failure {
    let (data_dir, dir, requested) = (node.path.display(), dir.display(), requested.display());
    Failure::new(format!(
        "{data_dir} is already mounted at {dir}, not at {requested}; stop it first (kos down) or leave --mount out"
    ))
}

/// Checks that `dir` can be used as a mount point.
pub(crate) fn check_available(dir: &Path) -> Outcome<()> {
    inspect(dir).map(drop)
}

/// A directory that is ready to be mounted on. If `kos` runs as root, the directory is already
/// write-protected. Otherwise it must be write-protected after mounting, because a non-root user needs write
/// access in order to mount.
#[derive(Debug)]
#[must_use = "the directory must be write-protected after mounting"]
pub(crate) struct PreparedMountPoint(Option<File>);

/// Ensures that `dir` is an empty directory to mount on, creating it if necessary.
pub(crate) fn prepare(node: &DataDir, dir: &Path) -> Outcome<PreparedMountPoint> {
    let failed = |error: io::Error| Failure::io("make the mount directory", dir, &error);
    let is_root = rustix::process::geteuid().is_root();
    let managed = managed_dir(node).map_err(failed)?;
    if managed.is_some_and(|managed| !is_root || managed != dir) {
        release(node).map_err(failed)?;
    }
    match inspect(dir)? {
        MountPointState::Empty => {}
        MountPointState::DeadMount => {
            return Err(Failure::new(format!(
                "the dead mount at {} cannot be removed; try: umount -l",
                dir.display()
            )));
        }
        MountPointState::Missing => {
            // First record that this directory belongs to `kos`, and then create it. `kos down` removes only
            // a recorded directory. In the opposite order, a crash between the two steps would leave a
            // directory that is never removed. A record without a directory is harmless.
            let created = node.record_created_mount_dir(dir).and_then(|()| std::fs::create_dir(dir));
            created.map_err(failed)?;
        }
    }
    let underlying = File::open(dir).map_err(failed)?;
    if !is_root {
        return Ok(PreparedMountPoint(Some(underlying)));
    }
    write_protect(node, dir, &underlying);
    // Check again, because a file may have been created just before the directory was write-protected.
    if let Err(failure) = inspect(dir) {
        release(node).map_err(failed)?;
        return Err(failure);
    }
    Ok(PreparedMountPoint(None))
}

impl PreparedMountPoint {
    /// Write-protects the directory underneath the mount, unless that was already done before mounting. Call
    /// this after mounting.
    pub(crate) fn protect_after_mount(self, node: &DataDir, dir: &Path) {
        if let Some(underlying) = self.0 {
            write_protect(node, dir, &underlying);
        }
    }
}

/// Returns the mount point that was created or write-protected for this node.
fn managed_dir(node: &DataDir) -> io::Result<Option<PathBuf>> {
    Ok(node.created_mount_dir()?.or(node.protected_mount_dir()?.map(|(dir, _)| dir)))
}

/// Write-protects a mount point. A failure causes only a warning.
fn write_protect(node: &DataDir, dir: &Path, underlying: &File) {
    let protect = || -> io::Result<()> {
        let flags = ioctl_getflags(underlying);
        if flags.is_ok_and(|flags| flags.contains(IFlags::IMMUTABLE)) {
            return Ok(());
        }
        if managed_dir(node)?.is_none() {
            node.record_protected_mount_dir(dir, underlying.metadata()?.mode() & 0o7777)?;
        }
        // Set the immutable flag, and fall back to a read-only mode if that fails. Many filesystems lack the
        // flag, and a container may lack the permission to set it.
        let set = flags.and_then(|flags| ioctl_setflags(underlying, flags | IFlags::IMMUTABLE));
        Ok(set.or_else(|_| fchmod(underlying, PROTECTED_MODE))?)
    };
    if let Err(error) = protect() {
        cli::print_error(format_args!(
            "cannot write-protect the mount point {}: {error}; programs can write to the local disk there \
             while kosfs is not mounted",
            dir.display()
        ));
    }
}

/// Removes the mount point of a stopped node, but only if `kos` created it. Returns whether there was such a
/// directory.
///
/// Does nothing under systemd. There, the directory must stay in place and write-protected until the service
/// starts again.
pub(crate) fn remove_created(node: &DataDir) -> io::Result<bool> {
    if notify::socket().is_some() { Ok(false) } else { remove(node) }
}

/// Removes the mount point if `kos` created it, or else makes it writable again. Does nothing under systemd.
pub(crate) fn restore(node: &DataDir) -> io::Result<bool> {
    if notify::socket().is_some() { Ok(false) } else { release(node) }
}

fn release(node: &DataDir) -> io::Result<bool> {
    let removed = remove(node)?;
    let Some((dir, mode)) = node.protected_mount_dir()? else { return Ok(removed) };
    if mounts::at(&dir)?.is_some() {
        return Ok(removed);
    }
    let opened =
        clear_immutable(&dir).and_then(|underlying| Ok(fchmod(underlying, Mode::from_raw_mode(mode))?));
    if let Err(error) = ignore_not_found(opened) {
        print_line(format_args!("cannot make the mount point {} writable again: {error}", dir.display()));
    }
    node.forget_protected_mount_dir()?;
    Ok(true)
}

fn remove(node: &DataDir) -> io::Result<bool> {
    let Some(dir) = node.created_mount_dir()? else { return Ok(false) };
    if mounts::at(&dir)?.is_some() {
        return Ok(false);
    }
    let removed = clear_immutable(&dir).and_then(|_below| std::fs::remove_dir(&dir));
    if let Err(error) = ignore_not_found(removed) {
        print_line(format_args!("cannot remove the mount directory {}: {error}", dir.display()));
    }
    node.forget_created_mount_dir()?;
    Ok(true)
}

/// Opens a directory and clears its immutable flag.
fn clear_immutable(dir: &Path) -> io::Result<File> {
    let underlying = File::open(dir)?;
    // Ignore a failure to read the flags, which not all filesystems support.
    if let Ok(flags) = ioctl_getflags(&underlying)
        && flags.contains(IFlags::IMMUTABLE)
    {
        ioctl_setflags(&underlying, flags - IFlags::IMMUTABLE)?;
    }
    Ok(underlying)
}

fn ignore_not_found(done: io::Result<()>) -> io::Result<()> {
    done.or_else(|error| if error.kind() == io::ErrorKind::NotFound { Ok(()) } else { Err(error) })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn message(dir: &str, names: &[&str], taken: &[&str]) -> String {
        let names = names.iter().map(|&name| name.to_owned()).collect();
        not_empty_message(Path::new(dir), names, |path| taken.iter().any(|taken| Path::new(taken) == path))
    }

    #[test]
    fn non_empty_mount_point_error_lists_files_and_commands() {
        let line = message("/kos", &["a", "b", "c", "d", "mem"], &[]);
        assert!(line.starts_with("/kos is not empty: it holds \"a\", \"b\", \"c\" and 2 more, "), "{line}");
        assert!(line.contains("run: mv /kos /kos.aside\n"), "{line}");
        assert!(line.ends_with(": cp -a /kos.aside/mem/. /kos/mem"), "{line}");
        let line = message("/my kos", &["x"], &["/my kos.aside", "/my kos.aside1"]);
        assert!(
            line.contains("it holds \"x\", ") && line.contains("run: mv '/my kos' '/my kos.aside2'\n"),
            "{line}"
        );
        assert!(line.ends_with(": cp -a '/my kos.aside2/.' '/my kos/mem'"), "{line}");
    }
}
