//! Passes progress and findings from the checker's thread to its client. The checker waits for a slow client, so
//! the list of findings is complete and still takes bounded memory.

use std::cell::Cell;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use kos_types::check::{CheckStatus, CheckSummary, Finding};
use kos_types::{Error, Kind, Result, lock};

use crate::sync::thread::Stop;

/// The size of the unconfirmed findings at which the checker waits.
const QUEUE_BYTES_MAX: usize = 128 << 10;
/// The checker pauses, and may be replaced, when its client has been silent for this long.
const PAUSE_AFTER: Duration = Duration::from_secs(5);
/// The checker ends when its client has been silent for this long.
const ABANDON_AFTER: Duration = Duration::from_secs(600);
const POLL: Duration = Duration::from_millis(10);

struct MailboxState {
    status: CheckStatus,
    confirmed: u64,
    queued_bytes: usize,
    last_request: Instant,
}

fn size(finding: &Finding) -> usize {
    finding.detail.len() + finding.path.as_ref().map_or(0, String::len)
}

pub(super) struct Mailbox {
    pub(super) id: u64,
    state: Mutex<MailboxState>,
}

impl Mailbox {
    pub(super) fn new(id: u64) -> Self {
        let status = CheckStatus { id, ..CheckStatus::default() };
        Self {
            id,
            state: Mutex::new(MailboxState {
                status,
                confirmed: 0,
                queued_bytes: 0,
                last_request: Instant::now(),
            }),
        }
    }

    pub(super) fn is_attended(&self) -> bool {
        lock(&self.state).last_request.elapsed() < PAUSE_AFTER
    }

    pub(super) fn status(&self) -> CheckStatus {
        lock(&self.state).status.clone()
    }

    pub(super) fn confirm(&self, findings: u64) {
        let state = &mut *lock(&self.state);
        let count = findings.saturating_sub(state.confirmed).min(state.status.findings.len() as u64);
        state.queued_bytes -=
            state.status.findings.drain(..count as usize).map(|old| size(&old)).sum::<usize>();
        state.confirmed += count;
        state.last_request = Instant::now();
    }
}

/// The checker's side of a [`Mailbox`]. Its methods fail when the check must end.
pub(super) struct Reporter<'a> {
    mailbox: &'a Mailbox,
    stop: &'a Stop,
    next_update: Cell<Instant>,
}

impl<'a> Reporter<'a> {
    pub(super) fn new(mailbox: &'a Mailbox, stop: &'a Stop) -> Self {
        Self { mailbox, stop, next_update: Cell::new(Instant::now()) }
    }

    pub(super) fn begin(&self, phase: &str, total: u64) {
        let status = &mut lock(&self.mailbox.state).status;
        (status.phase, status.progress) = (phase.to_owned(), (0, total));
    }

    pub(super) fn progress(&self, done: u64) -> Result<()> {
        if Instant::now() >= self.next_update.get() {
            lock(&self.mailbox.state).status.progress.0 = done;
            while self.stop.is_set() || !self.mailbox.is_attended() {
                self.pause()?;
            }
            self.next_update.set(Instant::now() + POLL);
        }
        Ok(())
    }

    pub(super) fn report(&self, finding: Finding) -> Result<()> {
        while lock(&self.mailbox.state).queued_bytes > QUEUE_BYTES_MAX {
            self.pause()?;
        }
        let mut state = lock(&self.mailbox.state);
        state.queued_bytes += size(&finding);
        state.status.findings.push(finding);
        Ok(())
    }

    /// Sleeps briefly.
    pub(super) fn pause(&self) -> Result<()> {
        if lock(&self.mailbox.state).last_request.elapsed() > ABANDON_AFTER {
            return Err(Error::new(Kind::TimedOut, "nobody has read the check's results for ten minutes"));
        }
        self.stop
            .sleep(POLL)
            .then_some(())
            .ok_or_else(|| Error::new(Kind::Interrupted, "the server is stopping"))
    }

    pub(super) fn finish(&self, outcome: Result<CheckSummary>) {
        lock(&self.mailbox.state).status.outcome = Some(outcome.map_err(|e| e.to_string()));
    }
}
