//! Configures PoCL, the OpenCL implementation for processors, through its environment variables.
//!
//! PoCL compiles a kernel again for each block size, and keeps the result in the user's home directory. A kernel
//! job may have no writable home. PoCL therefore gets a temporary directory, and is asked to put the code for the
//! launch's block size into the binary that kosfs caches.

use std::fs::{self, DirBuilder};
use std::os::unix::fs::DirBuilderExt;
use std::path::PathBuf;

use super::launch::WorkRange;
use crate::KernelError;

/// PoCL generates special code for a launch that has fewer threads than this in every dimension.
const SMALL_GRID_THREADS: usize = 65_535;

/// Returns PoCL's name for the variant of a kernel's code that a launch uses.
pub(super) fn variant(range: &WorkRange) -> String {
    let [x, y, z] = range.block;
    let offset = if range.offset == [0; 3] { "-goffs0" } else { "" };
    let small =
        if range.threads.iter().all(|&threads| threads < SMALL_GRID_THREADS) { "-smallgrid" } else { "" };
    format!("{x}-{y}-{z}{offset}{small}")
}

/// PoCL's temporary directory, which is removed on drop.
pub(super) struct PoclScratch(PathBuf);

impl PoclScratch {
    /// Creates the directory and sets the variables. Call this before the process starts a thread or loads OpenCL.
    pub(super) fn create(variant: Option<&str>) -> Result<Self, KernelError> {
        let dir = std::env::temp_dir().join(format!("kosfs-pocl-{}", crate::unique_suffix()));
        DirBuilder::new()
            .mode(0o700)
            .create(&dir)
            .map_err(|e| KernelError::new(format!("{}: {e}", dir.display())))?;
        let variant = variant.map(|variant| ("POCL_BINARY_SPECIALIZE_WG", variant.as_ref()));
        for (name, value) in variant.into_iter().chain([("POCL_CACHE_DIR", dir.as_os_str())]) {
            #[expect(unsafe_code, reason = "PoCL has no other configuration interface")]
            // SAFETY: the process has only one thread, so nothing reads the environment concurrently.
            unsafe {
                std::env::set_var(name, value);
            }
        }
        Ok(Self(dir))
    }
}

impl Drop for PoclScratch {
    fn drop(&mut self) {
        if let Err(e) = fs::remove_dir_all(&self.0) {
            eprintln!("kernel: {}: {e}", self.0.display());
        }
    }
}
