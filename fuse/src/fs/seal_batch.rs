//! Seals several entries of a directory with one request to the leader, for `kos seal -r`.
//!
//! This is a shortcut for the common case. After any error, the caller seals the files one by one, which has the
//! kernel's full permission checks and gives an error for each file.

use std::sync::Arc;

use kos_types::fabric::Prefetch;
use kos_types::lease::{LeaseSpec, Mode};
use kos_types::limits::{SEAL_BATCH_MAX, SEALED_CACHE_FILE_BYTES_MIN};
use kos_types::xattr::{SEAL, SEALED};
use kos_types::{Attr, Error, Fabric, FileKind, Ino, Kind, Op, Result, XattrMode};

use super::{Caller, Fs, InodeDomain, LookupOutcome, is_privileged};
use crate::leases::whole_file;

const OWNER_WRITE: u32 = 0o200;
const OWNER_SEARCH: u32 = 0o100;

/// Fails unless the caller is root, or owns the inode and has the given permission.
fn check_owner(attr: &Attr, caller: Caller, permission: u32) -> Result<()> {
    if is_privileged(caller.uid()) || attr.uid == caller.uid() && attr.mode & permission != 0 {
        return Ok(());
    }
    Err(Error::new(Kind::NotPermitted, "seal: only the owner can seal several files at once"))
}

impl<F: Fabric + 'static> Fs<F> {
    /// Seals the files in `names`, a list that is separated by slashes, and then calls `reply`.
    pub(crate) fn seal_entries(
        self: &Arc<Self>,
        dir: Ino,
        names: &[u8],
        caller: Caller,
        reply: impl FnOnce(Result<()>) + Send + 'static,
    ) {
        if !self.is_client_mount
            || self.idmapped
            || !InodeDomain::of(dir).is_shared()
            || crate::jobs::is_shared_job_dir(dir)
        {
            return reply(Err(Error::new(Kind::Unsupported, "seal: these files must be sealed one by one")));
        }
        let names = names.to_vec();
        self.acquire(vec![LeaseSpec::names(dir, Mode::Shared)], move |fs, leased| {
            match leased.and_then(|()| fs.resolve_entries(dir, &names, caller)) {
                Ok(files) => {
                    let wants = files.iter().map(|&ino| whole_file(ino, Mode::Exclusive)).collect();
                    fs.acquire(wants, move |fs, leased| {
                        reply(leased.and_then(|()| fs.seal_files(&files, caller)))
                    });
                }
                Err(e) => reply(Err(e)),
            }
        });
    }

    fn resolve_entries(&self, dir: Ino, names: &[u8], caller: Caller) -> Result<Vec<Ino>> {
        let names = names.split(|&byte| byte == b'/');
        if names.clone().count() > SEAL_BATCH_MAX {
            return Err(Error::new(Kind::Invalid, "seal: too many names"));
        }
        check_owner(&self.attr(dir)?, caller, OWNER_SEARCH)?;
        let resolve = |name| match self.lookup_cached((dir, name), true)? {
            LookupOutcome::Missing => Err(Error::new(Kind::NotFound, "seal")),
            LookupOutcome::Attr(Attr { ino, .. }) | LookupOutcome::NeedsLease(LeaseSpec { ino, .. }) => {
                InodeDomain::of(ino).check_stored().map(|()| ino)
            }
        };
        names.map(resolve).collect()
    }

    fn seal_files(&self, files: &[Ino], caller: Caller) -> Result<()> {
        let (mut ops, mut checked) = (Vec::new(), Vec::new());
        for &ino in files {
            self.fabric.prefetch(ino, Prefetch::Attributes);
            let attr = self.fabric.attr(ino)?;
            if attr.kind != FileKind::File {
                return Err(Error::new(Kind::Invalid, "seal: not a regular file"));
            }
            check_owner(&attr, caller, OWNER_WRITE)?;
            self.confined.check(&*self.fabric, ino, caller.pid)?;
            // The leader refuses a file that is open for writing, and a later writer commits before it closes.
            self.files.flush(ino)?;
            if kos_types::lock(&self.files.losses).is_unsynced(ino) {
                return Err(Error::new(
                    Kind::Io,
                    "seal: the file has lost writes that no fsync has reported",
                ));
            }
            ops.push(Op::SetXattr { ino, name: SEAL.to_vec(), value: SEALED.to_vec(), mode: XattrMode::Any });
            checked.push(attr);
        }
        let replies = self.fabric.propose_all(ops);
        // The kernel sees only a change of the directory, but may have cached the attributes of a new file.
        checked.iter().for_each(|attr| self.leases.names.forget_attr(attr.ino));
        for (reply, attr) in replies.into_iter().zip(checked) {
            reply?;
            self.prefetch_to_gpu(attr.ino);
            if attr.size >= SEALED_CACHE_FILE_BYTES_MIN {
                self.request_cached_copy(attr.ino);
            }
        }
        Ok(())
    }
}
