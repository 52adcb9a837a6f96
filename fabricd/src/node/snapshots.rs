//! Snapshots that are taken by themselves.

use std::sync::atomic::Ordering;
use std::thread;
use std::time::{Duration, Instant};

use kos_core::automatic;
use kos_types::{Ino, Kind, Op, Result};

use super::Node;
use crate::maintenance::snapshots;
use crate::storage::reservations::coded;
use crate::storage::snapshots::Flush;

/// For other nodes to say how much room they have now.
const TOLD: Duration = Duration::from_secs(3);
const POLL: Duration = Duration::from_millis(100);

impl Node {
    /// When they are taken and how many are kept, a line for each rule; why not, when that cannot be read.
    #[must_use]
    pub fn snapshot_rules(&self) -> String {
        automatic::rules(&*self.state.db).unwrap_or_else(|e| format!("# {e}\n"))
    }

    /// The rules as they were written.
    ///
    /// # Errors
    /// `Io`.
    pub fn stored_snapshot_rules(&self) -> Result<String> {
        automatic::rules(&*self.state.db)
    }

    /// Take them by other rules from now on. Without any none is taken, and those that are there stay.
    ///
    /// # Errors
    /// `Invalid`, with the line and what is wrong with it.
    pub fn schedule_snapshots(&self, rules: &str) -> Result<()> {
        self.state.propose(Op::ScheduleSnapshots { rules: rules.to_owned() })?;
        self.state.snapshots.asked.store(true, Ordering::Relaxed);
        Ok(())
    }

    /// Have this done before each, which commits what mounts have buffered.
    pub(crate) fn flush_before_snapshots(&self, flush: Flush) {
        // The sessions of one node are made once.
        drop(self.state.snapshots.flush.set(flush));
    }

    /// Bytes of user data that only they hold.
    pub(super) fn held_by_snapshots(&self) -> u64 {
        self.state.stripes.user_bytes(self.state.snapshots.held.load(Ordering::Relaxed))
    }

    /// Do what found no room for so many bytes of a file, once more with what only snapshots hold that were taken by themselves.
    pub(super) fn with_room_of_snapshots(
        &self,
        (ino, bytes): (Ino, u64),
        reserve: impl Fn() -> Result<()>,
    ) -> Result<()> {
        let policy = self.state.policies.of(&*self.state.db, ino)?;
        let gained = snapshots::give_back(&self.state, policy.pin, coded(policy, bytes))?;
        let until = Instant::now() + if gained && !self.nodes().is_alone() { TOLD } else { Duration::ZERO };
        loop {
            match reserve() {
                Err(e) if e.kind() == Kind::NoSpace && Instant::now() < until => thread::sleep(POLL),
                done => return done,
            }
        }
    }
}
