//! Generates the daemon's status report and the control files under `/kos/sys`, `/kos/nodes` and
//! `/kos/sched`.
//!
//! This file lists the control files, and the submodules implement them. Each file has a closure that renders
//! its text from the live server state when it is read, and writable files also have a write handler.

mod admin;
mod health;
mod maintenance;
mod nodes;
mod safety;
mod sched;
mod status;
mod sys;
mod upgrade;
mod view;

use std::sync::Arc;

use kos_fuse::ControlFile;
/// Returns this machine's host name, which names its directory under `/kos/nodes`.
pub(crate) use kos_rpc::local_hostname as host;

pub(crate) use self::view::DaemonView;
use super::metrics_files;

impl DaemonView {
    /// Returns all control files, with paths relative to the mount's root.
    pub(crate) fn control_files(self: &Arc<Self>) -> Vec<ControlFile> {
        let mut files = self.sys_files();
        if self.leader_id.is_none() {
            files.extend(self.standalone_files());
            files.extend(self.member_files());
        }
        files.extend(self.sched_files());
        files.extend(metrics_files::all(&self.node, &self.workers));
        // If several agents share the machine, give each its own directory under `nodes/`. An agent that has
        // the whole machine needs no directory, because the node's own files describe it.
        let agents = self.workers.expected().iter().filter(|name| **name != host());
        files.extend(agents.flat_map(|name| self.agent_files(name, name)));
        let script = |name| {
            let read = Box::new(|| crate::SLURM_SCRIPT.into());
            ControlFile {
                path: format!("bin/{name}"),
                read,
                live: false,
                write: None,
                query: None,
                personal: None,
            }
        };
        files.extend(crate::SLURM_COMMANDS.map(script));
        // New files go last, for the reason below.
        files.extend(self.safety_files());
        files.extend(self.admin_files());
        files.push(self.maintenance_file());
        files.push(self.file(kos_types::calls::LOAD.into(), |view| view.node.load()));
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
