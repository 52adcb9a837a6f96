//! Runs cache invalidations in parallel. An invalidation can block in the kernel until some FUSE request is
//! answered, and a blocked invalidation must not delay the others.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc;
use std::thread;
use std::time::{Duration, Instant};

const THREADS_MAX: usize = 64;
const THREADS_AT_ONCE: usize = 8;
/// If no invalidation finishes for this long, all running invalidations are assumed to be blocked.
const STALL: Duration = Duration::from_millis(10);
/// A small stack suffices, because the threads do little more than one system call per item.
const STACK_BYTES: usize = 128 << 10;

/// Runs the callback `act` on all items in parallel, and returns the items that have not finished.
///
/// The function returns early if all remaining calls are blocked, or if the deadline has passed. The
/// unfinished calls keep running on background threads.
pub(crate) fn run_parallel<T: Copy + Send + Sync + 'static>(
    items: Vec<T>,
    until: Instant,
    act: impl Fn(T) + Send + Sync + 'static,
) -> Vec<T> {
    let mut unfinished: BTreeMap<usize, T> = items.iter().copied().enumerate().collect();
    let (work, (sender, receiver)) = (Arc::new((items, AtomicUsize::new(0), act)), mpsc::channel());
    let mut threads = 0;
    loop {
        let waiting = work.0.len().saturating_sub(work.1.load(Ordering::Relaxed));
        if waiting == 0 || threads > 0 && Instant::now() >= until {
            return unfinished.into_values().collect();
        }
        let more = waiting.min(THREADS_AT_ONCE).min(THREADS_MAX - threads);
        for _ in 0..more {
            let (work, sender) = (Arc::clone(&work), sender.clone());
            let run = move || {
                let (items, next, act) = &*work;
                loop {
                    let nth = next.fetch_add(1, Ordering::Relaxed);
                    let Some(&item) = items.get(nth) else { return };
                    act(item);
                    // Ignore a failed send, which only means that the caller has stopped waiting.
                    _ = sender.send(nth);
                }
            };
            if let Err(e) = thread::Builder::new().stack_size(STACK_BYTES).spawn(run) {
                kos_types::log!("kos-fuse: cannot start a thread: {e}");
            }
        }
        threads += more;
        // Collect results for as long as items keep finishing. More threads are started only when progress
        // stalls.
        while !unfinished.is_empty()
            && let Ok(done) = receiver.recv_timeout(STALL)
        {
            unfinished.remove(&done);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Mutex;

    use super::*;

    #[test]
    fn blocked_items_do_not_delay_others() {
        let blocker = Arc::new(Mutex::new(()));
        let held = blocker.lock().expect("a lock");
        let waits = Arc::clone(&blocker);
        let items: Vec<usize> = (0..100).collect();
        let unfinished = run_parallel(items, Instant::now() + Duration::from_mins(1), move |nth| {
            if nth % 10 == 0 {
                drop(waits.lock());
            }
        });
        assert_eq!(unfinished, (0..100).step_by(10).collect::<Vec<_>>());
        drop(held);
    }
}
