//! `kos slurm DIR`: installs the Slurm-compatible commands in a directory. Each command is a symbolic link to
//! `kos`, with a name such as `sbatch`. The user then adds the directory to `PATH`.

use super::NAMES;
use crate::cli::{Exit, Failure, Outcome, print_error, print_line, shell_quote};
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::{env, fs};

#[derive(Debug, clap::Args)]
pub(crate) struct Install {
    /// Directory for the commands; created if missing. A directory on kosfs makes them available on all machines
    #[arg(value_name = "DIR")]
    dir: PathBuf,
}

pub(crate) fn run(args: &Install) -> Outcome {
    let own = env::current_exe().map_err(|e| Failure::io("find", Path::new("kos"), &e))?;
    fs::create_dir_all(&args.dir).map_err(|e| Failure::io("make", &args.dir, &e))?;
    let dir = fs::canonicalize(&args.dir).map_err(|e| Failure::io("resolve", &args.dir, &e))?;
    // Check all names before creating any link. If another program has one of the names, nothing is
    // installed.
    let others = NAMES.map(|name| dir.join(name)).into_iter().filter(|path| !is_replaceable(path, &own));
    let others: Vec<_> = others.map(|path| path.display().to_string()).collect();
    if !others.is_empty() {
        let why = format!(
            "{}: other files with these names already exist; choose another directory",
            others.join(", ")
        );
        return Err(Failure::new(why));
    }
    for name in NAMES {
        let path = dir.join(name);
        if path.is_symlink() {
            fs::remove_file(&path).map_err(|e| Failure::io("replace", &path, &e))?;
        }
        symlink(&own, &path).map_err(|e| Failure::io("make", &path, &e))?;
    }
    print_path_advice(&dir);
    Ok(Exit::Done)
}

/// Returns whether `path` is missing or is a link to `kos` from an earlier installation.
fn is_replaceable(path: &Path, own: &Path) -> bool {
    match fs::read_link(path) {
        Ok(target) => target.file_name() == own.file_name(),
        Err(_) => fs::symlink_metadata(path).is_err(),
    }
}

/// Prints an `export PATH` command, unless `PATH` already resolves all Slurm commands to `dir`.
fn print_path_advice(dir: &Path) {
    let path = env::var_os("PATH").unwrap_or_default();
    let found = |name: &str| env::split_paths(&path).map(|dir| dir.join(name)).find(|path| path.exists());
    let is_here =
        |path: &Path| path.parent().and_then(|dir| fs::canonicalize(dir).ok()).as_deref() == Some(dir);
    let first = NAMES.into_iter().map(found).find(|found| !found.as_deref().is_some_and(is_here));
    let Some(first) = first else { return };
    if let Some(other) = first {
        print_error(format_args!(
            "warning: {} comes first in PATH and hides the installed command",
            other.display()
        ));
    }
    print_line(format_args!("export PATH={}:\"$PATH\"", shell_quote(dir.as_os_str())));
}
