//! Extended attributes. The `user.kos.*` attributes control how a file, or the files below a directory, are
//! stored.

use kos_types::xattr::{
    ACL, COMPRESS, CONSISTENCY, DURABILITY, EC, HERE, NAMES, NAMES_COMMITTED, PIN, SEAL, SETTINGS, STANDBY,
    TIER, is_policy, is_quota, is_setting, needs_owner, needs_root,
};
use kos_types::{Error, Fabric, Ino, Kind, Losses, Op, Result, SetAttr, XattrMode};

use super::domain::InodeDomain;
use super::upstream::fetcher_query;
use super::{Caller, Fs, is_privileged};
use crate::arena::exactly_once;

/// Fails if a user other than root changes an attribute that is reserved for root.
fn check_root(name: &[u8], user: u32) -> Result<()> {
    if needs_root(name) && !is_privileged(user) {
        return Err(Error::new(Kind::NotPermitted, "only root can change this attribute"));
    }
    Ok(())
}

impl<F: Fabric> Fs<F> {
    /// Restricts the calling job to changing the listed inodes. The caller is given as (user ID, process ID).
    pub(crate) fn confine(&self, caller: (u32, u32), inodes: &[u8]) -> Result<()> {
        self.confined.add(&*self.fabric, caller, inodes, !self.is_client_mount)?;
        if self.is_client_mount {
            self.confined.save_notes(&self.files.buffers);
        }
        Ok(())
    }

    /// Returns the files whose buffered writes were discarded. Only root and a file's owner learn its path.
    pub(crate) fn losses_for(&self, uid: u32) -> Losses {
        let mut losses = kos_types::lock(&self.files.losses).report();
        let is_own = |path: &str| {
            let root = self.attr(crate::control::MOUNT_ROOT);
            let mut names = path.split('/').filter(|name| !name.is_empty());
            root.and_then(|root| names.try_fold(root, |dir, name| self.lookup((dir.ino, name.as_bytes()))))
                .is_ok_and(|file| file.uid == uid)
        };
        for loss in &mut losses.latest {
            if !is_privileged(uid) && loss.path.starts_with('/') && !is_own(&loss.path) {
                "a file whose path only root can see".clone_into(&mut loss.path);
            }
        }
        losses
    }

    pub(crate) fn xattr(&self, ino: Ino, name: &[u8]) -> Result<Vec<u8>> {
        if ino == crate::control::MOUNT_ROOT && name == kos_types::xattr::UNFLUSHED {
            return Ok(self
                .files
                .users_of_unflushed()?
                .iter()
                .flat_map(|uid| format!("{uid}\n").into_bytes())
                .collect());
        }
        if ino == crate::control::MOUNT_ROOT && name == kos_types::xattr::DIRTY {
            return Ok(u8::from(self.is_dirty()).to_string().into_bytes());
        }
        if !InodeDomain::of(ino).is_stored() {
            return Err(Error::new(Kind::NoAttr, "xattr"));
        }
        // Some attributes are computed instead of stored. For a setting such as durability, return the
        // effective value, which may be inherited from an ancestor directory.
        if let Some(query) = fetcher_query(name) {
            return self.answer_fetcher_query(ino, query);
        }
        match name {
            HERE => self.here_xattr(ino),
            DURABILITY => Ok(self.fabric.policy(ino)?.class.to_string().into_bytes()),
            COMPRESS => Ok(self.fabric.policy(ino)?.compress.to_string().into_bytes()),
            PIN => Ok(self.fabric.policy(ino)?.pin.to_string().into_bytes()),
            EC => Ok(self.fabric.policy(ino)?.geometry.to_string().into_bytes()),
            SEAL => self.seal_xattr(ino),
            NAMES => self.names_xattr(ino),
            _ if name == SETTINGS.as_bytes() => self.settings_xattr(ino),
            _ if name == kos_types::JOB_ID_XATTR.as_bytes() => {
                Ok(self.accepted_job(ino)?.0.to_string().into_bytes())
            }
            TIER if self.fabric.sharing(ino)?.on_gpu => Ok(b"gpu".to_vec()),
            TIER => Ok(b"none".to_vec()),
            CONSISTENCY => Ok(self.fabric.sharing(ino)?.consistency.to_string().into_bytes()),
            _ => self.fabric.xattr(ino, name),
        }
    }

    /// Returns the value of `user.kos.names` that an inode has or inherits.
    fn names_xattr(&self, mut ino: Ino) -> Result<Vec<u8>> {
        loop {
            match self.fabric.xattr(ino, NAMES) {
                Err(e) if e.kind() == Kind::NoAttr => {}
                // A guest cannot see the directories above its own, and never buffers new files.
                Err(e) if e.kind() == Kind::NotPermitted => break,
                found => return found,
            }
            match self.parent(ino)? {
                parent if parent != ino && InodeDomain::of(parent).is_stored() => ino = parent,
                _ => break,
            }
        }
        Ok(NAMES_COMMITTED.to_vec())
    }

    /// Lists an inode's attributes without kosfs's own, because copying tools copy every attribute in the list.
    pub(crate) fn xattrs(&self, ino: Ino) -> Result<Vec<Vec<u8>>> {
        if !InodeDomain::of(ino).is_stored() {
            return Ok(Vec::new());
        }
        let mut names = self.fabric.xattrs(ino)?;
        names.retain(|name| !is_policy(name) && !is_quota(name));
        Ok(names)
    }

    fn settings_xattr(&self, ino: Ino) -> Result<Vec<u8>> {
        let mut names = self.fabric.xattrs(ino)?;
        // The seal of a sealed file is a state of its contents rather than a setting.
        let is_sealed = names.iter().any(|name| name == SEAL) && self.fabric.attr(ino)?.sealed;
        names.retain(|name| is_setting(name) && !(is_sealed && name == SEAL));
        Ok(names.into_iter().flat_map(|name| name.into_iter().chain(*b"\n")).collect())
    }

    /// Clears the setgid bit before a user outside the inode's group sets its ACL, as chmod(2) would. The ACL could
    /// otherwise let that user run the file with the group's rights.
    pub(crate) fn clear_setgid_for_acl(&self, ino: Ino, name: &[u8], caller: Caller) -> Result<()> {
        if name != ACL || is_privileged(caller.uid()) || !InodeDomain::of(ino).is_stored() {
            return Ok(());
        }
        self.files.commit_attributes(ino)?;
        let attr = match self.fabric.attr(ino) {
            // The file was just submitted as a job.
            Err(_) if self.submissions.recent.has(ino) => return Ok(()),
            attr => attr?,
        };
        if attr.mode & libc::S_ISGID == 0 || caller.viewer().groups.contains(&attr.gid) {
            return Ok(());
        }
        let set = SetAttr { mode: Some(attr.mode & 0o7777 & !libc::S_ISGID), ..SetAttr::default() };
        // The request's ID is left for the ACL, and repeating this change is harmless.
        let cleared = self.fabric.propose(Op::SetAttr { ino, set });
        self.leases.names.forget_attr(ino);
        cleared.map(drop)
    }

    /// Sets an extended attribute. `uid` is the caller's user ID.
    pub(crate) fn set_xattr(
        &self,
        ino: Ino,
        name: &[u8],
        (value, mode): (&[u8], XattrMode),
        uid: u32,
    ) -> Result<()> {
        InodeDomain::of(ino).check_stored()?;
        if self.submissions.recent.has(ino) {
            // This file was just submitted as a job, which removed it. A tool such as cp is still setting its
            // attributes. Report success, so that the tool does not fail.
            return Ok(());
        }
        self.files.commit_attributes(ino)?;
        if name == SEAL {
            return self.set_seal(ino, value, mode);
        }
        if value != b"none" {
            check_root(name, uid)?;
        }
        self.check_owner(ino, name, uid)?;
        let op = Op::SetXattr { ino, name: name.to_vec(), value: value.to_vec(), mode };
        let set = self.fabric.propose_once(op, exactly_once::request_id());
        self.leases.names.forget_attr(ino);
        if name == STANDBY {
            self.forget_standby_answers();
        }
        if name == TIER && set.is_ok() && self.fabric.attr(ino).is_ok_and(|attr| attr.sealed) {
            self.prefetch_to_gpu(ino);
        }
        set.map(drop).inspect_err(|e| self.report_invalid_xattr(name, e))
    }

    /// Logs a cluster event that explains why an attribute's value was invalid, because the program sees only
    /// `EINVAL`.
    pub(super) fn report_invalid_xattr(&self, name: &[u8], e: &Error) {
        if e.kind() == Kind::Invalid {
            self.fabric.report("attribute", &format!("{}: {e}", String::from_utf8_lossy(name)));
        }
    }

    /// Some attributes make kosfs delete or upload a directory's files. If `name` is one of them, checks that
    /// `uid` is the directory's owner or root.
    fn check_owner(&self, ino: Ino, name: &[u8], uid: u32) -> Result<()> {
        if needs_owner(name) && !is_privileged(uid) && self.fabric.attr(ino)?.uid != uid {
            return Err(Error::new(
                Kind::NotPermitted,
                "only the directory's owner can change this attribute",
            ));
        }
        Ok(())
    }

    /// Logs an event instead of setting a quota or a policy that a copying tool has found on its source.
    pub(crate) fn skip_copied_setting(&self, ino: Ino, name: &[u8]) -> Result<()> {
        InodeDomain::of(ino).check_stored()?;
        let name = String::from_utf8_lossy(name);
        self.fabric.report(
            "attribute",
            &format!(
                "{name} was not copied to inode {}; if you want it there, use setfattr or kos set",
                ino.0
            ),
        );
        Ok(())
    }

    /// Removes an extended attribute. `uid` is the caller's user ID.
    pub(crate) fn remove_xattr(&self, ino: Ino, name: &[u8], uid: u32) -> Result<()> {
        InodeDomain::of(ino).check_stored()?;
        if name == SEAL {
            return self.remove_seal(ino);
        }
        // Check the permission to pin files in memory. Even removing an attribute can pin a file, because the
        // file then inherits its directory's setting.
        check_root(name, uid)?;
        self.check_owner(ino, name, uid)?;
        let remove = Op::RemoveXattr { ino, name: name.to_vec() };
        let removed = self.fabric.propose_once(remove, exactly_once::request_id());
        self.leases.names.forget_attr(ino);
        removed.map(drop)
    }
}
