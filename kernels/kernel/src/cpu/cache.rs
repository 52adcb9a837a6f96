//! The per-user cache of compiled kernels. Its files are executed, so the directory must belong to the user
//! and be inaccessible to others. If no such directory is available, each run compiles into a temporary
//! directory.

use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use rustix::process::geteuid;

/// The directory in which the cache is created if the compute kernel does not run as part of a job.
const FALLBACK_DIR: &str = "/var/tmp";
/// The cache size above which the least recently used files are evicted.
const BYTES_MAX: u64 = 128 << 20;

/// Hashes the inputs of a compilation into a cache key.
pub(crate) fn key<'a>(parts: impl IntoIterator<Item = &'a str>) -> String {
    let mut hash = blake3::Hasher::new();
    for part in parts {
        hash.update(&(part.len() as u64).to_le_bytes());
        hash.update(part.as_bytes());
    }
    hash.finalize().to_hex().to_string()
}

/// A directory that holds compiled kernels and the compiler's unfinished output.
#[derive(Debug)]
pub(crate) struct CompileCache {
    dir: PathBuf,
    /// A suffix that makes temporary file names unique, because several tasks of a job may compile the same
    /// kernel concurrently.
    unique: String,
    /// Whether the directory is temporary and is removed on drop.
    is_temporary: bool,
}

impl CompileCache {
    /// Opens the user's cache, or a temporary directory if that cache is unusable.
    pub(crate) fn open() -> io::Result<Self> {
        // Put the cache on the kosfs mount if possible, because files that a job writes elsewhere disappear
        // when the job ends.
        let mount = std::env::var_os("KOS_MOUNT").map(|mount| Path::new(&mount).join("kernels"));
        let parent = mount.filter(|dir| dir.is_dir()).unwrap_or_else(|| FALLBACK_DIR.into());
        let (dir, unique) =
            (parent.join(format!(".compiled-{}", geteuid().as_raw())), crate::unique_suffix());
        if ensure_private_dir(&dir).is_ok() {
            return Ok(Self { dir, unique, is_temporary: false });
        }
        let dir = std::env::temp_dir().join(format!("kosfs-kernel-{unique}"));
        // This fails if the directory exists, so a directory planted by another user is never used.
        DirBuilder::new().mode(0o700).create(&dir)?;
        Ok(Self { dir, unique, is_temporary: true })
    }

    /// Looks up a compiled kernel, and returns it as an open file. An open file can still be loaded if
    /// another process evicts it from the cache meanwhile.
    pub(crate) fn find(&self, key: &str) -> Option<File> {
        let file = File::open(self.dir.join(key)).ok()?;
        // Ignore errors, because the modification time only affects the eviction order.
        let _ = file.set_modified(SystemTime::now());
        Some(file)
    }

    /// Returns the temporary path for the compiler's output. It is unique to this process, because others may
    /// be compiling the same kernel.
    pub(crate) fn scratch(&self, key: &str) -> PathBuf {
        self.dir.join(format!("{key}.{}", self.unique))
    }

    /// Moves the compiler's output from its temporary path into the cache, and evicts old entries if
    /// necessary.
    pub(crate) fn insert(&self, key: &str) -> io::Result<File> {
        let scratch = self.scratch(key);
        let file = File::open(&scratch)?;
        fs::rename(&scratch, self.dir.join(key))?;
        evict(&self.dir)?;
        Ok(file)
    }
}

impl Drop for CompileCache {
    fn drop(&mut self) {
        if self.is_temporary
            && let Err(e) = fs::remove_dir_all(&self.dir)
        {
            eprintln!("kernel: {}: {e}", self.dir.display());
        }
    }
}

/// Creates the directory if necessary, and checks that only the current user can access it.
pub(crate) fn ensure_private_dir(dir: &Path) -> io::Result<()> {
    match DirBuilder::new().mode(0o700).create(dir) {
        Err(e) if e.kind() != io::ErrorKind::AlreadyExists => return Err(e),
        _ => (),
    }
    let found = fs::symlink_metadata(dir)?;
    let is_own = found.is_dir() && found.uid() == geteuid().as_raw() && found.mode() & 0o077 == 0;
    if !is_own {
        return Err(io::Error::other("the path is not a directory that only you can access"));
    }
    rustix::fs::access(dir, rustix::fs::Access::WRITE_OK)?;
    Ok(())
}

fn evict(dir: &Path) -> io::Result<()> {
    let mut all = Vec::new();
    for entry in fs::read_dir(dir)? {
        // Skip entries that another process has just removed.
        if let Ok(found) = entry.as_ref().map_err(|_| ()).and_then(|entry| entry.metadata().map_err(|_| ())) {
            all.push((found.modified()?, found.len(), entry?.path()));
        }
    }
    all.sort_unstable_by(|a, b| b.cmp(a));
    let mut bytes = 0;
    for (_, length, path) in all {
        bytes += length;
        if bytes > BYTES_MAX {
            match fs::remove_file(&path) {
                Err(e) if e.kind() != io::ErrorKind::NotFound => return Err(e),
                _ => (),
            }
        }
    }
    Ok(())
}
