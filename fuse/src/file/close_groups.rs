//! Lets small files that are closed at the same time share a stripe. A stripe costs each of its nodes a request and a
//! sync, however small it is. A close waits for others only while several flushes are already running.

use std::collections::HashMap;
use std::sync::{Condvar, Mutex, PoisonError};
use std::time::{Duration, Instant};

use kos_types::{Result, lock};

/// The least data in a shared stripe. A smaller one would waste space on framing, because the packer leaves shared
/// stripes alone.
pub(super) const GROUP_BYTES: usize = 384 << 10;
/// The longest time for which a close waits for a group to form.
const WAIT_MAX: Duration = Duration::from_millis(200);

struct Waiting<T> {
    ticket: u64,
    file: T,
    bytes: usize,
}

struct State<T> {
    last_ticket: u64,
    flushing_bytes: usize,
    /// Holds less than `GROUP_BYTES`.
    waiting: Vec<Waiting<T>>,
    /// The results that their closes have not collected yet.
    results: HashMap<u64, Result<()>>,
}

pub(super) struct CloseGroups<T> {
    state: Mutex<State<T>>,
    changed: Condvar,
}

impl<T> Default for CloseGroups<T> {
    fn default() -> Self {
        let state = State { last_ticket: 0, flushing_bytes: 0, waiting: Vec::new(), results: HashMap::new() };
        Self { state: Mutex::new(state), changed: Condvar::new() }
    }
}

impl<T> State<T> {
    /// Removes and returns the files that the close with this ticket must flush now.
    fn take_due(&mut self, ticket: u64, is_late: bool) -> Option<Vec<Waiting<T>>> {
        let at = self.waiting.iter().position(|waiting| waiting.ticket == ticket)?;
        if self.waiting.iter().map(|waiting| waiting.bytes).sum::<usize>() >= GROUP_BYTES {
            return Some(std::mem::take(&mut self.waiting));
        }
        (is_late || self.flushing_bytes < GROUP_BYTES).then(|| vec![self.waiting.remove(at)])
    }
}

impl<T> CloseGroups<T> {
    /// Flushes a file with `bytes` buffered bytes, on this or another thread. The callback `flush` must return one result
    /// for each of its files.
    pub(super) fn flush(
        &self,
        file: T,
        bytes: usize,
        flush: impl FnOnce(&[T]) -> Vec<Result<()>>,
    ) -> Result<()> {
        let (mut state, began) = (lock(&self.state), Instant::now());
        state.last_ticket += 1;
        let ticket = state.last_ticket;
        state.waiting.push(Waiting { ticket, file, bytes });
        let group = loop {
            if let Some(result) = state.results.remove(&ticket) {
                return result;
            }
            if let Some(group) = state.take_due(ticket, began.elapsed() >= WAIT_MAX) {
                break group;
            }
            state = self.changed.wait_timeout(state, WAIT_MAX).unwrap_or_else(PoisonError::into_inner).0;
        };
        let bytes: usize = group.iter().map(|waiting| waiting.bytes).sum();
        state.flushing_bytes += bytes;
        drop(state);
        let (tickets, files): (Vec<_>, Vec<_>) = group.into_iter().map(|own| (own.ticket, own.file)).unzip();
        let results = flush(&files);
        let mut state = lock(&self.state);
        state.flushing_bytes -= bytes;
        state.results.extend(tickets.into_iter().zip(results));
        self.changed.notify_all();
        state.results.remove(&ticket).expect("a result for each file")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn state(flushing_bytes: usize, waiting: u64) -> State<()> {
        let waiting =
            (1..=waiting).map(|ticket| Waiting { ticket, file: (), bytes: GROUP_BYTES / 4 }).collect();
        State { last_ticket: 9, flushing_bytes, waiting, results: HashMap::new() }
    }

    #[test]
    fn close_waits_only_behind_running_flushes_and_never_shares_a_small_stripe() {
        let taken = |mut state: State<()>, is_late| state.take_due(1, is_late).map(|group| group.len());
        assert_eq!(taken(state(GROUP_BYTES - 1, 3), false), Some(1));
        assert_eq!(taken(state(GROUP_BYTES, 3), false), None);
        assert_eq!(taken(state(GROUP_BYTES, 3), true), Some(1));
        assert_eq!(taken(state(GROUP_BYTES, 4), false), Some(4));
        assert_eq!(taken(state(0, 0), true), None, "another close has taken the file");
    }
}
