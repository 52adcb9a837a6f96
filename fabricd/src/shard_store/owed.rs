//! The shards that a node is writing. The leader asks how old the oldest is: mounts send some past it, so only the node knows
//! that its disk hangs.

use std::sync::Mutex;
use std::time::{Duration, Instant};

use kos_types::lock;

/// When each began: one for each connection at most.
#[derive(Default)]
pub(super) struct Owed(Mutex<Vec<Instant>>);

/// One of them, until it is dropped.
pub(super) struct Owing<'a>(&'a Owed, Instant);

impl Owed {
    pub(super) fn begin(&self) -> Owing<'_> {
        let now = Instant::now();
        lock(&self.0).push(now);
        Owing(self, now)
    }

    pub(super) fn longest(&self) -> Duration {
        lock(&self.0).iter().min().map_or(Duration::ZERO, Instant::elapsed)
    }
}

impl Drop for Owing<'_> {
    fn drop(&mut self) {
        let mut all = lock(&self.0.0);
        if let Some(nth) = all.iter().position(|began| *began == self.1) {
            all.swap_remove(nth);
        }
    }
}
