//! A deterministic pseudo-random number generator for tests.

pub(super) struct Rng(pub(super) u64);

impl Rng {
    pub(super) fn below(&mut self, max: u64) -> u64 {
        self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (self.0 >> 33) % max
    }
}
