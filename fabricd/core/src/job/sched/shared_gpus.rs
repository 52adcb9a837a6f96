//! Packs tasks that need a fraction of a GPU onto shared GPUs. Only tasks of the same user share a GPU.

use alloc::vec::Vec;

use super::resources::WHOLE_GPU;

/// A GPU that is divided among tasks of one user.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SharedGpu {
    /// Identifies the GPU among its node's shared GPUs. The node chooses which physical GPU the ID stands for.
    pub id: u32,
    pub uid: u32,
    /// How much of the GPU is allocated to tasks, in thousandths.
    pub used_milli: u32,
}

impl SharedGpu {
    /// Adds `self.used_milli` to the GPU with the same ID in `shared`, a node's list of shared GPUs. If there
    /// is no such GPU, inserts `self` and returns true.
    pub fn add_to(self, shared: &mut Vec<Self>) -> bool {
        if let Some(known) = shared.iter_mut().find(|known| known.id == self.id) {
            known.used_milli += self.used_milli;
            return false;
        }
        shared.push(self);
        true
    }
}

/// Returns the ID of the user's fullest shared GPU that still has `milli` thousandths free.
pub(super) fn best_fit(shared: &[SharedGpu], uid: u32, milli: u32) -> Option<u32> {
    let fitting = shared.iter().filter(|gpu| gpu.uid == uid && gpu.used_milli + milli <= WHOLE_GPU);
    fitting.max_by_key(|gpu| gpu.used_milli).map(|gpu| gpu.id)
}

/// Returns the lowest ID that none of the shared GPUs has.
pub(super) fn unused_id(shared: &[SharedGpu]) -> u32 {
    (0..u32::MAX).find(|&id| shared.iter().all(|gpu| gpu.id != id)).unwrap_or(u32::MAX)
}
