//! Stops a node whose first data directory can no longer be read, and which no other directory has replaced.

use std::time::{Duration, Instant};

use rustix::process::Signal;

use crate::cli::{Exit, Failure, Outcome, print_line};
use crate::node::data_dir::DataDir;
use crate::node::memory_tier::unmount_memory_tier;
use crate::node::standalone::stop::STOP_TIMEOUT;
use crate::node::{console, gpu_memory, member};
use crate::process::daemon;
use crate::process::mount_servers::MountServer;

const POLL: Duration = Duration::from_millis(20);

/// Returns `None` if none of the node's processes is running.
pub(super) fn run(node: &DataDir) -> Outcome<Option<Exit>> {
    let failed = |error| Failure::io("stop the node in", &node.path, &error);
    let mounts = MountServer::all(node).map_err(failed)?;
    if mounts.is_empty() && daemon::all(node).map_err(failed)?.is_empty() {
        return Ok(None);
    }
    let is_standalone = daemon::is_standalone(node).map_err(failed)?;
    gpu_memory::stop(node)?;
    console::stop(node);
    if !is_standalone {
        daemon::stop_agents(node).map_err(failed)?;
    }
    // A member's mount flushes its writes to the other machines.
    let mut is_flushed = !is_standalone;
    for mount in &mounts {
        is_flushed &= is_standalone || member::mount::flush(&mount.dir)?.1;
        mount.terminate().map_err(failed)?;
        if !mount.await_exit(STOP_TIMEOUT).map_err(failed)? {
            return Err(Failure::new(format!("the mount process of {} has not exited", mount.dir.display())));
        }
    }
    let (began, processes) = (Instant::now(), daemon::all(node).map_err(failed)?);
    processes.iter().try_for_each(|&pid| daemon::signal(pid, node, Signal::TERM)).map_err(failed)?;
    while let Some(pid) = daemon::all(node).map_err(failed)?.first() {
        if began.elapsed() > STOP_TIMEOUT {
            return Err(Failure::new(format!(
                "fabricd (pid {pid}) has not exited; run `kos down` again to keep waiting"
            )));
        }
        std::thread::sleep(POLL);
    }
    let what =
        format!("stopped the node, whose data directory {} is missing or has failed", node.path.display());
    if !is_flushed {
        // The memory tier stays, because it may hold the only copy of recently closed files.
        return Err(Failure::new(format!("{what}; data that was not synced may be lost")));
    }
    unmount_memory_tier(node)?;
    print_line(what);
    Ok(Some(Exit::Done))
}
