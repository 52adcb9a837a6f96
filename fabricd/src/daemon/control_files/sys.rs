//! The control files under `/kos/sys`, which concern the whole filesystem.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::sync::Arc;

use kos_core::settings::{check_repair, check_snapshots};
use kos_fuse::ControlFile;
use kos_kernels::gpu_memory;
use kos_types::{Fabric, Result, Viewer, mounts};

use super::super::metrics_files::personal_file;
use super::super::settings::Setting;
use super::view::{DaemonView, json_line};
use crate::metrics::label;
use crate::{MetadataServer, gpus, metric_header};

impl DaemonView {
    pub(super) fn sys_files(self: &Arc<Self>) -> Vec<ControlFile> {
        let file = |path: String, render: fn(&Self) -> String| self.file(path, render);
        let view = Arc::clone(self);
        let events = Arc::clone(self.node.events());
        let events = Box::new(move || events.text());
        let snapshots = Setting {
            name: "snapshots",
            stored: MetadataServer::stored_snapshot_rules,
            check_start: check_snapshots,
            set: MetadataServer::schedule_snapshots,
        };
        let repair = Setting {
            name: "repair",
            stored: MetadataServer::stored_repair_settings,
            check_start: check_repair,
            set: MetadataServer::set_repair_settings,
        };
        vec![
            file("sys/health".into(), Self::health_text),
            file("sys/status".into(), |view| json_line(&view.status())),
            file("sys/version".into(), |_| format!("kosfs {}\n", env!("CARGO_PKG_VERSION"))),
            file("sys/config".into(), Self::config),
            file(mounts::SOURCES_FILE.into(), Self::sources),
            file(gpu_memory::FILE.into(), Self::gpu_memory),
            file("sys/metrics".into(), Self::metrics),
            personal_file("sys/usage", move |viewer| {
                view.usage(viewer).unwrap_or_else(|e| format!("error {e}\n"))
            }),
            ControlFile {
                path: "sys/events".into(),
                read: events,
                live: true,
                write: None,
                query: None,
                personal: None,
            },
            ControlFile {
                write: Some(snapshots.writer(&self.node)),
                ..file("sys/snapshots".into(), |view| view.node.snapshot_rules())
            },
            ControlFile {
                write: Some(repair.writer(&self.node)),
                ..file(kos_types::admin::REPAIR_FILE.into(), |view| view.node.repair_settings())
            },
            ControlFile {
                write: Some(self.upgrade_writer()),
                ..file("sys/upgrade".into(), |view| {
                    view.upgrade_remark().unwrap_or_else(|| "finished".to_owned()) + "\n"
                })
            },
        ]
    }

    /// Returns one line that says how to connect to the `fabricd gpu-memory` process. That process holds
    /// files in GPU memory for local programs. Returns an empty string if it is not running.
    fn gpu_memory(&self) -> String {
        gpu_memory::control_file_text(&self.state)
    }

    fn config(&self) -> String {
        let mut text = format!("mount = {:?}\nsource = {:?}\n", self.mount, self.source);
        let leader_dir = self.leader_id.map(|_| self.state.to_string_lossy().into_owned());
        for dir in self.node.disks().into_iter().map(|disk| disk.dir).chain(leader_dir) {
            let _ = writeln!(text, "state = {dir:?}");
        }
        text
    }

    fn sources(&self) -> String {
        let clients = self.sessions.client_mounts().into_iter().chain(self.sessions.unreachable_mounts());
        let sources = clients.map(|client| client.source).chain([self.source.clone()]);
        let servers: BTreeSet<_> = sources.map(|source| mounts::server_of(&source).to_owned()).collect();
        servers.iter().map(|server| format!("{}\n", kos_types::printable(server))).collect()
    }

    fn metrics(&self) -> String {
        self.node.collect_node_traffic();
        let mut text = String::new();
        for (name, value) in self.node.counters().list().into_iter().chain(self.node.bytes_read_by_tier()) {
            let _ = writeln!(text, "{}{name} {value}", metric_header(name, "counter"));
        }
        let redundancy = self.node.redundancy();
        let stalled_nodes = self.node.storage_nodes().iter().filter(|one| one.is_stalled).count();
        let failed_elsewhere: u64 =
            self.nodes_with_failed_disks().map(|one| u64::from(one.status.failed_dirs)).sum();
        for (name, value) in [
            ("kos_places_failed", self.node.failed_shard_dirs() as u64 + failed_elsewhere),
            ("kos_places_silent", (self.node.stalled_shard_dirs() + stalled_nodes) as u64),
            ("kos_stripes_under_replicated", redundancy.under_replicated),
            ("kos_stripes_under_spread", redundancy.under_spread),
            ("kos_stripes_lost", redundancy.lost),
            ("kos_stripes_exposed", redundancy.exposed),
            ("kos_copies_bytes", self.node.sealed_cache_bytes()),
        ] {
            let _ = writeln!(text, "{}{name} {value}", metric_header(name, "gauge"));
        }
        text + &self.failed_disk_metrics() + &gpus::metrics(&self.state) + &self.node.prometheus_metrics()
    }

    /// Renders one series for each disk of a standalone node, or for each disk of a cluster that accepts no shards.
    fn failed_disk_metrics(&self) -> String {
        let own = self.node.disks().into_iter();
        let mut disks: Vec<_> = own.map(|disk| (1, super::host(), disk.dir, disk.why.is_some())).collect();
        for one in self.nodes_with_failed_disks() {
            disks.extend(one.failed_disks.into_iter().map(|dir| (one.id.0, one.host.clone(), dir, true)));
        }
        let mut text =
            if disks.is_empty() { String::new() } else { metric_header("kos_disk_failed", "gauge") };
        for (node, host, dir, has_failed) in disks {
            let (host, dir, value) = (label(&host), label(&dir), u8::from(has_failed));
            let _ =
                writeln!(text, "kos_disk_failed{{node=\"{node}\",host=\"{host}\",dir=\"{dir}\"}} {value}");
        }
        text
    }

    fn usage(&self, viewer: &Viewer) -> Result<String> {
        let usage = self.node.usage()?;
        let used = usage.bytes_total - usage.bytes_free;
        let (ram_used, ram_total) = self.node.pool_ram_usage()?;
        let mut text = format!(
            "bytes_total {}\nbytes_used {used}\nbytes_free {}\ninodes_used {}\n\
             ram_bytes_total {ram_total}\nram_bytes_used {ram_used}\n",
            usage.bytes_total, usage.bytes_free, usage.inodes_used
        );
        text += &(self.node.default_quota_lines()? + &self.node.account_caveats()?);
        for account in self.node.accounts(viewer)? {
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
}
