//! Protects a mirror's copy with the attribute `user.kos.standby`, which keeps the copy on disk and read-only.

use super::destination::{TransferState, lock, mark};
use super::missing::{self, MissingPaths};
use super::stream::{Lack, Snapshot};
use super::{attributes, bytes};
use crate::cli::{Exit, Failure, Outcome, print_error};
use crate::files::snapshot_paths::VersionedPath;
use crate::files::{beneath, walk};
use kos_types::ignore_not_found;
use kos_types::xattr::{STANDBY, STORED_AS};
use rustix::fs::{XattrFlags, fremovexattr, fsetxattr};
use rustix::io::Errno;
use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;

/// This file exists until the data that the copy received without protection has been checked.
const UNCHECKED: &str = "unchecked";

/// Protects the copy at `dir`, which the caller has locked as `top`.
pub(super) fn protect(dir: &Path, top: &File) -> Outcome<()> {
    let failed = |error: io::Error| Failure::io("protect", dir, &error);
    let state = mark(dir).map_err(failed)?;
    if matches!(state, Some(TransferState::Promoting | TransferState::Promoted(_))) {
        return Ok(());
    }
    if attributes::value(&dir.join("."), STANDBY).map_err(failed)?.is_none() {
        if state.is_some() {
            let marker = missing::create_own_dir(dir).and_then(|own| File::create(own.join(UNCHECKED)));
            marker.and_then(|marker| marker.sync_all()).map_err(failed)?;
        }
        match fsetxattr(top, STANDBY, b"1", XattrFlags::empty()) {
            Ok(()) => {}
            Err(Errno::PERM | Errno::INVAL | Errno::OPNOTSUPP) => {
                print_error(format_args!(
                    "warning: users can change {}, and its files of the classes memory and scratch are not on disk; \
                     protecting a copy needs root and a finished upgrade",
                    dir.display()
                ));
                return end_check(dir, state.as_ref()).map_err(failed);
            }
            Err(errno) => return Err(failed(errno.into())),
        }
    }
    let is_unchecked = missing::own_dir(dir).map_err(failed)?.is_some_and(|own| own.join(UNCHECKED).exists());
    if let (true, Some(TransferState::Has(received))) = (is_unchecked, &state) {
        list_lost_files(dir, received)?;
        end_check(dir, state.as_ref()).map_err(failed)?;
    }
    Ok(())
}

fn end_check(dir: &Path, state: Option<&TransferState>) -> io::Result<()> {
    let Some(own) = missing::own_dir(dir)? else { return Ok(()) };
    ignore_not_found(fs::remove_file(own.join(UNCHECKED)))?;
    match state {
        Some(TransferState::Has(received)) => missing::remove_others(dir, Some(received)),
        _ => Ok(()),
    }
}

/// Lists the files as missing that the copy kept in RAM and has lost.
fn list_lost_files(dir: &Path, received: &Snapshot) -> Outcome<()> {
    let failed = |error: io::Error| Failure::io("check", dir, &error);
    let top = beneath::anchor(dir).map_err(failed)?;
    let mut list = MissingPaths::load(dir, received).map_err(failed)?;
    let mut check = |relative: &Path| {
        let file = beneath::entry(&top, relative)?;
        if attributes::value(&file, STORED_AS)?.is_none() {
            return Ok(());
        }
        match File::open(&*file).and_then(|file| bytes::checksum(&file)) {
            Err(error) if bytes::is_lost(&error) => list.add(relative.as_os_str().as_bytes(), Lack::Contents),
            read => read.map(drop),
        }
    };
    walk(dir, |path, found| match path.strip_prefix(dir) {
        Ok(relative) if found.is_file() => check(relative).map_err(|error| Failure::io("read", path, &error)),
        _ => Ok(()),
    })?;
    list.save(dir, received).map_err(failed)
}

/// Ends the protection of a copy that has been promoted.
pub(super) fn release(top: &File) -> io::Result<()> {
    if attributes::value(&beneath::by_descriptor(top).join("."), STANDBY)?.is_none() {
        return Ok(());
    }
    match fremovexattr(top, STANDBY) {
        // The attribute is inherited from an enclosing copy.
        Err(Errno::NODATA) => Ok(()),
        removed => removed.map_err(io::Error::from).and_then(|()| top.sync_all()),
    }
}

/// Prints the paths that the copy lacks of its last complete snapshot, for `kos snap mirror` at the other site.
pub(super) fn print_missing(dir: &Path) -> Outcome {
    let failed = |error: io::Error| Failure::io("access", dir, &error);
    VersionedPath::resolve(dir)?;
    let base = match mark(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => None,
        Ok(Some(TransferState::Has(received))) => {
            protect(dir, &lock(dir).map_err(failed)?)?;
            Some(received)
        }
        Ok(Some(TransferState::Gets(begun))) => begun.since,
        state => state.map(|_| None).map_err(failed)?,
    };
    let list = base.map(|base| MissingPaths::load(dir, &base)).transpose().map_err(failed)?;
    let mut out = io::stdout().lock();
    out.write_all(&list.unwrap_or_default().encode()).and_then(|()| out.flush()).map_err(failed)?;
    Ok(Exit::Done)
}
