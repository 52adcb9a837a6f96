//! Remembers, outside the data disks, which data directories hold a filesystem. Without that record, `kos up`
//! would create a new filesystem under the mount point of a disk that is not mounted.
//!
//! The record covers only directories that the configuration file or the service uses, because scripts delete
//! temporary data directories and reuse their paths.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::{fs, io};

use kos_types::{atomic_file, ignore_not_found};

use crate::cli::{DataDirArgs, Failure, Outcome, locations, print_error, shell_quote};
use crate::node::data_dir::{DataDir, DataDirCondition};
use crate::process::notify;

/// Returns the path of the record, which lists one directory in each line. It is beside the configuration file.
fn record_file() -> PathBuf {
    locations::config_file().with_extension("data-dirs")
}

fn read() -> Outcome<Vec<PathBuf>> {
    let text = match fs::read(record_file()) {
        Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => {
            Vec::new()
        }
        text => text.map_err(|error| Failure::io("read", &record_file(), &error))?,
    };
    Ok(text
        .split(|&byte| byte == b'\n')
        .filter(|line| !line.is_empty())
        .map(|line| OsStr::from_bytes(line).into())
        .collect())
}

fn write(dirs: &[PathBuf]) -> Outcome<()> {
    let write = |path: PathBuf| {
        if dirs.is_empty() {
            return ignore_not_found(fs::remove_file(path));
        }
        let text: Vec<u8> =
            dirs.iter().flat_map(|dir| [dir.as_os_str().as_bytes(), b"\n"].concat()).collect();
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        atomic_file::write(path.parent().unwrap_or_else(|| Path::new("/")), &name, text)?;
        // Every user's `kos up` reads the record.
        fs::set_permissions(&path, fs::Permissions::from_mode(0o644))
    };
    std::path::absolute(record_file())
        .and_then(write)
        .map_err(|error| Failure::io("write", &record_file(), &error))
}

/// Whether a recorded path names `dir`. Symbolic links into an unmounted disk cannot be resolved.
fn names(recorded: &Path, dir: &DataDir) -> bool {
    recorded == dir.given
        || recorded == dir.path
        || recorded.canonicalize().is_ok_and(|path| path == dir.path)
}

/// Fails if the first of `dirs` held a filesystem, and all of them are empty now.
pub(crate) fn refuse_vanished(dirs: &[DataDir]) -> Outcome<()> {
    for dir in dirs {
        if dir.condition()? == DataDirCondition::Initialized {
            return Ok(());
        }
    }
    if !read()?.iter().any(|recorded| names(recorded, &dirs[0])) {
        return Ok(());
    }
    Err(Failure::new(format!(
        "{} held a kosfs filesystem and is empty now; mount its disk and try again. To start with a new, empty \
         filesystem, first run: kos down --wipe --state {}",
        dirs[0].path.display(),
        shell_quote(dirs[0].given.as_os_str())
    )))
}

/// Records a node's first data directory, if the configuration file or the service has selected it.
///
/// Also records the selected directory if the node has left it. Release 0.3.0 follows no redirect, and would create a
/// new filesystem there after a rollback.
pub(crate) fn remember(node: &DataDir, selected_by: &DataDirArgs) -> Outcome<()> {
    // With `KOS_CONFIG=/dev/null`, the record has no place.
    if fs::metadata(locations::config_file()).is_ok_and(|config| !config.is_file()) {
        return Ok(());
    }
    if selected_by.is_configured || notify::socket().is_some() {
        add(node)?;
    }
    let (selected, former) = (DataDir::all(selected_by)?, kos_rpc::first_dir::former_dirs(&node.path));
    selected.iter().take(1).filter(|dir| former.contains(&dir.path)).try_for_each(add)
}

fn add(node: &DataDir) -> Outcome<()> {
    let mut known = read()?;
    if !known.iter().any(|recorded| names(recorded, node)) {
        known.push(if node.given.is_absolute() { node.given.clone() } else { node.path.clone() });
        if let Err(failure) = write(&known) {
            print_error(format_args!(
                "{}; `kos up` will not notice if the disk of {} is missing",
                failure.message,
                node.path.display()
            ));
        }
    }
    Ok(())
}

pub(crate) fn forget(node: &DataDir) -> Outcome<()> {
    let (own, others): (Vec<_>, Vec<_>) = read()?.into_iter().partition(|recorded| names(recorded, node));
    if own.is_empty() { Ok(()) } else { write(&others) }
}
