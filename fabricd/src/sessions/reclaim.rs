//! Handles a fenced mount that has reconnected. The leader gives the mount its locks back if possible, and
//! reports any writes that the mount had to discard.

use kos_core::rights::RequiredAccess;
use kos_types::{FileLock, Ino, Result, SessionId, lock};

use super::{Session, Sessions};

/// When a mount discards buffered writes, it reports a reason. The event log keeps at most this many bytes of
/// that text.
const REASON_BYTES_MAX: usize = 200;

impl Sessions {
    /// Returns the highest cluster version that is supported both by this daemon and by every connected
    /// mount.
    #[must_use]
    pub fn oldest_mount_version(&self) -> u32 {
        let table = lock(&self.table);
        let version = |number| table.versions.get(number).copied().unwrap_or(1);
        table.client_mounts.keys().map(version).fold(kos_core::cluster::VERSION, u32::min)
    }
}

impl Session {
    pub(super) fn take_locks_of(&self, fenced: SessionId, locks: &[(Ino, FileLock)]) -> Result<bool> {
        if locks.iter().any(|(ino, _)| self.check_access(*ino, RequiredAccess::Read).is_err()) {
            return Ok(false);
        }
        let _alive = self.alive_guard()?;
        self.sessions.locks.reclaim(fenced, self.holder(), locks)
    }

    /// Logs an event saying that this mount discarded buffered writes to `ino`. Returns the file's path
    /// relative to the mount point, or `None` if the file has no path or the mount is a guest.
    pub(super) fn announce_loss(&self, ino: Ino, reason: &str) -> Option<String> {
        self.check_visible(ino).ok()?;
        let path = self.sessions.node.path_below_mount(ino);
        let identity = lock(&self.sessions.table).client_mounts.get(&self.number).cloned();
        let mount = identity.map_or_else(
            || "the node's own mount".to_owned(),
            |identity| match (identity.node, identity.addr) {
                (Some(node), Some(addr)) => format!("{} on {} ({})", identity.dir, node.name(), addr.ip()),
                (None, Some(addr)) => format!("{} on {}", identity.dir, addr.ip()),
                (_, None) => identity.dir,
            },
        );
        let file = self.sessions.node.public_name(ino);
        let reason = &reason[..reason.floor_char_boundary(REASON_BYTES_MAX)];
        self.sessions
            .node
            .events()
            .add("lost", &format!("{file}: {mount} discarded buffered writes: {reason}"));
        path.filter(|_| self.guest_scope.is_none())
    }
}
