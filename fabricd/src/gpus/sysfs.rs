//! Discovers AMD's and Intel's GPUs in `/sys`, without the vendors' libraries.

use std::fs;
use std::path::{Path, PathBuf};

use kos_kernels::{Gpu, GpuVendor};

use crate::machine::names;

const AMD_TOPOLOGY: &str = "/sys/class/kfd/kfd/topology/nodes";
const DRM: &str = "/sys/class/drm";
const PCI: &str = "/sys/bus/pci/devices";
const INTEL_PCI_VENDOR: &str = "0x8086";
/// The PCI address of the GPU that is built into Intel's processors.
const INTEL_INTEGRATED: &str = "0000:00:02.0";
/// An AMD GPU with at most this much memory of its own is assumed to be built into the processor.
const AMD_INTEGRATED_BYTES_MAX: u64 = 2 << 30;

/// Returns the GPUs that AMD's compute driver lists.
pub(super) fn amd() -> Vec<Gpu> {
    let gpu = |node: String| {
        let node = Path::new(AMD_TOPOLOGY).join(node);
        let number = |name| u32::try_from(property(&node, name)?).ok();
        // Skip entries without SIMD units. They are CPUs, which the driver also lists.
        let minor = number("drm_render_minor").filter(|_| number("simd_count") > Some(0))?;
        // A partition of an MI300 is no PCI device, and lacks the attributes for the name and the memory.
        let card = || Some(pci_address(number("domain")?, number("location_id")?));
        let card_name = || text(&Path::new(PCI).join(card()?).join("product_name"));
        let product =
            attribute(minor, "product_name").or_else(card_name).unwrap_or_else(|| "AMD GPU".to_owned());
        let architecture = number("gfx_target_version")
            .map(|version| format!(" gfx{}{:x}{:x}", version / 10_000, version / 100 % 100, version % 100));
        let mut gpu = describe(GpuVendor::Amd, minor, product + &architecture.unwrap_or_default())?;
        if gpu.mem_bytes == 0 {
            gpu.mem_bytes = property(&node.join("mem_banks/0"), "size_in_bytes").unwrap_or(0);
        }
        Some(gpu)
    };
    names(AMD_TOPOLOGY).into_iter().filter_map(gpu).collect()
}

/// Returns Intel's GPUs. Linux does not know their model names, so the PCI device ID is used instead.
pub(super) fn intel() -> Vec<Gpu> {
    let gpu = |name: String| {
        let minor = name.strip_prefix("renderD")?.parse().ok()?;
        attribute(minor, "vendor").filter(|vendor| vendor == INTEL_PCI_VENDOR)?;
        describe(GpuVendor::Intel, minor, format!("Intel GPU {}", attribute(minor, "device")?))
    };
    names(DRM).into_iter().filter_map(gpu).collect()
}

pub(super) fn is_integrated(gpu: &Gpu) -> bool {
    gpu.uuid == INTEL_INTEGRATED
        || gpu.vendor == GpuVendor::Amd && (1..=AMD_INTEGRATED_BYTES_MAX).contains(&gpu.mem_bytes)
}

/// Describes a GPU from its entries in `/sys`. Returns `None` if the GPU has no device file, as can happen in
/// a container.
fn describe(vendor: GpuVendor, minor: u32, model: String) -> Option<Gpu> {
    let uuid = fs::canonicalize(device_dir(minor)).ok()?.file_name()?.to_str()?.to_owned();
    let mem_bytes = attribute(minor, "mem_info_vram_total").and_then(|bytes| bytes.parse().ok()).unwrap_or(0);
    Some(Gpu { minor, vendor, numa_node: numa_node(&uuid), uuid, model, mem_bytes })
        .filter(|gpu| gpu.render_node().is_some_and(|node| node.exists()))
}

/// Returns the NUMA node of the device with this PCI address. Linux reports -1 if it does not know the node.
pub(super) fn numa_node(address: &str) -> Option<u32> {
    fs::read_to_string(format!("/sys/bus/pci/devices/{address}/numa_node")).ok()?.trim().parse().ok()
}

fn device_dir(minor: u32) -> PathBuf {
    format!("{DRM}/renderD{minor}/device").into()
}

fn attribute(minor: u32, name: &str) -> Option<String> {
    text(&device_dir(minor).join(name))
}

/// Reads a number from a directory of AMD's topology.
fn property(dir: &Path, name: &str) -> Option<u64> {
    text(&dir.join("properties"))?
        .lines()
        .find_map(|line| line.strip_prefix(name)?.strip_prefix(' ')?.parse().ok())
}

/// Returns the address of a partition's card. The lowest three bits of `location` number the partitions.
fn pci_address(domain: u32, location: u32) -> String {
    format!("{domain:04x}:{:02x}:{:02x}.0", location >> 8 & 0xff, location >> 3 & 0x1f)
}

fn text(path: &Path) -> Option<String> {
    let text = fs::read_to_string(path).ok()?;
    Some(text.trim().to_owned()).filter(|text| !text.is_empty())
}
