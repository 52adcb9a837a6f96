//! The simulated NVML, NVIDIA's monitoring library. It reports one GPU for each `/dev/nvidia<N>`.

use std::ffi::{CStr, c_char, c_int, c_uint, c_ulonglong, c_void};
use std::fs;
use std::path::PathBuf;
use std::thread;
use std::time::Duration;

use crate::driver::{NAME, free_bytes};
use crate::{put, setting};

const SUCCESS: c_int = 0;
const NOT_FOUND: c_int = 6;
const DRIVER_NOT_LOADED: c_int = 9;
const GPU_IS_LOST: c_int = 15;

/// NVML's `nvmlMemory_v2_t`.
#[repr(C)]
struct NvmlMemory {
    version: c_uint,
    total: c_ulonglong,
    reserved: c_ulonglong,
    free: c_ulonglong,
    used: c_ulonglong,
}

/// Returns the minor numbers of all `/dev/nvidia<N>` devices, in ascending order.
pub(crate) fn minors() -> Vec<c_uint> {
    let entries = fs::read_dir("/dev").into_iter().flatten().flatten();
    let minor = |entry: fs::DirEntry| entry.file_name().to_str()?.strip_prefix("nvidia")?.parse().ok();
    let mut all: Vec<_> = entries.filter_map(minor).collect();
    all.sort_unstable();
    all
}

/// Returns whether a test has given the GPU this fault through the `faults` setting.
fn has_fault(kind: &str, minor: usize) -> bool {
    setting::<PathBuf>("faults").is_some_and(|dir| dir.join(format!("{kind}-{minor}")).exists())
}

fn write_string(text: &str, to: *mut c_char, bytes: c_uint) -> c_int {
    assert!(text.len() < bytes as usize, "the buffer is too small");
    // SAFETY: the assertion above checks that the text and its NUL terminator fit in the caller's buffer.
    unsafe {
        to.cast::<u8>().copy_from_nonoverlapping(text.as_ptr(), text.len());
        to.add(text.len()).write(0);
    }
    SUCCESS
}

#[unsafe(no_mangle)]
extern "C" fn nvmlInit_v2() -> c_int {
    while setting::<PathBuf>("hangs").is_some_and(|file| file.exists()) {
        thread::sleep(Duration::from_millis(50));
    }
    match setting::<String>("creates").map(fs::File::create) {
        Some(Err(_)) => DRIVER_NOT_LOADED,
        _ => SUCCESS,
    }
}

#[unsafe(no_mangle)]
extern "C" fn nvmlShutdown() -> c_int {
    SUCCESS
}

#[unsafe(no_mangle)]
extern "C" fn nvmlSystemGetDriverVersion(text: *mut c_char, bytes: c_uint) -> c_int {
    write_string("0.0", text, bytes)
}

#[unsafe(no_mangle)]
extern "C" fn nvmlDeviceGetCount_v2(count: *mut c_uint) -> c_int {
    put(count, minors().len() as c_uint);
    SUCCESS
}

/// Returns a device handle, which is the GPU's minor number plus one.
#[unsafe(no_mangle)]
extern "C" fn nvmlDeviceGetHandleByIndex_v2(index: c_uint, device: *mut *mut c_void) -> c_int {
    let Some(minor) = minors().get(index as usize).copied() else { return NOT_FOUND };
    if setting("lost_minor") == Some(minor) || has_fault("lost", minor as usize) {
        return GPU_IS_LOST;
    }
    put(device, (minor as usize + 1) as *mut c_void);
    SUCCESS
}

fn minor(device: *mut c_void) -> usize {
    device as usize - 1
}

#[unsafe(no_mangle)]
extern "C" fn nvmlDeviceGetHandleByUUID(uuid: *const c_char, device: *mut *mut c_void) -> c_int {
    // SAFETY: the caller passes a NUL-terminated string.
    let wanted = unsafe { CStr::from_ptr(uuid) }.to_string_lossy();
    let Some(minor) = minors().into_iter().find(|&minor| uuid_of(minor as usize) == wanted) else {
        return NOT_FOUND;
    };
    put(device, (minor as usize + 1) as *mut c_void);
    SUCCESS
}

#[unsafe(no_mangle)]
extern "C" fn nvmlDeviceGetMinorNumber(device: *mut c_void, number: *mut c_uint) -> c_int {
    put(number, minor(device) as c_uint);
    SUCCESS
}

/// Returns a GPU's UUID. GPU 0 gets all zeros, which is also what the simulated `cuDeviceGetUuid` reports by
/// default.
fn uuid_of(minor: usize) -> String {
    format!("GPU-00000000-0000-0000-0000-{minor:012x}")
}

#[unsafe(no_mangle)]
extern "C" fn nvmlDeviceGetUUID(device: *mut c_void, text: *mut c_char, bytes: c_uint) -> c_int {
    write_string(&uuid_of(minor(device)), text, bytes)
}

#[unsafe(no_mangle)]
extern "C" fn nvmlDeviceGetName(_device: *mut c_void, text: *mut c_char, bytes: c_uint) -> c_int {
    write_string(&NAME.to_string_lossy(), text, bytes)
}

#[unsafe(no_mangle)]
extern "C" fn nvmlDeviceGetMemoryInfo_v2(_device: *mut c_void, memory: *mut NvmlMemory) -> c_int {
    let free = free_bytes() as c_ulonglong;
    put(memory, NvmlMemory { version: 2, total: free, reserved: 0, free, used: 1 << 30 });
    SUCCESS
}

#[unsafe(no_mangle)]
extern "C" fn nvmlDeviceGetTemperature(_device: *mut c_void, _sensor: c_uint, degrees: *mut c_uint) -> c_int {
    put(degrees, 40);
    SUCCESS
}

/// Reports fixed percentages for the GPU's compute and memory utilization.
#[unsafe(no_mangle)]
extern "C" fn nvmlDeviceGetUtilizationRates(device: *mut c_void, rates: *mut [c_uint; 2]) -> c_int {
    put(rates, if has_fault("idle", minor(device)) { [0, 0] } else { [30, 20] });
    SUCCESS
}

/// Reports a busy and an idle sample for a GPU that works in bursts, and no samples for any other. A sample is a
/// timestamp and a value.
#[unsafe(no_mangle)]
extern "C" fn nvmlDeviceGetSamples(
    device: *mut c_void,
    _kind: c_uint,
    last_seen: c_ulonglong,
    value_type: *mut c_uint,
    count: *mut c_uint,
    samples: *mut [[c_ulonglong; 2]; 2],
) -> c_int {
    const UNSIGNED_LONG_LONG: c_uint = 3;
    if !has_fault("bursts", minor(device)) {
        return NOT_FOUND;
    }
    put(value_type, UNSIGNED_LONG_LONG);
    put(count, 2);
    if !samples.is_null() {
        put(samples, [[last_seen + 1, 100], [last_seen + 2, 0]]);
    }
    SUCCESS
}

#[unsafe(no_mangle)]
extern "C" fn nvmlDeviceGetPowerUsage(_device: *mut c_void, milliwatts: *mut c_uint) -> c_int {
    put(milliwatts, 100_000);
    SUCCESS
}

#[unsafe(no_mangle)]
extern "C" fn nvmlDeviceGetTotalEccErrors(
    device: *mut c_void,
    _kind: c_uint,
    _since: c_uint,
    count: *mut c_ulonglong,
) -> c_int {
    put(count, has_fault("ecc", minor(device)).into());
    SUCCESS
}

#[unsafe(no_mangle)]
extern "C" fn nvmlDeviceGetCurrentClocksThrottleReasons(
    device: *mut c_void,
    reasons: *mut c_ulonglong,
) -> c_int {
    const IDLE: c_ulonglong = 0x1;
    const THERMAL: c_ulonglong = 0x20;
    put(reasons, if has_fault("hot", minor(device)) { THERMAL } else { IDLE });
    SUCCESS
}

#[unsafe(no_mangle)]
extern "C" fn nvmlDeviceGetMigMode(_device: *mut c_void, now: *mut c_uint, next: *mut c_uint) -> c_int {
    let mode = setting("parts").unwrap_or(0);
    put(now, mode);
    put(next, mode);
    SUCCESS
}

/// Reports that a GPU's registration with the NVSwitch fabric is in progress, or else that it has completed.
#[unsafe(no_mangle)]
extern "C" fn nvmlDeviceGetGpuFabricInfo(device: *mut c_void, info: *mut [u8; 25]) -> c_int {
    let mut fields = [0; 25];
    fields[24] = if has_fault("fabric", minor(device)) { 2 } else { 3 };
    put(info, fields);
    SUCCESS
}

/// NVML's `nvmlFieldValue_t`, with an `unsigned int` as the value.
#[repr(C)]
struct FieldValue {
    field: c_uint,
    scope: c_uint,
    times: [i64; 2],
    value_type: c_uint,
    result: c_int,
    value: c_uint,
}

/// Reports whether rows of memory await remapping. All other fields are 0.
#[unsafe(no_mangle)]
extern "C" fn nvmlDeviceGetFieldValues(device: *mut c_void, count: c_uint, fields: *mut FieldValue) -> c_int {
    const REMAPPED_PENDING: c_uint = 144;
    const UNSIGNED_INT: c_uint = 1;
    // SAFETY: the caller passes an array of `count` initialized fields.
    for field in unsafe { std::slice::from_raw_parts_mut(fields, count as usize) } {
        let is_set = field.field == REMAPPED_PENDING && has_fault("remap", minor(device));
        (field.value_type, field.result, field.value) = (UNSIGNED_INT, SUCCESS, is_set.into());
    }
    SUCCESS
}
