//! Encryption at rest. The kernel encrypts each data directory with a random *data key*. `kos` stores that key,
//! encrypted with the *wrapping key* that `key-command` prints. The daemon sees neither key.

pub(crate) mod commands;
mod convert;
pub(crate) mod devices;
mod directory;
mod fscrypt;
mod wrapping;

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use kos_rpc::first_dir;
use kos_types::make_dir;

use self::directory::{EncryptedDir, find_locked};
pub(crate) use self::directory::{is_locked, locked_failure};
use self::wrapping::WrappingKey;
use crate::cli::{DataDirArgs, Failure, Outcome, locations, print_error, settings};
use crate::node::data_dir::DataDir;

/// Creates and encrypts a directory that is about to become a data directory, if `key-command` is set.
pub(crate) fn prepare(path: &Path) -> Outcome<()> {
    if settings::key_command()?.is_none() && EncryptedDir::find(path)?.is_none() {
        return Ok(());
    }
    let key = WrappingKey::fetch_new(&configured_command()?)?;
    let failed = |error: io::Error| Failure::io("create the data directory", path, &error);
    let existed = path.try_exists().map_err(failed)?;
    // Without the lock, two commands could store one data key and apply the other.
    let guard = make_dir(path).and_then(|()| File::open(path)).map_err(failed)?;
    guard.lock().map_err(failed)?;
    if let Some(dir) = EncryptedDir::find(path)? {
        // A wipe or a drain has left this directory. It may still be unlocked, but have an outdated key.
        return dir.unlock(&key).map_err(|failure| {
            Failure::new(format!("{}; if the directory is empty, remove it and try again", failure.message))
        });
    }
    if fscrypt::has_policy(path).map_err(failed)?
        || EncryptedDir::create(path, &key)?
        || devices::is_on_dm_crypt(path).map_err(failed)?
    {
        return Ok(());
    }
    if !existed {
        fs::remove_dir(path).map_err(failed)?;
    }
    Err(unsupported(path))
}

fn configured_command() -> Outcome<String> {
    settings::key_command()?.ok_or_else(|| {
        let file = locations::config_file();
        Failure::new(format!(
            "an encrypted data directory needs a key; set key-command in {}",
            file.display()
        ))
    })
}

fn unsupported(path: &Path) -> Failure {
    Failure::new(format!(
        "cannot encrypt {}, as key-command requires: its filesystem does not support fscrypt. On ext4, unmount the disk and run \
         `tune2fs -O encrypt DEVICE`. For other filesystems, and on kernels without fscrypt such as RHEL 9's, use LUKS",
        path.display()
    ))
}

/// Runs the key command at most once, and only if a directory is locked.
#[derive(Default)]
struct Unlocker(Option<WrappingKey>);

impl Unlocker {
    fn unlock(&mut self, dir: Option<EncryptedDir>) -> Outcome<()> {
        let Some(dir) = dir else { return Ok(()) };
        let key = self.0.take().map_or_else(|| WrappingKey::fetch(&configured_command()?), Ok)?;
        dir.unlock(self.0.insert(key))
    }
}

/// Unlocks all data directories of a node.
pub(crate) fn unlock_node(place: &DataDirArgs) -> Outcome<()> {
    let (given, mut unlocker) = (DataDir::all(place)?, Unlocker::default());
    let redirected =
        given.first().and_then(|named| first_dir::redirect(&named.path)).map(|redirect| redirect.to);
    for path in given.iter().map(|dir| &dir.path).chain(&redirected) {
        match find_locked(path) {
            Err(_) if first_dir::has_failed(path) => {}
            dir => unlocker.unlock(dir?)?,
        }
    }
    if is_off() {
        return Ok(());
    }
    // If the first data directory is lost, the directories on the command line lead to the others.
    let node = DataDir::primary(place).ok().filter(|node| !first_dir::has_failed(&node.path));
    if let Some(node) = &node {
        unlocker.unlock(find_locked(&node.path)?)?;
    }
    let mut others = node.as_ref().map(additional_disks).transpose()?.unwrap_or_default();
    if others.is_empty() {
        let listed = given.iter().filter_map(|dir| dir.primary_and_disks().ok()??.1);
        others.extend(listed.flat_map(|disks| disks.dirs()));
    }
    for path in others {
        match find_locked(&path) {
            Ok(dir) => unlocker.unlock(dir)?,
            // A node can start without a failed disk.
            Err(failure) => print_error(failure.message),
        }
    }
    Ok(())
}

/// Unlocks the data directories that are, or contain, the given paths.
pub(crate) fn unlock_paths(paths: &[PathBuf]) -> Outcome<()> {
    let mut unlocker = Unlocker::default();
    for path in paths {
        let dir = DataDir::resolve(path).map_err(|error| Failure::io("find", path, &error))?;
        for ancestor in dir.path.ancestors() {
            unlocker.unlock(find_locked(ancestor)?)?;
        }
    }
    Ok(())
}

/// Whether `key-command` is known to be unset. An invalid configuration file is an error only once a key is needed.
fn is_off() -> bool {
    matches!(settings::key_command(), Ok(None))
}

fn additional_disks(node: &DataDir) -> Outcome<Vec<PathBuf>> {
    Ok(node.disk_paths()?.into_iter().skip(1).collect())
}

/// Locks the directories of a stopped node, and releases `guard`, the result of [`DataDir::lock`].
pub(crate) fn lock_node(node: &DataDir, guard: File) -> Outcome<()> {
    let mut dirs: Vec<_> = EncryptedDir::find(&node.path)?.into_iter().collect();
    if dirs.is_empty() && is_off() {
        return Ok(());
    }
    for path in additional_disks(node)? {
        let disk = DataDir { given: path.clone(), path };
        match (EncryptedDir::find(&disk.path), disk.belongs_to()) {
            // The disk may have been given to another node, which is still running.
            (Ok(dir), Ok(owner)) => dirs.extend(dir.filter(|_| owner.as_ref() == Some(&node.path))),
            (Err(failure), _) | (_, Err(failure)) => print_error(failure.message),
        }
    }
    dirs.iter().try_for_each(EncryptedDir::start_locking)?;
    drop(guard);
    dirs.iter().try_for_each(EncryptedDir::finish_locking)
}
