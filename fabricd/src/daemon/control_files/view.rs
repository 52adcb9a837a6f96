//! The live state of the daemon that the control files show.

use std::path::PathBuf;
use std::sync::Arc;

use kos_core::cluster::ClusterState;
use kos_fuse::ControlFile;
use kos_replication::LeaderHandle;
use kos_types::NodeId;

use crate::{MetadataServer, Sessions, StorageNodeInfo, Workers};

/// The parts of the daemon from which the status report and the control files are generated.
pub(crate) struct DaemonView {
    pub(crate) node: Arc<MetadataServer>,
    pub(crate) sessions: Arc<Sessions>,
    pub(crate) workers: Arc<Workers>,
    /// The node's primary data directory.
    pub(crate) state: PathBuf,
    pub(crate) mount: String,
    pub(crate) source: String,
    /// This machine's node ID if it is the elected leader of a Raft cluster.
    pub(crate) leader_id: Option<NodeId>,
    /// The leader's replication handle, which provides the cluster state.
    pub(crate) leader_handle: Option<LeaderHandle>,
}

/// Returns the state of a node's metadata replica, as the text "in sync" or "behind". Returns `None` if the
/// node has no replica.
pub(super) fn replica_state(cluster_state: &ClusterState, node: NodeId) -> Option<&'static str> {
    let is_behind = cluster_state.copies.contains(&node).then_some("behind");
    cluster_state.in_sync.contains(&node).then_some("in sync").or(is_behind)
}

pub(super) fn json_line(value: &impl serde::Serialize) -> String {
    serde_json::to_string(value).unwrap_or_else(|e| format!("error {e}")) + "\n"
}

impl DaemonView {
    /// Creates a read-only control file whose text is rendered each time it is read.
    pub(super) fn file(
        self: &Arc<Self>,
        path: String,
        render: impl Fn(&Self) -> String + Send + Sync + 'static,
    ) -> ControlFile {
        let view = Arc::clone(self);
        let read = Box::new(move || render(&view).into_bytes());
        ControlFile { path, read, live: false, write: None, query: None, personal: None }
    }

    pub(crate) fn cluster_state(&self) -> Option<Arc<ClusterState>> {
        self.leader_handle.as_ref()?.cluster_state()
    }

    /// Lists the storage nodes. A node that is down cannot report its host name and rack, so the values
    /// stored in the cluster state are used.
    pub(super) fn storage_nodes(&self) -> Vec<StorageNodeInfo> {
        let (mut others, cluster_state) = (self.node.storage_nodes(), self.cluster_state());
        for other in others.iter_mut().filter(|other| other.host.is_empty()) {
            if let Some(known) =
                cluster_state.as_ref().and_then(|cluster_state| cluster_state.machines.get(&other.id))
            {
                (other.host, other.rack) = (known.about.host.clone(), known.about.rack.clone());
            }
        }
        others
    }
}
