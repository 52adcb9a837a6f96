//! Detects hardware faults of GPUs. The errors of a program, such as an illegal address, are not faults.

use std::collections::BTreeMap;

use kos_kernels::{Gpu, GpuVendor};
use nvml_wrapper::Device;
use nvml_wrapper::bitmasks::device::ThrottleReasons;
use nvml_wrapper::enum_wrappers::device::{EccCounter, MemoryError};
use nvml_wrapper::enums::device::SampleValue;
use nvml_wrapper::error::NvmlError;
use nvml_wrapper::structs::device::FieldId;
use nvml_wrapper::sys_exports::field_id::{NVML_FI_DEV_REMAPPED_FAILURE, NVML_FI_DEV_REMAPPED_PENDING};

use super::timed_query::TimedQuery;

/// All GPUs count as faulty after this many consecutive timeouts of NVIDIA's monitoring library, NVML.
const TIMEOUTS_MAX: usize = 3;
const LOST: &str = "the driver has lost it";

/// The description of each faulty GPU's fault, by minor device number.
pub type GpuFaults = BTreeMap<u32, &'static str>;

/// The state of a GPU. Memory errors count from its last reset.
#[derive(Debug, Clone, Copy, Default)]
struct GpuState {
    uncorrected_errors: u64,
    needs_remapping: bool,
    awaits_fabric: bool,
    is_throttled: bool,
}

/// The state of each GPU that responds, by minor device number.
type Readings = BTreeMap<u32, GpuState>;

/// Checks a fixed set of GPUs for faults.
#[derive(Debug)]
pub struct GpuHealth {
    gpus: Vec<Gpu>,
    query: TimedQuery<Result<Readings, NvmlError>>,
    has_nvml_worked: bool,
    throttled: Vec<u32>,
}

impl GpuHealth {
    /// Creates a checker for GPUs that are all from one vendor.
    #[must_use]
    pub const fn new(gpus: Vec<Gpu>) -> Self {
        Self { gpus, query: TimedQuery::new(), has_nvml_worked: false, throttled: Vec::new() }
    }

    /// Returns the minor device numbers of the GPUs that heat or power slowed down at the last check.
    #[must_use]
    pub fn throttled(&self) -> &[u32] {
        &self.throttled
    }

    /// Returns the current faults. Blocks for at most six seconds.
    pub fn check(&mut self) -> GpuFaults {
        if self.gpus.iter().all(|gpu| gpu.vendor != GpuVendor::Nvidia) {
            let lost = self.gpus.iter().filter(|gpu| gpu.render_node().is_some_and(|node| !node.exists()));
            return lost.map(|gpu| (gpu.minor, LOST)).collect();
        }
        let readings = match (0..TIMEOUTS_MAX).find_map(|_| self.query.run(query_nvml)) {
            // NVML is optional. On a machine without it, faults cannot be detected.
            Some(Err(_)) if !self.has_nvml_worked => return GpuFaults::new(),
            answer => answer.and_then(Result::ok),
        };
        self.has_nvml_worked |= readings.is_some();
        self.throttled = readings
            .iter()
            .flatten()
            .filter(|(_, state)| state.is_throttled)
            .map(|(&minor, _)| minor)
            .collect();
        self.gpus.iter().filter_map(|gpu| Some((gpu.minor, fault(gpu.minor, readings.as_ref())?))).collect()
    }
}

/// Decides whether a GPU is faulty. `readings` is `None` if the driver did not answer.
fn fault(minor: u32, readings: Option<&Readings>) -> Option<&'static str> {
    match readings.map(|readings| readings.get(&minor)) {
        None => Some("its driver does not answer"),
        Some(None) => Some(LOST),
        Some(Some(state)) if state.uncorrected_errors > 0 => Some("it has uncorrected memory errors"),
        Some(Some(state)) if state.awaits_fabric => Some("the NVSwitch fabric manager has not registered it"),
        Some(Some(state)) => state.needs_remapping.then_some("it has faulty memory that is not yet remapped"),
    }
}

fn query_nvml() -> Result<Readings, NvmlError> {
    let (library, mut readings) = (super::nvml::session()?, Readings::new());
    for index in 0..library.device_count()? {
        match library
            .device_by_index(index)
            .and_then(|device| Ok((device.minor_number()?, gpu_state(&device)?)))
        {
            Ok((minor, state)) => _ = readings.insert(minor, state),
            // These errors mean that the library is too old, not that the GPU is faulty.
            Err(e @ (NvmlError::FailedToLoadSymbol(_) | NvmlError::NotSupported)) => return Err(e),
            // Leave this GPU out of the readings, so that `fault` reports it as lost.
            Err(_) => {}
        }
    }
    Ok(readings)
}

/// Reads a GPU's error counters. Many models lack some of the counters, which then count as zero.
fn gpu_state(device: &Device<'_>) -> Result<GpuState, NvmlError> {
    let uncorrected_errors = match device.total_ecc_errors(MemoryError::Uncorrected, EccCounter::Volatile) {
        Err(e @ (NvmlError::GpuLost | NvmlError::ResetRequired)) => return Err(e),
        count => count.unwrap_or(0),
    };
    let fields =
        device.field_values_for(&[NVML_FI_DEV_REMAPPED_PENDING, NVML_FI_DEV_REMAPPED_FAILURE].map(FieldId));
    let has_bad_rows = fields
        .into_iter()
        .flatten()
        .flatten()
        .any(|field| matches!(field.value, Ok(SampleValue::U32(1..) | SampleValue::U64(1..))));
    let heat_or_power = ThrottleReasons::SW_POWER_CAP
        | ThrottleReasons::HW_SLOWDOWN
        | ThrottleReasons::SW_THERMAL_SLOWDOWN
        | ThrottleReasons::HW_THERMAL_SLOWDOWN
        | ThrottleReasons::HW_POWER_BRAKE_SLOWDOWN;
    Ok(GpuState {
        uncorrected_errors,
        needs_remapping: has_bad_rows || device.are_pages_pending_retired().unwrap_or(false),
        awaits_fabric: super::nvml::awaits_fabric(device),
        is_throttled: device
            .current_throttle_reasons()
            .is_ok_and(|reasons| reasons.intersects(heat_or_power)),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_responding_gpu_with_intact_memory_is_healthy() {
        let healthy = GpuState::default();
        let readings = Readings::from([
            (0, healthy),
            (1, GpuState { uncorrected_errors: 1, ..healthy }),
            (2, GpuState { needs_remapping: true, ..healthy }),
        ]);
        assert_eq!(
            [0, 1, 2, 3].map(|minor| fault(minor, Some(&readings)).is_some()),
            [false, true, true, true]
        );
        assert_eq!(fault(0, None), Some("its driver does not answer"));
    }
}
