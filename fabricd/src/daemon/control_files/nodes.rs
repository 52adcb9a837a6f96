//! The control files under `/kos/nodes`, which describe and control each node and agent.

use std::fmt::Write as _;
use std::net::SocketAddr;
use std::sync::Arc;

use kos_fuse::{ControlFile, WriteControl};
use kos_replication::LeaderHandle;
use kos_rpc::{MachinePart, is_host_local, local_hostname as host};
use kos_types::{NodeId, Result};

use super::super::commands;
use super::health::health;
use super::view::{DaemonView, replica_state};
use crate::{NodeOutage, gpus, machine};

fn removable_line(is_removable: bool) -> String {
    format!("may_go {}\n", if is_removable { "yes" } else { "no" })
}

impl DaemonView {
    /// Returns the control files of a standalone node, under `nodes/<host>`.
    pub(super) fn standalone_files(self: &Arc<Self>) -> [ControlFile; 7] {
        let file = |path: String, render: fn(&Self) -> String| self.file(path, render);
        let own = |name: &str| format!("nodes/{}/{name}", host());
        let view = Arc::clone(self);
        let ctl = Box::new(move |bytes: &[u8], sync: &dyn Fn() -> Result<()>| {
            commands::run((&view.node, &view.workers, &view.state), bytes, &|| view.sync_all(sync))
        });
        [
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
                write: Some(WriteControl::Commands(ctl)),
                ..file(own("ctl"), |_| commands::help(false))
            },
        ]
    }

    /// Makes the writes of all mounts durable, on behalf of one mount that has requested a sync. First tells
    /// the other mounts to flush their buffered writes. Then calls the `sync` callback, which handles the
    /// requesting mount and makes all flushed writes durable.
    fn sync_all(&self, sync: &dyn Fn() -> Result<()>) -> Result<()> {
        self.sessions.flush_all().and_then(|()| sync())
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
            self.file(format!("nodes/{dir}/{name}"), make)
        };
        let view = Arc::clone(self);
        let ctl = Box::new(move |bytes: &[u8], sync: &dyn Fn() -> Result<()>| {
            let is_irreplaceable = view.leader_id == Some(id)
                && view.leader_handle.as_ref().is_some_and(LeaderHandle::is_irreplaceable);
            commands::run_for_node((&view.node, &view.workers), (id, is_irreplaceable), bytes, &|| {
                view.sync_all(sync)
            })
        });
        let part = |name, part| {
            let ask = move |view: &Self| match view.node.describe(id, part) {
                // A cluster's shares cover the memory of all its nodes.
                Ok(text) if part == MachinePart::Memory && view.leader_id.is_some() => {
                    text + &machine::share_lines(view.node.shares())
                }
                text => text.unwrap_or_else(|e| format!("error {e}\n")),
            };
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

    /// Returns the directory names under `/kos/nodes`. In a Raft cluster, the main node of each machine also appears
    /// under its host name, unless another machine has the same name.
    fn directories(&self) -> Vec<(NodeId, String)> {
        let (nodes, uses_raft) = (self.storage_nodes(), self.leader_id.is_some());
        let machine = |addr: SocketAddr| Some(addr.ip()).filter(|&ip| !is_host_local(ip));
        let hosts = nodes.iter().filter(|one| {
            let mut namesakes = nodes.iter().filter(|other| other.host == one.host);
            uses_raft
                && !one.host.is_empty()
                && namesakes.all(|other| other.id >= one.id && machine(other.addr) == machine(one.addr))
        });
        nodes
            .iter()
            .map(|node| (node.id, node.id.name()))
            .chain(hosts.map(|node| (node.id, node.host.clone())))
            .collect()
    }

    /// Returns the control files of the current storage nodes. In a Raft cluster, nodes can join and leave at
    /// any time, so the fixed list from [`Self::control_files`] omits these files.
    pub(crate) fn member_files(self: &Arc<Self>) -> Vec<ControlFile> {
        let (dirs, workers) = (self.directories(), self.workers.status());
        let mut files: Vec<_> = dirs.iter().flat_map(|(id, dir)| self.storage_node_files(*id, dir)).collect();
        let job_machines = workers.iter().filter(|worker| {
            worker.name.starts_with(kos_rpc::WORKER_PREFIX)
                && !self.workers.expected().contains(&worker.name)
                && dirs.iter().all(|(_, dir)| *dir != worker.name)
        });
        files.extend(job_machines.flat_map(|worker| self.agent_files(&worker.name, &worker.name)));
        // The agents `node-N-1`, `node-N-2`, … of a machine appear under each name of its node.
        for (id, dir) in dirs.iter().filter(|_| self.leader_id.is_some()) {
            let prefix = format!("{}-", id.name());
            for worker in &workers {
                let own = worker.name.strip_prefix(&prefix).map(|number| format!("{dir}-{number}"));
                let own = own.filter(|own| dirs.iter().all(|(_, taken)| taken != own));
                files.extend(own.into_iter().flat_map(|own| self.agent_files(&worker.name, &own)));
            }
        }
        files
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

    /// Returns the control files for one agent. They are needed when several agents share the machine.
    pub(super) fn agent_files(self: &Arc<Self>, name: &str, dir: &str) -> [ControlFile; 2] {
        let path = |file: &str| format!("nodes/{dir}/{file}");
        let (view, of) = (Arc::clone(self), name.to_owned());
        let status = Box::new(move || view.agent_status(&of).into_bytes());
        let (view, of) = (Arc::clone(self), name.to_owned());
        let ctl = Box::new(move |bytes: &[u8], _: &dyn Fn() -> Result<()>| {
            commands::run_for_agent(&view.node, &view.workers, &of, bytes)
        });
        let help = Box::new(|| commands::AGENT_HELP.as_bytes().to_vec());
        [
            ControlFile {
                path: path("status"),
                read: status,
                live: false,
                write: None,
                query: None,
                personal: None,
            },
            ControlFile {
                path: path("ctl"),
                read: help,
                live: false,
                write: Some(WriteControl::Commands(ctl)),
                query: None,
                personal: None,
            },
        ]
    }
}
