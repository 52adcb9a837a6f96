//! A seeded random number generator, and test runners that print the seed of a failure.

use std::fmt::Display;
use std::ops::Range;
use std::thread;

/// The number of simulations that run in parallel, so that thousands of seeds take only minutes.
const THREADS: u64 = 4;

/// A xorshift64* pseudorandom number generator.
#[derive(Debug)]
pub(crate) struct Rng(u64);

impl Rng {
    pub(crate) const fn new(seed: u64) -> Self {
        // Scramble the seed, so that even a small seed affects all bits of the state. Also make the state
        // nonzero, because xorshift would stay at zero forever.
        Self(seed.wrapping_add(1).wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1)
    }

    fn next(&mut self) -> u64 {
        self.0 ^= self.0 >> 12;
        self.0 ^= self.0 << 25;
        self.0 ^= self.0 >> 27;
        self.0.wrapping_mul(0x2545_f491_4f6c_dd1d) >> 16
    }

    pub(crate) fn within(&mut self, range: Range<u64>) -> u64 {
        range.start + self.next() % (range.end - range.start)
    }

    /// Returns true with a probability of `1 / n`.
    pub(crate) fn one_in(&mut self, n: u64) -> bool {
        self.within(0..n) == 0
    }

    pub(crate) fn pick<'a, T>(&mut self, from: &'a [T]) -> Option<&'a T> {
        if from.is_empty() { None } else { from.get(self.within(0..from.len() as u64) as usize) }
    }
}

/// Runs `test` for the seeds `0..count`, or only for `KOS_SEED` if it is set.
pub(crate) fn for_seeds(count: u64, mut test: impl FnMut(u64)) {
    let only = std::env::var("KOS_SEED").ok().and_then(|seed| seed.parse().ok());
    let seeds = only.map_or(0..count, |seed| seed..seed + 1);
    for seed in seeds {
        let _guard = PrintSeedOnPanic(seed);
        test(seed);
    }
}

/// Runs a simulation for many seeds in parallel, and returns the sum of their statistics. The number of seeds
/// is `count`, unless the environment variable `KOS_SEEDS` overrides it. The callback `add` adds up the
/// statistics.
pub(crate) fn sum_of_seeds<S: Default + Send, E: Display>(
    count: u64,
    run: impl Fn(u64) -> Result<S, E> + Sync,
    add: impl Fn(&mut S, &S) + Sync,
) -> S {
    let seeds = std::env::var("KOS_SEEDS").ok().and_then(|n| n.parse().ok()).unwrap_or(count);
    let part = |thread| {
        let mut sum = S::default();
        for_seeds(seeds, |seed| {
            if seed % THREADS == thread {
                add(&mut sum, &run(seed).unwrap_or_else(|wrong| panic!("{wrong}")));
            }
        });
        sum
    };
    thread::scope(|scope| {
        let part = &part;
        let parts: Vec<_> = (0..THREADS).map(|thread| scope.spawn(move || part(thread))).collect();
        let mut sum = S::default();
        for done in parts {
            add(&mut sum, &done.join().expect("a seed failed: see above"));
        }
        sum
    })
}

struct PrintSeedOnPanic(u64);

impl Drop for PrintSeedOnPanic {
    fn drop(&mut self) {
        if thread::panicking() {
            eprintln!("repeat with KOS_SEED={}", self.0);
        }
    }
}
