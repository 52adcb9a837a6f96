//! Postpones `kos upgrade` on a follower until the leader has been upgraded. This is needed only in a running
//! *legacy cluster*, a cluster of an older version that does not use Raft.
//!
//! An upgraded follower cannot replicate from a legacy leader. Upgrading the followers first would therefore
//! leave that leader without a quorum. Instead, a background process waits on each follower. It finishes the
//! upgrade once the cluster has switched to Raft.

use std::os::unix::process::CommandExt as _;
use std::process::{Command, Stdio};
use std::thread;
use std::time::Duration;

use kos_rpc::cluster_files::REPLICA_DIR;
use kos_types::state_files::METADATA_DIR;

use crate::cli::{Exit, Failure, Outcome, print_line};
use crate::cluster::local_metadata;
use crate::cluster::membership::LocalMembership;
use crate::node::data_dir::DataDir;
use crate::process::daemon::DaemonProcess;

const POLL: Duration = Duration::from_millis(500);
/// The delay between the restarts of two followers. Restarting them one at a time keeps a quorum running.
const STAGGER: Duration = Duration::from_secs(3);

pub(super) fn is_needed(state: &DataDir) -> Outcome<bool> {
    let has_legacy_replica =
        !local_metadata::uses_raft(state) && state.path.join(REPLICA_DIR).join(METADATA_DIR).exists();
    Ok(has_legacy_replica
        && local_metadata::local_leader_dir(state)?.is_none()
        && DaemonProcess::find_store(state)?.is_some())
}

pub(super) fn stage(state: &DataDir) -> Outcome {
    let spawn = || {
        let (log, _) = state.open_log()?;
        let mut command = Command::new(std::env::current_exe()?);
        command.args(["upgrade", "--staged", "--state"]).arg(&state.path).current_dir("/").process_group(0);
        command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log).spawn()
    };
    spawn().map_err(|error| Failure::io("stage the upgrade of", &state.path, &error))?;
    print_line(
        "the upgrade is staged: this machine switches to the new version after you upgrade the leader",
    );
    Ok(Exit::Done)
}

impl LocalMembership {
    /// Waits until the cluster has switched to Raft and it is this follower's turn to upgrade. Returns false
    /// if kosfs was stopped on this machine in the meantime.
    pub(crate) fn await_staged_upgrade(&self, state: &DataDir) -> Outcome<bool> {
        while is_needed(state)? {
            thread::sleep(POLL);
        }
        for pause in [POLL, STAGGER * u32::from(self.node_id())] {
            thread::sleep(pause);
            let _lock = state.lock()?;
            if !self.is_mounted()? {
                return Ok(false);
            }
            // Start the storage node in case it has exited. When the cluster switches to Raft, a node of the
            // old version tries to restart itself. That restart fails if the node's binary has been replaced
            // on disk.
            self.start_node(state)?;
        }
        Ok(true)
    }
}
