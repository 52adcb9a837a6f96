//! Finds the machine's NVIDIA driver files for a job that runs in an image. CUDA images omit these files,
//! because they must match the version of the machine's kernel module.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, io};

use super::with_context;
use crate::image::ImageConfig;
use crate::{GpuVendor, Task};

const LDCONFIG: &str = "/sbin/ldconfig";
/// The name prefixes of the NVIDIA driver's libraries. The CUDA toolkit's libraries are not listed, because
/// the container image provides them.
const LIBRARIES: [&str; 5] =
    ["libcuda.so", "libcudadebugger.so", "libnvcuvid.so", "libnvidia-", "libnvoptix.so"];
/// The tag that `ldconfig -p` prints for libraries of this architecture. It is used to skip the 32-bit
/// libraries that the driver also installs.
const ABI: &str = if cfg!(target_arch = "aarch64") { "AArch64" } else { "x86-64" };
const NVIDIA_SMI: &str = "nvidia-smi";
/// The directories that are searched after those of `PATH`.
const SYSTEM_PATH: &str = "/usr/local/bin:/usr/bin";
const PROGRAM_DIR: &str = "/run/nvidia/bin";
const LIBRARY_DIR: &str = "/run/nvidia/lib";
/// The directory that the startup scripts of an Apptainer image add to `LD_LIBRARY_PATH`.
const APPTAINER_LIBRARY_DIR: &str = "/.singularity.d/libs";

/// Returns true if the task has an NVIDIA GPU. For other GPUs, the image provides all libraries.
pub(super) fn is_needed(task: &Task) -> bool {
    task.gpus.iter().any(|gpu| gpu.vendor == GpuVendor::Nvidia)
}

/// Returns the files to mount, each as its path in the sandbox and its path on the machine.
pub(super) fn files(image: &ImageConfig) -> io::Result<Vec<(PathBuf, PathBuf)>> {
    let listing = match Command::new(LDCONFIG).arg("-p").output() {
        // Without `ldconfig`, the machine's driver libraries cannot be found. Mount nothing, and rely on the
        // image to provide them.
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        output => with_context(LDCONFIG, output)?,
    };
    if !listing.status.success() {
        let why = String::from_utf8_lossy(&listing.stderr);
        return Err(io::Error::other(format!("cannot list the GPU driver's libraries: {}", why.trim())));
    }
    let listing = String::from_utf8_lossy(&listing.stdout);
    let dir = Path::new(if image.is_apptainer() { APPTAINER_LIBRARY_DIR } else { LIBRARY_DIR });
    let libraries = libraries(&listing).into_iter().map(|(name, path)| (dir.join(name), PathBuf::from(path)));
    let program = find_program(NVIDIA_SMI, &env::var_os("PATH").unwrap_or_default());
    let program = program.map(|path| (Path::new(PROGRAM_DIR).join(NVIDIA_SMI), path));
    Ok(libraries.filter(|(_, path)| path.is_file()).chain(program).collect())
}

/// Finds a program on a search path, and resolves links. The path must be the agent's and never a job's, because the file
/// is mounted without a check of the job's permissions.
fn find_program(name: &str, search_path: &OsStr) -> Option<PathBuf> {
    let dirs =
        env::split_paths(search_path).chain(env::split_paths(SYSTEM_PATH)).filter(|dir| dir.is_absolute());
    dirs.filter_map(|dir| dir.join(name).canonicalize().ok()).find(|path| path.is_file())
}

/// Appends the driver's directories to the search paths in a job's environment.
pub(super) fn extend_search_paths(image: &ImageConfig, env: &mut Vec<(String, String)>) {
    let mut append = |name: &str, dir: &str| match env.iter_mut().rev().find(|(known, _)| known == name) {
        Some((_, path)) if !path.is_empty() => *path = format!("{path}:{dir}"),
        _ => env.push((name.to_owned(), dir.to_owned())),
    };
    append("PATH", PROGRAM_DIR);
    if !image.is_apptainer() {
        append("LD_LIBRARY_PATH", LIBRARY_DIR);
    }
}

/// Maps the names of the driver's libraries to their paths, given the output of `ldconfig -p`.
fn libraries(listing: &str) -> BTreeMap<&str, &str> {
    // Reverse the lines, so that the first entry for a name wins, as it does in the loader.
    let entries = listing.lines().rev().filter_map(|line| {
        let (name, rest) = line.trim_start().split_once(" (")?;
        let (flags, path) = rest.split_once(") => ")?;
        let is_driver = LIBRARIES.iter().any(|prefix| name.starts_with(prefix));
        (is_driver && flags.contains(ABI)).then_some((name, path))
    });
    entries.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn program_is_found_on_the_search_path_and_then_in_system_directories() {
        let dir = tempfile::tempdir().expect("a directory");
        let program = dir.path().canonicalize().expect("exists").join(NVIDIA_SMI);
        std::fs::write(&program, "").expect("write");
        let path = format!("/none:.:{}", dir.path().display());
        assert_eq!(find_program(NVIDIA_SMI, path.as_ref()), Some(program));
        assert!(find_program("env", path.as_ref()).is_some());
        assert_eq!(find_program("Cargo.toml", path.as_ref()), None, "relative directories are skipped");
    }

    #[test]
    fn only_native_driver_libraries_are_selected() {
        let listing = format!(
            "5 libs found in cache `/etc/ld.so.cache'
            libnvidia-ml.so.1 (libc6,{ABI}, OS ABI: Linux 3.2.0) => /lib/ml
            libcudart.so.12 (libc6,{ABI}) => /lib/toolkit
            libcuda.so.1 (libc6) => /lib32/cuda
            libcuda.so.1 (libc6,{ABI}) => /lib/cuda
            libcuda.so.1 (libc6,{ABI}) => /old/cuda"
        );
        let expected = [("libcuda.so.1", "/lib/cuda"), ("libnvidia-ml.so.1", "/lib/ml")];
        assert_eq!(libraries(&listing), BTreeMap::from(expected));
    }
}
