//! Quantities of cores, memory and GPUs, and arithmetic on them.

use core::ops::{Add, AddAssign, Sub, SubAssign};

/// The resources that a task needs or a node offers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub struct Resources {
    /// The number of CPU cores.
    pub cpus: u32,
    /// Bytes of memory.
    pub mem_bytes: u64,
    /// The number of GPUs.
    pub gpus: u32,
}

impl Resources {
    pub(super) fn amount(self) -> ResourceVector {
        let mem = i64::try_from(self.mem_bytes).unwrap_or(i64::MAX / 2);
        ResourceVector([self.cpus.into(), mem, self.gpus.into()])
    }
}

/// A signed vector of `[cores, memory bytes, GPUs]`. A node's free amount is negative if its capacity has
/// shrunk below its usage.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub(super) struct ResourceVector(pub(super) [i64; 3]);

impl ResourceVector {
    pub(super) fn cpus(self) -> Self {
        Self([self.0[0], 0, 0])
    }

    /// Returns true if enough of each resource is available to cover this amount. A resource is not checked
    /// if none of it is needed. This matters because the available amount can be negative.
    pub(super) fn fits(&self, available: &Self) -> bool {
        self.0.iter().zip(&available.0).all(|(need, available)| *need <= 0 || need <= available)
    }

    /// Returns how many times this amount fits into the available one.
    pub(super) fn times_in(&self, available: &Self) -> usize {
        let times = self
            .0
            .iter()
            .zip(&available.0)
            .filter(|(need, _)| **need > 0)
            .map(|(need, available)| available / need);
        times.min().and_then(|times| usize::try_from(times).ok()).unwrap_or(0)
    }

    /// Returns each resource as a fraction of `whole`, multiplied by `scale`.
    pub(super) fn fractions_of(self, whole: Self, scale: i64) -> [i128; 3] {
        let part = |at: usize| i128::from(self.0[at]) * i128::from(scale) / i128::from(whole.0[at].max(1));
        [part(0), part(1), part(2)]
    }
}

impl Add for ResourceVector {
    type Output = Self;
    fn add(self, other: Self) -> Self {
        Self([self.0[0] + other.0[0], self.0[1] + other.0[1], self.0[2] + other.0[2]])
    }
}

impl Sub for ResourceVector {
    type Output = Self;
    fn sub(self, other: Self) -> Self {
        Self([self.0[0] - other.0[0], self.0[1] - other.0[1], self.0[2] - other.0[2]])
    }
}

impl AddAssign for ResourceVector {
    fn add_assign(&mut self, other: Self) {
        *self = *self + other;
    }
}

impl SubAssign for ResourceVector {
    fn sub_assign(&mut self, other: Self) {
        *self = *self - other;
    }
}
