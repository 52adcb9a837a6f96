//! Extended attributes. Those named `user.kos.` say how the fabric keeps a file, or the files below a directory.

use kos_types::xattr::{COMPRESS, CONSISTENCY, DURABILITY, EC, LOSSES, PIN, SEAL, TIER, TYPE};
use kos_types::{Error, Fabric, Ino, Kind, Op, Result, XattrMode};

use super::place::Place;
use super::{Fs, is_privileged};
use crate::arena::exactly_once;

/// Pinned files take memory from everybody else: only root pins, and bounds it by a quota there. A type may pin.
fn may_pin(name: &[u8], user: u32) -> Result<()> {
    if matches!(name, PIN | TYPE) && !is_privileged(user) {
        return Err(Error::new(
            Kind::NotPermitted,
            "setxattr: only root can pin files to memory, or set a type that pins them",
        ));
    }
    Ok(())
}

impl<F: Fabric> Fs<F> {
    pub(crate) fn xattr(&self, ino: Ino, name: &[u8]) -> Result<Vec<u8>> {
        if ino == crate::control::TOP && name == LOSSES {
            return Ok(kos_types::lock(&self.files.losses).report().to_string().into_bytes());
        }
        if !Place::of(ino).is_stored() {
            return Err(Error::new(Kind::NoAttr, "xattr"));
        }
        // The policy in force, also where a directory above sets it.
        match name {
            DURABILITY => Ok(self.fabric.policy(ino)?.class.to_string().into_bytes()),
            COMPRESS => Ok(self.fabric.policy(ino)?.compress.to_string().into_bytes()),
            PIN => Ok(self.fabric.policy(ino)?.pin.to_string().into_bytes()),
            EC => Ok(self.fabric.policy(ino)?.geometry.to_string().into_bytes()),
            SEAL => self.seal_xattr(ino),
            TIER if self.fabric.sharing(ino)?.on_gpu => Ok(b"gpu".to_vec()),
            TIER => Ok(b"none".to_vec()),
            CONSISTENCY => Ok(self.fabric.sharing(ino)?.consistency.to_string().into_bytes()),
            _ => self.fabric.xattr(ino, name),
        }
    }

    pub(crate) fn xattrs(&self, ino: Ino) -> Result<Vec<Vec<u8>>> {
        if !Place::of(ino).is_stored() {
            return Ok(Vec::new());
        }
        let mut names = self.fabric.xattrs(ino)?;
        // Copiers set what is listed, and a copy is not sealed.
        if names.iter().any(|name| name == SEAL) && self.fabric.attr(ino)?.sealed {
            names.retain(|name| name != SEAL);
        }
        Ok(names)
    }

    /// `by` is the user who asks.
    pub(crate) fn set_xattr(
        &self,
        ino: Ino,
        name: &[u8],
        (value, mode): (&[u8], XattrMode),
        by: u32,
    ) -> Result<()> {
        Place::of(ino).check_stored()?;
        if self.drops.left.has(ino) {
            // A copier's, of what is a job already.
            return Ok(());
        }
        if name == SEAL {
            return self.set_seal(ino, value, mode);
        }
        if value != b"none" {
            may_pin(name, by)?;
        }
        let op = Op::SetXattr { ino, name: name.to_vec(), value: value.to_vec(), mode };
        let set = self.fabric.propose_once(op, exactly_once::request_id());
        self.leases.names.forget(ino);
        if let Err(e) = set.as_ref()
            && e.kind() == Kind::Invalid
        {
            // setfattr has no room for the reason.
            self.fabric.report("attribute", &format!("{}: {e}", String::from_utf8_lossy(name)));
        }
        if name == TIER && set.is_ok() && self.fabric.attr(ino).is_ok_and(|attr| attr.sealed) {
            self.want_on_gpu(ino);
        }
        set.map(drop)
    }

    /// `by` is the user who asks.
    pub(crate) fn remove_xattr(&self, ino: Ino, name: &[u8], by: u32) -> Result<()> {
        Place::of(ino).check_stored()?;
        if name == SEAL {
            return self.remove_seal(ino);
        }
        // The directory above may be pinned.
        may_pin(name, by)?;
        let remove = Op::RemoveXattr { ino, name: name.to_vec() };
        let removed = self.fabric.propose_once(remove, exactly_once::request_id());
        self.leases.names.forget(ino);
        removed.map(drop)
    }
}
