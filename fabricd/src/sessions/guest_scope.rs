//! Access control for guests. A guest is a mount with restricted rights. It may be confined to one directory,
//! and the root user of its machine may be untrusted.
//!
//! The leader checks every request from a guest here. It does not rely on checks made by the guest's machine.
//! A confined guest can see the path down to its directory, but no other entries of the directories on that
//! path.

use kos_core::rights::{RequiredAccess, non_root_may, non_root_may_remove};
use kos_rpc::GuestRights;
use kos_types::fabric::Files as _;
use kos_types::lease::{TREE, ToLeader};
use kos_types::{Attr, Cache, Cred, Error, ExtentMap, FileKind, Ino, Kind, Op, Pin, Policy, ROOT, Result};
use kos_types::{SetAttr, Source, StripeId, xattr};

use super::Session;
use crate::node::MetadataServer;

/// The capacity of two sets that the leader keeps for each guest (restricted mount). One set lists the
/// stripes that the guest may read. The other lists the stripes that the guest has written.
///
/// If a stripe is evicted from the first set, the guest must fetch the file's extents again before it can
/// read that stripe.
const STRIPES_MAX: usize = 32 << 10;
/// The uid and gid that replace 0 when an untrusted root creates a file (root squash).
const NOBODY: u32 = 65534;
/// The name prefix of administrative extended attributes, such as quotas. Guests may not change these
/// attributes.
const RESERVED_XATTR_PREFIX: &[u8] = b"trusted.kos.";

/// The part of the filesystem that a guest may access.
pub(super) struct GuestScope {
    dir: Ino,
    trusts_root: bool,
    /// Stripes of files that the guest may read.
    readable: Cache<StripeId, ()>,
    /// The stripes that the guest has written. When the guest commits data to a file, it may refer only to
    /// these stripes.
    written: Cache<StripeId, ()>,
}

fn refused() -> Error {
    Error::new(Kind::NotPermitted, "the path is outside the directory that this guest may access")
}

impl GuestScope {
    pub(super) fn new(rights: &GuestRights) -> Self {
        let (readable, written) = (Cache::new(STRIPES_MAX), Cache::new(STRIPES_MAX));
        Self { dir: Ino(rights.dir), trusts_root: rights.root, readable, written }
    }

    fn contains(&self, node: &MetadataServer, ino: Ino) -> Result<bool> {
        Ok(self.dir == ROOT || ino.view() == 0 && node.is_below(ino, self.dir)?)
    }

    fn is_ancestor(&self, node: &MetadataServer, ino: Ino) -> Result<bool> {
        Ok(ino.view() == 0 && node.is_below(self.dir, ino)?)
    }

    /// Checks that `ino` is in the part of the filesystem that the guest may use, and that the guest has the
    /// required kind of access to it.
    fn check(&self, session: &Session, ino: Ino, need: RequiredAccess) -> Result<()> {
        let node = &session.sessions.node;
        // Skip the path check for files that the guest has open. An open file may have been unlinked, and
        // then has no path.
        let is_open = session.has_open(ino);
        if !is_open && !self.contains(node, ino)? {
            return Err(refused());
        }
        let may = self.trusts_root
            || non_root_may(&node.attr(ino)?, need) && (is_open || self.is_traversable(node, ino)?);
        if may { Ok(()) } else { Err(refused()) }
    }

    /// Whether a non-root user has search permission on the path to the given inode. The path starts at the
    /// directory to which the guest mount is confined.
    fn is_traversable(&self, node: &MetadataServer, ino: Ino) -> Result<bool> {
        let mut at = ino;
        while at != self.dir {
            let dir = node.parent(at)?;
            if dir == at {
                break;
            }
            if !non_root_may(&node.attr(dir)?, RequiredAccess::Search) {
                return Ok(false);
            }
            at = dir;
        }
        Ok(true)
    }

    fn check_removal(&self, session: &Session, dir: Ino, name: &[u8]) -> Result<()> {
        if self.trusts_root {
            return Ok(());
        }
        let node = &session.sessions.node;
        match node.lookup(dir, name) {
            Ok(named) if !non_root_may_remove(&node.attr(dir)?, &named) => Err(refused()),
            // Allow the removal. That is safe even if the lookup failed, because the removal then fails with
            // its own error.
            _ => Ok(()),
        }
    }

    fn check_attributes(&self, set: &SetAttr) -> Result<RequiredAccess> {
        if !self.trusts_root && (set.uid.is_some() || set.gid == Some(0)) {
            return Err(refused());
        }
        let SetAttr { mode, gid, atime, mtime, .. } = set;
        let is_owners =
            mode.is_some() || gid.is_some() || (set.size.is_none() && (atime.or(*mtime)).is_some());
        Ok(if is_owners { RequiredAccess::Own } else { RequiredAccess::Write })
    }

    fn check_xattr(&self, name: &[u8], sets: bool) -> Result<RequiredAccess> {
        let privileged = name.starts_with(b"trusted.") || sets && name.starts_with(b"security.");
        if name.starts_with(RESERVED_XATTR_PREFIX)
            || !self.trusts_root && (privileged || xattr::needs_root(name))
        {
            return Err(refused());
        }
        // Require only write access to change `user.*` attributes or to remove `security.*` attributes. Other
        // attributes require ownership.
        //
        // A file's capabilities are stored in a `security.*` attribute, and every write to the file removes
        // them. Anyone who may write the file must therefore be allowed to remove that attribute.
        let is_any = name.starts_with(b"user.") || name.starts_with(b"security.");
        // A few `user.*` attributes, such as `user.kos.cache`, require ownership rather than just write
        // access.
        Ok(if is_any && !xattr::needs_owner(name) { RequiredAccess::Write } else { RequiredAccess::Own })
    }

    fn check_create(&self, kind: FileKind, cred: &mut Cred) -> Result<()> {
        if self.trusts_root {
            return Ok(());
        }
        if matches!(kind, FileKind::CharDev | FileKind::BlockDev) {
            return Err(refused());
        }
        for id in [&mut cred.uid, &mut cred.gid].into_iter().filter(|id| **id == 0) {
            *id = NOBODY;
        }
        Ok(())
    }

    /// Checks that the guest may perform `op`, and returns the operation with root squash applied. The
    /// `match` has no wildcard arm, so that adding an operation forces a decision on whether guests may use
    /// it.
    fn authorize(&self, session: &Session, mut op: Op) -> Result<Op> {
        let mut need = RequiredAccess::Write;
        match &mut op {
            // Guests may not use jobs or snapshots, because both affect files outside the guest's directory.
            Op::Job(_) | Op::TakeSnapshot { .. } | Op::DropSnapshot { .. } => return Err(refused()),
            // Guests may not send the following operations, which only the node itself issues.
            Op::OpenSession
            | Op::EndSession { .. }
            | Op::ForgetSession { .. }
            | Op::FenceSession { .. }
            | Op::Fence { .. }
            | Op::OpenBatch
            | Op::Collected { .. }
            | Op::Move { .. }
            | Op::Compact { .. }
            | Op::Destage { .. }
            | Op::Pack { .. }
            | Op::Recode(_)
            | Op::Prune { .. }
            | Op::Evict { .. }
            | Op::SetAccessTimes { .. }
            | Op::ReserveInodes
            | Op::Upstream { .. }
            | Op::TakeDueSnapshot
            | Op::Admin(_)
            | Op::WorkOffBacklog
            | Op::ScheduleSnapshots { .. } => return Err(refused()),
            // A deferred create would let a guest choose its own inode numbers.
            Op::CreateDeferred(_) => return Err(refused()),
            Op::Create { kind, cred, .. } => self.check_create(*kind, cred)?,
            Op::CreateUnnamed { cred, .. } => self.check_create(FileKind::File, cred)?,
            Op::Unlink { parent, name } | Op::Rmdir { parent, name } => {
                self.check_removal(session, *parent, name)?
            }
            Op::Rename { parent, name, new_parent, new_name, .. } => {
                self.check_removal(session, *parent, name)?;
                self.check_removal(session, *new_parent, new_name)?;
            }
            Op::SetAttr { set, .. } => need = self.check_attributes(set)?,
            Op::SetXattr { name, .. } => need = self.check_xattr(name, true)?,
            Op::RemoveXattr { name, .. } => need = self.check_xattr(name, false)?,
            Op::Clone { from, .. } => self.check(session, *from, RequiredAccess::Read)?,
            Op::Commit { extents, .. }
                if extents.iter().any(|extent| self.written.get(extent.stripe).is_none()) =>
            {
                return Err(Error::new(Kind::Stale, "commit: the stripe was not written by this guest"));
            }
            // Freeing an unlinked inode needs no check, because the unlink was already authorized.
            Op::Reap { .. } => return Ok(op),
            Op::Link { .. } | Op::Commit { .. } | Op::Punch { .. } => {}
        }
        op.effects().inodes.into_iter().flatten().try_for_each(|ino| self.check(session, ino, need))?;
        Ok(op)
    }
}

/// Access checks for guests (mounts with restricted rights). These checks always succeed if the session is
/// not a guest's.
impl Session {
    /// If the session belongs to a guest, checks that the guest has the required kind of access to `ino`.
    pub(super) fn check_access(&self, ino: Ino, need: RequiredAccess) -> Result<()> {
        self.guest_scope.as_ref().map_or(Ok(()), |scope| scope.check(self, ino, need))
    }

    /// Fails if `ino` is hidden from the session. A guest sees its own subtree, the ancestors of that
    /// subtree, and its open files.
    pub(super) fn check_visible(&self, ino: Ino) -> Result<()> {
        let Some(scope) = &self.guest_scope else { return Ok(()) };
        let node = &self.sessions.node;
        let sees = self.has_open(ino) || scope.contains(node, ino)? || scope.is_ancestor(node, ino)?;
        if sees { Ok(()) } else { Err(refused()) }
    }

    /// Fails if the session may not read the extended attribute `name` of `ino`.
    pub(super) fn check_xattr_read(&self, ino: Ino, name: &[u8]) -> Result<()> {
        match &self.guest_scope {
            Some(scope) if name.starts_with(b"trusted.") && !scope.trusts_root => Err(refused()),
            Some(scope) if name.starts_with(b"user.") => scope.check(self, ino, RequiredAccess::Read),
            _ => self.check_visible(ino),
        }
    }

    /// Filters the result of a lookup in `dir`. A guest gets `NotFound` for entries outside its scope.
    pub(super) fn filter_lookup(&self, dir: Ino, attr: Attr) -> Result<Attr> {
        let Some(scope) = &self.guest_scope else { return Ok(attr) };
        if scope.contains(&self.sessions.node, dir)? {
            scope.check(self, dir, RequiredAccess::Search)?;
        } else if self.check_visible(attr.ino).is_err() {
            return Err(Error::new(Kind::NotFound, "lookup"));
        }
        Ok(attr)
    }

    /// Returns true if the session may see every entry of `dir`. Returns false if the session is a guest and
    /// `dir` is above the directory to which the guest is restricted. The caller must then filter the
    /// entries.
    pub(super) fn may_list(&self, dir: Ino) -> Result<bool> {
        let Some(scope) = &self.guest_scope else { return Ok(true) };
        if scope.contains(&self.sessions.node, dir)? {
            return scope.check(self, dir, RequiredAccess::Read).map(|()| true);
        }
        self.check_visible(dir).map(|()| false)
    }

    /// Allows a guest (restricted mount) to read the stripes that an extent map refers to. Call this when
    /// sending the map to the guest.
    pub(super) fn allow_stripe_reads(&self, map: &ExtentMap) {
        let Some(scope) = &self.guest_scope else { return };
        for extent in &map.extents {
            if let Source::Stripe(stripe, _) = extent.source {
                scope.readable.insert(stripe, ());
            }
        }
    }

    /// Checks that the session may read `stripe`. A guest may read a stripe only if it wrote the stripe, or
    /// if the leader sent it an extent map that refers to the stripe. Otherwise the check fails with
    /// `NotFound`, which makes the mount fetch the file's extents again.
    pub(super) fn check_stripe_read(&self, stripe: StripeId) -> Result<()> {
        let is_known =
            |scope: &GuestScope| scope.readable.get(stripe).is_some() || scope.written.get(stripe).is_some();
        if self.guest_scope.as_ref().is_none_or(is_known) {
            return Ok(());
        }
        Err(Error::new(Kind::NotFound, "read: the stripe belongs to no file that this guest is known to use"))
    }

    /// Whether the session may discard an uncommitted stripe. A guest may discard only stripes that it wrote.
    pub(super) fn may_discard_stripe(&self, stripe: StripeId) -> bool {
        self.guest_scope.as_ref().is_none_or(|scope| scope.written.get(stripe).is_some())
    }

    /// Runs the `write` callback, which writes a stripe.
    ///
    /// A guest (restricted mount) needs two more steps. Before the write, this checks that the guest may use
    /// the storage policy. Afterwards, it records that the guest wrote the stripe.
    pub(super) fn write_stripe_checked(
        &self,
        policy: Policy,
        write: impl FnOnce() -> Result<StripeId>,
    ) -> Result<StripeId> {
        let Some(scope) = &self.guest_scope else { return write() };
        if policy.pin == Pin::Ram && !scope.trusts_root {
            return Err(refused());
        }
        write().inspect(|&stripe| scope.written.insert(stripe, ()))
    }

    /// Checks that the session may perform `op`, and returns it with root squash applied if necessary.
    pub(super) fn authorize(&self, op: Op) -> Result<Op> {
        match &self.guest_scope {
            Some(scope) => scope.authorize(self, op),
            None => Ok(op),
        }
    }

    /// Whether the session may send this lease message. It may request or claim leases only on inodes that
    /// are visible to it.
    pub(super) fn is_lease_message_allowed(&self, message: &ToLeader) -> bool {
        match message {
            ToLeader::Hello { held: wants, .. } | ToLeader::Acquire { wants, .. }
                if self.guest_scope.is_some() =>
            {
                wants.iter().all(|want| want.ino == TREE || self.check_visible(want.ino).is_ok())
            }
            _ => true,
        }
    }

    /// Fails if the session is a guest. Guests may not use jobs or access the shards on other nodes directly.
    pub(super) fn refuse_guest(&self) -> Result<()> {
        let guest = || Error::new(Kind::Unsupported, "guests cannot make this request");
        if self.guest_scope.is_some() { Err(guest()) } else { Ok(()) }
    }
}
