//! Computes how much more a pool can store, and each machine's share of that.

use alloc::vec::Vec;
use core::cmp::Reverse;

use kos_types::Geometry;

use super::{Limits, Machine, Pool};

impl Pool {
    /// Returns how many more bytes of user data fit. When one of the `codes` has no room left, the next one is used.
    #[must_use]
    pub fn room(&self, codes: &[Geometry]) -> u64 {
        let (mut rest, mut bytes) = (self.clone(), 0_u64);
        for &code in codes {
            for limits in self.levels(code) {
                let depth = rest.depth(code, limits);
                let shares = rest.shares(limits, depth);
                rest.machines.iter_mut().zip(shares).for_each(|(machine, share)| machine.free -= share);
                bytes = bytes.saturating_add(depth.saturating_mul(code.k() as u64));
            }
        }
        bytes
    }

    /// Returns this pool as it would be without any data.
    #[must_use]
    pub fn emptied(&self) -> Self {
        self.machines.iter().map(|machine| Machine { free: machine.total, ..*machine }).collect()
    }

    /// Returns the *depth* of the free space: the largest size that a shard could have if all further data were one
    /// stripe within `limits`.
    pub(super) fn depth(&self, geometry: Geometry, limits: Limits) -> u64 {
        let fits = |depth: u64| {
            let offered: u128 = self.racks().map(|rack| rack_offer(rack, limits, depth)).sum();
            offered >= geometry.n() as u128 * u128::from(depth)
        };
        // The offers are concave in the depth, so every depth below one that fits also fits.
        let (mut low, mut high) =
            (0, self.machines.iter().fold(0_u64, |sum, one| sum.saturating_add(one.free)));
        while low < high {
            let middle = high - (high - low) / 2;
            (low, high) = if fits(middle) { (middle, high) } else { (low, middle - 1) };
        }
        low
    }

    /// Returns the bytes that each machine takes of a stripe with this depth.
    pub(super) fn shares(&self, limits: Limits, depth: u64) -> Vec<u64> {
        let mut shares = Vec::with_capacity(self.machines.len());
        for rack in self.racks() {
            // A rack's part is divided by free space. The emptiest machines come first, because only they can reach
            // their limit, and the others must then take more.
            let (first, mut order) = (shares.len(), Vec::from_iter(rack.iter().enumerate()));
            order.sort_unstable_by_key(|(_, machine)| Reverse(machine.free));
            shares.resize(first + rack.len(), 0);
            let mut free: u128 = rack.iter().map(|machine| u128::from(machine.free)).sum();
            let mut left = rack_offer(rack, limits, depth);
            for (at, machine) in order {
                let own = u128::from(machine.free);
                let share =
                    own.saturating_mul(left).div_ceil(free.max(1)).min(machine_offer(machine, limits, depth));
                (free, left) = (free - own, left - share);
                // The cast is safe, because an offer is at most the machine's free space.
                shares[first + at] = share as u64;
            }
        }
        shares
    }
}

fn machine_offer(machine: &Machine, limits: Limits, depth: u64) -> u128 {
    u128::from(machine.free).min(limits.machine as u128 * u128::from(depth))
}

fn rack_offer(rack: &[Machine], limits: Limits, depth: u64) -> u128 {
    let offered: u128 = rack.iter().map(|machine| machine_offer(machine, limits, depth)).sum();
    offered.min(limits.rack as u128 * u128::from(depth))
}
