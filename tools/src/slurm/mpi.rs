//! Keeps `srun` from starting an MPI program as unconnected copies. `srun` has no process management interface (PMI),
//! and without one, each copy would take itself for the only rank and compute the whole result.

use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::{env, fs};

use super::step::messages::Environment;

/// MPICH and the libraries derived from it find their process manager in this variable. The value is no address, so
/// `MPI_Init` fails, also in a program that loads MPI late, as Python does. `mpirun` gives its ranks `PMI_FD`, which
/// takes precedence. Open MPI refuses to start in a step by itself.
const NO_PROCESS_MANAGER: (&str, &str) = ("PMI_PORT", "start-MPI-programs-with-mpirun-instead-of-srun");

/// Refuses a step of several tasks that needs MPI. `option` is the value of `--mpi`.
pub(super) fn check(option: Option<&str>, program: &str, directory: &Path) -> Result<(), String> {
    const REMEDY: &str = "srun cannot launch MPI programs: use mpirun PROGRAM";
    match option {
        Some("none") => Ok(()),
        Some(other) => Err(format!("error: --mpi={other}: {REMEDY}")),
        None if locate(program, directory).is_some_and(|path| links_mpi(&path)) => Err(format!(
            "error: {program} uses MPI, and {REMEDY}, or add --mpi=none to run independent copies"
        )),
        None => Ok(()),
    }
}

/// Makes `MPI_Init` fail in a step's tasks if `is_forbidden`, and otherwise undoes that for an enclosing step.
pub(super) fn guard(environment: &mut Environment, is_forbidden: bool) {
    let (name, value) = NO_PROCESS_MANAGER;
    if is_forbidden {
        environment.entry(name.into()).or_insert_with(|| value.into());
    } else if environment.get(OsStr::new(name)).is_some_and(|own| own == value) {
        environment.remove(OsStr::new(name));
    }
}

fn locate(program: &str, directory: &Path) -> Option<PathBuf> {
    if program.contains('/') {
        return Some(directory.join(program));
    }
    let is_file = |path: &PathBuf| fs::metadata(path).is_ok_and(|found| found.is_file());
    env::split_paths(&env::var_os("PATH")?).map(|dir| directory.join(dir).join(program)).find(is_file)
}

/// Whether the dynamic loader would load an MPI library for a program. Without `ldd`, only [`guard`] protects the step.
fn links_mpi(program: &Path) -> bool {
    let is_mpi = |line: &str| {
        let library = line.trim_start().split_once(".so").map(|(name, _)| name);
        library.is_some_and(|name| matches!(name, "libmpi" | "libmpich") || name.starts_with("libmpi_"))
    };
    let listing = Command::new("ldd").arg(program).stdin(Stdio::null()).output();
    listing.is_ok_and(|listing| String::from_utf8_lossy(&listing.stdout).lines().any(is_mpi))
}
