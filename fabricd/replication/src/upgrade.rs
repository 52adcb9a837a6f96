//! Raises the cluster version, which is the protocol version that all machines use. It is raised once every
//! machine and every connected mount supports the next version.
//!
//! The leader polls the machines for their versions. It cannot rely on announcements, because a machine that
//! was downgraded to version 1 does not announce the downgrade.
//!
//! The leader must check all machines and mounts before it proposes the new version. It cannot leave this to
//! `ClusterState::apply`, which checks only the machines that hold replicas. That function cannot be made
//! stricter. It must accept exactly the same proposals as it does on machines that run version 1.

use std::collections::BTreeMap;
use std::thread;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use kos_core::cluster::{ClusterEntry, ClusterState, MachineDetails, VERSION};
use kos_types::version::{CLUSTER_VERSION_MIN, too_old};
use kos_types::{Error, Kind, NodeId, Result, lock};

use crate::LeaderHandle;
use crate::messages::{ReplicationMessage, ReplicationResponse};
use crate::replica::ReplicaInner;

/// The interval at which the leader asks all machines which cluster version they support.
const POLL_PERIOD: Duration = Duration::from_secs(2);
/// How long a machine may take to state its version.
const POLL_TIMEOUT: Duration = Duration::from_secs(2);
/// The timeout for committing a step of an upgrade to the Raft log.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(5);

/// What the leader knows about the versions in its cluster.
#[derive(Default)]
pub(crate) struct PeerVersions {
    /// For each machine that answered the last poll, the newest cluster version that it supports.
    machines: BTreeMap<NodeId, u32>,
    /// The newest cluster version that all connected mounts support. `None` if no version was reported.
    oldest_mount: Option<u32>,
    polled: Option<Instant>,
    is_polling: bool,
}

/// The status of a pending upgrade. An upgrade is pending while the leader's binary supports a higher cluster
/// version than the cluster uses.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PendingUpgrade {
    /// Machines that do not support the next version.
    pub older: Vec<NodeId>,
    /// Machines that did not answer the last poll.
    pub unreachable: Vec<NodeId>,
    /// True if a connected mount does not support the next version.
    pub has_older_mount: bool,
    /// Seconds until the cluster version is raised automatically, if the countdown has started.
    pub seconds_left: Option<u64>,
}

impl PendingUpgrade {
    /// Returns a message for the user if something blocks the upgrade. The message says what the obstacle is
    /// and how to remove it.
    #[must_use]
    pub fn obstacle(&self) -> Option<String> {
        if let Some(node) = self.older.first() {
            return Some(format!("{} has an older program: run `kos upgrade` there", node.name()));
        }
        if let Some(node) = self.unreachable.first() {
            return Some(format!(
                "{} does not answer: start it, or remove it with `kos forget`",
                node.name()
            ));
        }
        self.has_older_mount
            .then(|| "a mount has an older program: run `kos upgrade` on its machine".to_owned())
    }
}

pub(crate) fn unix_seconds() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_secs())
}

impl LeaderHandle {
    /// Returns the state of the upgrade, or `None` if the cluster has the newest version.
    #[must_use]
    pub fn pending_upgrade(&self) -> Option<PendingUpgrade> {
        self.0.pending_upgrade()
    }

    /// Records the newest cluster version that all connected mounts support. The mount with the oldest
    /// software determines this version.
    pub fn set_oldest_mount(&self, version: u32) {
        lock(&self.0.versions).oldest_mount = Some(version);
    }

    /// Raises a cluster version at which this release does not serve. Only a majority must answer. The absent
    /// machines must be upgraded before they return.
    ///
    /// # Errors
    /// `Unsupported` if a machine is running an older release; `TimedOut` if there is no quorum.
    pub fn raise_to_minimum(&self) -> Result<()> {
        let Some(state) = self.cluster_state().filter(|state| state.version < CLUSTER_VERSION_MIN) else {
            return Ok(());
        };
        if let Some((node, _)) =
            self.0.poll_machines(&state).iter().find(|(_, version)| **version < CLUSTER_VERSION_MIN)
        {
            return Err(too_old(node.name()));
        }
        // The cluster state accepts only one step at a time.
        for version in state.version + 1..=CLUSTER_VERSION_MIN {
            self.0.record_versions(state.current_machines().map(|(node, _)| (node, version)).collect())?;
            self.0.raft().propose(&ClusterEntry::Raise { version }, COMMIT_TIMEOUT)?;
        }
        Ok(())
    }

    /// Raises the cluster version now. Does nothing if the cluster already has the newest version.
    ///
    /// # Errors
    /// `Busy` if a machine or a mount does not support the next version, or if a machine does not answer.
    /// `TimedOut` if there is no quorum.
    pub fn finalize_upgrade(&self) -> Result<()> {
        self.0.upgrade(true)
    }
}

impl ReplicaInner {
    fn pending_upgrade(&self) -> Option<PendingUpgrade> {
        let cluster_state = self.cluster_state().filter(|cluster_state| cluster_state.version < VERSION)?;
        let versions = lock(&self.versions);
        let (answered, unreachable): (Vec<_>, Vec<_>) = cluster_state
            .current_machines()
            .map(|(node, _)| node)
            .partition(|node| versions.machines.contains_key(node));
        Some(PendingUpgrade {
            older: answered
                .into_iter()
                .filter(|node| versions.machines[node] <= cluster_state.version)
                .collect(),
            unreachable,
            has_older_mount: versions.oldest_mount.is_some_and(|oldest| oldest <= cluster_state.version),
            seconds_left: cluster_state.seconds_until_raise(unix_seconds()),
        })
    }

    /// Starts asking all machines in the background which cluster version they support. Does nothing if no
    /// upgrade is pending, or if the next poll is not due yet.
    pub(crate) fn poll_versions(&self, cluster_state: &ClusterState) {
        let mut versions = lock(&self.versions);
        let is_due = versions.polled.is_none_or(|polled| polled.elapsed() >= POLL_PERIOD);
        // A cluster that is more than one version behind is left to `raise_to_minimum`.
        if cluster_state.version + 1 != VERSION || versions.is_polling || !is_due {
            return;
        }
        let inner = self.queues.inner();
        let spawned = thread::Builder::new().name("versions".into()).spawn(move || {
            let Some(inner) = inner.upgrade() else { return };
            if let Err(e) = inner.upgrade(false) {
                kos_types::log!("kos-replication: cannot update the cluster version, will retry: {e}");
            }
            let mut versions = lock(&inner.versions);
            (versions.is_polling, versions.polled) = (false, Some(Instant::now()));
        });
        match spawned {
            Ok(_) => versions.is_polling = true,
            Err(e) => kos_types::log!("kos-replication: cannot start the thread that polls versions: {e}"),
        }
    }

    /// Asks all machines which version they support, and records the answers in the cluster state. Then
    /// raises the cluster version, if `is_requested` is true or the automatic upgrade is due.
    fn upgrade(&self, is_requested: bool) -> Result<()> {
        let Some(cluster_state) =
            self.cluster_state().filter(|cluster_state| cluster_state.version < VERSION)
        else {
            return Ok(());
        };
        let machines = self.poll_machines(&cluster_state);
        lock(&self.versions).machines.clone_from(&machines);
        self.record_versions(machines)?;
        let Some(pending) = self.pending_upgrade() else { return Ok(()) };
        let raise = match pending.obstacle() {
            Some(why) if is_requested => return Err(Error::new(Kind::Busy, why)),
            Some(_) => None,
            None if is_requested => Some(ClusterEntry::Raise { version: cluster_state.version + 1 }),
            None => {
                self.cluster_state().and_then(|cluster_state| cluster_state.due_version_raise(unix_seconds()))
            }
        };
        raise.map_or(Ok(()), |raise| self.raft().propose(&raise, COMMIT_TIMEOUT))
    }

    fn poll_machines(&self, cluster_state: &ClusterState) -> BTreeMap<NodeId, u32> {
        thread::scope(|scope| {
            let ask = |(node, _)| scope.spawn(move || Some((node, self.version_of(node)?)));
            let asked: Vec<_> = cluster_state.current_machines().map(ask).collect();
            asked.into_iter().filter_map(|asked| asked.join().expect("a poll does not panic")).collect()
        })
    }

    fn record_versions(&self, machines: BTreeMap<NodeId, u32>) -> Result<()> {
        for (node, max_version) in machines {
            let about = self
                .cluster_state()
                .and_then(|cluster_state| Some(cluster_state.machines.get(&node)?.about.clone()));
            if let Some(about) = about.filter(|about| about.speaks != max_version) {
                let starts = ClusterEntry::Starts {
                    node,
                    about: MachineDetails { speaks: max_version, ..about },
                    now: unix_seconds(),
                };
                self.raft().propose(&starts, COMMIT_TIMEOUT)?;
            }
        }
        Ok(())
    }

    /// Returns the newest version that a machine supports, or `None` if the machine does not answer.
    fn version_of(&self, node: NodeId) -> Option<u32> {
        if node == self.node_id {
            return Some(VERSION);
        }
        match self.call(node, ReplicationMessage::Version, &[], POLL_TIMEOUT) {
            Ok((ReplicationResponse::Version(version), _)) => Some(version),
            Err(e) if e.kind() == Kind::Invalid => Some(1),
            _ => None,
        }
    }
}
