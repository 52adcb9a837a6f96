//! Automatic snapshots: their schedule, and deleting them when space runs out.

use std::sync::atomic::Ordering;
use std::thread;
use std::time::{Duration, Instant};

use kos_core::auto_snapshots;
use kos_types::{Ino, Kind, Op, Pin, Result};

use super::MetadataServer;
use crate::maintenance::snapshots;
use crate::storage::reservations::coded;
use crate::storage::snapshots::FlushMounts;

/// How long a write waits for freed space to become usable. When a write does not fit, the leader deletes
/// automatic snapshots. It can use their space only after the other nodes have reported that space as free.
const SPACE_REPORT_WAIT: Duration = Duration::from_secs(3);
const POLL: Duration = Duration::from_millis(100);

impl MetadataServer {
    /// Returns the rules for taking and retaining automatic snapshots, one per line. If the rules cannot be
    /// read, returns the error as a `#` comment line.
    #[must_use]
    pub fn snapshot_rules(&self) -> String {
        auto_snapshots::rules(&*self.state.db).unwrap_or_else(|e| format!("# {e}\n"))
    }

    /// Returns the stored text of the snapshot rules.
    ///
    /// # Errors
    /// `Io`.
    pub fn stored_snapshot_rules(&self) -> Result<String> {
        auto_snapshots::rules(&*self.state.db)
    }

    /// Replaces the rules for automatic snapshots. With no rules, no new snapshots are taken and existing
    /// ones remain.
    ///
    /// # Errors
    /// `Invalid`, naming the line and the problem.
    pub fn schedule_snapshots(&self, rules: &str) -> Result<()> {
        self.state.propose(Op::ScheduleSnapshots { rules: rules.to_owned() })?;
        self.state.snapshots.rules_changed.store(true, Ordering::Relaxed);
        Ok(())
    }

    /// Registers the callback that commits the mounts' buffered writes before each automatic snapshot.
    pub(crate) fn flush_before_snapshots(&self, flush: FlushMounts) {
        // Ignore the result, because `set` fails only if a callback is already registered. `Sessions`
        // registers the callback only once per server.
        drop(self.state.snapshots.flush.set(flush));
    }

    /// Returns how many bytes of user data would be freed by deleting all automatic snapshots but the newest.
    pub(super) fn automatic_snapshot_bytes(&self) -> u64 {
        self.state.stripes.user_bytes(self.state.snapshots.reclaimable_bytes.load(Ordering::Relaxed))
    }

    /// Frees space that snapshots hold to make room for a write, and then retries the space reservation by
    /// calling `reserve`. `ino` is the file being written, and `bytes` is the space that it needs.
    pub(super) fn reserve_by_deleting_snapshots(
        &self,
        (ino, bytes): (Ino, u64),
        reserve: impl Fn() -> Result<()>,
    ) -> Result<()> {
        let policy = self.state.policies.of(&*self.state.db, ino)?;
        let reclaim =
            if policy.pin == Pin::Ram { snapshots::reclaim_memory } else { snapshots::reclaim_space };
        let gained = reclaim(&self.state, coded(policy, bytes))?;
        let until = Instant::now()
            + if gained && !self.state.stripes.pool.is_local() { SPACE_REPORT_WAIT } else { Duration::ZERO };
        loop {
            match reserve() {
                Err(e) if e.kind() == Kind::NoSpace && Instant::now() < until => thread::sleep(POLL),
                Err(e) if e.kind() == Kind::NoSpace && policy.pin == Pin::None => {
                    return snapshots::advise_on_full_pool(&self.state).and(Err(e));
                }
                done => return done,
            }
        }
    }
}
