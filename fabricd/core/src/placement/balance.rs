//! Decides which shard should move so that the machines become equally full.

use kos_types::Geometry;

use super::{Domain, Machine, Pool};

/// Balancing starts when two machines or disks differ in fullness by this many thousandths.
pub const BALANCE_START: u64 = 50;
/// Balancing moves a shard only between machines or disks that differ by at least this much.
pub const BALANCE_STOP: u64 = 20;

/// Returns the used part of some space, in thousandths. Space of size zero is full.
#[must_use]
pub fn fullness(free: u64, total: u64) -> u64 {
    // The cast is safe, because the quotient is at most 1,000.
    1000 - (u128::from(free.min(total)) * 1000).checked_div(total.into()).unwrap_or(0) as u64
}

impl Machine {
    #[must_use]
    pub fn fullness(&self) -> u64 {
        fullness(self.free, self.total)
    }
}

impl Pool {
    fn find(&self, domain: Domain) -> Option<&Machine> {
        self.machines
            .binary_search_by_key(&domain, |machine| machine.domain)
            .ok()
            .map(|at| &self.machines[at])
    }

    /// Returns the difference in fullness between the fullest and the emptiest machine.
    #[must_use]
    pub fn imbalance(&self) -> u64 {
        let all = || self.machines.iter().map(Machine::fullness);
        all().max().unwrap_or(0) - all().min().unwrap_or(0)
    }

    /// Whether the machine `to` is so much emptier than `from` that a shard is better kept there.
    #[must_use]
    pub fn is_emptier(&self, to: Domain, from: Domain) -> bool {
        self.find(to)
            .zip(self.find(from))
            .is_some_and(|(to, from)| to.fullness() + BALANCE_STOP <= from.fullness())
    }

    /// Chooses a shard of a complete stripe that should move to an emptier machine. Returns the shard's number and
    /// that machine, and counts the move in this pool's free space.
    pub fn plan_move(
        &mut self,
        geometry: Geometry,
        holders: &[Domain],
        shard_bytes: u64,
    ) -> Option<(usize, Domain)> {
        let (limits, mut best) = (self.limits(geometry), None);
        for (index, from) in
            holders.iter().enumerate().filter_map(|(at, holder)| Some((at, self.find(*holder)?)))
        {
            let others = holders.iter().enumerate().filter(|(at, _)| *at != index).map(|(_, holder)| *holder);
            let after_move = fullness(from.free.saturating_add(shard_bytes), from.total);
            for to in self.machines.iter().filter(|to| to.free >= shard_bytes) {
                let gap = from.fullness().saturating_sub(to.fullness());
                let is_better = gap >= BALANCE_STOP
                    && fullness(to.free - shard_bytes, to.total) <= after_move
                    && best.is_none_or(|(most, _, _)| gap > most);
                if is_better && limits.admits(others.clone(), to.domain) {
                    best = Some((gap, index, to.domain));
                }
            }
        }
        let (_, index, to) = best?;
        for machine in &mut self.machines {
            if machine.domain == to {
                machine.free -= shard_bytes;
            } else if machine.domain == holders[index] {
                machine.free = machine.free.saturating_add(shard_bytes);
            }
        }
        Some((index, to))
    }
}
