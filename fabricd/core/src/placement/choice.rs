//! Chooses the machines for a new stripe, and for a single shard. Equal seeds give equal choices.

use alloc::vec::Vec;

use kos_types::Geometry;

use super::{Domain, Machine, Pool, held};

/// The `SplitMix64` generator, whose outputs are unrelated even for consecutive seeds.
struct Draws(u64);

impl Draws {
    /// Returns a number below `bound`, or zero if `bound` is zero.
    fn below(&mut self, bound: u64) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut bits = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        bits = (bits ^ (bits >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        ((u128::from(bits ^ (bits >> 31)) * u128::from(bound)) >> 64) as u64
    }

    fn shuffle<T>(&mut self, items: &mut [T]) {
        for last in (1..items.len()).rev() {
            items.swap(last, self.below(last as u64 + 1) as usize);
        }
    }
}

/// Puts `items` into a random order, in which each comes first with a probability that is proportional to its weight.
pub fn weighted_order<T>(items: &mut [T], seed: u64, weight: impl Fn(&T) -> u64) {
    let mut draws = Draws(seed);
    for next in 0..items.len() {
        let rest = &mut items[next..];
        let mut point = draws.below(rest.iter().map(&weight).fold(0, u64::saturating_add));
        let is_hit = |item: &T| point.checked_sub(weight(item)).map(|left| point = left).is_none();
        let chosen = rest.iter().position(is_hit).unwrap_or(0);
        rest.swap(0, chosen);
    }
}

impl Pool {
    /// Returns the machine for each shard of a new stripe, or `None` if the stripe fits within no acceptable limits.
    ///
    /// The machines' shares are laid end to end, rack by rack, and the shards go to points that are one depth apart.
    /// This *systematic sampling* fills every machine at the rate of its share, and never exceeds a limit.
    #[must_use]
    pub fn place(&self, geometry: Geometry, shard_bytes: u64, seed: u64) -> Option<Vec<Domain>> {
        // A machine's last bytes are of no use, and would attract a shard that does not fit.
        let whole = |machine: &Machine| Machine { free: machine.free / shard_bytes.max(1), ..*machine };
        let pool = Self { machines: self.machines.iter().map(whole).collect() };
        let (limits, depth) = self
            .levels(geometry)
            .map(|limits| (limits, pool.depth(geometry, limits)))
            .find(|(_, depth)| *depth > 0)?;
        let domains = pool.machines.iter().map(|machine| machine.domain);
        let (mut shares, mut draws) = (Vec::from_iter(domains.zip(pool.shares(limits, depth))), Draws(seed));
        // A new order for each stripe gives a machine partners everywhere, so that all machines share a rebuild.
        let mut racks: Vec<_> = shares.chunk_by_mut(|(one, _), (other, _)| one.rack == other.rack).collect();
        draws.shuffle(&mut racks);
        racks.iter_mut().for_each(|rack| draws.shuffle(rack));
        let (mut point, mut end, mut chosen) = (u128::from(draws.below(depth)), 0, Vec::new());
        for &(domain, share) in racks.into_iter().flat_map(|rack| rack.iter()) {
            end += u128::from(share);
            for turn in 0.. {
                if point >= end || chosen.len() == geometry.n() {
                    break;
                }
                chosen.push((turn, domain));
                point += u128::from(depth);
            }
        }
        // Reads use the first shards, so those should be on different machines.
        chosen.sort_by_key(|(turn, _)| *turn);
        Some(chosen.into_iter().map(|(_, domain)| domain).collect())
    }

    /// Returns all machines in the order in which they should be asked to take one more shard of a stripe. `holders` has
    /// one item for each of its other shards.
    #[must_use]
    pub fn rank(&self, geometry: Geometry, holders: &[Domain], shard_bytes: u64, seed: u64) -> Vec<Domain> {
        let (mut machines, levels) = (self.machines.clone(), Vec::from_iter(self.levels(geometry)));
        weighted_order(&mut machines, seed, |machine| machine.free);
        machines.sort_by_cached_key(|machine| {
            let level =
                levels.iter().position(|limits| limits.admits(holders.iter().copied(), machine.domain));
            let (on_machine, _) = held(holders.iter().copied(), machine.domain);
            (machine.free < shard_bytes, level.unwrap_or(levels.len()), on_machine)
        });
        machines.into_iter().map(|machine| machine.domain).collect()
    }
}
