//! Decides whether a disk has failed.
//!
//! An I/O error alone does not tell a bad block from a dead disk, and an idle disk reports no errors at all. A
//! *probe* answers both questions: it writes one block, syncs it, and reads it back from the device.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use rustix::fs::{Advice, fadvise};
use rustix::io::Errno;

use crate::limits::BLOCK_BYTES;
use crate::{Error, Kind, Result, ignore_not_found};

/// The file that a probe writes. It stays, so that later probes need no free space.
pub const FILE: &str = "probe";

/// Probes the disk that holds `dir`. The call blocks while the disk hangs.
///
/// # Errors
/// `Io` if the disk has failed or has become read-only, or if `dir` no longer exists.
pub fn check(dir: &Path) -> Result<()> {
    let path = dir.join(FILE);
    // The second attempt uses a new file, because the first may have hit a bad block.
    let outcome = write_and_read(&path)
        .or_else(|_| ignore_not_found(fs::remove_file(&path)).and_then(|()| write_and_read(&path)));
    match outcome {
        Err(e) if blames_disk(&e) => Err(Error::new(Kind::Io, format!("the disk has failed: {e}"))),
        _ => Ok(()),
    }
}

fn write_and_read(path: &Path) -> io::Result<()> {
    let file = File::options().read(true).write(true).create(true).truncate(false).open(path)?;
    let mut block = [0x5a; BLOCK_BYTES];
    file.write_all_at(&block, 0)?;
    file.sync_data()?;
    fadvise(&file, 0, None, Advice::DontNeed)?;
    file.read_exact_at(&mut block, 0)
}

/// Whether an error can come only from the disk or its filesystem. A lack of space, memory, descriptors or
/// permissions says nothing about the disk.
#[must_use]
pub fn blames_disk(error: &io::Error) -> bool {
    const UNRELATED: [Errno; 9] = [
        Errno::NOSPC,
        Errno::DQUOT,
        Errno::NOMEM,
        Errno::MFILE,
        Errno::NFILE,
        Errno::ACCESS,
        Errno::PERM,
        Errno::INTR,
        Errno::AGAIN,
    ];
    Errno::from_io_error(error).is_some_and(|errno| !UNRELATED.contains(&errno))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn probe_fails_once_its_directory_is_gone() {
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().to_owned();
        assert_eq!((check(&path), check(&path)), (Ok(()), Ok(())));
        drop(dir);
        assert_eq!(check(&path).map_err(|e| e.kind()), Err(Kind::Io));
    }

    #[test]
    fn exhausted_resources_are_not_blamed_on_the_disk() {
        let blames = |errno: Errno| blames_disk(&errno.into());
        assert!([Errno::IO, Errno::ROFS, Errno::UCLEAN, Errno::NXIO].into_iter().all(blames));
        assert!(![Errno::NOSPC, Errno::DQUOT, Errno::MFILE].into_iter().any(blames));
    }
}
