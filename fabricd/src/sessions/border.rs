//! What a guest may: a mount that was let in to one directory, or whose machine's root is not trusted. Each request of its
//! session is checked here, whatever its machine says. The directories on the way there show nothing else.

use kos_core::rights::{Need, anyone_may, anyone_may_remove};
use kos_rpc::Rights;
use kos_types::fabric::Files as _;
use kos_types::lease::{TREE, ToLeader};
use kos_types::{Attr, Cache, Cred, Error, ExtentMap, FileKind, Ino, Kind, Op, Pin, Policy, ROOT, Result};
use kos_types::{SetAttr, Source, StripeId, xattr};

use super::Session;
use crate::node::Node;

/// Stripes that are remembered of a guest: more, and it asks for extents once more.
const STRIPES_MAX: usize = 32 << 10;
/// As whom an untrusted root makes files.
const NOBODY: u32 = 65534;
/// Attributes that only the cluster's own root has.
const QUOTAS: &[u8] = b"trusted.kos.";

/// How far a guest is let in.
pub(super) struct Border {
    dir: Ino,
    trusts_root: bool,
    /// Stripes whose files it may read.
    readable: Cache<StripeId, ()>,
    /// Stripes that it has written: it puts no others into files.
    written: Cache<StripeId, ()>,
}

fn refused() -> Error {
    Error::new(Kind::NotPermitted, "the path is outside the directory that this guest may access")
}

impl Border {
    pub(super) fn new(rights: &Rights) -> Self {
        let (readable, written) = (Cache::new(STRIPES_MAX), Cache::new(STRIPES_MAX));
        Self { dir: Ino(rights.dir), trusts_root: rights.root, readable, written }
    }

    fn has(&self, node: &Node, ino: Ino) -> Result<bool> {
        Ok(self.dir == ROOT || ino.view() == 0 && node.is_below(ino, self.dir)?)
    }

    fn is_on_way(&self, node: &Node, ino: Ino) -> Result<bool> {
        Ok(ino.view() == 0 && node.is_below(self.dir, ino)?)
    }

    /// Whether this may be done with an inode.
    fn check(&self, session: &Session, ino: Ino, need: Need) -> Result<()> {
        let node = &session.sessions.node;
        // An open file without a name is nowhere.
        let is_open = session.has_open(ino);
        if !is_open && !self.has(node, ino)? {
            return Err(refused());
        }
        let may = self.trusts_root
            || anyone_may(&node.attr(ino)?, need) && (is_open || self.is_reached(node, ino)?);
        if may { Ok(()) } else { Err(refused()) }
    }

    /// Whether a user who is not root comes as far by names.
    fn is_reached(&self, node: &Node, ino: Ino) -> Result<bool> {
        let mut at = ino;
        while at != self.dir {
            let dir = node.parent(at)?;
            if dir == at {
                break;
            }
            if !anyone_may(&node.attr(dir)?, Need::Enter) {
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
            Ok(named) if !anyone_may_remove(&node.attr(dir)?, &named) => Err(refused()),
            // The change itself says what is wrong.
            _ => Ok(()),
        }
    }

    fn check_attributes(&self, set: &SetAttr) -> Result<Need> {
        if !self.trusts_root && (set.uid.is_some() || set.gid == Some(0)) {
            return Err(refused());
        }
        let SetAttr { mode, gid, atime, mtime, .. } = set;
        let is_owners =
            mode.is_some() || gid.is_some() || (set.size.is_none() && (atime.or(*mtime)).is_some());
        Ok(if is_owners { Need::Own } else { Need::Write })
    }

    fn check_xattr(&self, name: &[u8], sets: bool) -> Result<Need> {
        let privileged = name.starts_with(b"trusted.") || sets && name.starts_with(b"security.");
        if name.starts_with(QUOTAS) || !self.trusts_root && (privileged || name == xattr::PIN) {
            return Err(refused());
        }
        // A write takes capabilities away.
        let is_any = name.starts_with(b"user.") || name.starts_with(b"security.");
        Ok(if is_any { Need::Write } else { Need::Own })
    }

    fn make(&self, kind: FileKind, cred: &mut Cred) -> Result<()> {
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

    /// A change as it may be made. Each operation is named, so that a new one is decided here too.
    fn allowed(&self, session: &Session, mut op: Op) -> Result<Op> {
        let mut need = Need::Write;
        match &mut op {
            // They run, or show, what is elsewhere.
            Op::Job(_) | Op::TakeSnapshot { .. } | Op::DropSnapshot { .. } => return Err(refused()),
            // Only the node itself makes these.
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
            | Op::Prune { .. }
            | Op::TakeDueSnapshot
            | Op::ScheduleSnapshots { .. } => return Err(refused()),
            Op::Create { kind, cred, .. } => self.make(*kind, cred)?,
            Op::CreateUnnamed { cred, .. } => self.make(FileKind::File, cred)?,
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
            Op::Clone { from, .. } => self.check(session, *from, Need::Read)?,
            Op::Commit { extents, .. }
                if extents.iter().any(|extent| self.written.get(extent.stripe).is_none()) =>
            {
                return Err(Error::new(Kind::Stale, "commit: the stripe was not written by this guest"));
            }
            // Whoever unlinked it may.
            Op::Reap { .. } => return Ok(op),
            Op::Link { .. } | Op::Commit { .. } | Op::Punch { .. } => {}
        }
        op.touches().inodes.into_iter().flatten().try_for_each(|ino| self.check(session, ino, need))?;
        Ok(op)
    }
}

/// Without a border everything is allowed, and costs nothing.
impl Session {
    /// Whether this may be done with an inode.
    pub(super) fn may(&self, ino: Ino, need: Need) -> Result<()> {
        self.border.as_ref().map_or(Ok(()), |border| border.check(self, ino, need))
    }

    /// Whether it may see an inode at all.
    pub(super) fn may_see(&self, ino: Ino) -> Result<()> {
        let Some(border) = &self.border else { return Ok(()) };
        let node = &self.sessions.node;
        let sees = self.has_open(ino) || border.has(node, ino)? || border.is_on_way(node, ino)?;
        if sees { Ok(()) } else { Err(refused()) }
    }

    /// Whether it may read an attribute that is set on an inode.
    pub(super) fn may_get(&self, ino: Ino, name: &[u8]) -> Result<()> {
        match &self.border {
            Some(border) if name.starts_with(b"trusted.") && !border.trusts_root => Err(refused()),
            Some(border) if name.starts_with(b"user.") => border.check(self, ino, Need::Read),
            _ => self.may_see(ino),
        }
    }

    /// What it may know of a name: one that leads elsewhere is not there.
    pub(super) fn seen(&self, dir: Ino, attr: Attr) -> Result<Attr> {
        let Some(border) = &self.border else { return Ok(attr) };
        if border.has(&self.sessions.node, dir)? {
            border.check(self, dir, Need::Enter)?;
        } else if self.may_see(attr.ino).is_err() {
            return Err(Error::new(Kind::NotFound, "lookup"));
        }
        Ok(attr)
    }

    /// Whether it may list all of a directory; of others it sees the way.
    pub(super) fn may_list(&self, dir: Ino) -> Result<bool> {
        let Some(border) = &self.border else { return Ok(true) };
        if border.has(&self.sessions.node, dir)? {
            return border.check(self, dir, Need::Read).map(|()| true);
        }
        self.may_see(dir).map(|()| false)
    }

    /// It knows now where a file's bytes are.
    pub(super) fn told(&self, map: &ExtentMap) {
        let Some(border) = &self.border else { return };
        for extent in &map.extents {
            if let Source::Stripe(stripe, _) = extent.source {
                border.readable.insert(stripe, ());
            }
        }
    }

    /// Whether it may read a stripe: one that it was told of, else it asks where the bytes are.
    pub(super) fn may_read(&self, stripe: StripeId) -> Result<()> {
        let is_known =
            |border: &Border| border.readable.get(stripe).is_some() || border.written.get(stripe).is_some();
        if self.border.as_ref().is_none_or(is_known) {
            return Ok(());
        }
        Err(Error::new(Kind::NotFound, "read: the stripe belongs to no file that this guest is known to use"))
    }

    /// Whether it may give a stripe up.
    pub(super) fn has_written(&self, stripe: StripeId) -> bool {
        self.border.as_ref().is_none_or(|border| border.written.get(stripe).is_some())
    }

    /// It writes a stripe through this node.
    pub(super) fn write(&self, policy: Policy, write: impl FnOnce() -> Result<StripeId>) -> Result<StripeId> {
        let Some(border) = &self.border else { return write() };
        if policy.pin == Pin::Ram && !border.trusts_root {
            return Err(refused());
        }
        write().inspect(|&stripe| border.written.insert(stripe, ()))
    }

    /// A change as it may be made.
    pub(super) fn allowed(&self, op: Op) -> Result<Op> {
        match &self.border {
            Some(border) => border.allowed(self, op),
            None => Ok(op),
        }
    }

    /// Whether what it says of leases is about what it sees.
    pub(super) fn may_say(&self, message: &ToLeader) -> bool {
        match message {
            ToLeader::Hello { held: wants, .. } | ToLeader::Ask { wants, .. } if self.border.is_some() => {
                wants.iter().all(|want| want.ino == TREE || self.may_see(want.ino).is_ok())
            }
            _ => true,
        }
    }

    /// Jobs are not for guests, nor is what other nodes keep.
    pub(super) fn refuse_guest(&self) -> Result<()> {
        let guest = || Error::new(Kind::Unsupported, "guests cannot make this request");
        if self.border.is_some() { Err(guest()) } else { Ok(()) }
    }
}
