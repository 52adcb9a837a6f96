//! Makes the `kos` executable available to Slurm jobs, whose commands such as `srun` it implements.

use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::{env, fs, io};

use crate::Task;

/// The directory at which a full sandbox shows `kos`. The job may be unable to reach the original directory.
const DIR: &str = "/run/kos-commands";
const PROGRAM: &str = "kos";
const LOADER: &str = "ld.so";
/// The shared libraries that `kos` may need. They are all in one directory.
const LIBRARIES: [&str; 6] =
    ["libc.so.6", "libgcc_s.so.1", "libm.so.6", "libdl.so.2", "libpthread.so.0", "librt.so.1"];

pub(super) fn is_needed(task: &Task) -> bool {
    task.env.iter().any(|(name, _)| name == "SLURM_CLUSTER_NAME")
}

/// The paths of `kos`, of the dynamic loader and of the libraries on this machine, each with its name in [`DIR`].
#[derive(Debug)]
pub(crate) struct SlurmCommands(Vec<(&'static str, PathBuf)>);

impl SlurmCommands {
    pub(super) const NONE: Self = Self(Vec::new());

    /// Finds the files beside those of this process. Call this in the launcher: in a sandbox's mount namespace,
    /// the paths in `/proc/self` can be wrong.
    pub(super) fn locate() -> io::Result<Self> {
        let mut files = vec![(PROGRAM, env::current_exe()?.with_file_name(PROGRAM))];
        let maps = fs::read("/proc/self/maps")?;
        let maps = String::from_utf8_lossy(&maps);
        let mapped = |prefix: &str| {
            let mut paths = maps.lines().filter_map(|line| line.split_whitespace().nth(5)).map(Path::new);
            paths.find(|path| {
                path.file_name().and_then(OsStr::to_str).is_some_and(|name| name.starts_with(prefix))
            })
        };
        if let Some((loader, libc)) = mapped("ld-linux").zip(mapped("libc.so")) {
            files.push((LOADER, loader.to_owned()));
            files.extend(LIBRARIES.map(|name| (name, libc.with_file_name(name))));
        }
        Ok(Self(files))
    }

    /// Returns the files to mount into a full sandbox, each as its path inside and its path on the machine. A
    /// container image may have an incompatible C library, so it also gets the loader and the libraries.
    pub(super) fn files(&self, task: &Task) -> Vec<(PathBuf, &Path)> {
        let wanted = self.0.iter().filter(|(name, path)| {
            (*name == PROGRAM || task.image.is_some()) && is_needed(task) && path.exists()
        });
        wanted.map(|(name, path)| (Path::new(DIR).join(name), path.as_path())).collect()
    }

    /// Returns the variables that tell the scripts in the mount's `bin` how to run `kos`. Call this in the sandbox.
    pub(crate) fn variables(&self, task: &Task) -> Vec<(&'static str, PathBuf)> {
        if !is_needed(task) {
            return Vec::new();
        }
        let mounted = |name: &str| Some(Path::new(DIR).join(name)).filter(|path| path.exists());
        let installed = self.0.iter().find(|(name, path)| *name == PROGRAM && path.exists());
        let program = mounted(PROGRAM).or_else(|| installed.map(|(_, path)| path.clone()));
        let all = [("KOS_PROGRAM", program), ("KOS_LOADER", mounted(LOADER))];
        all.into_iter().filter_map(|(name, path)| Some((name, path?))).collect()
    }
}
