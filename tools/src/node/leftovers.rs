//! Cleans up what a stopped or crashed daemon has left behind, such as its job agents and its dead mount.

use std::io;
use std::path::Path;

use kos_fuse::probe;

use crate::cli::{Failure, Outcome, print_line};
use crate::node::data_dir::DataDir;
use crate::node::mount_point;
use crate::node::mount_probe::PROBE_TIMEOUT;
use crate::process::{daemon, mounts};

/// The maximum number of dead mounts to remove from one mount point. Several mounts can be stacked on the
/// same directory.
const STACKED_MAX: usize = 16;

/// Cleans up after a stopped daemon, and returns whether there was anything to clean up.
///
/// It stops the remaining agents, unmounts the dead mount and removes `run.json`. It removes the mount point
/// too, if `kos up` created it. The last argument can name a second directory to check for a dead mount.
pub(crate) fn clean_leftovers(node: &DataDir, also: Option<&Path>) -> Outcome<bool> {
    let failed = |error: io::Error| Failure::io("clean up after the last run in", &node.path, &error);
    let agents = daemon::stop_agents(node).map_err(failed)?;
    let mut any = agents > 0;
    if any {
        let what = if agents == 1 { "an agent".to_owned() } else { format!("{agents} agents") };
        print_line(format_args!("stopped {what} that the previous daemon left running"));
    }
    if let Some(run) = node.run_file().map_err(failed)? {
        print_line(format_args!(
            "the last daemon (pid {}) ended without a clean stop; cleaning up after it",
            run.pid
        ));
        unmount_dead(&run.mount)?;
        any = true;
    }
    // Remove `run.json` even if it could not be parsed.
    node.remove_run_file().map_err(failed)?;
    if let Some(dir) = also {
        any |= unmount_dead(dir)?;
    }
    any |= mount_point::remove_created(node).map_err(failed)?;
    Ok(any)
}

fn unmount_dead(dir: &Path) -> Outcome<bool> {
    let failed = |error: io::Error| Failure::io("unmount the dead mount at", dir, &error);
    let dir = mounts::resolve(dir).map_err(failed)?;
    for nth in 0..STACKED_MAX {
        let Some(mount) = mounts::at(&dir).map_err(failed)?.filter(mounts::MountEntry::is_kosfs) else {
            return Ok(nth > 0);
        };
        if !probe::statfs(&dir, PROBE_TIMEOUT).map_err(failed)?.is_dead() {
            return Ok(nth > 0);
        }
        mounts::detach(&mount).map_err(failed)?;
        print_line(format_args!("unmounted the dead kosfs mount at {}", dir.display()));
    }
    Err(failed(io::Error::other("too many mounts are stacked on this directory")))
}
