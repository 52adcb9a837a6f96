//! Builds the status report, which `sys/status` and `kos status` show.

use kos_rpc::{JoinToken, local_hostname as host, rack};
use kos_types::{Fabric, NodeId, Result, SpaceUsage};

use super::health::{format_node_ids, health};
use super::view::{DaemonView, replica_state};
use crate::{
    ClusterStatus, MountDescription, MountStatus, NodeStatus, PoolSpace, Redundancy, StorageNodeInfo,
};

/// Returns a warning if the loss of a single data directory would destroy some stripes. The warning is
/// omitted while any stripe needs repair.
///
/// This risk comes from the erasure code that the file's owner chose. It therefore does not change the health
/// status to `degraded`.
fn exposure_warning(redundancy: Redundancy) -> Option<String> {
    let count = redundancy.exposed;
    (count > 0 && redundancy.is_full()).then(|| {
        format!(
            "{count} stripes would be lost if one data directory failed, because user.kos.ec \
             puts more shards in one directory than parity covers (with two directories, use the \
             default of 2+2)"
        )
    })
}

/// Returns status lines for the nodes that are still draining, and for the nodes that can be removed.
fn drain_remarks(nodes: &[(NodeId, bool)]) -> impl Iterator<Item = String> {
    let which = |goes| {
        format_node_ids(nodes.iter().filter(|(_, is_removable)| *is_removable == goes).map(|(id, _)| *id))
    };
    let moving =
        which(false).map(|which| format!("node {which} is draining: its data is moving to the other nodes"));
    let empty = which(true).map(|which| format!("node {which} is drained and can be removed"));
    moving.into_iter().chain(empty)
}

fn unresponsive_mount_remark(client: &MountDescription) -> String {
    let host = client.addr.map(|addr| format!(" on {}", addr.ip())).unwrap_or_default();
    format!("the mount {}{host} does not answer", client.dir)
}

/// Builds the status entry for a client mount (a `mount.kosfs` process).
fn mount_status(client: MountDescription, state: &'static str) -> MountStatus {
    let host = client.addr.map(|addr| addr.ip().to_string());
    MountStatus {
        dir: client.dir,
        source: client.source,
        pid: host.is_none().then_some(client.pid),
        host,
        state,
    }
}

impl DaemonView {
    /// Returns notices for the administrator about:
    ///
    /// - lagging replicas;
    /// - an unfinished upgrade;
    /// - active join tokens;
    /// - old data that kosfs has moved to another directory instead of deleting it.
    fn cluster_remarks(&self) -> Vec<String> {
        let Some(cluster_state) = self.cluster_state() else {
            let set_aside = kos_replication::set_aside::describe(&self.state);
            let has_joined =
                self.leader_handle.is_none() && self.state.join(kos_types::state_files::NEW_CLUSTER).exists();
            let restart = "another machine has joined; to form the cluster, run `kos down` and `kos up`";
            return has_joined.then(|| restart.to_owned()).into_iter().chain(set_aside).collect();
        };
        let answers =
            self.node.storage_nodes().into_iter().filter(|other| other.is_reachable).map(|other| other.id);
        let behind =
            format_node_ids(answers.filter(|&id| replica_state(&cluster_state, id) == Some("behind")));
        let behind = behind.map(|which| format!("the metadata replica on node {which} is catching up"));
        let tokens = JoinToken::describe_active(&self.state)
            .unwrap_or_else(|e| vec![format!("cannot read the join tokens: {e}")]);
        behind.into_iter().chain(self.upgrade_remark()).chain(tokens).collect()
    }

    pub(crate) fn status(&self) -> ClusterStatus {
        let pid = std::process::id();
        let redundancy = self.node.redundancy();
        let problems = self.problems();
        let (others, may_fail, cluster_state) =
            (self.storage_nodes(), self.node.tolerated_node_failures(), self.cluster_state());
        let is_spare = |other: &StorageNodeInfo| {
            let is_elsewhere = other.is_removable || other.is_out;
            let others_suffice =
                if other.is_reachable { may_fail > Some(0) } else { self.node.tolerates_unreachable_nodes() };
            redundancy.lost == 0 && (is_elsewhere || others_suffice)
        };
        let other = |other: &StorageNodeInfo| NodeStatus {
            id: other.id.0.into(),
            addr: other.addr.to_string(),
            host: other.host.clone(),
            rack: other.rack.clone(),
            version: other.version.clone(),
            pid: other.status.pid,
            state: other.state(),
            bytes_total: (other.status.bytes_total > 0).then_some(other.status.bytes_total),
            bytes_free: (other.status.bytes_total > 0).then_some(other.status.bytes_free),
            spare: is_spare(other),
            copy: cluster_state.as_ref().and_then(|cluster_state| replica_state(cluster_state, other.id)),
            learner: other.is_learner,
            away: other.outage.clone(),
            transports: other.transports.clone(),
        };
        let (drained_nodes, unresponsive) = (self.node.drained(), self.sessions.unreachable_mounts());
        let own = NodeStatus {
            id: 1,
            addr: String::new(),
            host: host(),
            rack: rack(&self.state),
            version: Some(kos_rpc::version::text().to_owned()),
            pid,
            state: "up",
            bytes_total: None,
            bytes_free: None,
            spare: false,
            copy: None,
            learner: false,
            away: None,
            transports: None,
        };
        // In a cluster, omit the separate entry for this node, because the list of storage nodes already
        // includes it.
        let own = self.leader_id.is_none().then_some(own);
        let nodes_up = usize::from(own.is_some()) + others.iter().filter(|other| other.is_reachable).count();
        let nodes = own.into_iter().chain(others.iter().map(other)).collect();
        let maintenance = self.maintenance_status();
        ClusterStatus {
            health: health(&problems),
            mounts: self.mounts(pid),
            silent_mounts: unresponsive.into_iter().map(|client| mount_status(client, "silent")).collect(),
            mount_source: self.source.clone(),
            nodes_up,
            nodes,
            nodes_may_fail: may_fail,
            leader_may_fail: self
                .leader_handle
                .as_ref()
                .map(|lead| may_fail > Some(0) && lead.can_fail_over() && self.learners().is_none()),
            upgrade: self.upgrade_status(),
            disks: if self.leader_id.is_some() { Vec::new() } else { self.node.disks() },
            workers: self.node.worker_status(&self.workers),
            leader: self.leader_id.map_or(1, |own| own.0.into()),
            leader_pid: pid,
            under_replicated_stripes: redundancy.under_replicated,
            lost_stripes: redundancy.lost,
            under_spread_stripes: redundancy.under_spread,
            usage: self.space().ok(),
            remarks: [
                problems,
                self.node.repair_remarks(),
                self.node.reservation_remarks(),
                self.draining_disk_remarks(),
                self.workers.gpu_remarks(|out| out.fault.is_none()),
                self.workers.mount_remarks(),
                drain_remarks(&drained_nodes).collect(),
                maintenance.iter().map(super::maintenance::remark).collect(),
                self.cluster_remarks(),
            ]
            .into_iter()
            .flatten()
            .chain(self.sessions.unreachable_mounts().iter().map(unresponsive_mount_remark))
            .chain(self.nearly_full_remark().filter(|_| redundancy.is_full()))
            .chain(exposure_warning(redundancy).filter(|_| self.node.exposes_only_chosen_codes()))
            .collect(),
            maintenance,
            workers_reconnecting: self.workers.are_reconnecting(),
        }
    }

    /// Returns a status line for each disk that is still draining.
    fn draining_disk_remarks(&self) -> Vec<String> {
        let disks = self.node.disks().into_iter().filter(|disk| disk.state == "draining");
        disks.map(|disk| format!("{} is draining: its data is moving to the other disks", disk.dir)).collect()
    }

    fn space(&self) -> Result<PoolSpace> {
        let SpaceUsage { bytes_total, bytes_free, .. } = self.node.usage()?;
        let (ram_bytes_used, ram_bytes_total) = self.node.pool_ram_usage()?;
        Ok(PoolSpace { bytes_total, bytes_free, ram_bytes_total, ram_bytes_used })
    }

    /// Lists all mounts. The mount that runs inside this daemon comes first.
    fn mounts(&self, pid: u32) -> Vec<MountStatus> {
        let (dir, source) = (self.mount.clone(), self.source.clone());
        let own = MountStatus { dir, source, pid: Some(pid), host: None, state: "mounted" };
        let others = self.sessions.client_mounts().into_iter().map(|client| mount_status(client, "mounted"));
        // In a cluster, omit the entry for the daemon's own mount. Only a standalone daemon runs a mount
        // inside its process.
        self.leader_id.is_none().then_some(own).into_iter().chain(others).collect()
    }
}
