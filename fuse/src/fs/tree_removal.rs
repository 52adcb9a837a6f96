//! Lets the leader remove the contents of a directory, for `kos rmtree`.
//!
//! A step starts with `setxattr`, for which the kernel checks that the caller may write to the directory through this
//! mount point. The kernel locks the directory during that call, and the leader's recall needs the same lock. The step
//! therefore runs on a thread of its own, and the caller polls for the outcome with `getxattr`.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::thread;

use kos_types::fabric::{REMOVAL_RUNNING, TreeRemoval};
use kos_types::{Error, Fabric, Ino, Kind, Result, lock, mounts};

use super::{Caller, Fs, InodeDomain};

/// The most steps that run or await their reader at once.
const STEPS_MAX: usize = 16;

/// The outcome of a step, or `None` while the step runs.
type StepOutcome = Option<Result<TreeRemoval>>;

/// The steps, by directory and calling thread.
#[derive(Default)]
pub(super) struct RemovalSteps(Mutex<HashMap<(Ino, u32), StepOutcome>>);

/// Whether the leader's permission checks are all that the kernel would check below the directory. The leader knows
/// nothing about the caller's sandbox, or about mounts inside the tree.
fn has_plain_view(caller: Caller) -> bool {
    let has_inner_mount = |table: Vec<mounts::MountEntry>| {
        let mut own = table.iter().filter(|mount| mount.is_kosfs());
        own.any(|own| table.iter().any(|inner| inner.parent == own.id))
    };
    caller.is_unconfined() && mounts::all_of(caller.pid).is_ok_and(|table| !has_inner_mount(table))
}

impl<F: Fabric + 'static> Fs<F> {
    pub(crate) fn start_removal_step(self: &Arc<Self>, dir: Ino, value: &[u8], caller: Caller) -> Result<()> {
        let progress: TreeRemoval = String::from_utf8_lossy(value).parse()?;
        let is_stored = InodeDomain::of(dir) == InodeDomain::Stored;
        if !(self.is_client_mount && !self.idmapped && is_stored && has_plain_view(caller)) {
            return Err(Error::new(Kind::Unsupported, "these entries must be removed one by one"));
        }
        let (fs, user, key) = (Arc::clone(self), caller.viewer(), (dir, caller.pid));
        let mut steps = lock(&self.removals.0);
        if steps.len() >= STEPS_MAX {
            steps.retain(|_, outcome| outcome.is_none());
        }
        if steps.len() >= STEPS_MAX || matches!(steps.get(&key), Some(None)) {
            return Err(Error::new(Kind::Busy, "too many trees are being removed"));
        }
        let step = move || {
            let outcome = fs.fabric.empty_dir(dir, &user, progress);
            lock(&fs.removals.0).insert(key, Some(outcome));
        };
        thread::Builder::new()
            .name("rmtree".into())
            .spawn(step)
            .map_err(|e| Error::io("start a thread", &e))?;
        steps.insert(key, None);
        Ok(())
    }

    /// Returns the outcome of the caller's step, once.
    pub(crate) fn removal_outcome(&self, dir: Ino, caller: Caller) -> Result<Vec<u8>> {
        let (mut steps, key) = (lock(&self.removals.0), (dir, caller.pid));
        if matches!(steps.get(&key), Some(None)) {
            return Ok(REMOVAL_RUNNING.into());
        }
        let outcome = steps.remove(&key).flatten().ok_or_else(|| Error::new(Kind::NoAttr, "xattr"))?;
        Ok(outcome?.to_string().into_bytes())
    }
}
