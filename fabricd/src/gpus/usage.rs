//! Reports the current usage of this machine's GPUs. The figures come from NVIDIA's management library, NVML,
//! and from `fabricd gpu-memory`, the process that holds files in GPU memory.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::sync::Mutex;

use kos_kernels::GpuSample;
use kos_kernels::gpu_memory::{self, socket};
use kos_types::lock;
use nvml_wrapper::Device;
use nvml_wrapper::enum_wrappers::device::{EccCounter, MemoryError, Sampling, TemperatureSensor};
use nvml_wrapper::enums::device::{SampleValue, UsedGpuMemory};
use nvml_wrapper::error::NvmlError;

use super::timed_query::{QUERY_TIMEOUT, TimedQuery};

/// The current usage of one GPU. Values that are unavailable are omitted.
#[derive(Debug, Default, PartialEq, Eq)]
struct GpuUsageReport {
    numbers: Vec<(&'static str, u64)>,
    /// Status lines about the processes that use the GPU, and the users who have files in its memory.
    lines: Vec<String>,
}

/// The usage of each GPU, keyed by the N in `/dev/nvidia<N>`.
type UsageByGpu = BTreeMap<u32, GpuUsageReport>;

static NVML_QUERY: Mutex<TimedQuery<UsageByGpu>> = Mutex::new(TimedQuery::new());

/// Collects GPU usage from NVML and from this node's `fabricd gpu-memory` process. `state` is the node's data
/// directory.
fn collect_usage(state: &Path) -> UsageByGpu {
    let mut all = lock(&NVML_QUERY).run(|| query_nvml().unwrap_or_default()).unwrap_or_default();
    let tier = socket(state).ok().filter(|socket| socket.exists());
    match tier.map_or_else(|| Ok(Vec::new()), |socket| gpu_memory::status(&socket, QUERY_TIMEOUT)) {
        Ok(tier) => tier.into_iter().for_each(|gpu| add(&mut all, gpu)),
        Err(e) => kos_types::log!("fabricd: GPU memory: {e}"),
    }
    all
}

fn add(all: &mut UsageByGpu, gpu: gpu_memory::GpuMemoryStatus) {
    let usage = all.entry(gpu.minor).or_default();
    usage.numbers.extend([("tier_bytes_total", gpu.bytes_total), ("tier_bytes_used", gpu.bytes_used)]);
    usage.lines.extend(gpu.is_drained.then(|| "tier drained".to_owned()));
    // Report only totals per user, because the reader may not be permitted to see the file names.
    let mut users: BTreeMap<u32, (u64, usize)> = BTreeMap::new();
    for file in gpu.files {
        let (bytes, files) = users.entry(file.owner).or_default();
        (*bytes, *files) = (*bytes + file.bytes, *files + 1);
    }
    let line = |(user, (bytes, files))| format!("tier_user {user} bytes {bytes} files {files}");
    usage.lines.extend(users.into_iter().map(line));
}

fn query_nvml() -> Result<UsageByGpu, NvmlError> {
    let library = super::nvml::session()?;
    // Skip a GPU that does not respond, so that the others are still reported.
    let devices = (0..library.device_count()?).filter_map(|index| library.device_by_index(index).ok());
    Ok(devices.filter_map(|device| Some((device.minor_number().ok()?, device_usage(&device)))).collect())
}

/// Measures the GPUs that report their utilization, by minor number.
#[must_use]
pub fn samples() -> BTreeMap<u32, GpuSample> {
    static QUERY: Mutex<TimedQuery<Result<BTreeMap<u32, GpuSample>, NvmlError>>> =
        Mutex::new(TimedQuery::new());
    let query = || {
        let library = super::nvml::session()?;
        let sample = |index| {
            let device = library.device_by_index(index).ok()?;
            let (percent, mem_bytes) =
                (recent_percent(&device)?, device.memory_info().map_or(0, |memory| memory.used));
            Some((
                device.minor_number().ok()?,
                GpuSample {
                    count: 1,
                    percent,
                    mem_bytes,
                    milliwatts: device.power_usage().map_or(0, u64::from),
                },
            ))
        };
        Ok((0..library.device_count()?).filter_map(sample).collect())
    };
    lock(&QUERY).run(query).and_then(Result::ok).unwrap_or_default()
}

/// Returns a GPU's mean utilization since the previous call, rounded up. The current utilization covers at most a second,
/// so it misses short bursts. It is used only if the driver has no new samples.
fn recent_percent(device: &Device<'_>) -> Option<u64> {
    static LAST_SEEN: Mutex<BTreeMap<u32, u64>> = Mutex::new(BTreeMap::new());
    let minor = device.minor_number().ok()?;
    let seen = lock(&LAST_SEEN).get(&minor).copied();
    let samples = device.samples(Sampling::GpuUtilization, seen).unwrap_or_default();
    let Some(newest) = samples.iter().map(|sample| sample.timestamp).max() else {
        return Some(device.utilization_rates().ok()?.gpu.into());
    };
    lock(&LAST_SEEN).insert(minor, newest);
    let percents = samples.iter().map(|sample| match sample.value {
        SampleValue::U32(percent) => percent.into(),
        SampleValue::U64(percent) => percent,
        SampleValue::I64(percent) => percent.unsigned_abs(),
        SampleValue::F64(percent) => percent.ceil() as u64,
    });
    Some(percents.map(|percent| percent.min(100)).sum::<u64>().div_ceil(samples.len() as u64))
}

fn device_usage(device: &Device<'_>) -> GpuUsageReport {
    let errors = |kind| device.total_ecc_errors(kind, EccCounter::Volatile).ok();
    let numbers = [
        ("bytes_used", device.memory_info().ok().map(|memory| memory.used)),
        ("busy_percent", device.utilization_rates().ok().map(|rates| rates.gpu.into())),
        ("temperature_celsius", device.temperature(TemperatureSensor::Gpu).ok().map(u64::from)),
        ("errors_corrected", errors(MemoryError::Corrected)),
        ("errors_uncorrected", errors(MemoryError::Uncorrected)),
    ];
    let numbers = numbers.into_iter().filter_map(|(name, value)| Some((name, value?))).collect();
    let is_mig = device.mig_mode().is_ok_and(|mode| mode.current != 0);
    let divided = is_mig.then(|| "left_out it is in MIG mode; to use it, run nvidia-smi -mig 0".to_owned());
    let programs = device.running_compute_processes().unwrap_or_default().into_iter().map(|program| {
        let user = fs::metadata(format!("/proc/{}", program.pid)).map_or(0, |process| process.uid());
        let bytes = match program.used_gpu_memory {
            UsedGpuMemory::Used(bytes) => bytes,
            UsedGpuMemory::Unavailable => 0,
        };
        format!("program {} user {user} bytes {bytes}", program.pid)
    });
    GpuUsageReport { numbers, lines: divided.into_iter().chain(programs).collect() }
}

/// Renders the current usage as one paragraph per GPU, each starting with `gpu N`.
#[must_use]
pub fn usage_text(state: &Path) -> String {
    let mut text = String::new();
    for (minor, usage) in collect_usage(state) {
        // Writing to a string does not fail.
        let _ = writeln!(text, "gpu {minor}");
        for (name, value) in usage.numbers {
            let _ = writeln!(text, "{name} {value}");
        }
        for line in usage.lines {
            let _ = writeln!(text, "{line}");
        }
        text.push('\n');
    }
    text
}

/// Renders the GPU metrics in the Prometheus text format.
#[must_use]
pub fn metrics(state: &Path) -> String {
    let mut by_name: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for (minor, usage) in collect_usage(state) {
        usage
            .numbers
            .into_iter()
            .for_each(|(name, value)| by_name.entry(name).or_default().push((minor, value)));
    }
    let mut text = String::new();
    for (name, values) in by_name {
        text += &crate::metric_header(&format!("kos_gpu_{name}"), "gauge");
        for (minor, value) in values {
            let _ = writeln!(text, "kos_gpu_{name}{{gpu=\"{minor}\"}} {value}");
        }
    }
    text
}
