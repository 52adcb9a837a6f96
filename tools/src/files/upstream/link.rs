//! Links and unlinks directories. *Linking* sets the extended attribute that makes a directory show the files
//! of a remote server (an upstream directory), or upload its own files there (an export directory). If
//! linking fails, the directory and the saved credentials are put back as they were.

use super::helper;
use super::wait::{LinkWatcher, POLL};
use crate::cli::progress::{Progress, Unit};
use crate::cli::{Failure, Outcome, print_error, shell_quote};
use crate::files::{attribute, locate};
use kos_link::calls::{self, Batch};
use kos_link::export::StateFile;
use kos_link::keys::{INSTANCE, Keys, KeysDir};
use kos_link::tree::{self, TreeEntry};
use kos_link::{EXPORT_XATTR, UPSTREAM_XATTR};
use kos_types::Ino;
use kos_types::upstream::{FetcherCommand, Remote, SyncSummary};
use rustix::fs::{XattrFlags, fremovexattr, fsetxattr};
use rustix::io::Errno;
use rustix::process::geteuid;
use std::fs::{self, File};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::{io, thread};

/// The maximum number of attempts to empty an upstream directory. One may not be enough, because a listing of
/// the server can still be adding files.
const CLEAR_ATTEMPTS_MAX: u32 = 1000;

/// An upstream or export directory, or a directory that is about to become one.
pub(super) struct LinkTarget {
    pub(super) path: PathBuf,
    pub(super) dir: File,
    mount: PathBuf,
    pub(super) ino: Ino,
    owner: u32,
    pub(super) keys_dir: KeysDir,
    /// The name of the attribute that holds the server's address: `user.kos.upstream` or `user.kos.export`.
    xattr: &'static str,
    /// The value that the attribute `xattr` had when the directory was opened.
    value: Option<String>,
}

/// Makes `path` an upstream or export directory by setting its attribute `xattr` to `value`. Creates the
/// directory if necessary. Waits for the first listing or export pass, which shows whether the server is
/// accessible.
pub(super) fn create(path: &Path, xattr: &'static str, value: &str, remote: &Remote) -> Outcome<SyncSummary> {
    let is_new = !path.exists();
    if is_new {
        locate(path.parent().filter(|parent| !parent.is_empty()).unwrap_or_else(|| Path::new(".")))?;
        fs::create_dir(path).map_err(|error| Failure::io("create", path, &error))?;
    }
    let linked = LinkTarget::open(path, xattr)
        .and_then(|target| target.link(value, remote).map_err(|error| Failure::io("link", path, &error)));
    if linked.is_err() && is_new {
        report_undo(path, fs::remove_dir(path));
    }
    linked
}

fn report_undo(path: &Path, result: io::Result<()>) {
    if let Err(error) = result {
        print_error(format_args!("cannot undo the changes to {}: {error}", path.display()));
    }
}

impl LinkTarget {
    fn open(given: &Path, xattr: &'static str) -> Outcome<Self> {
        let (found, failed) = (locate(given)?, |error| Failure::io("open", given, &error));
        let dir = File::open(found.path.join(".")).map_err(failed)?;
        let metadata = dir.metadata().map_err(failed)?;
        let (ino, owner, value) = (Ino(metadata.ino()), metadata.uid(), attribute(given, xattr)?);
        Ok(Self {
            path: found.path,
            dir,
            ino,
            owner,
            keys_dir: KeysDir::new(&found.mount, owner),
            mount: found.mount,
            xattr,
            value,
        })
    }

    /// Opens a directory that must have the attribute `xattr`.
    pub(super) fn open_linked(given: &Path, xattr: &'static str) -> Outcome<Self> {
        let (target, kind) = (Self::open(given, xattr)?, xattr.trim_start_matches("user.kos."));
        match target.value {
            Some(_) => Ok(target),
            None => Err(Failure::new(format!(
                "{} is not an {kind} directory; `kos upstream` lists them",
                given.display()
            ))),
        }
    }

    /// Returns the name of this directory's own credentials file, which is used unless `--keys` names
    /// another.
    fn own_keys_name(&self) -> String {
        format!("dir-{}", self.ino.0)
    }

    fn has_home(&self) -> bool {
        fs::metadata(&self.keys_dir.home).is_ok_and(|home| home.uid() == self.owner)
    }

    fn require_owner(&self) -> io::Result<()> {
        if self.owner != geteuid().as_raw() {
            let why = format!(
                "its owner, user {}, must run this command, because the transfers use the owner's keys",
                self.owner
            );
            return Err(io::Error::other(why));
        }
        Ok(())
    }

    /// Replaces the saved credentials with the user's current ones.
    pub(super) fn renew(&self) -> io::Result<String> {
        self.require_owner()?;
        let value = self.value.as_deref().unwrap_or_default();
        let name = value.parse::<Remote>().map_err(io::Error::other)?.keys.filter(|name| name != INSTANCE);
        let name =
            name.ok_or_else(|| io::Error::other("it has no saved credentials; give its address again"))?;
        let old = Keys::parse(&self.keys_dir.read(&name)?.unwrap_or_default())?;
        let keys =
            helper::login(value, old.profile.as_deref().filter(|_| helper::selected_profile().is_none()))?;
        if !keys.has_credentials() {
            return Err(io::Error::other("found no credentials; log in first"));
        }
        self.keys_dir.write(&name, keys.text().as_bytes())?;
        helper::start_renewer(&self.mount, value, &name, &keys)?;
        Ok(keys.source.unwrap_or_default())
    }

    fn link(&self, value: &str, remote: &Remote) -> io::Result<SyncSummary> {
        self.require_owner()?;
        let name = remote.keys.clone().unwrap_or_else(|| self.own_keys_name());
        let old_keys = self.keys_dir.read(&name)?;
        let new_keys = self.keys_to_save(value, remote, old_keys.as_deref())?;
        let value = match (&remote.keys, &new_keys) {
            (None, Some(_)) => format!("{value} keys={name}"),
            _ => value.to_owned(),
        };
        let (mut is_set, permissions) = (false, self.dir.metadata()?.permissions());
        let mut attempt = |keys: Option<&Keys>| {
            self.save_and_set(&value, &name, keys, &mut is_set)?;
            let summary = LinkWatcher::new(&self.dir)?.first_pass()?;
            keys.map_or(Ok(()), |keys| helper::start_renewer(&self.mount, &value, &name, keys))
                .map(|()| summary)
        };
        let mut result = attempt(new_keys.as_ref());
        // A saved login may belong to another server, and must not keep its user from public data.
        if let (Err(refusal), Some(keys), None) = (&result, &new_keys, &remote.keys)
            && self.xattr == UPSTREAM_XATTR
            && keys.has_credentials()
            && refusal.to_string().contains(kos_link::keys::SOURCE_LABEL)
            && Keys::from_environment(&remote.address, false).is_ok_and(|given| !given.has_credentials())
            && let Ok(summary) = attempt(Some(&keys.anonymous()))
        {
            print_error(format_args!("using anonymous access, because {refusal}"));
            result = Ok(summary);
        }
        if result.is_err() && new_keys.is_some() {
            let restored = old_keys.map_or_else(
                || self.keys_dir.remove(&name),
                |old| {
                    self.keys_dir.write(&name, &old)?;
                    // The old renewer has probably ended, because the file had lost its ID.
                    helper::start_renewer(
                        &self.mount,
                        self.value.as_ref().unwrap_or(&value),
                        &name,
                        &Keys::parse(&old)?,
                    )
                },
            );
            report_undo(&self.keys_dir.path(&name), restored);
        }
        if result.is_err() && is_set {
            let undone = self.value.as_ref().map_or_else(|| self.unlink(), |old| self.set(old));
            report_undo(&self.path, undone.and_then(|()| self.dir.set_permissions(permissions)));
        } else if result.is_ok() && self.dir.metadata()?.permissions() != permissions {
            let word = shell_quote(self.path.as_os_str());
            print_error(format_args!(
                "the directory is private, because it uses your credentials or network settings; \
                 `chmod 755 {word}` lets all users read its files"
            ));
        }
        result
    }

    /// Returns the user's credentials and network settings, or `None` if they need not be
    /// saved. `saved` is the current contents of the file in which they would be saved.
    fn keys_to_save(&self, value: &str, remote: &Remote, saved: Option<&[u8]>) -> io::Result<Option<Keys>> {
        let is_instance = remote.keys.as_deref() == Some(INSTANCE);
        let given = Keys::from_environment(&remote.address, is_instance)?;
        let named = remote.keys.as_ref().map(|name| self.keys_dir.path(name));
        // Never replace an existing file that `--keys` names, because other directories may use it too.
        if let Some((path, saved)) = named.as_ref().zip(saved) {
            if given.has_credentials()
                && !Keys::parse(saved).is_ok_and(|saved| saved.has_same_variables(&given))
            {
                print_error(format_args!(
                    "using {} instead of the credentials in the environment",
                    path.display()
                ));
            }
            return Ok(None);
        }
        let keys = if is_instance { given } else { helper::login(value, None)? };
        if let Some(path) = named.filter(|_| !is_instance && !keys.has_credentials()) {
            return Err(io::Error::other(format!(
                "{} does not exist, and you have no credentials to save there",
                path.display()
            )));
        }
        if keys == Keys::default() {
            return Ok(None);
        }
        if !self.keys_dir.home.parent().is_some_and(|homes| homes.with_file_name("jobs").is_dir()) {
            return Err(io::Error::other("saving credentials and network settings needs a full kosfs mount"));
        }
        Ok(Some(keys))
    }

    /// Saves `keys` in the credentials file `name`, and sets the directory's attribute to `value`. Sets
    /// `is_set` once the attribute has changed, so that the caller can undo the change after a failure.
    fn save_and_set(
        &self,
        value: &str,
        name: &str,
        keys: Option<&Keys>,
        is_set: &mut bool,
    ) -> io::Result<()> {
        let was_set = *is_set;
        if let Some(keys) = keys {
            // The keys belong in the user's home directory, which the user cannot create. So set the
            // attribute first. That starts the directory's transfer job, which creates the home directory and
            // then waits for the keys file. The job would not wait for the optional file `instance`, so name
            // another file for now in that case.
            if !self.has_home() && !geteuid().is_root() {
                let placeholder = value.strip_suffix(name).filter(|_| name == INSTANCE);
                self.set(
                    &placeholder
                        .map_or_else(|| value.to_owned(), |start| format!("{start}{}", self.own_keys_name())),
                )?;
                *is_set = true;
                let mut watcher = LinkWatcher::new(&self.dir)?;
                while !self.has_home() {
                    watcher.poll()?;
                }
            }
            self.keys_dir.write(name, keys.text().as_bytes())?;
        }
        if was_set || !*is_set || name == INSTANCE {
            self.set(value)?;
            *is_set = true;
        }
        Ok(())
    }

    fn set(&self, value: &str) -> io::Result<()> {
        fsetxattr(&self.dir, self.xattr, value.as_bytes(), XattrFlags::empty()).map_err(|errno| match errno {
            Errno::INVAL if value.contains(" refresh=") => io::Error::other(
                "--every must be `never` or at least 10s; if it is, see sys/events under the mount for the reason",
            ),
            Errno::INVAL => io::Error::other("this directory cannot be linked; see sys/events under the mount"),
            Errno::NOSPC => io::Error::other(format!("the disks are full, or there are already {} upstream and export directories, or {} upstream and cache directories", kos_types::upstream::LINKS_MAX, kos_types::limits::CACHE_DIRS_MAX)),
            _ => errno.into(),
        })
    }

    /// Turns an upstream or export directory back into a plain directory, and deletes the credentials that
    /// were saved for it alone. An upstream directory is also emptied.
    pub(super) fn unlink(&self) -> io::Result<()> {
        if self.xattr == EXPORT_XATTR {
            fremovexattr(&self.dir, EXPORT_XATTR)?;
            StateFile::ALL.iter().try_for_each(|file| self.keys_dir.remove(&file.name(self.ino)))?;
        } else {
            self.clear_upstream()?;
        }
        self.keys_dir.remove(&self.own_keys_name())
    }

    fn clear_upstream(&self) -> io::Result<()> {
        let handle = calls::open_handle(&self.dir)?;
        let mut batch = Batch::new(&handle, FetcherCommand::Remove);
        let (mut progress, mut removed) = (Progress::new("removing", Unit::Items("entries")), 0);
        for _ in 0..CLEAR_ATTEMPTS_MAX {
            tree::walk(&self.dir, &mut |path, entry| {
                removed += 1;
                progress.update(removed, 0);
                match entry {
                    TreeEntry::Unreadable(error) => Err(error),
                    _ => batch.push(path.len(), path.to_owned()),
                }
            })?;
            batch.flush()?;
            match tree::is_empty(&self.dir)?.then(|| fremovexattr(&self.dir, UPSTREAM_XATTR)) {
                None | Some(Err(Errno::BUSY)) => thread::sleep(POLL),
                Some(result) => return Ok(result?),
            }
        }
        Err(io::Error::other("a listing keeps adding names; try again when it has ended"))
    }
}
