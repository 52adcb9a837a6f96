//! Describes the nodes to `kos_core::placement`, and turns the machines that it chooses back into nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use kos_core::placement::{Domain, Machine, Membership, Pool};
use kos_rpc::{ShardName, ShardStatus};
use kos_types::limits::STRIPE_BYTES_MAX;
use kos_types::{Class, NodeId, Pin, Policy, StripeId};

use super::{RemoteNode, RemoteNodes};
use crate::local::location::ShardLocation;

/// The machine and the rack of each node.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct Domains(BTreeMap<NodeId, Domain>);

impl FromIterator<(NodeId, Domain)> for Domains {
    fn from_iter<I: IntoIterator<Item = (NodeId, Domain)>>(nodes: I) -> Self {
        Self(nodes.into_iter().collect())
    }
}

impl Domains {
    /// Whether the node is a member.
    pub(crate) fn contains(&self, node: NodeId) -> bool {
        self.0.contains_key(&node)
    }

    pub(crate) fn of(&self, node: NodeId) -> Domain {
        self.0.get(&node).copied().unwrap_or(Domain { rack: node, machine: node })
    }

    /// Returns the domain of each of these shards that is on a node.
    pub(crate) fn holders<'a>(
        &self,
        shards: impl IntoIterator<Item = &'a ShardLocation>,
    ) -> impl Iterator<Item = Domain> {
        shards.into_iter().filter_map(|shard| Some(self.of(shard.as_remote()?.0)))
    }
}

/// Whether a node has no disk that works. Such a node is treated like one that is down, not like a full one.
const fn is_diskless(status: ShardStatus) -> bool {
    status.failed_dirs > 0 && status.bytes_free == 0
}

impl RemoteNodes {
    pub(crate) fn domains(&self) -> Domains {
        let (set, mut racks, mut domains) =
            (self.current(), BTreeMap::<Arc<str>, NodeId>::new(), Domains::default());
        for node in &*set.nodes {
            let (id, machine) = (node.client.node(), set.machines.of(node.client.node()));
            let named = || node.rack().map_or(machine, |name| *racks.entry(name).or_insert(machine));
            let rack = domains.0.get(&machine).map(|first| first.rack).unwrap_or_else(named);
            domains.0.insert(id, Domain { rack, machine });
        }
        domains
    }

    pub(crate) fn membership(&self) -> Arc<Membership> {
        let (Domains(mut domains), drained) = (self.domains(), self.drained());
        domains.retain(|node, _| !drained.contains(node));
        let pool = domains.values().map(|&domain| Machine { domain, free: 0, total: 0 }).collect();
        Arc::new(Membership { domains, pool })
    }

    /// Returns the machines of the nodes for which `space` returns the free and the total bytes.
    pub(crate) fn pool(&self, domains: &Domains, space: impl Fn(&RemoteNode) -> Option<(u64, u64)>) -> Pool {
        let machine = |node: &Arc<RemoteNode>| {
            space(node).map(|(free, total)| Machine { domain: domains.of(node.client.node()), free, total })
        };
        self.all().iter().filter_map(machine).collect()
    }

    /// Returns the machines that accept shards, with their disk space. Nodes that share a disk each get a part of it.
    pub(crate) fn disk_pool(&self, domains: &Domains) -> Pool {
        let device =
            |node: &RemoteNode| node.device.or_else(|| self.local_devices.get(&node.client.node()).copied());
        let mut users = BTreeMap::<u64, u64>::new();
        for device in self.all().iter().filter(|node| node.accepts_shards()).filter_map(|node| device(node)) {
            *users.entry(device).or_default() += 1;
        }
        self.pool(domains, |node| {
            let status =
                Some(node.status()).filter(|status| node.accepts_shards() && !is_diskless(*status))?;
            let parts = device(node).and_then(|device| users.get(&device).copied()).unwrap_or(1);
            Some((node.part_of_free_space(parts), status.bytes_total / parts))
        })
    }

    /// Returns the machines that accept shards, with the size of their memory tiers. All of a tier counts as free,
    /// because a node makes room there on demand.
    fn memory_pool(&self, domains: &Domains) -> Pool {
        self.pool(domains, |node| {
            node.accepts_shards().then(|| node.status().ram_total).map(|bytes| (bytes, bytes))
        })
    }

    /// Returns the number of racks with a node that is meant to hold shards.
    pub(crate) fn racks(&self, domains: &Domains) -> usize {
        let all = self.all();
        let members = all.iter().filter(|node| !node.is_drained());
        members.map(|node| domains.of(node.client.node()).rack).collect::<BTreeSet<_>>().len()
    }

    /// Returns the number of machines that accept shards and have a working disk.
    pub(crate) fn usable(&self) -> usize {
        self.count_machines(|node| node.accepts_shards() && !is_diskless(node.status()))
    }

    /// Returns the number of machines that accept shards and have disk space for a stripe.
    pub(crate) fn with_room(&self) -> usize {
        let pool = self.disk_pool(&self.domains());
        pool.machines().iter().filter(|machine| machine.free >= STRIPE_BYTES_MAX as u64).count()
    }

    /// Returns a machine's nodes that accept shards, starting with the one whose `turn` it is.
    fn nodes_on(&self, domains: &Domains, machine: Domain, turn: usize) -> Vec<NodeId> {
        let all = self.all();
        let nodes =
            all.iter().filter(|node| domains.of(node.client.node()) == machine && node.accepts_shards());
        let mut nodes: Vec<_> = nodes.map(|node| node.client.node()).collect();
        let first = turn.checked_rem(nodes.len()).unwrap_or(0);
        nodes.rotate_left(first);
        nodes
    }

    /// Returns the nodes that could store one more shard of a stripe, best first. `siblings` are its other shards.
    pub(crate) fn placement_order(
        &self,
        (stripe, index): ShardName,
        policy: Policy,
        siblings: &[ShardLocation],
    ) -> Vec<NodeId> {
        let domains = self.domains();
        let others =
            siblings.iter().filter(|shard| shard.as_remote().is_none_or(|(_, name)| name.1 != index));
        let holders: Vec<_> = domains.holders(others).collect();
        let pool = if policy.pin == Pin::Ram { self.memory_pool(&domains) } else { self.disk_pool(&domains) };
        // A shard that can stay in memory needs no disk space yet.
        let bytes = if policy.class == Class::Disk { STRIPE_BYTES_MAX / policy.geometry.k() } else { 0 };
        let seed = stripe.0.rotate_left(8) ^ u64::from(index);
        let ranked = pool.rank(policy.geometry, &holders, bytes as u64, seed);
        ranked.into_iter().flat_map(|machine| self.nodes_on(&domains, machine, seed as usize)).collect()
    }

    /// Chooses the node for each shard of a new stripe. Returns `None` if the stripe cannot be stored safely.
    pub(crate) fn place_stripe(&self, id: StripeId, policy: Policy, shard_bytes: u64) -> Option<Vec<NodeId>> {
        let domains = self.domains();
        let place = |pool: Pool| pool.place(policy.geometry, shard_bytes, id.0);
        // Data in memory follows the disks too, because it spills to the disks of its machine.
        let on_disk = (policy.pin == Pin::None).then(|| place(self.disk_pool(&domains))).flatten();
        let chosen = on_disk
            .or_else(|| (policy.class != Class::Disk).then(|| place(self.memory_pool(&domains)))?)?;
        let node = |(index, &machine): (usize, &Domain)| {
            let earlier = chosen[..index].iter().filter(|other| **other == machine).count();
            self.nodes_on(&domains, machine, (id.0 as usize).wrapping_add(earlier)).first().copied()
        };
        chosen.iter().enumerate().map(node).collect()
    }
}
