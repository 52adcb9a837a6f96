//! The leader's side of a fenced mount's return: it collects the evidence that [`kos_core::lease::Reclaims`] judges, and reports
//! the writes that a mount had to discard.

use kos_core::rights::Need;
use kos_types::{FileLock, Ino, Op, Result, SessionId, lock};

use super::{Session, Sessions};

/// Bytes of a mount's reason for a loss that go into an event.
const REASON_BYTES_MAX: usize = 200;

/// The file whose bytes or size an operation changes. Compaction only moves bytes, and changes of other attributes do not matter
/// to buffered writes.
pub(super) const fn contents_changed_by(op: &Op) -> Option<Ino> {
    match op {
        Op::Commit { ino, .. } | Op::Punch { ino, .. } | Op::Clone { to: ino, .. } => Some(*ino),
        Op::SetAttr { ino, set } if set.size.is_some() => Some(*ino),
        _ => None,
    }
}

impl Sessions {
    /// The oldest cluster version among the connected mounts, or the newest version if none is older.
    #[must_use]
    pub fn oldest_mount_version(&self) -> u32 {
        let table = lock(&self.table);
        let version = |number| table.versions.get(number).copied().unwrap_or(1);
        table.others.keys().map(version).fold(kos_core::cluster::VERSION, u32::min)
    }
}

impl Session {
    /// Records that this session may have changed the contents of these files.
    pub(super) fn record_changes(&self, files: impl IntoIterator<Item = Ino>) {
        for ino in files {
            self.sessions.locks.reclaims().changed(self.origin.session, ino);
        }
    }

    pub(super) fn take_locks_of(&self, fenced: SessionId, locks: &[(Ino, FileLock)]) -> Result<bool> {
        if locks.iter().any(|(ino, _)| self.may(*ino, Need::Read).is_err()) {
            return Ok(false);
        }
        let _living = self.living()?;
        self.sessions.locks.reclaim(fenced, self.holder(), locks)
    }

    /// Adds an event that names the file and the machine. Returns the file's path below the mount point, if it has one.
    pub(super) fn announce_loss(&self, ino: Ino, reason: &str) -> Option<String> {
        self.may_see(ino).ok()?;
        let path = self.sessions.node.path_below_mount(ino);
        let who = lock(&self.sessions.table).others.get(&self.number).cloned();
        let mount = who.map_or_else(
            || "the node's own mount".to_owned(),
            |who| match (who.node, who.addr) {
                (Some(node), Some(addr)) => format!("{} on {} ({})", who.dir, node.name(), addr.ip()),
                (None, Some(addr)) => format!("{} on {}", who.dir, addr.ip()),
                (_, None) => who.dir,
            },
        );
        let file = path.clone().unwrap_or_else(|| format!("inode {}", ino.0));
        let reason = &reason[..reason.floor_char_boundary(REASON_BYTES_MAX)];
        self.sessions
            .node
            .events()
            .add("lost", &format!("{file}: {mount} discarded buffered writes: {reason}"));
        path.filter(|_| self.border.is_none())
    }
}
