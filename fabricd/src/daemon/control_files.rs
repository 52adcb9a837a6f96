//! Generates the daemon's status report and the control files under `/kos/sys`, `/kos/nodes` and
//! `/kos/sched`.
//!
//! `DaemonView::control_files` lists the files. Each has a closure that renders its text from the live server state when
//! it is read, and writable files also have a write handler. The submodule `upgrade` provides `sys/upgrade`.

mod upgrade;

use std::fmt::Write as _;
use std::path::PathBuf;
use std::sync::Arc;

use fabricd::{
    ClusterStatus, MetadataServer, MountDescription, MountStatus, NodeOutage, NodeStatus, PoolSpace,
    Redundancy, Sessions, StorageNodeInfo, Workers, gpus, machine, metric_header,
};
use kos_core::cluster::ClusterState;
use kos_core::settings::{check_policy, check_snapshots};
use kos_fuse::{ControlFile, WriteControl, jobs_table};
use kos_kernels::gpu_memory;
use kos_replication::LeaderHandle;
/// Returns this machine's host name, which names its directory under `/kos/nodes`.
pub(crate) use kos_rpc::local_hostname as host;
use kos_rpc::{JoinToken, MachinePart, rack};
use kos_types::{Error, Fabric, Kind, NodeId, Result, SpaceUsage, limits};

use super::settings::Setting;
use super::{commands, metrics_files};

/// The content of `sys/health` when nothing is wrong.
const OK: &str = "ok\n";
/// The pool is reported as full below this many free bytes, because a maximum-size stripe may no longer fit.
const FULL_BYTES: u64 = limits::STRIPE_BYTES_MAX as u64;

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

/// Summarizes a list of problems as `ok` or `degraded`.
const fn health(problems: &[String]) -> &'static str {
    if problems.is_empty() { "ok" } else { "degraded" }
}

/// Formats node IDs as a comma-separated list, or returns `None` if there are none.
fn format_node_ids(nodes: impl Iterator<Item = NodeId>) -> Option<String> {
    let found: Vec<_> = nodes.map(|id| id.0.to_string()).collect();
    (!found.is_empty()).then(|| found.join(", "))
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

fn removable_line(is_removable: bool) -> String {
    format!("may_go {}\n", if is_removable { "yes" } else { "no" })
}

/// Returns the state of a node's metadata replica, as the text "in sync" or "behind". Returns `None` if the
/// node has no replica.
fn replica_state(cluster_state: &ClusterState, node: NodeId) -> Option<&'static str> {
    let is_behind = cluster_state.copies.contains(&node).then_some("behind");
    cluster_state.in_sync.contains(&node).then_some("in sync").or(is_behind)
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
    fn cluster_state(&self) -> Option<Arc<ClusterState>> {
        self.leader_handle.as_ref()?.cluster_state()
    }

    /// Lists the storage nodes. A node that is down cannot report its host name and rack, so the values
    /// stored in the cluster state are used.
    fn storage_nodes(&self) -> Vec<StorageNodeInfo> {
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
            spare: is_spare(other),
            copy: cluster_state.as_ref().and_then(|cluster_state| replica_state(cluster_state, other.id)),
            away: other.outage.clone(),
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
            spare: false,
            copy: None,
            away: None,
        };
        // In a cluster, omit the separate entry for this node, because the list of storage nodes already
        // includes it.
        let own = Some(own).filter(|_| self.leader_id.is_none());
        let nodes_up = usize::from(own.is_some()) + others.iter().filter(|other| other.is_reachable).count();
        let nodes = own.into_iter().chain(others.iter().map(other)).collect();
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
                .map(|lead| may_fail > Some(0) && lead.can_fail_over()),
            upgrade: self.upgrade_status(),
            disks: if self.leader_id.is_some() { Vec::new() } else { self.node.disks() },
            workers: self.workers.status(),
            leader: self.leader_id.map_or(1, |own| own.0.into()),
            leader_pid: pid,
            under_replicated_stripes: redundancy.under_replicated,
            lost_stripes: redundancy.lost,
            under_spread_stripes: redundancy.under_spread,
            usage: self.space().ok(),
            remarks: [
                problems,
                self.draining_disk_remarks(),
                self.workers.gpu_remarks(|out| out.fault.is_none()),
                drain_remarks(&drained_nodes).collect(),
                self.cluster_remarks(),
            ]
            .into_iter()
            .flatten()
            .chain(self.sessions.unreachable_mounts().iter().map(unresponsive_mount_remark))
            .chain(exposure_warning(redundancy))
            .collect(),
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
        Some(own).filter(|_| self.leader_id.is_none()).into_iter().chain(others).collect()
    }

    /// Returns a message that names the unreachable nodes and says what to do, if there are any.
    fn unreachable_nodes_remark(&self) -> Option<String> {
        let others = self.node.storage_nodes();
        let away = format_node_ids(
            others
                .iter()
                .filter(|one| !one.is_reachable && !one.is_removable && !one.is_rival)
                .map(|one| one.id),
        )?;
        let what = "reads and writes use the other nodes (run `kos up` there to restart stopped processes)";
        Some(format!("no answer from node {away}: {what}"))
    }

    /// Returns a warning that names the nodes, if any, on which `kos recover` was run separately from this
    /// cluster. Their changes have diverged from this cluster's.
    fn rival_nodes_remark(&self) -> Option<String> {
        let rivals =
            format_node_ids(self.node.storage_nodes().iter().filter(|one| one.is_rival).map(|one| one.id))?;
        Some(format!(
            "node {rivals} and this cluster were recovered separately and hold different changes: on the \
             side that you give up, copy out the files that you need, run `kos down --wipe` and join again"
        ))
    }

    /// Returns a message that names the nodes with a stalled disk, if there are any.
    fn stalled_disks_remark(&self) -> Option<String> {
        let hung =
            format_node_ids(self.node.storage_nodes().iter().filter(|one| one.is_stalled).map(|one| one.id))?;
        Some(format!(
            "the disk of node {hung} does not answer, so writes use the other \
             nodes (check dmesg on that machine)"
        ))
    }

    pub(crate) fn health_text(&self) -> String {
        let why = self.problems();
        if why.is_empty() { OK.to_owned() } else { format!("degraded: {}\n", why.join("; ")) }
    }

    /// Lists the problems that make the health `degraded`.
    fn problems(&self) -> Vec<String> {
        let (unresponsive, redundancy) = (self.node.stalled_shard_dirs(), self.node.redundancy());
        let failed = self.node.failed_shard_dirs().saturating_sub(unresponsive);
        let mut why = Vec::new();
        if self.node.log_failed() {
            why.push(
                "the metadata log could not be synced, so every fsync fails until the node restarts"
                    .to_owned(),
            );
        }
        why.extend(self.node.metadata_health().problem());
        if self.node.is_metadata_disk_stalled() {
            let what =
                "the metadata disk does not answer, so changes and fsync fail until it does (check dmesg)";
            why.push(what.to_owned());
        }
        if failed > 0 {
            let dirs = self.node.shard_dirs().into_iter().filter(|place| place.failed.is_some());
            let dirs: Vec<_> = dirs.map(|place| place.dir.display().to_string()).collect();
            why.push(format!(
                "{failed} data directories accept no writes: {} (see the daemon's log)",
                dirs.join(", ")
            ));
        }
        if unresponsive > 0 {
            why.push(format!("{unresponsive} data directories do not answer (see the daemon's log)"));
        }
        why.extend(self.rival_nodes_remark());
        why.extend(self.unreachable_nodes_remark());
        why.extend(self.stalled_disks_remark());
        why.extend(self.workers.gpu_remarks(|out| out.fault.is_some()));
        if self.node.has_member_changes() {
            why.push("nodes were added or removed, and kosfs is checking which shards to move".to_owned());
        } else if self.node.has_unchecked_node() {
            why.push("a node came back and is being checked for missing shards".to_owned());
        }
        if self.node.has_unchecked_disk() {
            why.push("a disk answers again and is being checked for missing shards".to_owned());
        }
        if self.node.has_disk_changes() {
            why.push(
                "disks were added or are draining, and kosfs is checking which shards to move".to_owned(),
            );
        }
        if !redundancy.is_full() {
            why.push(format!("{redundancy}; kosfs repairs them while enough nodes are up"));
        }
        match self.node.bytes_free() {
            Ok(free) if free >= FULL_BYTES => {}
            Ok(_) => why
                .push("the data directories are full: delete files or free space on their disks".to_owned()),
            Err(e) => why.push(e.to_string()),
        }
        why
    }

    /// Makes the writes of all mounts durable, on behalf of one mount that has requested a sync. First tells
    /// the other mounts to flush their buffered writes. Then calls the `sync` callback, which handles the
    /// requesting mount and makes all flushed writes durable.
    fn sync_all(&self, sync: &dyn Fn() -> Result<()>) -> Result<()> {
        self.sessions.flush_all().and_then(|()| sync())
    }

    /// Returns one line that says how to connect to the `fabricd gpu-memory` process. That process holds
    /// files in GPU memory for local programs. Returns an empty string if it is not running.
    fn gpu_memory(&self) -> String {
        gpu_memory::control_file_text(&self.state)
    }

    fn config(&self) -> String {
        let mut text = format!("mount = {:?}\nsource = {:?}\n", self.mount, self.source);
        for disk in self.node.disks() {
            let _ = writeln!(text, "state = {:?}", disk.dir);
        }
        text
    }

    fn metrics(&self) -> String {
        let mut text = String::new();
        for (name, value) in self.node.counters().list().into_iter().chain(self.node.bytes_read_by_tier()) {
            let _ = writeln!(text, "{}{name} {value}", metric_header(name, "counter"));
        }
        let redundancy = self.node.redundancy();
        for (name, value) in [
            ("kos_places_failed", self.node.failed_shard_dirs() as u64),
            ("kos_places_silent", self.node.stalled_shard_dirs() as u64),
            ("kos_stripes_under_replicated", redundancy.under_replicated),
            ("kos_stripes_under_spread", redundancy.under_spread),
            ("kos_stripes_lost", redundancy.lost),
            ("kos_stripes_exposed", redundancy.exposed),
            ("kos_copies_bytes", self.node.sealed_cache_bytes()),
        ] {
            let _ = writeln!(text, "{}{name} {value}", metric_header(name, "gauge"));
        }
        text + &gpus::metrics(&self.state) + &self.node.prometheus_metrics()
    }

    fn usage(&self) -> Result<String> {
        let usage = self.node.usage()?;
        let used = usage.bytes_total - usage.bytes_free;
        let (ram_used, ram_total) = self.node.pool_ram_usage()?;
        let mut text = format!(
            "bytes_total {}\nbytes_used {used}\nbytes_free {}\ninodes_used {}\n\
             ram_bytes_total {ram_total}\nram_bytes_used {ram_used}\n",
            usage.bytes_total, usage.bytes_free, usage.inodes_used
        );
        for account in self.node.accounts()? {
            let (name, has) = (account.name, account.usage);
            let _ = write!(text, "{name} bytes {} inodes {}", has.bytes, has.inodes);
            for (limit, max) in [("bytes_max", has.bytes_max), ("inodes_max", has.inodes_max)] {
                if max < u64::MAX {
                    let _ = write!(text, " {limit} {max}");
                }
            }
            text.push('\n');
        }
        Ok(text)
    }

    fn node_status(&self) -> String {
        let (pid, health) = (std::process::id(), health(&self.problems()));
        format!("id 1\nhost {}\nstate up\npid {pid}\nhealth {health}\n", host())
    }

    /// Renders a storage node's `status` file.
    fn storage_node_status(&self, id: NodeId) -> String {
        let Some(other) = self.storage_nodes().into_iter().find(|other| other.id == id) else {
            return String::new();
        };
        let (state, addr, status) = (other.state(), other.addr, other.status);
        let mut text = format!(
            "id {}\nhost {}\nstate {state}\naddr {addr}\npid {}\nbytes_total {}\nbytes_free {}\n\
             ram_bytes_total {}\nram_bytes_used {}\n",
            id.0,
            other.host,
            status.pid,
            status.bytes_total,
            status.bytes_free,
            status.ram_total,
            status.ram_used
        );
        if let Some(rack) = other.rack {
            let _ = writeln!(text, "rack {rack}");
        }
        if let Some(cluster_state) = self.cluster_state() {
            let leads = if self.leader_id == Some(id) { "yes" } else { "no" };
            let _ =
                writeln!(text, "leads {leads}\ncopy {}", replica_state(&cluster_state, id).unwrap_or("none"));
        }
        if let Some(NodeOutage { since, why }) = other.outage {
            let _ = writeln!(text, "away_since {since}\nwhy {why}");
        }
        if self.leader_id == Some(id) {
            let _ = writeln!(text, "health {}", health(&self.problems()));
        }
        if other.is_drained {
            text.push_str(&removable_line(other.is_removable));
        }
        for worker in self.workers.status().into_iter().filter(|worker| worker.name == id.name()) {
            let _ = writeln!(text, "slots {}\nbusy {}", worker.slots, worker.busy);
        }
        text
    }

    /// Renders a storage node's `gpus` file. The GPUs are known only if the node's machine runs an agent.
    fn storage_node_gpus(&self, id: NodeId) -> String {
        let has_agent = self.workers.status().iter().any(|worker| self.is_on_node(&worker.name, id));
        // Errors are ignored, because a node that runs an older version does not report GPU usage.
        let now = has_agent.then(|| self.node.describe(id, MachinePart::Gpus).ok()).flatten();
        machine::gpus(&self.workers, |worker| self.is_on_node(worker, id), &now.unwrap_or_default())
    }

    /// Returns true if the named worker is connected and runs on the given storage node's machine.
    fn is_on_node(&self, worker: &str, id: NodeId) -> bool {
        let node = id.name();
        self.workers.info(worker).is_some_and(|info| worker == node || info.labels.get("node") == Some(&node))
    }

    /// Returns a storage node's control files, under `nodes/<dir>`.
    fn storage_node_files(self: &Arc<Self>, id: NodeId, dir: &str) -> [ControlFile; 7] {
        let file = |name: &str, make: Box<dyn Fn(&Self) -> String + Send + Sync>| {
            let view = Arc::clone(self);
            let read = Box::new(move || make(&view).into_bytes());
            ControlFile { path: format!("nodes/{dir}/{name}"), read, live: false, write: None, query: None }
        };
        let view = Arc::clone(self);
        let ctl = Box::new(move |bytes: &[u8], sync: &dyn Fn() -> Result<()>| {
            commands::run_for_node((&view.node, &view.workers), id, bytes, &|| view.sync_all(sync))
        });
        let part = |name, part| {
            let ask =
                move |view: &Self| view.node.describe(id, part).unwrap_or_else(|e| format!("error {e}\n"));
            file(name, Box::new(ask))
        };
        [
            file("status", Box::new(move |view| view.storage_node_status(id))),
            part("cpu", MachinePart::Cpu),
            part("memory", MachinePart::Memory),
            part("disks", MachinePart::Disks),
            file("gpus", Box::new(move |view| view.storage_node_gpus(id))),
            file(
                "network",
                Box::new(move |view| machine::network(&view.workers, |worker| view.is_on_node(worker, id))),
            ),
            ControlFile {
                write: Some(WriteControl::Commands(ctl)),
                ..file("ctl", Box::new(|_| commands::help(true)))
            },
        ]
    }

    /// Returns the directory names under `/kos/nodes`. In a Raft cluster, each node also appears under its
    /// host name if that name is unique.
    fn directories(&self) -> Vec<(NodeId, String)> {
        let (others, uses_raft) = (self.storage_nodes(), self.leader_id.is_some());
        let named = others.iter().filter(|one| uses_raft && !one.host.is_empty());
        let hosts: Vec<_> = named.map(|one| (one.id, one.host.clone())).collect();
        let is_unique = |name: &String| hosts.iter().filter(|(_, other)| other == name).count() == 1;
        let hosts = hosts.iter().filter(|(_, name)| is_unique(name)).cloned();
        others.iter().map(|other| (other.id, other.id.name())).chain(hosts).collect()
    }

    /// Returns the control files of the current storage nodes. In a Raft cluster, nodes can join and leave at
    /// any time, so the fixed list from [`Self::control_files`] omits these files.
    pub(super) fn member_files(self: &Arc<Self>) -> Vec<ControlFile> {
        self.directories().into_iter().flat_map(|(id, dir)| self.storage_node_files(id, &dir)).collect()
    }

    fn agent_status(&self, name: &str) -> String {
        let mut text = String::new();
        for worker in self.workers.status().into_iter().filter(|worker| worker.name == name) {
            let _ = writeln!(text, "state {}\npid {}", worker.state, worker.pid);
            let _ = writeln!(text, "slots {}\nbusy {}", worker.slots, worker.busy);
        }
        let Some(about) = self.workers.info(name) else { return text };
        let machine = &about.machine;
        let cores: Vec<_> = machine.cores.iter().map(ToString::to_string).collect();
        let _ = writeln!(text, "cores {}\nmemory_bytes {}", cores.join(","), machine.mem_bytes);
        for (disk, bytes) in &machine.disks {
            let _ = writeln!(text, "disk {disk} {bytes}");
        }
        for gpu in &machine.gpus {
            let _ = writeln!(text, "gpu {} {} {}", gpu.minor, gpu.mem_bytes, gpu.model);
        }
        for (key, value) in &about.labels {
            let _ = writeln!(text, "label {key}={value}");
        }
        text
    }

    /// Returns the write handler of `sys/upgrade`, which finalizes an upgrade.
    fn upgrade_writer(self: &Arc<Self>) -> WriteControl {
        let view = Arc::clone(self);
        WriteControl::Commands(Box::new(move |bytes: &[u8], _: &dyn Fn() -> Result<()>| {
            match bytes.trim_ascii() {
                // Accept an empty write, which the handler receives when a program opens the file with
                // `O_TRUNC`.
                b"" => Ok(()),
                b"finish" => view.finalize_upgrade(),
                _ => Err(Error::new(Kind::Invalid, "sys/upgrade accepts only the word finish")),
            }
        }))
    }

    /// Returns the scheduler's control files, under `/kos/sched`.
    fn sched_files(self: &Arc<Self>) -> [ControlFile; 6] {
        let file = |name: &str, make: fn(&MetadataServer) -> String, write| {
            let view = Arc::clone(self);
            let read = Box::new(move || make(&view.node).into_bytes());
            ControlFile { path: format!("sched/{name}"), read, live: false, write, query: None }
        };
        let policy = Setting {
            name: "policy",
            stored: MetadataServer::stored_policy,
            check_start: check_policy,
            set: MetadataServer::set_sched_policy,
        };
        let quotas = Setting {
            name: "quotas",
            stored: MetadataServer::stored_quotas,
            check_start: MetadataServer::check_quotas,
            set: MetadataServer::set_quotas,
        };
        [
            file("policy", MetadataServer::sched_policy, Some(policy.writer(&self.node))),
            file("quotas", MetadataServer::quotas, Some(quotas.writer(&self.node))),
            file("queue", MetadataServer::queue, None),
            file(
                "jobs",
                |node| node.newest_jobs().map_or_else(|e| format!("# {e}\n"), |jobs| jobs_table(&jobs)),
                None,
            ),
            file("usage", |node| node.job_usage().unwrap_or_else(|e| format!("# {e}\n")), None),
            file("metrics", MetadataServer::sched_metrics, None),
        ]
    }

    /// Returns the control files for one agent. They are needed when several agents share the machine.
    fn agent_files(self: &Arc<Self>, name: &str) -> [ControlFile; 2] {
        let path = |file: &str| format!("nodes/{name}/{file}");
        let (view, of) = (Arc::clone(self), name.to_owned());
        let status = Box::new(move || view.agent_status(&of).into_bytes());
        let (view, of) = (Arc::clone(self), name.to_owned());
        let ctl = Box::new(move |bytes: &[u8], _: &dyn Fn() -> Result<()>| {
            commands::run_for_agent(&view.node, &view.workers, &of, bytes)
        });
        let help = Box::new(|| commands::AGENT_HELP.as_bytes().to_vec());
        [
            ControlFile { path: path("status"), read: status, live: false, write: None, query: None },
            ControlFile {
                path: path("ctl"),
                read: help,
                live: false,
                write: Some(WriteControl::Commands(ctl)),
                query: None,
            },
        ]
    }

    /// Returns all control files, with paths relative to the mount's root.
    pub(crate) fn control_files(self: &Arc<Self>) -> Vec<ControlFile> {
        let file = |path: String, make: fn(&Self) -> String| {
            let view = Arc::clone(self);
            let read = Box::new(move || make(&view).into_bytes());
            ControlFile { path, read, live: false, write: None, query: None }
        };
        let own = |name: &str| format!("nodes/{}/{name}", host());
        let events = Arc::clone(self.node.events());
        let events = Box::new(move || events.text());
        let view = Arc::clone(self);
        let ctl = Box::new(move |bytes: &[u8], sync: &dyn Fn() -> Result<()>| {
            commands::run((&view.node, &view.workers, &view.state), bytes, &|| view.sync_all(sync))
        });
        let snapshots = Setting {
            name: "snapshots",
            stored: MetadataServer::stored_snapshot_rules,
            check_start: check_snapshots,
            set: MetadataServer::schedule_snapshots,
        };
        let mut files = vec![
            file("sys/health".into(), Self::health_text),
            file("sys/status".into(), |view| {
                serde_json::to_string(&view.status()).unwrap_or_else(|e| format!("error {e}")) + "\n"
            }),
            file("sys/version".into(), |_| format!("kosfs {}\n", env!("CARGO_PKG_VERSION"))),
            file("sys/config".into(), Self::config),
            file(gpu_memory::FILE.into(), Self::gpu_memory),
            file("sys/metrics".into(), Self::metrics),
            file("sys/usage".into(), |view| view.usage().unwrap_or_else(|e| format!("error {e}\n"))),
            ControlFile { path: "sys/events".into(), read: events, live: true, write: None, query: None },
            ControlFile {
                write: Some(snapshots.writer(&self.node)),
                ..file("sys/snapshots".into(), |view| view.node.snapshot_rules())
            },
            ControlFile {
                write: Some(self.upgrade_writer()),
                ..file("sys/upgrade".into(), |view| {
                    view.upgrade_remark().unwrap_or_else(|| "finished".to_owned()) + "\n"
                })
            },
            file(own("status"), Self::node_status),
            file(own("cpu"), |_| machine::cpu()),
            file(own("memory"), |view| machine::memory(view.node.ram_usage(), view.node.shares())),
            file(own("disks"), |view| machine::disks(view.node.shard_dirs())),
            file(own("gpus"), |view| {
                let others = view.node.storage_nodes();
                let now = gpus::usage_text(&view.state);
                machine::gpus(
                    &view.workers,
                    |worker| others.iter().all(|other| other.id.name() != worker),
                    &now,
                )
            }),
            file(own("network"), |view| {
                machine::network(&view.workers, |worker| {
                    view.workers.expected().iter().any(|own| own == worker)
                })
            }),
            ControlFile {
                path: own("ctl"),
                write: Some(WriteControl::Commands(ctl)),
                ..file(own("ctl"), |_| commands::help(false))
            },
        ];
        if self.leader_id.is_some() {
            files.retain(|file| !file.path.starts_with("nodes/"));
        } else {
            files.extend(self.member_files());
        }
        files.extend(self.sched_files());
        files.extend(metrics_files::all(&self.node, &self.workers));
        // If several agents share the machine, give each its own directory under `nodes/`. An agent that has
        // the whole machine needs no directory, because the node's own files describe it.
        let agents = self.workers.expected().iter().filter(|name| **name != host());
        files.extend(agents.flat_map(|name| self.agent_files(name)));
        let script = |name| {
            let read = Box::new(move || fabricd::slurm_script(name).into_bytes());
            ControlFile { path: format!("bin/{name}"), read, live: false, write: None, query: None }
        };
        files.extend(fabricd::SLURM_COMMANDS.map(script));
        // List the files of release 0.1.0 first, so that their inode numbers do not change. A file's position
        // determines its inode number, and open descriptors keep using that number across an upgrade.
        files.sort_by_key(|file| !is_in_first_release(&file.path));
        files
    }
}

/// Whether release 0.1.0 has this control file.
fn is_in_first_release(path: &str) -> bool {
    let names = match path.split('/').next() {
        Some("sys") => {
            "health status version config gpu-memory metrics usage events snapshots upgrade history slow memory held copies"
        }
        Some("nodes") => "status cpu memory disks gpus ctl",
        Some("sched") => "policy quotas queue jobs usage metrics counts running help",
        _ => "srun",
    };
    names.split(' ').any(|name| path.rsplit('/').next() == Some(name))
}
