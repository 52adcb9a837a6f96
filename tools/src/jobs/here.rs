//! `kos submit --here`: starts a command in the submitter's current directory instead of the job's work directory.

use crate::cli::{Failure, Outcome, print_error};
use kos_types::mounts::Filesystem;
use std::path::Path;

/// A shell script that changes to the directory `$1` and runs the remaining arguments. `$1` is relative to
/// `KOS_MOUNT`, because the mount point can differ between machines.
const CHANGE_DIRECTORY: &str = r#"cd "$KOS_MOUNT/$1" && shift && exec "$@""#;

/// Returns a command that runs `command` in the current directory, which must be under `mount`.
pub(super) fn wrap(mount: &Path, command: &[String]) -> Outcome<Vec<String>> {
    let current = std::env::current_dir().map_err(|error| Failure::io("access", Path::new("."), &error))?;
    let mount = mount.canonicalize().map_err(|error| Failure::io("access", mount, &error))?;
    let refused = |why: &str| Failure::new(format!("cannot start the job in {}: {why}", current.display()));
    let filesystem = Filesystem::at(&mount).map_err(|error| Failure::io("access", &mount, &error))?;
    let Some(relative) = filesystem.place(&current) else {
        let shared = mount.join("mem");
        return Err(refused(&format!("it is not on the kosfs mount; work under {}", shared.display())));
    };
    let relative = relative.to_str().ok_or_else(|| refused("the path is not UTF-8; rename the directory"))?;
    if command.first().is_some_and(|program| program.ends_with(".wasm")) {
        return Err(refused("--here does not support WebAssembly programs; use absolute paths instead"));
    }
    let shell = ["/bin/sh", "-c", CHANGE_DIRECTORY, "kos-here", relative].map(str::to_owned);
    Ok(shell.into_iter().chain(command.iter().cloned()).collect())
}

/// Warns if the command names a file by a path relative to the current directory. The job starts in another
/// directory, so it will not find that file. Only the first such path is reported.
pub(super) fn warn_about_relative_paths(command: &[String]) {
    // Do not warn if an argument names the current directory, because such a command usually changes to that
    // directory itself.
    let names_current = |current: std::path::PathBuf| command.iter().any(|word| Path::new(word) == current);
    if std::env::current_dir().is_ok_and(names_current) {
        return;
    }
    // Skip the program's name if it has no slash, because it is then looked up in PATH, not in the current
    // directory.
    let skipped = usize::from(command.first().is_some_and(|program| !program.contains('/')));
    let is_relative_file = |word: &&String| {
        let path = Path::new(word);
        path.is_relative() && path.file_name().is_some() && path.exists()
    };
    if let Some(word) = command.iter().skip(skipped).find(is_relative_file) {
        print_error(format_args!(
            "warning: the job starts in its own directory and will not find {word:?}; add --here or use an absolute path"
        ));
    }
}
