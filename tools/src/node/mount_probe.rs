//! Checks whether the mount of a running daemon responds.

use std::io;
use std::path::PathBuf;
use std::time::Duration;

use kos_fuse::probe::{self, ProbeOutcome};

use crate::node::data_dir::DataDir;
use crate::process::daemon::RunFile;
use crate::process::mounts;

/// How long to wait for a mount to respond.
pub(crate) const PROBE_TIMEOUT: Duration = Duration::from_secs(5);

/// Returns the mount point if the daemon is running and its mount responds. Checks the daemon first, because
/// an access to a mount that has no daemon may block until the next daemon starts.
pub(crate) fn responsive_mount(node: &DataDir, run: &RunFile) -> io::Result<Option<PathBuf>> {
    let dir = mounts::resolve(&run.mount)?;
    let is_mounted = run.is_live(node) && mounts::at(&dir)?.is_some_and(|mount| mount.is_kosfs());
    Ok((is_mounted && probe::statfs(&dir, PROBE_TIMEOUT)? == ProbeOutcome::Fuse).then_some(dir))
}
