//! The leader's view of the nodes that store shards. This module tracks their health, chooses nodes for
//! new shards, and sends requests to them.
//!
//! Reads and writes bypass an unreachable node immediately. After a minute, the node is marked *out*, and its shards
//! count as missing. `rebuild_delay` decides when they are rebuilt, because the node may still come back.

mod domains;
mod remote_node;
mod repair;
mod requests;
mod state;

use std::collections::BTreeMap;
use std::collections::BTreeSet;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, PoisonError, RwLock};
use std::thread;
use std::time::Duration;

use kos_rpc::{ClusterTerm, Identity, MachinePart, MemberEntry};
use kos_types::{Class, Error, Kind, NodeId, Result, StripeId, lock};

use self::remote_node::SHORT_TIMEOUT;
use crate::local::location::{Destination, TierId};
use crate::storage::machines::Machines;
use crate::storage::rebuild_delay::RebuildHold;
use crate::sync::thread::Waiters;

pub(crate) use self::domains::Domains;
pub(crate) use self::remote_node::RemoteNode;
pub(crate) use self::requests::PendingShardWrite;
pub(crate) use self::state::{NodeCondition, NodeHealth, NodeHealthEvent};

/// Timeout for the first status poll of each node. It is short because the leader's startup waits for it.
const FIRST_POLL_TIMEOUT: Duration = Duration::from_millis(500);
/// Timeout for the first status poll of a node that is already known to be unreachable.
const UNREACHABLE_POLL_TIMEOUT: Duration = Duration::from_millis(10);
/// How long reads of `scratch` data wait for an unreachable node. This is enough for the node's process to
/// restart.
const SCRATCH_GRACE: Duration = Duration::from_secs(12);

/// An immutable list of the storage nodes. When the membership changes, a new list replaces it.
#[derive(Clone, Default)]
pub(crate) struct NodeSet {
    pub(crate) nodes: Arc<[Arc<RemoteNode>]>,
    machines: Machines,
    /// The number of membership changes since the leader started.
    pub(crate) version: u64,
}

/// All nodes that store shards, ordered by id. Empty on a standalone node.
#[derive(Default)]
pub(crate) struct RemoteNodes {
    set: RwLock<NodeSet>,
    /// The leader's cluster ID and term. Requests to free shards include them, so that nodes can reject a
    /// deposed leader.
    leadership: Option<ClusterTerm>,
    /// The cluster's current ID, followed by its earlier IDs. Each recovery gives the cluster a new ID.
    cluster_ids: Vec<u64>,
    /// The devices of the cluster members that share this machine.
    local_devices: BTreeMap<NodeId, u64>,
    /// The number of repair reports in which a node said that mounts are using it.
    busy_reports: AtomicU64,
    /// The threads that wait for a change of the members.
    pub(crate) watchers: Waiters,
}

impl RemoteNodes {
    /// Creates a client for each cluster member, and polls each member's status once. The poll has a very
    /// short timeout if the member is already known to be unreachable. The argument `own` is the leader's
    /// data directory.
    pub(crate) fn new(
        members: &[MemberEntry],
        own: &Path,
        identity: &Identity,
        unreachable: Option<NodeId>,
        leadership: Option<ClusterTerm>,
        cluster_ids: &[u64],
    ) -> Result<Self> {
        let nodes = members
            .iter()
            .map(|member| RemoteNode::new(member, identity, leadership, cluster_ids).map(Arc::new))
            .collect::<Result<Vec<_>>>()?;
        // Poll in parallel, so that the timeouts of nodes that are down do not add up. A node that misses
        // this short timeout is soon polled again by its failure detector.
        thread::scope(|scope| {
            for node in &nodes {
                scope.spawn(|| {
                    node.poll_status(if unreachable == Some(node.client.node()) {
                        UNREACHABLE_POLL_TIMEOUT
                    } else {
                        FIRST_POLL_TIMEOUT
                    });
                });
            }
        });
        let local_devices = own.parent().map(kos_rpc::local_nodes::devices).transpose();
        let machines = Machines::new(members);
        let set = RwLock::new(NodeSet { nodes: nodes.into(), machines, version: 0 });
        Ok(Self {
            set,
            leadership,
            cluster_ids: cluster_ids.to_vec(),
            local_devices: local_devices
                .map_err(|e| Error::io("cannot list the nodes of this machine", &e))?
                .unwrap_or_default(),
            busy_reports: AtomicU64::new(0),
            watchers: Waiters::default(),
        })
    }

    /// Switches to a new member list while requests continue. A node keeps its connections and its health
    /// unless its address has changed. Calls must not overlap.
    pub(crate) fn set_members(&self, members: &[MemberEntry], identity: &Identity) -> Result<()> {
        let connect = |member: &MemberEntry| match self.find(NodeId(member.id)) {
            Ok(known) if known.client.addr() == member.addr => Ok(known),
            known => {
                let node = RemoteNode::new(member, identity, self.leadership, &self.cluster_ids)?;
                node.poll_status(FIRST_POLL_TIMEOUT);
                node.drain(known.is_ok_and(|known| known.is_drained()));
                Ok(Arc::new(node))
            }
        };
        let (old, nodes) = (self.current(), members.iter().map(connect).collect::<Result<Arc<[_]>>>()?);
        *self.set.write().unwrap_or_else(PoisonError::into_inner) =
            NodeSet { nodes: Arc::clone(&nodes), machines: Machines::new(members), version: old.version + 1 };
        self.watchers.wake();
        old.nodes
            .iter()
            .filter(|old| !nodes.iter().any(|node| Arc::ptr_eq(node, old)))
            .for_each(|old| old.disconnect());
        Ok(())
    }

    fn with_set<T>(&self, read: impl FnOnce(&NodeSet) -> T) -> T {
        read(&self.set.read().unwrap_or_else(PoisonError::into_inner))
    }

    pub(crate) fn current(&self) -> NodeSet {
        self.with_set(NodeSet::clone)
    }

    /// Returns the nodes that are currently unreachable.
    pub(crate) fn unreachable(&self) -> BTreeSet<NodeId> {
        self.all().iter().filter(|node| !node.is_reachable()).map(|node| node.client.node()).collect()
    }

    /// Returns the nodes that would refuse new files if they led.
    pub(crate) fn lacking_metadata_space(&self) -> Vec<NodeId> {
        self.all()
            .iter()
            .filter(|node| node.replica_condition().lacks_space)
            .map(|node| node.client.node())
            .collect()
    }

    /// Gives up on the given nodes immediately, instead of waiting for them to come back. The caller must
    /// know that they hold no shards. An example is a node that was drained and then switched off.
    pub(crate) fn write_off(&self, empty: &BTreeSet<NodeId>) {
        for node in self.all().iter().filter(|node| empty.contains(&node.client.node())) {
            node.write_off();
        }
    }

    pub(crate) fn all(&self) -> Arc<[Arc<RemoteNode>]> {
        self.with_set(|set| Arc::clone(&set.nodes))
    }

    pub(crate) fn find(&self, node: NodeId) -> Result<Arc<RemoteNode>> {
        let found = self.with_set(|set| set.nodes.iter().find(|other| other.client.node() == node).cloned());
        found.ok_or_else(|| Error::new(Kind::TimedOut, format!("node {}: not a member", node.0)))
    }

    /// Returns the node with this id, or `TimedOut` if it is unreachable.
    fn find_reachable(&self, node: NodeId) -> Result<Arc<RemoteNode>> {
        let unreachable = || Error::new(Kind::TimedOut, format!("node {}: it does not answer", node.0));
        Some(self.find(node)?).filter(|node| node.is_reachable()).ok_or_else(unreachable)
    }

    /// Asks a node to describe one part of its machine, such as its CPUs or disks.
    pub(crate) fn describe(&self, node: NodeId, part: MachinePart) -> Result<String> {
        self.find_reachable(node)?.client.describe(part, SHORT_TIMEOUT)
    }

    /// Asks a node to drain one of its GPUs, or to return the GPU to service.
    pub(crate) fn drain_gpu(&self, node: NodeId, minor: u32, drains: bool) -> Result<()> {
        self.find_reachable(node)?.client.drain_gpu(minor, drains, SHORT_TIMEOUT)
    }

    /// Whether a reachable node's shards have not been compared with the metadata since it last returned.
    pub(crate) fn has_unlisted(&self) -> bool {
        self.all().iter().any(|node| node.health().is_unlisted())
    }

    pub(crate) fn machines(&self) -> Machines {
        self.with_set(|set| set.machines.clone())
    }

    /// Counts the machines that have a node for which `selects` returns true.
    fn count_machines(&self, selects: impl Fn(&RemoteNode) -> bool) -> usize {
        let set = self.current();
        set.machines.count(set.nodes.iter().filter(|node| selects(node)).map(|node| node.client.node()))
    }

    /// Returns the machines that the cluster still relies on, and how many of those have a node whose shards cannot be
    /// read. An unreachable node counts until the leader gives up on it, and a draining node until it is empty.
    pub(crate) fn counted(&self) -> (kos_core::placement::Pool, usize) {
        let counts = |node: &RemoteNode| !node.is_written_off() && !node.is_removable();
        let all = self.pool(&self.domains(), |node| counts(node).then_some((0, 0)));
        (all, self.count_machines(|node| counts(node) && (!node.is_reachable() || node.is_disk_stalled())))
    }

    /// The number of machines that currently accept shards.
    pub(crate) fn working(&self) -> usize {
        self.count_machines(RemoteNode::accepts_shards)
    }

    /// The number of machines that are meant to hold shards, whether they are reachable or not.
    pub(crate) fn members(&self) -> usize {
        self.count_machines(|node| !node.is_drained())
    }

    /// Warns if the cluster has only one machine left, and that has several disks. A standalone node would survive the
    /// loss of one of them, but a member keeps its metadata on one disk and relies on other machines.
    pub(crate) fn lone_member_problem(&self) -> Option<String> {
        let all = self.all();
        let [only] = Vec::from_iter(all.iter().filter(|node| !node.is_drained()))[..] else { return None };
        (only.disk_count() > 1).then(|| {
            format!(
                "node {} is the only machine left in its cluster, so the loss of any one of its {} disks can destroy \
                 all files; join another machine",
                only.client.node().0,
                only.disk_count()
            )
        })
    }

    /// Schedules a check of whether the node has unreferenced shards of this stripe.
    pub(crate) fn request_reconcile(&self, node: NodeId, id: StripeId) {
        if let Ok(node) = self.find(node) {
            node.request_reconcile(id);
        }
    }

    /// Returns the nodes whose shards count as missing, and which of those shards wait for them.
    pub(crate) fn out(&self) -> Vec<(NodeId, RebuildHold)> {
        self.all().iter().filter_map(|node| Some((node.client.node(), node.health().hold()?))).collect()
    }

    /// Whether an unreachable node has announced its stop. Every other node has heard that, so this asks the nearest.
    pub(crate) fn has_announced_stop(&self, node: &RemoteNode) -> bool {
        let ask = || {
            let all = self.all();
            let nearest = all.iter().filter(|other| other.is_reachable()).min_by_key(|other| !other.is_local);
            // Without an answer, the stop counts as a crash, which only makes the rebuild start sooner.
            nearest.is_some_and(|other| {
                other.client.has_stopped(node.client.node(), FIRST_POLL_TIMEOUT) == Ok(true)
            })
        };
        let has_stopped = node.has_stopped.load(Ordering::Relaxed) || !node.is_out() && ask();
        node.has_stopped.store(has_stopped, Ordering::Relaxed);
        has_stopped
    }

    /// Whether a read should wait for the given node. This is always true for a reachable node.
    ///
    /// Reads also wait for an unreachable node, because it may just be restarting. They stop waiting once the
    /// leader declares the node's shards missing. For data of the `scratch` storage class, reads wait at most
    /// `SCRATCH_GRACE`.
    pub(crate) fn is_awaited(&self, node: NodeId, class: Class) -> bool {
        self.find(node).is_ok_and(|node| {
            let may_return = class != Class::Scratch || lock(&node.last_response).elapsed() < SCRATCH_GRACE;
            node.is_reachable() || may_return && !node.is_out()
        })
    }

    /// The number of machines across which stripes are spread.
    pub(crate) fn spread_width(&self) -> usize {
        self.count_machines(|_| true)
    }

    /// Returns the nodes that are being drained.
    pub(crate) fn drained(&self) -> Vec<NodeId> {
        self.all().iter().filter(|node| node.is_drained()).map(|node| node.client.node()).collect()
    }

    /// Converts a node ID to a `Destination`, the type that says where a new shard is placed.
    pub(crate) const fn destination(node: NodeId) -> Destination {
        (TierId::Nodes, node.0 as usize)
    }
}
