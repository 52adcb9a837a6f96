//! Decides where the shards of a stripe belong, by capacity and failure domain.
//!
//! A [`Pool`] lists the machines that accept shards, with their racks and their space. Writes, repairs, drains, the
//! health and `df` all ask it:
//!
//! - how many shards of a stripe a machine and a rack may hold (this module);
//! - which failures a stripe survives (`survival`);
//! - how much more fits (`capacity`);
//! - where a new stripe or a single shard goes (`choice`);
//! - which shard should move to even out the machines (`balance`).
//!
//! There are two kinds of rule. A stripe *must* survive the loss of one machine if its code and the number of machines
//! allow that. It *should* survive the loss of a rack, and of as many machines as possible, unless space is short.

mod balance;
mod capacity;
mod choice;
mod survival;

use alloc::collections::BTreeMap;
use alloc::vec::Vec;

use kos_types::{Geometry, NodeId};

pub use self::balance::{BALANCE_START, BALANCE_STOP, fullness};
pub use self::choice::weighted_order;
pub use self::survival::tolerated_losses;

/// Identifies a machine and its rack, each by its lowest-numbered node. A machine without a rack is its own rack.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Domain {
    pub rack: NodeId,
    pub machine: NodeId,
}

/// A machine that accepts shards, and its space for them in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Machine {
    pub domain: Domain,
    pub free: u64,
    pub total: u64,
}

/// The nodes that are meant to hold shards, whether they are reachable or not.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Membership {
    /// The machine and rack of each node that is not drained.
    pub domains: BTreeMap<NodeId, Domain>,
    pub pool: Pool,
}

/// The most shards of one stripe that a machine and a rack may hold.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Limits {
    pub machine: usize,
    pub rack: usize,
}

impl Limits {
    /// Returns by how many shards the machine or the rack of `at` exceeds these limits. `holders` has one item for each
    /// shard of the stripe.
    pub fn excess(self, holders: impl Iterator<Item = Domain>, at: Domain) -> usize {
        let (on_machine, in_rack) = held(holders, at);
        on_machine.saturating_sub(self.machine).max(in_rack.saturating_sub(self.rack))
    }

    /// Whether `at` may take one more shard of the stripe.
    pub fn admits(self, holders: impl Iterator<Item = Domain>, at: Domain) -> bool {
        self.excess(holders.chain([at]), at) == 0
    }
}

/// Counts the shards on the machine and in the rack of `at`.
fn held(holders: impl Iterator<Item = Domain>, at: Domain) -> (usize, usize) {
    holders.fold((0, 0), |(on_machine, in_rack), holder| {
        (
            on_machine + usize::from(holder.machine == at.machine),
            in_rack + usize::from(holder.rack == at.rack),
        )
    })
}

/// Whether a stripe that is spread evenly over this many machines or disks survives the loss of any one.
#[must_use]
pub const fn tolerates_a_loss(geometry: Geometry, domains: usize) -> bool {
    domains * geometry.m() >= geometry.n()
}

/// The machines that accept shards.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Pool {
    /// Sorted by rack.
    machines: Vec<Machine>,
}

impl FromIterator<Machine> for Pool {
    /// Adds up the space of items that have the same domain.
    fn from_iter<I: IntoIterator<Item = Machine>>(items: I) -> Self {
        let mut machines = Vec::from_iter(items);
        machines.sort_unstable_by_key(|machine| machine.domain);
        machines.dedup_by(|next, first| {
            let is_same = next.domain == first.domain;
            if is_same {
                (first.free, first.total) =
                    (first.free.saturating_add(next.free), first.total.saturating_add(next.total));
            }
            is_same
        });
        Self { machines }
    }
}

impl Pool {
    #[must_use]
    pub fn machines(&self) -> &[Machine] {
        &self.machines
    }

    fn racks(&self) -> impl Iterator<Item = &[Machine]> {
        self.machines.chunk_by(|one, other| one.domain.rack == other.domain.rack)
    }

    /// Returns the limits that these machines could meet if space were no concern, from the safest to the weakest that
    /// is acceptable. A rack takes precedence over a second machine, because its machines are known to fail together.
    fn levels(&self, geometry: Geometry) -> impl Iterator<Item = Limits> {
        let (n, m, count) = (geometry.n(), geometry.m(), self.machines.len().max(1));
        let (even, is_protected) = (n.div_ceil(count), tolerates_a_loss(geometry, count));
        let has_racks = self.racks().any(|rack| rack.len() > 1);
        let by_rack = (even..=m).map(move |machine| Limits { machine, rack: m }).filter(move |limits| {
            has_racks && self.racks().map(|rack| (rack.len() * limits.machine).min(m)).sum::<usize>() >= n
        });
        let by_machine = (even..=m.max(even)).chain((!is_protected).then_some(n));
        by_rack.chain(by_machine.map(move |machine| Limits { machine, rack: n }))
    }

    /// Returns the limits of a well-spread stripe.
    #[must_use]
    pub fn limits(&self, geometry: Geometry) -> Limits {
        self.levels(geometry).next().unwrap_or_else(|| Limits { machine: geometry.n(), rack: geometry.n() })
    }
}
