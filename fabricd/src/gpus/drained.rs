//! The list of GPUs that an administrator has taken out of service. The node writes the list to its data
//! directory, where the machine's agents read it.

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::path::Path;
use std::sync::Mutex;

use kos_kernels::{GpuVendor, HardwareSettings, gpu_memory};
use kos_types::{Error, Kind, Result, atomic_file, lock};

const FILE: &str = "drained-gpus";
/// Keeps concurrent commands from overwriting each other's changes.
static UPDATE: Mutex<()> = Mutex::new(());

/// Returns the minor device numbers of the drained GPUs. `state` is the node's data directory.
///
/// # Errors
/// Fails if the list is unreadable or damaged.
pub fn drained(state: &Path) -> Result<BTreeSet<u32>> {
    let list = match fs::read_to_string(state.join(FILE)) {
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(BTreeSet::new()),
        text => {
            text.and_then(|text| text.lines().map(|line| line.parse().map_err(io::Error::other)).collect())
        }
    };
    list.map_err(|e| Error::io("cannot read drained-gpus in the data directory", &e))
}

/// Drains a GPU, so that it gets no new tasks and holds no files. If `drains` is false, returns it to service.
///
/// # Errors
/// `NotFound` if the machine has no such GPU. Errors of the GPU memory service are passed on.
pub fn drain(state: &Path, minor: u32, drains: bool) -> Result<()> {
    let _update = lock(&UPDATE);
    let mut list = drained(state)?;
    let settings = HardwareSettings::load(state).map_err(|e| Error::io(HardwareSettings::FILE, &e))?;
    // Recognize an NVIDIA GPU by its device file, because a query to the driver of a faulty GPU may hang.
    let is_nvidia = Path::new(&format!("/dev/nvidia{minor}")).exists();
    let vendors =
        settings.gpu_vendor.map_or_else(|| vec![GpuVendor::Amd, GpuVendor::Intel], |vendor| vec![vendor]);
    let mut others = vendors
        .into_iter()
        .filter(|&vendor| vendor != GpuVendor::Nvidia)
        .flat_map(|vendor| super::offered(Some(vendor)));
    if !is_nvidia && !list.contains(&minor) && !others.any(|gpu| gpu.minor == minor) {
        return Err(Error::new(Kind::NotFound, format!("there is no GPU {minor}; see the node's gpus file")));
    }
    let failed = |e: io::Error| Error::io("GPU memory", &e);
    let socket = gpu_memory::socket(state).map_err(failed)?;
    if is_nvidia && socket.exists() {
        let command = if drains { "drain" } else { "undrain" };
        gpu_memory::send_command(&socket, &format!("{command} {minor}")).map_err(failed)?;
    }
    if drains {
        list.insert(minor);
    } else {
        list.remove(&minor);
    }
    let text: String = list.iter().map(|minor| minor.to_string() + "\n").collect();
    atomic_file::write(state, FILE, text).map_err(|e| Error::io("cannot save the list of drained GPUs", &e))
}
