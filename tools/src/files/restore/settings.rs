//! Gives restored files and directories the policies and quotas that they have in the snapshot.

use crate::cli::print_error;
use crate::files::setting_names;
use kos_types::limits::XATTR_VALUE_BYTES_MAX;
use kos_types::xattr::{DURABILITY, EC};
use rustix::fs::{XattrFlags, lgetxattr, lsetxattr};
use rustix::io::Errno;
use std::fs::{self, DirBuilder, Permissions};
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

/// An entry of the snapshot that has settings of its own.
struct Entry {
    from: PathBuf,
    to: PathBuf,
    is_dir: bool,
    names: Vec<Vec<u8>>,
}

pub(super) struct Settings(Vec<Entry>);

impl Settings {
    /// Finds the settings at and below `from`, which is about to be copied to `to`.
    pub(super) fn find(from: &Path, to: &Path) -> io::Result<Self> {
        let (mut found, mut left) = (Vec::new(), vec![(from.to_owned(), to.to_owned())]);
        while let Some((from, to)) = left.pop() {
            let (is_dir, names) = (fs::symlink_metadata(&from)?.is_dir(), setting_names(&from)?);
            for entry in is_dir.then(|| fs::read_dir(&from)).transpose()?.into_iter().flatten() {
                let name = entry?.file_name();
                left.push((from.join(&name), to.join(&name)));
            }
            found.extend((!names.is_empty()).then_some(Entry { from, to, is_dir, names }));
        }
        Ok(Self(found))
    }

    /// Creates the directories that have their own class or code. A clone shares the snapshot's data only if its
    /// policy asks for no more protection than that data has.
    pub(super) fn prepare_directories(&self) -> io::Result<()> {
        for entry in self.0.iter().filter(|entry| entry.is_dir) {
            for name in entry.names.iter().filter(|name| matches!(&name[..], DURABILITY | EC)) {
                DirBuilder::new().recursive(true).mode(0o700).create(&entry.to)?;
                entry.copy(name)?;
            }
        }
        Ok(())
    }

    /// Sets all settings on the finished copy.
    pub(super) fn apply(&self) -> io::Result<()> {
        for entry in &self.0 {
            // A user other than root can set an attribute only with write permission.
            let permissions = fs::symlink_metadata(&entry.to)?.permissions();
            let is_read_only = permissions.mode() & 0o200 == 0 && !rustix::process::geteuid().is_root();
            if is_read_only {
                fs::set_permissions(&entry.to, Permissions::from_mode(permissions.mode() | 0o200))?;
            }
            entry.names.iter().try_for_each(|name| entry.copy(name))?;
            if is_read_only {
                fs::set_permissions(&entry.to, permissions)?;
            }
        }
        Ok(())
    }
}

impl Entry {
    /// Copies one setting. A setting that this user or this destination does not allow only gets a warning.
    fn copy(&self, name: &[u8]) -> io::Result<()> {
        let mut value = vec![0; XATTR_VALUE_BYTES_MAX];
        let copied = lgetxattr(&self.from, name, &mut value[..])
            .and_then(|len| lsetxattr(&self.to, name, &value[..len], XattrFlags::empty()));
        match copied {
            // Linux hides quotas from users other than root, and then reports `ENODATA`.
            Err(error @ (Errno::PERM | Errno::NODATA | Errno::OPNOTSUPP | Errno::INVAL | Errno::XDEV)) => {
                let (name, path) = (String::from_utf8_lossy(name), self.from.display());
                let why = if error == Errno::NODATA { Errno::PERM } else { error };
                print_error(format_args!("warning: cannot restore {name} of {path}: {why}"));
                Ok(())
            }
            copied => Ok(copied?),
        }
    }
}
