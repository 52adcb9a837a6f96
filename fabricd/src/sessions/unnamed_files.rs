//! Frees the unlinked and `O_TMPFILE` files of mounts that have disappeared.
//!
//! Closing such a file is not enough to free it: the mount must also send `Op::Reap`. A killed mount never
//! sends that request, so its files would leak without this cleanup.

use std::time::{Duration, Instant};

use kos_types::fabric::Files as _;
use kos_types::limits::GROUP_MAX;
use kos_types::{Fabric as _, Ino, Op, Reply, Result, SessionId, lock};

use super::{Session, SessionTable, Sessions};

/// How long the leader keeps a mount's unlinked files after the mount disconnects. If the mount is still
/// running, it needs much less time than this to reconnect and reopen them.
pub(super) const RECONNECT_GRACE: Duration = Duration::from_secs(10);

/// The unlinked files that one mount had open when it disconnected, each with the time of the disconnect.
#[derive(Debug)]
pub(super) struct UnnamedFiles(Vec<(Instant, Ino)>);

impl UnnamedFiles {
    pub(super) const fn new() -> Self {
        Self(Vec::new())
    }

    pub(super) fn clear(&mut self) {
        self.0.clear();
    }
}

impl Sessions {
    /// Whether the leader must keep all unlinked inodes for now. This is the case while it waits for a mount
    /// to reconnect, and does not know which files that mount has open.
    pub(super) fn retains_orphans(&self, table: &SessionTable, now: Instant) -> bool {
        self.in_grace_period()
            || !table.restarts.is_empty()
            || table.retain_orphans_until.is_some_and(|until| now < until)
    }

    /// Defers freeing an unlinked inode if a mount has it open or may still reopen it. Returns true if it was
    /// deferred.
    pub(super) fn defer_reap(&self, table: &mut SessionTable, ino: Ino, now: Instant) -> bool {
        if table.opens.contains_key(&ino) {
            table.orphans.insert(ino);
            return true;
        }
        if table.fenced_opens.defer_deletion(ino) {
            return true;
        }
        let may_return = self.retains_orphans(table, now);
        if may_return {
            table.deferred_orphans.push(ino);
        }
        may_return
    }

    /// Frees the unlinked inodes whose deletion was postponed.
    ///
    /// After the leader starts or revokes a session, it keeps unlinked inodes for a while so that mounts can
    /// reopen them. This call does nothing until that period is over.
    pub(super) fn reap_deferred(&self, now: Instant) -> Result<()> {
        let nodes = self.node.storage_nodes();
        let is_any_machine_down = nodes.iter().any(|other| !other.is_reachable && !other.is_drained);
        {
            let table = &mut *lock(&self.table);
            if self.node.is_elected() {
                table.fenced_opens.give_up_removed(|id| nodes.iter().any(|node| node.id == id), now);
            }
            table.deferred_orphans.extend(table.fenced_opens.expire(now, is_any_machine_down));
        }
        loop {
            // Hold the lock until the inodes are freed, so that a concurrent open cannot succeed in between.
            let mut table = lock(&self.table);
            if self.retains_orphans(&table, now) {
                break;
            }
            let rest = table.deferred_orphans.len().saturating_sub(GROUP_MAX);
            let left = table.deferred_orphans.split_off(rest);
            if left.is_empty() {
                break;
            }
            let (open, mut gone): (Vec<_>, Vec<_>) =
                left.into_iter().partition(|ino| table.opens.contains_key(ino));
            table.orphans.extend(open);
            gone.retain(|&ino| !table.fenced_opens.defer_deletion(ino));
            let replies = self.node.propose_all(gone.iter().map(|&ino| Op::Reap { ino }).collect());
            if let Err(e) = replies.into_iter().collect::<Result<Vec<_>>>() {
                // Retry the whole batch later: `Op::Reap` is idempotent.
                table.deferred_orphans.extend(gone);
                return Err(e);
            }
        }
        Ok(())
    }

    /// Frees the unlinked files that disconnected mounts have left behind. A mount must have been
    /// disconnected for at least [`RECONNECT_GRACE`].
    pub(super) fn reap_all_orphans(&self, now: Instant) -> Result<()> {
        let Some(before) = now.checked_sub(RECONNECT_GRACE) else { return Ok(()) };
        let sessions: Vec<SessionId> = {
            let table = lock(&self.table);
            let have_left = table.persisted.iter().filter(|(_, persisted)| !persisted.orphans.0.is_empty());
            have_left.map(|(&session, _)| session).collect()
        };
        sessions.into_iter().try_for_each(|session| self.reap_orphans_of(session, before, now))
    }

    /// Frees the unlinked files that a session had open when it disconnected. After an error, the next call
    /// frees the remaining files.
    ///
    /// The `before` argument is a cutoff time. Files left by a later disconnect are kept. The time is checked
    /// per file, because a session can disconnect more than once.
    pub(super) fn reap_orphans_of(&self, session: SessionId, before: Instant, now: Instant) -> Result<()> {
        let next = || {
            let table = lock(&self.table);
            let left = &table.persisted.get(&session)?.orphans.0;
            left.iter().find(|(since, _)| *since <= before).map(|&(_, ino)| ino)
        };
        while let Some(ino) = next() {
            self.reap(ino, now)?;
            if let Some(persisted) = lock(&self.table).persisted.get_mut(&session) {
                persisted.orphans.0.retain(|&(_, left)| left != ino);
            }
        }
        Ok(())
    }
}

impl Session {
    /// Notes an inode that a change has left without a name, so that it is freed even if the mount is killed.
    pub(super) fn track_unnamed(&self, reply: &Reply) {
        if self.is_client_mount()
            && let Reply::Attr(attr) | Reply::Unlinked(attr) | Reply::Renamed { replaced: Some(attr), .. } =
                reply
        {
            let mut unfreed = lock(&self.unfreed);
            if attr.nlink == 0 {
                unfreed.insert(attr.ino);
            } else {
                unfreed.remove(&attr.ino);
            }
        }
    }

    /// Stops tracking an inode that the mount is freeing.
    pub(super) fn untrack_unnamed(&self, ino: Ino) {
        if self.is_client_mount() {
            lock(&self.unfreed).remove(&ino);
        }
    }

    /// Ends the session of a fenced remote mount. Remembers the mount's open files, because the mount may
    /// only be cut off from the network and may reopen them later.
    pub(super) fn end_fenced(&self) {
        let mut files = lock(&self.unfreed).clone();
        {
            let table = &mut *lock(&self.sessions.table);
            let open = table.opens.iter().filter(|(_, sessions)| sessions.contains_key(&self.number));
            files.extend(open.map(|(&ino, _)| ino));
            let mount = table.client_mounts.get(&self.number).cloned();
            table.fenced_opens.add(self.origin.session, mount, files, Instant::now());
        }
        self.end();
    }

    /// Queues the unlinked files of a disconnected mount for later deletion. The argument lists the files
    /// that the mount has open. Call this before closing those files.
    pub(super) fn queue_orphans(&self, held: &[Ino]) {
        if !self.is_client_mount() {
            return;
        }
        let created = std::mem::take(&mut *lock(&self.unfreed));
        let unnamed = |ino: &Ino| self.sessions.node.attr(*ino).is_ok_and(|attr| attr.nlink == 0);
        let left: Vec<Ino> = held.iter().copied().chain(created).filter(unnamed).collect();
        let mut table = lock(&self.sessions.table);
        // Queue the files only if the mount is still disconnected. If `users` is above zero, the mount has
        // already reconnected through a new `Session` object.
        if let Some(persisted) = table.persisted.get_mut(&self.origin.session)
            && persisted.users == 0
        {
            let now = Instant::now();
            persisted.orphans.0.extend(left.into_iter().map(|ino| (now, ino)));
        }
    }
}
