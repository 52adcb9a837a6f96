//! Compiled kernels, in a directory that belongs to whoever runs them and that nobody else can write: what lies there is
//! run. Without one, each run compiles for itself.

use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use rustix::process::geteuid;

/// For runs outside of a job.
const ELSEWHERE: &str = "/var/tmp";
/// More than this, and what was used longest ago goes.
const BYTES_MAX: u64 = 128 << 20;

/// A name for what is made of these parts.
pub(crate) fn key<'a>(parts: impl IntoIterator<Item = &'a str>) -> String {
    let mut hash = blake3::Hasher::new();
    for part in parts {
        hash.update(&(part.len() as u64).to_le_bytes());
        hash.update(part.as_bytes());
    }
    hash.finalize().to_hex().to_string()
}

/// A directory for libraries, and for the files that the compiler needs meanwhile.
#[derive(Debug)]
pub(crate) struct Cache {
    dir: PathBuf,
    /// Of names that are not final: several parts of a job compile the same at once.
    unique: String,
    /// It ends with this run.
    is_passing: bool,
}

impl Cache {
    /// The user's own, or one for this run when that cannot be had.
    pub(crate) fn open() -> io::Result<Self> {
        // What a job writes outside of the mount goes with it.
        let mount = std::env::var_os("KOS_MOUNT").map(|mount| Path::new(&mount).join("kernels"));
        let place = mount.filter(|dir| dir.is_dir()).unwrap_or_else(|| ELSEWHERE.into());
        let (dir, unique) = (place.join(format!(".compiled-{}", geteuid().as_raw())), crate::unique());
        if own(&dir).is_ok() {
            return Ok(Self { dir, unique, is_passing: false });
        }
        let dir = std::env::temp_dir().join(format!("kosfs-kernel-{unique}"));
        // Not what somebody else has put there.
        DirBuilder::new().mode(0o700).create(&dir)?;
        Ok(Self { dir, unique, is_passing: true })
    }

    /// Open, so that nobody who makes room takes it away before it is loaded.
    pub(crate) fn find(&self, key: &str) -> Option<File> {
        let file = File::open(self.dir.join(key)).ok()?;
        // Only the order of going depends on it.
        let _ = file.set_modified(SystemTime::now());
        Some(file)
    }

    /// A name for a file that is being written. Others may compile the same.
    pub(crate) fn scratch(&self, key: &str) -> PathBuf {
        self.dir.join(format!("{key}.{}", self.unique))
    }

    /// Have a scratch file found by its key from now on.
    pub(crate) fn keep(&self, key: &str) -> io::Result<File> {
        let scratch = self.scratch(key);
        let file = File::open(&scratch)?;
        fs::rename(&scratch, self.dir.join(key))?;
        make_room(&self.dir)?;
        Ok(file)
    }
}

impl Drop for Cache {
    fn drop(&mut self) {
        if self.is_passing
            && let Err(e) = fs::remove_dir_all(&self.dir)
        {
            eprintln!("kernel: {}: {e}", self.dir.display());
        }
    }
}

/// Make the directory, or see that nobody else can have written there.
pub(crate) fn own(dir: &Path) -> io::Result<()> {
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

fn make_room(dir: &Path) -> io::Result<()> {
    let mut all = Vec::new();
    for entry in fs::read_dir(dir)? {
        // One that is gone was removed by another run.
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
