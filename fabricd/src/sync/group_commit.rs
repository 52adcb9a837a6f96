//! Group commit: combines the work of concurrent callers into batches. This helps when a whole batch costs
//! about as much as a single item.
//!
//! Callers that arrive while a batch is running wait in a queue. The first of them then runs the next batch
//! on behalf of the others.

use std::collections::VecDeque;
use std::sync::Mutex;
use std::sync::mpsc::{RecvTimeoutError, SyncSender, sync_channel};
use std::time::Instant;

use kos_types::{Error, Kind, Result, lock};

use super::timed_lock::{CHECK_INTERVAL, check_wait};

/// The message that wakes a queued caller.
enum Wakeup<T, R> {
    /// Tells the woken caller to run the next batch. Contains the items that this caller had queued.
    RunBatch(Vec<T>),
    Done(Vec<R>),
}

type WakeupSender<T, R> = SyncSender<Wakeup<T, R>>;

struct QueuedCaller<T, R> {
    number: u64,
    items: Vec<T>,
    sender: WakeupSender<T, R>,
}

struct GroupCommitState<T, R> {
    /// Whether a caller is currently running a batch.
    is_running: bool,
    waiting: VecDeque<QueuedCaller<T, R>>,
    last: u64,
}

/// Combines the items of concurrent callers into batches, and runs one batch at a time. A batch has at most
/// `max` items, unless a single caller submits more.
pub(crate) struct GroupCommit<T, R> {
    max: usize,
    state: Mutex<GroupCommitState<T, R>>,
}

/// The exclusive right to run a batch. Dropping it passes that right to the next queued caller.
struct Turn<'a, T, R>(&'a GroupCommit<T, R>);

impl<T, R> Drop for Turn<'_, T, R> {
    fn drop(&mut self) {
        let mut state = lock(&self.0.state);
        state.is_running = false;
        while let Some(next) = state.waiting.pop_front() {
            // Wake the first queued caller to run the next batch. That caller is certain to be waiting still,
            // because a caller that times out removes itself from the queue.
            if next.sender.send(Wakeup::RunBatch(next.items)).is_ok() {
                state.is_running = true;
                return;
            }
        }
    }
}

impl<T, R> GroupCommit<T, R> {
    pub(crate) const fn new(max: usize) -> Self {
        Self {
            max,
            state: Mutex::new(GroupCommitState { is_running: false, waiting: VecDeque::new(), last: 0 }),
        }
    }

    /// Processes `items` and returns their results. The items may share a batch with those of other callers.
    ///
    /// Two callbacks do the work. Both must return one result per input, in order.
    /// - `act` processes a batch. Only one batch is in this step at a time.
    /// - `settle` post-processes the batch's results. The next batch may already be running by then.
    ///
    /// # Errors
    /// Any error of the health check, which is called periodically while waiting; `TimedOut` after a minute
    /// in the queue.
    pub(crate) fn run(
        &self,
        items: Vec<T>,
        health_check: impl Fn() -> Result<()>,
        act: impl FnOnce(Vec<T>) -> Vec<R>,
        settle: impl FnOnce(Vec<R>) -> Vec<R>,
    ) -> Result<Vec<R>> {
        health_check()?;
        let mut items = match self.enter(items, health_check)? {
            Wakeup::RunBatch(items) => items,
            Wakeup::Done(results) => return Ok(results),
        };
        let turn = Turn(self);
        let own = items.len();
        let others = self.fill_batch(&mut items);
        let results = act(items);
        drop(turn);
        let mut results = settle(results);
        let mut rest = results.split_off(own);
        for (count, sender) in others {
            let after = rest.split_off(count);
            // The send cannot fail: a caller whose items are in a batch always waits for the results.
            _ = sender.send(Wakeup::Done(std::mem::replace(&mut rest, after)));
        }
        Ok(results)
    }

    /// Waits until this caller must run a batch, or until another caller has processed its items.
    fn enter(&self, items: Vec<T>, health_check: impl Fn() -> Result<()>) -> Result<Wakeup<T, R>> {
        let mut state = lock(&self.state);
        if !std::mem::replace(&mut state.is_running, true) {
            return Ok(Wakeup::RunBatch(items));
        }
        let (sender, receiver) = sync_channel(1);
        state.last += 1;
        let number = state.last;
        state.waiting.push_back(QueuedCaller { number, items, sender });
        drop(state);
        let began = Instant::now();
        loop {
            match receiver.recv_timeout(CHECK_INTERVAL) {
                Ok(wakeup) => return Ok(wakeup),
                Err(RecvTimeoutError::Disconnected) => {
                    return Err(Error::new(Kind::Io, "metadata: no answer"));
                }
                Err(RecvTimeoutError::Timeout) => {}
            }
            if let Err(e) = check_wait(began, &health_check) {
                let mut state = lock(&self.state);
                // Return the error only if this caller is still in the queue. If it has left the queue, its
                // items are already being processed, so it must wait for their results.
                if let Some(at) = state.waiting.iter().position(|one| one.number == number) {
                    state.waiting.remove(at);
                    return Err(e);
                }
            }
        }
    }

    /// Adds the items of queued callers to the batch in `items`. Returns one pair for each of those callers:
    /// how many items it contributed, and the channel for its results.
    fn fill_batch(&self, items: &mut Vec<T>) -> Vec<(usize, WakeupSender<T, R>)> {
        let (mut others, mut state) = (Vec::new(), lock(&self.state));
        while state.waiting.front().is_some_and(|next| items.len() + next.items.len() <= self.max)
            && let Some(next) = state.waiting.pop_front()
        {
            others.push((next.items.len(), next.sender));
            items.extend(next.items);
        }
        others
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
    use std::thread;
    use std::time::Duration;

    use super::*;

    #[test]
    fn batches_run_exclusively_and_callers_get_their_own_results() {
        let (group, is_busy, acts) = (GroupCommit::new(8), AtomicBool::new(false), AtomicU64::new(0));
        let act = |items: Vec<u64>| {
            assert!(!is_busy.swap(true, Ordering::SeqCst), "two at once");
            acts.fetch_add(1, Ordering::SeqCst);
            thread::yield_now();
            is_busy.store(false, Ordering::SeqCst);
            items.iter().map(|item| item * 2).collect()
        };
        let one = |own: u64| {
            for round in 0..2000 {
                let items: Vec<u64> = (0..1 + round % 3).map(|nth| own << 32 | round << 8 | nth).collect();
                let expected: Vec<u64> = items.iter().map(|item| item * 2).collect();
                assert_eq!(group.run(items, || Ok(()), act, |results| results), Ok(expected));
            }
        };
        thread::scope(|scope| (0..8).for_each(|own| drop(scope.spawn(move || one(own)))));
        assert!(acts.into_inner() < 16_000, "some calls were batched");
    }

    #[test]
    fn failed_health_check_releases_waiters_and_later_callers_succeed() {
        let (group, health_check, is_released) =
            (GroupCommit::new(8), AtomicBool::new(true), AtomicBool::new(false));
        let useful = || {
            let error = || Error::new(Kind::TimedOut, "disk");
            health_check.load(Ordering::SeqCst).then_some(()).ok_or_else(error)
        };
        let run = |act: &dyn Fn()| {
            let act = |items: Vec<()>| {
                act();
                items
            };
            group.run(vec![()], useful, act, |results| results)
        };
        let hangs = || {
            while !is_released.load(Ordering::SeqCst) {
                thread::sleep(Duration::from_millis(1))
            }
        };
        thread::scope(|scope| {
            let first = scope.spawn(|| run(&hangs));
            while !lock(&group.state).is_running {
                thread::yield_now();
            }
            let waiters: Vec<_> = (0..4).map(|_| scope.spawn(|| run(&|| panic!("it hangs")))).collect();
            while lock(&group.state).waiting.len() < 4 {
                thread::yield_now();
            }
            health_check.store(false, Ordering::SeqCst);
            for waiter in waiters {
                assert_eq!(waiter.join().expect("no panic").map_err(|e| e.kind()), Err(Kind::TimedOut));
            }
            health_check.store(true, Ordering::SeqCst);
            let next = scope.spawn(|| run(&|| ()));
            is_released.store(true, Ordering::SeqCst);
            assert!(first.join().expect("no panic").is_ok() && next.join().expect("no panic").is_ok());
        });
    }
}
