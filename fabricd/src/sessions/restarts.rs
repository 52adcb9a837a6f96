//! Keeps a crashed mount's locks and files for the process that replaces it, so that the crash only delays programs.

use std::time::{Duration, Instant};

use kos_types::{Result, SessionId, lock};

use super::joining::READER;
use super::{Session, Sessions};

/// The longest time for which a restarting mount holds up other mounts. It is shorter than their requests' timeout.
const RESTART_TIMEOUT: Duration = Duration::from_secs(15);

impl Sessions {
    /// Gives up on the restarts that have taken too long. Those mounts recover as after a network outage.
    pub(super) fn expire_restarts(&self, now: Instant) {
        let overdue: Vec<_> = lock(&self.table).restarts.extract_if(.., |_, until| *until <= now).collect();
        overdue.into_iter().for_each(|(crashed, _)| self.release_crashed(crashed));
    }

    fn release_crashed(&self, crashed: SessionId) {
        self.leases.end_restart(crashed);
        // A session that is still valid loses its locks when it is fenced.
        if lock(&self.table)
            .persisted
            .get(&crashed)
            .is_none_or(|session| session.is_fenced || session.users == 0)
        {
            self.locks.end_fenced(crashed);
        }
    }
}

impl Session {
    /// A restarting mount calls this twice: at once, as a reader, and again when it has a session of its own.
    pub(super) fn reserve_for_restart(&self, crashed: SessionId) -> Result<()> {
        self.refuse_guest()?;
        if lock(&self.sessions.table).persisted.contains_key(&crashed) {
            self.sessions
                .leases
                .begin_restart(crashed, Some(self.origin.session).filter(|&own| own != READER));
            lock(&self.sessions.table)
                .restarts
                .entry(crashed)
                .or_insert_with(|| Instant::now() + RESTART_TIMEOUT);
        }
        Ok(())
    }

    /// Releases what is left of a crashed session, once its successor has taken over all that it needs.
    pub(super) fn complete_restart(&self, crashed: SessionId) -> Result<()> {
        self.refuse_guest()?;
        {
            let table = &mut *lock(&self.sessions.table);
            table.restarts.remove(&crashed);
            table.deferred_orphans.extend(table.fenced_opens.remove(crashed));
        }
        self.sessions.release_crashed(crashed);
        Ok(())
    }
}
