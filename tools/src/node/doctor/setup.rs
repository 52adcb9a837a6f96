//! Finds parts of this machine that kosfs is expected to use, but does not.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use kos_core::job::isolation::{HostSandbox, Isolation};
use kos_core::job::sched::SchedulingPolicy;
use kos_types::mounts::MountEntry;

use super::finding::{Finding, Level};
use crate::cli::{DataDirArgs, Failure, Outcome, settings};
use crate::node::data_dir::DataDir;
use crate::node::disk;
use crate::node::member::membership::LocalMembership;
use crate::process::mounts;

const SHARED_FILESYSTEMS: [&str; 7] = ["nfs", "nfs4", "cifs", "lustre", "beegfs", "gpfs", "ceph"];
const SCRATCH: &str = "/scratch";

pub(super) fn check(host: &str, mount: &Path) -> Vec<Finding> {
    let not_checked = |check, failure: Failure| {
        vec![Finding::new(Level::Warning, check, host, format!("not checked: {}", failure.message))]
    };
    let disks = match unused_disks() {
        Ok(dirs) => dirs
            .iter()
            .map(|dir| Finding::new(Level::Problem, "disks", host, disk::describe_unused(dir)))
            .collect(),
        Err(failure) => not_checked("disks", failure),
    };
    let warning = |dir: &PathBuf| {
        let message = format!(
            "jobs cannot write to {}; to allow that, add it to `writable` in sched/policy",
            dir.display()
        );
        Finding::new(Level::Warning, "directories", host, message)
    };
    let dirs = closed_dirs(mount).map_or_else(
        |failure| not_checked("directories", failure),
        |dirs| dirs.iter().map(warning).collect(),
    );
    disks.into_iter().chain(dirs).collect()
}

/// Returns the data directories that the configuration file lists, but the node does not use.
fn unused_disks() -> Outcome<Vec<DataDir>> {
    let states = settings::data_dirs()?;
    if states.len() < 2 {
        return Ok(Vec::new());
    }
    let node = DataDir::primary(&DataDirArgs { states: states.clone(), is_configured: true })?;
    if LocalMembership::load(&node)?.is_some_and(|joined| !joined.stores_data()) {
        return Ok(Vec::new());
    }
    disk::unused(&node, &states)
}

/// Returns the directories that users probably work in, but that their jobs cannot write to.
fn closed_dirs(mount: &Path) -> Outcome<Vec<PathBuf>> {
    let path = mount.join("sched/isolation");
    let text = fs::read_to_string(&path).map_err(|error| Failure::io("read", &path, &error))?;
    let policy = SchedulingPolicy::parse(&text).map_err(|error| Failure::new(error.to_string()))?;
    let table =
        mounts::table().map_err(|error| Failure::new(format!("cannot read the table of mounts: {error}")))?;
    let is_local = kos_types::mounts::containing(&table, SCRATCH.as_ref())
        .is_some_and(|mount| !mount.is_kosfs() && !is_shared(mount));
    let has_scratch = is_local
        && fs::symlink_metadata(SCRATCH)
            .is_ok_and(|dir| dir.is_dir() && dir.permissions().mode() & 0o002 != 0);
    let shared =
        table.iter().filter(|mount| is_shared(mount) && !mount.is_read_only).map(|mount| mount.point.clone());
    Ok(shared
        .chain(has_scratch.then(|| SCRATCH.into()))
        .filter(|dir| !is_opened(&policy.isolation, dir))
        .collect())
}

fn is_shared(mount: &MountEntry) -> bool {
    SHARED_FILESYSTEMS.contains(&&*mount.fstype)
}

/// Whether the administrator has opened the directory, or a part of it, to jobs.
fn is_opened(isolation: &Isolation, dir: &Path) -> bool {
    isolation.host_sandbox == HostSandbox::Default
        || isolation.writable.iter().any(|open| dir.starts_with(open) || Path::new(open).starts_with(dir))
}
