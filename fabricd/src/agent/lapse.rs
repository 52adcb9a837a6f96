//! The time between the expiry of the agent's lease and its next registration, during which its tasks are frozen.
//!
//! Only a leader knows whether a task was restarted elsewhere, so a freeze has no time limit. The exception is a task
//! that was frozen during a file operation. That operation fails at the mount's timeout, and the resumed task could
//! fail or lose output because of the error. The agent kills such a task and reports it as lost, so that it restarts.

use std::collections::BTreeSet;
use std::thread;
use std::time::{Duration, Instant};

use kos_kernels::{Attempt, AttemptCommand, Ended, Executor as _};
use kos_types::limits::LEADER_WAIT;
use kos_types::{Error, Kind, Result};

use super::{Agent, AgentEvent};
use crate::agent_protocol::{EXIT_LOST, OUTPUT_LOST};

/// How long a frozen task may wait for a file operation. The operation may have begun before the freeze, so this is
/// less than the mount's timeout.
const BLOCKED_MAX: Duration = LEADER_WAIT.saturating_sub(Duration::from_mins(1));

#[derive(Clone, Copy)]
pub(super) struct Lapse {
    since: Instant,
    /// Whether the agent has searched for blocked tasks. Once is enough, because a frozen task starts no operation.
    has_searched: bool,
}

impl Agent {
    pub(super) fn begin_lapse(&mut self) {
        kos_types::log!("fabricd: agent: the lease has expired; this agent's jobs are paused");
        self.attempts.values_mut().for_each(|assigned| assigned.record_stop(AttemptCommand::Freeze));
        self.lapsed.get_or_insert_with(|| Lapse { since: Instant::now(), has_searched: false });
    }

    /// Starts the search for blocked tasks when it is due.
    ///
    /// # Errors
    /// `TimedOut` if the agent has neither a lease nor attempts. It then restarts.
    pub(super) fn check_lapse(&mut self) -> Result<()> {
        let Some(lapse) = &mut self.lapsed else { return Ok(()) };
        if self.attempts.is_empty() {
            return Err(Error::new(Kind::TimedOut, "the agent's lease has expired"));
        }
        if lapse.has_searched || lapse.since.elapsed() < BLOCKED_MAX {
            return Ok(());
        }
        lapse.has_searched = true;
        let attempts = self.launcher.attempts();
        let events = self.events.clone();
        // Ignore a failed send, because the event loop may already have ended during shutdown.
        let search = move || drop(events.send(AgentEvent::Blocked(attempts.blocked())));
        thread::Builder::new()
            .name("blocked".into())
            .spawn(search)
            .map(drop)
            .map_err(|e| Error::io("thread", &e))
    }

    /// Kills the blocked attempts, unless a leader has been found in the meantime.
    pub(super) fn abandon(&mut self, blocked: &BTreeSet<Attempt>) -> Result<()> {
        if !self.lapsed.is_some_and(|lapse| lapse.has_searched) {
            return Ok(());
        }
        for (&attempt, assigned) in self.attempts.iter_mut().filter(|(attempt, _)| blocked.contains(attempt))
        {
            kos_types::log!(
                "fabricd: agent: killing a task of job {}, whose file operation has found no leader",
                attempt.job
            );
            assigned.is_abandoned = true;
            self.launcher.stop(attempt, AttemptCommand::Force)?;
        }
        Ok(())
    }

    /// Turns the exit of an attempt that [`Self::abandon`] killed into a loss.
    pub(super) fn mark_if_abandoned(&self, ended: Ended) -> Ended {
        if !self.attempts.get(&ended.attempt).is_some_and(|assigned| assigned.is_abandoned) {
            return ended;
        }
        let reason = format!("{OUTPUT_LOST}: a file operation waited too long for a leader");
        Ended { exit: EXIT_LOST, reason, ..ended }
    }
}
