//! Moves the stored timers when the leader's wall clock jumps.

use kos_core::timers::ClockUpdate;
use kos_types::{Op, Result, lock};

use super::NodeState;
use crate::clock;
use crate::metadata::db::WriteThread;

impl NodeState {
    /// Makes the stored timers refer to the current wall clock. The caller must hold the commit lock.
    pub(super) fn follow_clock(&self, by: WriteThread) -> Result<()> {
        let now = clock::read();
        let marked = *lock(&self.clock_mark);
        if marked.is_some_and(|marked| marked.covers(now)) {
            return Ok(());
        }
        let update = kos_core::timers::follow(&*self.db, marked, now).unwrap_or_else(|e| {
            // One damaged record must not stop every command.
            kos_types::log!("fabricd: cannot adjust timers to the clock: {e}; they may end early or late");
            ClockUpdate::mark_only(now)
        });
        let written = self.db.write_by(by, update.changes);
        // A failed write may yet take effect. Only the stored mark then shows whether the timers have moved.
        *lock(&self.clock_mark) = written.is_ok().then_some(now);
        if let Some(step) = update.step {
            if marked.is_some() {
                kos_types::log!(
                    "fabricd: the clock has jumped by {} seconds; adjusting timers",
                    step.to - step.from
                );
            }
            self.changed_jobs.mark_all();
            self.changed_jobs_for_index.mark_all();
            self.update_settings();
        }
        written
    }

    /// Keeps the stored timers in step with the clock while no commands arrive. Without timers, an idle server writes
    /// nothing.
    pub(crate) fn keep_time(&self, has_started_jobs: bool) -> Result<()> {
        let is_marked = lock(&self.clock_mark).is_some_and(|marked| marked.covers(clock::read()));
        let has_windows = || self.stripes.maintenance.open().iter().any(|window| window.until.is_some());
        if is_marked || !(has_started_jobs || has_windows()) {
            return Ok(());
        }
        // Any command makes the committer follow the clock.
        self.propose(Op::Collected { stripes: Vec::new() }).map(drop)
    }
}
