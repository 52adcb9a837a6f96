//! Replaces a sealed file with a clone of an identical file. The clone is verified and durable before it takes the
//! file's name. All steps use descriptors, because other users may rename entries in the meantime.

use crate::files::beneath::{self, by_descriptor};
use crate::files::layout::FileLayout;
use crate::files::restore::reuse::have_same_contents;
use crate::files::split_names;
use kos_types::limits::XATTR_VALUE_BYTES_MAX;
use kos_types::xattr::{SEAL, SEALED, SETTINGS, is_policy};
use rustix::fs::{
    CWD, Mode, OFlags, RenameFlags, XattrFlags, copy_file_range, flistxattr, fremovexattr, fsetxattr,
    getxattr, open, renameat_with,
};
use rustix::io::Errno;
use std::fs::{self, File, FileTimes, Metadata};
use std::io::{self, BufRead as _, BufReader};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _, fchown};
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;

const READ_BYTES: usize = 1 << 20;
const CLONE_BYTES: usize = 1 << 30;
const UNDO_ATTEMPTS: usize = 16;

pub(super) struct SealedFile {
    dir: File,
    /// The file's name, as a path through the descriptor `dir`.
    path: PathBuf,
    file: File,
    opened: Metadata,
}

impl SealedFile {
    /// Returns `None` unless the path names the inode `ino`, and that inode is sealed.
    pub(super) fn open(path: &Path, ino: u64) -> io::Result<Option<Self>> {
        let (parent, name) = path.parent().zip(path.file_name()).ok_or(io::ErrorKind::InvalidInput)?;
        let how = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
        let dir =
            File::from(open(&*beneath::canonical_entry(parent)?, how | OFlags::DIRECTORY, Mode::empty())?);
        let path = by_descriptor(&dir).join(name);
        let file = File::from(open(&path, how, Mode::empty())?);
        let found = Self { dir, path, opened: file.metadata()?, file };
        Ok((found.opened.ino() == ino && found.is_sealed()?).then_some(found))
    }

    pub(super) fn value(&self, name: &[u8]) -> io::Result<Option<Vec<u8>>> {
        value(&by_descriptor(&self.file), name)
    }

    fn is_sealed(&self) -> io::Result<bool> {
        Ok(self.value(SEAL)?.as_deref() == Some(SEALED))
    }

    pub(super) fn hash(&self) -> io::Result<blake3::Hash> {
        let mut hasher = blake3::Hasher::new();
        let mut reader = BufReader::with_capacity(READ_BYTES, &self.file);
        while let len @ 1.. = reader.fill_buf()?.len() {
            hasher.update(reader.buffer());
            reader.consume(len);
        }
        Ok(hasher.finalize())
    }

    /// Returns the number of bytes that are newly shared, which is 0 if the file stays as it is.
    pub(super) fn replace_with_clone(&self, original: &Self) -> io::Result<u64> {
        // A clone would separate the file from its other names.
        if self.opened.nlink() != 1 {
            return Ok(0);
        }
        // Wait until the original is as safe as its policy. Until then, the kernel would copy the data.
        original.file.sync_all()?;
        let (own, shared) = (layout(&self.file)?, layout(&original.file)?);
        if own.fingerprint == shared.fingerprint || own.used_bytes == 0 || shared.used_bytes == 0 {
            return Ok(0);
        }
        let nanos = UNIX_EPOCH.elapsed().unwrap_or_default().as_nanos();
        let name = format!(".kos-dedup-{}-{nanos}", self.opened.ino());
        let draft = self.path.with_file_name(&name);
        let writer = File::options().write(true).create_new(true).mode(0o600).open(&draft)?;
        let mut spare = writer.metadata()?.ino();
        let swapped = self.fill(writer, original).and_then(|()| self.swap(&draft, &mut spare));
        // After a failure, the temporary name may hold the user's file, which must stay.
        if let Err(e) = &swapped
            && fs::symlink_metadata(&draft)?.ino() != spare
        {
            return Err(io::Error::other(format!(
                "{e}; a version of the file is left in the same directory as {name}"
            )));
        }
        fs::remove_file(&draft)?;
        swapped.map(|()| if own.complete { own.used_bytes } else { self.opened.blocks() * 512 })
    }

    /// Gives a new file the data of `original` and the attributes of this file.
    fn fill(&self, writer: File, original: &Self) -> io::Result<()> {
        let (policies, others): (Vec<_>, Vec<_>) =
            names(&self.file)?.into_iter().partition(|name| is_policy(name));
        self.copy_attributes(&policies, &writer)?;
        let mut offset = 0;
        while copy_file_range(&original.file, Some(&mut offset), &writer, None, CLONE_BYTES)? > 0 {}
        writer.sync_all()?;
        let clone = File::open(by_descriptor(&writer))?;
        drop(writer);
        fsetxattr(&clone, SEAL, SEALED, XattrFlags::empty())?;
        if !have_same_contents(&by_descriptor(&clone), &by_descriptor(&self.file))? {
            return Err(changed());
        }
        for inherited in names(&clone)?.iter().filter(|name| name.starts_with(b"system.posix_acl")) {
            fremovexattr(&clone, inherited.as_slice())?;
        }
        fchown(&clone, Some(self.opened.uid()), Some(self.opened.gid()))?;
        self.copy_attributes(&others, &clone)?;
        clone.set_permissions(self.opened.permissions())?;
        clone.set_times(
            FileTimes::new().set_accessed(self.opened.accessed()?).set_modified(self.opened.modified()?),
        )?;
        clone.sync_all()
    }

    fn copy_attributes(&self, names: &[Vec<u8>], to: &File) -> io::Result<()> {
        for name in names {
            fsetxattr(to, name.as_slice(), &self.value(name)?.ok_or_else(changed)?, XattrFlags::empty())?;
        }
        Ok(())
    }

    /// Exchanges this file with `draft`, unless the file has changed since it was opened.
    /// `spare` is the inode that may be removed, which is the draft's at first.
    fn swap(&self, draft: &Path, spare: &mut u64) -> io::Result<()> {
        let stamp = |of: &Metadata| {
            (of.ino(), of.nlink(), of.len(), of.mtime(), of.mtime_nsec(), of.mode(), of.uid(), of.gid())
        };
        let ctime = |of: &Metadata| (of.ctime(), of.ctime_nsec());
        let exchange = || renameat_with(CWD, draft, CWD, &self.path, RenameFlags::EXCHANGE);
        let now = fs::symlink_metadata(&self.path)?;
        if stamp(&now) != stamp(&self.opened) || ctime(&now) != ctime(&self.opened) {
            return Err(changed());
        }
        exchange()?;
        // Check again, because another program may have acted just before the exchange.
        if !self.is_sealed()? || stamp(&fs::symlink_metadata(draft)?) != stamp(&self.opened) {
            undo_exchange(draft, spare, || Ok(exchange()?))?;
            return Err(changed());
        }
        *spare = self.opened.ino();
        self.dir.sync_all()
    }
}

/// Gives the file at `draft` its name back, which the inode `spare` has taken. If a program replaces the file
/// meanwhile, the exchange displaces that newer version, so the exchange is repeated.
fn undo_exchange(
    draft: &Path,
    spare: &mut u64,
    mut exchange: impl FnMut() -> io::Result<()>,
) -> io::Result<()> {
    for _ in 0..UNDO_ATTEMPTS {
        let restored = fs::symlink_metadata(draft)?.ino();
        exchange()?;
        if fs::symlink_metadata(draft)?.ino() == *spare {
            return Ok(());
        }
        *spare = restored;
    }
    Err(io::Error::other("another program keeps replacing the file"))
}

fn changed() -> io::Error {
    io::Error::other("a file has changed during the comparison; run the command again")
}

fn layout(file: &File) -> io::Result<FileLayout> {
    FileLayout::read(&by_descriptor(file))?
        .ok_or_else(|| io::Error::other("the leader is too old; first run `kos upgrade` on all machines"))
}

pub(super) fn value(path: &Path, name: &[u8]) -> io::Result<Option<Vec<u8>>> {
    let mut value = vec![0_u8; XATTR_VALUE_BYTES_MAX];
    match getxattr(path, name, &mut value[..]) {
        Err(Errno::NODATA) => Ok(None),
        len => Ok(Some(value[..len?].to_vec())),
    }
}

/// Lists a file's attributes, with `user.*` before the ACL, which may take away the right to set them.
fn names(file: &File) -> io::Result<Vec<Vec<u8>>> {
    let mut list = vec![0_u8; XATTR_VALUE_BYTES_MAX];
    let len = flistxattr(file, &mut list[..])?;
    let settings = value(&by_descriptor(file), SETTINGS.as_bytes())?.unwrap_or_default();
    let mut names = [split_names(&list[..len], 0), split_names(&settings, b'\n')].concat();
    names.sort_unstable_by(|one, other| other.cmp(one));
    Ok(names)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn newest_version_keeps_the_name_when_an_exchange_is_undone() {
        for replacements in [0, 1, 3] {
            let dir = tempfile::tempdir().expect("a directory");
            let [draft, name] = ["0", "name"].map(|name| dir.path().join(name));
            for name in ["name", "0", "1", "2", "3"] {
                fs::write(dir.path().join(name), name).expect("writes");
            }
            let (mut spare, mut versions) = (fs::metadata(&name).expect("stat").ino(), 1..=replacements);
            undo_exchange(&draft, &mut spare, || {
                if let Some(version) = versions.next() {
                    fs::rename(dir.path().join(version.to_string()), &name)?;
                }
                Ok(renameat_with(CWD, &draft, CWD, &name, RenameFlags::EXCHANGE)?)
            })
            .expect("undoes");
            assert_eq!(fs::read_to_string(&name).expect("reads"), replacements.to_string());
            assert_eq!(fs::metadata(&draft).expect("stat").ino(), spare);
        }
    }
}
