//! Decides which RDMA devices a task may open.

use std::fs;
use std::path::PathBuf;

use crate::{HardwareSettings, Task};

const RDMA_DIR: &str = "/dev/infiniband";
/// The device of NVIDIA's gdrcopy driver, which communication libraries use to map GPU memory.
const GDRCOPY: &str = "/dev/gdrdrv";

/// Returns the existing device files that the task may open in addition to its GPUs. A task without network
/// access gets none, because RDMA reaches other machines.
#[must_use]
pub fn network_devices(task: &Task, settings: &HardwareSettings) -> Vec<PathBuf> {
    if !task.network || settings.is_rdma_off {
        return Vec::new();
    }
    // Treat an unreadable `RDMA_DIR` as empty, because it does not exist on a machine without RDMA.
    let entries = fs::read_dir(RDMA_DIR).into_iter().flatten().flatten();
    let rdma = entries
        .filter(|entry| entry.file_name().to_str().is_some_and(is_for_programs))
        .map(|entry| entry.path());
    let gdrcopy = (task.gpu_count > 0).then(|| GDRCOPY.into());
    rdma.chain(gdrcopy).chain(settings.devices.iter().cloned()).filter(|path| path.exists()).collect()
}

/// Returns false for RDMA devices that manage the network itself, such as `umad0` and `issm0`.
fn is_for_programs(name: &str) -> bool {
    name.starts_with("uverbs") || name == "rdma_cm"
}
