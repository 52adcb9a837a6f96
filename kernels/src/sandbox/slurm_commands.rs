//! Makes the `kos` executable available to jobs. They need it because it implements `srun` and the
//! other Slurm commands.

use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::{env, fs, io};

use crate::Task;

/// The directory in a job's mount namespace into which the `kos` executable is bind-mounted. The job may be
/// unable to reach the directory in which `kos` is installed.
const DIR: &str = "/run/kos-commands";
const PROGRAM: &str = "kos";
const LOADER: &str = "ld.so";
/// The shared libraries that `kos` may need. They are all in one directory.
const LIBRARIES: [&str; 6] =
    ["libc.so.6", "libgcc_s.so.1", "libm.so.6", "libdl.so.2", "libpthread.so.0", "librt.so.1"];

fn is_needed(task: &Task) -> bool {
    task.env.iter().any(|(name, _)| name == "SLURM_CLUSTER_NAME")
}

/// Whether the task starts with the leader's output wrapper, a bash script whose `$0` is `printer`.
fn has_output_wrapper(task: &Task) -> bool {
    task.argv.get(3).is_some_and(|name| name == "printer")
}

/// The files needed to run `kos`: the executable, the dynamic loader and the shared libraries. Each entry
/// holds the file's name in [`DIR`] and its path on the host.
#[derive(Debug)]
pub(crate) struct SlurmCommands(Vec<(&'static str, PathBuf)>);

impl SlurmCommands {
    pub(super) const NONE: Self = Self(Vec::new());

    /// Finds `kos` next to this process's executable, and finds the dynamic loader and the libraries from
    /// this process's memory mappings. Call this in the launcher: in a sandbox's mount namespace, the paths
    /// in `/proc/self` can be wrong.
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

    /// Returns the files to bind-mount so that the task can run `kos`, as (path in the sandbox, path on the
    /// host). A container image may have an incompatible C library, so a task with an image also gets the
    /// host's dynamic loader and libraries.
    pub(super) fn files(&self, task: &Task) -> Vec<(PathBuf, &Path)> {
        let wanted =
            self.0.iter().filter(|(name, path)| (*name == PROGRAM || task.image.is_some()) && path.exists());
        wanted.map(|(name, path)| (Path::new(DIR).join(name), path.as_path())).collect()
    }

    fn mounted(name: &str) -> Option<PathBuf> {
        Some(Path::new(DIR).join(name)).filter(|path| path.exists())
    }

    fn program(&self) -> Option<PathBuf> {
        let installed = || self.0.iter().find(|(name, path)| *name == PROGRAM && path.exists());
        Self::mounted(PROGRAM).or_else(|| installed().map(|(_, path)| path.clone()))
    }

    /// Returns the words that start `kos`. Call this inside the sandbox.
    pub(super) fn command_line(&self) -> Vec<PathBuf> {
        let loader = Self::mounted(LOADER).map(|loader| [loader, "--library-path".into(), DIR.into()]);
        loader.into_iter().flatten().chain([self.program().unwrap_or_else(|| PROGRAM.into())]).collect()
    }

    /// Returns the environment variables that tell the Slurm wrapper scripts, in the kosfs mount's `bin`
    /// directory, and the output wrapper how to run `kos`. Call this inside the sandbox.
    pub(crate) fn variables(&self, task: &Task) -> Vec<(&'static str, PathBuf)> {
        let (is_slurm, has_wrapper) = (is_needed(task), has_output_wrapper(task));
        if !is_slurm && !has_wrapper {
            return Vec::new();
        }
        let all = [
            ("KOS_PROGRAM", self.program().filter(|_| is_slurm)),
            ("KOS_COPIER", Self::mounted(PROGRAM).filter(|_| has_wrapper)),
            ("KOS_LOADER", Self::mounted(LOADER)),
        ];
        all.into_iter().filter_map(|(name, path)| Some((name, path?))).collect()
    }
}
