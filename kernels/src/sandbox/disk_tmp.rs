//! Gives a task its `/tmp` on a disk, and removes it afterwards. The sandbox's init process keeps the directory locked,
//! so an unlocked directory is garbage, even after a crash.

use std::fs::{self, DirBuilder, File, TryLockError};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use rustix::process::geteuid;

use super::with_context;
use crate::{Attempt, DiskTmp};

fn open_dir(path: &Path) -> io::Result<File> {
    File::options().read(true).custom_flags(libc::O_DIRECTORY | libc::O_NOFOLLOW).open(path)
}

/// Opens the private directory for the tasks' directories. Other users may be able to write to `base`.
fn open_parent(base: &Path) -> io::Result<(File, PathBuf)> {
    let own = geteuid().as_raw();
    let path = base.join(format!("kosfs-tmp-{own}"));
    match DirBuilder::new().mode(0o700).create(&path) {
        Err(e) if e.kind() != io::ErrorKind::AlreadyExists => return Err(e),
        _ => {}
    }
    let dir = open_dir(&path)?;
    let found = dir.metadata()?;
    if found.uid() != own || found.mode() & 0o077 != 0 {
        return Err(io::Error::other(format!(
            "{} is not a private directory of kosfs; remove it",
            path.display()
        )));
    }
    Ok((dir, path))
}

/// Creates and locks the directory of an attempt.
pub(super) fn create(tmp: &DiskTmp, attempt: Attempt) -> io::Result<File> {
    let create = || {
        let (parent, path) = open_parent(&tmp.dir)?;
        let space = rustix::fs::fstatvfs(&parent)?;
        let bytes = space.f_blocks.saturating_mul(space.f_frsize);
        if bytes < tmp.bytes_min {
            let [has, needs] = [bytes, tmp.bytes_min].map(|bytes| bytes >> 20);
            return Err(io::Error::other(format!("its disk has {has} MiB, and --tmp asks for {needs} MiB")));
        }
        let mut random = [0; 8];
        rustix::rand::getrandom(&mut random, rustix::rand::GetRandomFlags::empty())?;
        let path = path.join(format!("{}.{}-{:x}", attempt.job, attempt.task, u64::from_ne_bytes(random)));
        // This keeps `sweep` away until the new directory is locked.
        parent.lock_shared()?;
        fs::create_dir(&path)?;
        let dir = open_dir(&path)?;
        dir.lock()?;
        dir.set_permissions(fs::Permissions::from_mode(0o1777))?;
        Ok(dir)
    };
    with_context(&format!("tmp_dir {}", tmp.dir.display()), create())
}

/// Removes the directories of all attempts that have ended.
pub(crate) fn sweep(base: &Path) -> io::Result<()> {
    let (parent, path) = open_parent(base)?;
    for entry in fs::read_dir(path)? {
        let path = entry?.path();
        parent.lock()?;
        let locked = open_dir(&path).map(|dir| (dir.try_lock(), dir));
        parent.unlock()?;
        let _lock = match locked {
            Ok((Ok(()), dir)) => dir,
            Ok((Err(TryLockError::WouldBlock), _)) => continue,
            Err(e) if e.kind() == io::ErrorKind::NotFound => continue,
            Ok((Err(TryLockError::Error(e)), _)) | Err(e) => return Err(e),
        };
        // Unlike the standard library, rm(1) copes with a tree of any depth.
        let mut remove = Command::new("/bin/rm");
        let status = remove.args(["-rf", "--one-file-system"]).arg(&path).stdin(Stdio::null()).status()?;
        if !status.success() {
            kos_types::log!("kos-kernels: cannot remove {}: rm ended with {status}", path.display());
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_directories_of_ended_attempts_are_removed() {
        let base = tempfile::tempdir().expect("a directory");
        let (tmp, attempt) =
            (DiskTmp { dir: base.path().into(), bytes_min: 1 }, Attempt { job: 1, task: 0, number: 1 });
        let [running, ended] = [(); 2].map(|()| create(&tmp, attempt).expect("creates"));
        rustix::fs::mkdirat(&ended, "left", rustix::fs::Mode::RWXU).expect("creates");
        ended.unlock().expect("unlocks");
        sweep(base.path()).expect("sweeps");
        assert_eq!([&running, &ended].map(|dir| dir.metadata().expect("is open").nlink() > 0), [true, false]);
        let refused = create(&DiskTmp { bytes_min: u64::MAX, ..tmp }, attempt).expect_err("too small");
        assert!(refused.to_string().contains("--tmp asks for"), "{refused}");
    }
}
