//! `sys/maintenance`, through which machines are taken out of service for a while, and its part of the status.

use std::sync::Arc;
use std::time::Duration;

use kos_fuse::ControlFile;
use kos_types::admin::{AdminOp, MAINTENANCE_FILE, MAINTENANCE_HELP, NONE, STOP_GRACE_SECS_MAX};
use kos_types::{Error, Kind, NodeId, Result, units, utc};

use super::view::DaemonView;
use crate::MaintenanceStatus;

fn invalid(why: &str) -> Error {
    Error::new(Kind::Invalid, why)
}

fn seconds(word: &str) -> Result<u64> {
    units::digits(word).ok_or_else(|| invalid("expected a number of seconds"))
}

impl DaemonView {
    pub(super) fn maintenance_file(self: &Arc<Self>) -> ControlFile {
        self.command_file(
            MAINTENANCE_FILE,
            |_| Ok(MAINTENANCE_HELP.to_owned()),
            Self::run_maintenance_command,
        )
    }

    fn run_maintenance_command(&self, line: &str) -> Result<()> {
        let words: Vec<_> = line.splitn(4, ' ').collect();
        let op = match words[..] {
            ["begin", machine, duration, ref reason @ ..] if self.is_machine(machine) => {
                let secs = (duration != NONE).then(|| seconds(duration)).transpose()?;
                AdminOp::BeginMaintenance { machine: machine.to_owned(), secs, reason: reason.concat() }
            }
            ["end", machine] if self.is_machine(machine) || self.node.maintenance().contains(machine) => {
                AdminOp::EndMaintenance(machine.to_owned())
            }
            ["stop", machine, grace] if self.is_machine(machine) => {
                let secs = Some(seconds(grace)?).filter(|secs| *secs <= STOP_GRACE_SECS_MAX);
                let secs = secs.ok_or_else(|| invalid("the grace period is longer than five minutes"))?;
                self.workers.announce_stop(machine, Duration::from_secs(secs));
                return Ok(());
            }
            _ => return Err(invalid("unknown command or machine; read this file for the list of commands")),
        };
        self.node.change_maintenance(op)?;
        self.node.events().add("maintenance", line);
        Ok(())
    }

    fn is_machine(&self, name: &str) -> bool {
        self.leader_id.is_none() && name == NodeId::FIRST.name()
            || self.node.storage_nodes().iter().any(|node| node.id.name() == name)
            || self.workers.status().iter().any(|worker| worker.machine == name)
    }

    /// Lists the machines in maintenance, in the order in which it began. Nodes that have left the cluster are omitted.
    pub(super) fn maintenance_status(&self) -> Vec<MaintenanceStatus> {
        let mut open = self.node.maintenance().open();
        open.retain(|window| {
            NodeId::from_name(&window.machine).is_none() || self.is_machine(&window.machine)
        });
        let status = |window: kos_core::maintenance::MaintenanceWindow| MaintenanceStatus {
            machine: window.machine,
            since: window.since,
            until: window.until,
            reason: window.reason,
        };
        open.into_iter().map(status).collect()
    }
}

pub(super) fn remark(MaintenanceStatus { machine, until, reason, .. }: &MaintenanceStatus) -> String {
    let until = until.map(|until| format!(" until {}Z", utc(until))).unwrap_or_default();
    let reason = if reason.is_empty() { String::new() } else { format!(" ({reason})") };
    format!("{machine} is in maintenance{until}{reason}; `kos maintenance end {machine}` ends it")
}
