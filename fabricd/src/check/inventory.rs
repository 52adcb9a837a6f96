//! Asks the nodes and the local disks which shards of a stripe they have.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use kos_core::read;
use kos_core::record::Stripe;
use kos_rpc::ShardName;
use kos_types::check::CheckOptions;
use kos_types::{Error, Kind, NodeId, Result, StripeId, map_unordered};
use roaring::RoaringTreemap;

use super::verdict::{Holder, StripeCondition, Topology};
use crate::committer::NodeState;
use crate::local::location::{ShardLocation, TierId};

/// The number of shards that one request lists.
const PAGE: usize = 8192;
/// A page that is larger than any stripe.
const ONE_STRIPE: usize = 32;
/// A deep check reads at least this many shards at once.
const THREADS_MIN: usize = 6;
const LIST_TIMEOUT: Duration = Duration::from_secs(10);

/// Part of a node's sorted list of shards.
struct ShardPage {
    shards: Vec<ShardName>,
    is_last: bool,
}

impl ShardPage {
    fn covers(&self, name: ShardName) -> bool {
        self.is_last || self.shards.last().is_some_and(|&last| name <= last)
    }

    fn contains(&self, name: ShardName) -> bool {
        self.shards.binary_search(&name).is_ok()
    }
}

pub(super) struct Inventory<'a> {
    node: &'a NodeState,
    options: CheckOptions,
    pub(super) topology: Topology,
    pages: BTreeMap<NodeId, ShardPage>,
    /// The nodes that failed to list their shards. They are not asked again.
    pub(super) silent: BTreeMap<NodeId, Error>,
    pub(super) bytes_verified: u64,
    /// The stripes whose shards have all been read and found intact.
    verified: &'a mut RoaringTreemap,
}

impl<'a> Inventory<'a> {
    pub(super) fn new(node: &'a NodeState, options: CheckOptions, verified: &'a mut RoaringTreemap) -> Self {
        let pool = &node.stripes.pool;
        let topology = match pool.nodes().members() {
            0 | 1 => Topology {
                count: pool.local().map_or(1, |local| local.tiers.layout().dirs().max(1)),
                ..Topology::default()
            },
            count => {
                let (nodes, machines) = (pool.nodes().all(), pool.nodes().machines());
                let members = nodes.iter().filter(|node| !node.is_drained());
                let racks =
                    members.filter_map(|node| Some((machines.of(node.client.node()).0.into(), node.rack()?)));
                Topology { count, has_machines: true, racks: racks.collect() }
            }
        };
        Self {
            node,
            options,
            topology,
            pages: BTreeMap::new(),
            silent: BTreeMap::new(),
            bytes_verified: 0,
            verified,
        }
    }

    /// Returns the condition of each of these stripes that still exists. Stripes must be examined in ascending order.
    pub(super) fn examine(
        &mut self,
        stripes: &[(StripeId, Stripe)],
    ) -> Result<Vec<(StripeId, StripeCondition)>> {
        let mut found = Vec::new();
        for (id, stripe) in stripes {
            found.push((*id, self.find(*id, stripe, false)?));
        }
        self.verify(&mut found);
        let mut conditions = Vec::new();
        for ((id, found), (_, stripe)) in found.into_iter().zip(stripes) {
            conditions.extend(self.conclude(id, stripe, found)?.map(|condition| (id, condition)));
        }
        Ok(conditions)
    }

    /// In a deep check, reads the present shards of these stripes in parallel, and moves those that fail out of `present`.
    fn verify(&self, found: &mut [(StripeId, FoundShards)]) {
        let stripes = &self.node.stripes;
        let unread = found
            .iter()
            .enumerate()
            .filter(|(_, (id, _))| self.options.deep && !self.verified.contains(id.0));
        let shards: Vec<_> = unread
            .flat_map(|(at, (id, found))| found.present.keys().map(move |&index| (at, *id, index)))
            .collect();
        let verify = |&(at, id, index): &(usize, StripeId, u8)| (at, index, stripes.verify_shard(id, index));
        for (at, index, verified) in map_unordered(&shards, stripes.repair_threads().max(THREADS_MIN), verify)
        {
            let (_, found) = &mut found[at];
            match verified {
                Ok(bytes) => found.bytes_verified += bytes,
                Err(e) => {
                    found.present.remove(&index);
                    found.bad.extend((e.kind() != Kind::TimedOut).then_some(index));
                }
            }
        }
    }

    /// Returns the condition of a stripe, or `None` if the stripe has been deleted.
    fn conclude(
        &mut self,
        id: StripeId,
        stripe: &Stripe,
        mut found: FoundShards,
    ) -> Result<Option<StripeCondition>> {
        if found.present.len() < stripe.policy.geometry.n() {
            // Shards may have moved since the record and the lists were read.
            let Some(current) = read::stripe(&*self.node.db, id)? else { return Ok(None) };
            let mut again = [(id, self.find(id, &current, true)?)];
            self.verify(&mut again);
            [(_, found)] = again;
            if read::stripe(&*self.node.db, id)?.is_none() {
                return Ok(None);
            }
        }
        if self.options.deep && found.present.len() == stripe.policy.geometry.n() {
            self.verified.insert(id.0);
        }
        self.bytes_verified += found.bytes_verified;
        // The health must not stay `ok` once damage is known, so every check records what it finds.
        if self.options.repair || !found.bad.is_empty() {
            self.node
                .stripes
                .reassess(id, |known| found.bad.iter().fold(known, |mask, index| mask | 1 << index))?;
        }
        let holders = found.present.values().map(|shard| self.holder(shard));
        Ok(Some(StripeCondition::new(stripe.policy, holders, &self.topology)))
    }

    fn holder(&self, shard: &ShardLocation) -> Holder {
        let pool = &self.node.stripes.pool;
        match shard.as_remote() {
            Some((node, _)) => Some(pool.nodes().machines().of(node).0.into()),
            None => pool
                .local()
                .filter(|_| shard.tier == TierId::Disk)
                .map(|local| local.tiers.layout().failure_domain(shard.shard_dir)),
        }
    }

    fn find(&mut self, id: StripeId, stripe: &Stripe, asks_again: bool) -> Result<FoundShards> {
        let (stripes, mut found) = (&self.node.stripes, FoundShards::default());
        for index in (0..).take(stripe.policy.geometry.n()) {
            let Some(location) = stripes.pool.locate_in(stripe, (id, index))? else {
                continue;
            };
            let is_present = match location.as_remote() {
                Some((node, name)) => self.is_listed(node, name, asks_again),
                None => Some(stripes.pool.holds(&location)),
            };
            found.present.extend((is_present == Some(true)).then_some((index, location)));
            found.bad.extend((is_present == Some(false)).then_some(index));
        }
        Ok(found)
    }

    /// Whether a node lists a shard. Returns `None` if the node does not answer.
    fn is_listed(&mut self, node: NodeId, name: ShardName, asks_again: bool) -> Option<bool> {
        if !self.pages.get(&node).is_some_and(|page| page.covers(name)) {
            let page = self.list(node, name.0, PAGE)?;
            self.pages.insert(node, page);
        }
        Some(
            self.pages[&node].contains(name)
                || asks_again && self.list(node, name.0, ONE_STRIPE)?.contains(name),
        )
    }

    fn list(&mut self, node: NodeId, from: StripeId, max: usize) -> Option<ShardPage> {
        if self.silent.contains_key(&node) {
            return None;
        }
        let after = from.0.checked_sub(1).map(|id| (StripeId(id), u8::MAX));
        let peer = self.node.stripes.pool.nodes().find(node);
        match peer.and_then(|peer| peer.client.list(after, max, LIST_TIMEOUT)) {
            Ok(shards) => Some(ShardPage { is_last: shards.len() < max, shards }),
            Err(e) => {
                self.silent.insert(node, e);
                None
            }
        }
    }
}

#[derive(Default)]
struct FoundShards {
    present: BTreeMap<u8, ShardLocation>,
    /// The shards that are missing or damaged, and not merely unreachable.
    bad: BTreeSet<u8>,
    bytes_verified: u64,
}
