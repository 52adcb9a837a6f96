//! Sends repair tasks to the nodes.

use std::sync::atomic::Ordering;
use std::time::Duration;

use kos_rpc::{RepairTask, ShardSource};
use kos_types::{NodeId, Result};

use super::RemoteNodes;
use super::remote_node::SHORT_TIMEOUT;
use crate::local::location::ShardLocation;

/// The time that a node has to read a shard's sources and to store the shard.
const REBUILD_TIMEOUT: Duration = Duration::from_secs(6);

impl RemoteNodes {
    /// Lets `node` carry out a task, and returns the stored size of a shard.
    pub(crate) fn repair(&self, node: NodeId, task: RepairTask) -> Result<u64> {
        let node = self.find_reachable(node)?;
        let is_rebuild = matches!(task, RepairTask::Rebuild { .. });
        let timeout = if matches!(task, RepairTask::Verify(_)) { SHORT_TIMEOUT } else { REBUILD_TIMEOUT };
        let request = node.client.repair(task, timeout)?;
        node.await_response(&request, || if node.is_disk_stalled() { node.read_timeout() } else { timeout })?;
        let report = request.repaired()?;
        if is_rebuild {
            node.sent.fetch_add(report.shard_bytes, Ordering::Relaxed);
        }
        self.busy_reports.fetch_add(report.serves_mounts.into(), Ordering::Relaxed);
        Ok(report.shard_bytes)
    }

    /// Describes where other nodes can read a shard. Returns `None` if the shard is local, or if its node is
    /// unreachable or slow.
    pub(crate) fn source(&self, location: &ShardLocation) -> Option<ShardSource> {
        let (node, (_, index)) = location.as_remote()?;
        let holder = self.find_reachable(node).ok().filter(|holder| !holder.is_straggler())?;
        Some(ShardSource { index, node, addr: holder.client.addr() })
    }

    /// Returns a number that grows while the nodes report requests from mounts.
    pub(crate) fn busy_reports(&self) -> u64 {
        self.busy_reports.load(Ordering::Relaxed)
    }
}
