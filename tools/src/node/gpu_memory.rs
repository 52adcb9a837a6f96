//! Starts and stops `fabricd gpu-memory`, the process that holds files in GPU memory. `kos` never replaces
//! that process while it runs, so the files stay loaded across daemon restarts and upgrades.

use crate::cli::{Failure, Outcome, print_error, print_line};
use crate::node::data_dir::DataDir;
use crate::process::daemon;
use crate::process::launch::spawn;
use kos_kernels::gpu_memory::{pending_checkpoints, socket, status};
use rustix::process::Signal;
use std::ffi::OsString;
use std::fs;
use std::io;
use std::thread;
use std::time::{Duration, Instant};

const TIER: &str = "--tier-gpu";
/// The time allowed for startup, which includes the driver's enumeration of the GPUs.
const START_TIMEOUT: Duration = Duration::from_secs(30);
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
const STOP_TIMEOUT: Duration = Duration::from_secs(10);
const POLL: Duration = Duration::from_millis(20);

/// Whether this machine has a GPU, judged by whether a device `/dev/nvidia<N>` exists.
fn has_gpu() -> bool {
    let names = fs::read_dir("/dev")
        .into_iter()
        .flatten()
        .flatten()
        .filter_map(|entry| entry.file_name().into_string().ok());
    names
        .into_iter()
        .any(|name| name.strip_prefix("nvidia").is_some_and(|number| number.parse::<u32>().is_ok()))
}

/// Starts the process that holds files in GPU memory, unless it is already running. `bytes` is its memory
/// limit on each GPU.
pub(crate) fn start(data_dir: &DataDir, bytes: u64) -> Outcome<()> {
    let failed = |error: io::Error| Failure::io("reserve GPU memory for", &data_dir.path, &error);
    if let Some(&pid) = daemon::gpu_memory(data_dir).map_err(failed)?.first() {
        let current = daemon::option_value(pid, TIER).and_then(|bytes| bytes.parse::<u64>().ok());
        if let Some(current) = current.filter(|&current| bytes > 0 && current != bytes) {
            print_line(format_args!(
                "the GPU memory tier stays at {} MiB; to change it, run kos down, then kos up {TIER} SIZE",
                current >> 20
            ));
        }
        return Ok(());
    }
    if bytes == 0 {
        return Ok(());
    }
    if !has_gpu() {
        print_error(format_args!("{TIER}: this machine has no GPU (/dev/nvidia0)"));
        return Ok(());
    }
    let (log, log_end) = data_dir.open_log().map_err(failed)?;
    let args: [OsString; 5] = [
        daemon::GPU_MEMORY.into(),
        "--state".into(),
        data_dir.path.clone().into(),
        TIER.into(),
        bytes.to_string().into(),
    ];
    let mut child = spawn(&args, std::slice::from_ref(data_dir), log)?;
    let (started, socket) = (Instant::now(), socket(&data_dir.path).map_err(failed)?);
    while status(&socket, RESPONSE_TIMEOUT).is_err() {
        let ended = child.try_wait().map_err(failed)?.is_some();
        if ended || started.elapsed() > START_TIMEOUT {
            // The process did not start properly. Print a warning instead of failing, because files can still
            // be read without GPU memory.
            let (what, tail) = (if ended { "ended" } else { "does not answer" }, data_dir.log_tail(log_end));
            print_error(format_args!("the process that holds GPU memory {what}; the log ends with:{tail}"));
            break;
        }
        thread::sleep(POLL);
    }
    Ok(())
}

/// Stops the process that holds files in GPU memory, and returns whether it was running. Its GPU memory is
/// freed, except for parts that other programs are still using.
pub(crate) fn stop(data_dir: &DataDir) -> Outcome<bool> {
    let failed = |error: io::Error| Failure::io("release the GPU memory of", &data_dir.path, &error);
    let pids = daemon::gpu_memory(data_dir).map_err(failed)?;
    if pids.is_empty() {
        return Ok(false);
    }
    let socket = socket(&data_dir.path);
    let mut started = Instant::now();
    let mut has_waited = false;
    pids.iter().try_for_each(|&pid| daemon::signal(pid, data_dir, Signal::TERM)).map_err(failed)?;
    while !daemon::gpu_memory(data_dir).map_err(failed)?.is_empty() {
        // A service that does not answer gets no more time.
        if socket.as_ref().is_ok_and(|socket| pending_checkpoints(socket).is_ok_and(|count| count > 0)) {
            if !std::mem::replace(&mut has_waited, true) {
                print_line("waiting until the checkpoints from kosfs.gpu.save are stored");
            }
            started = Instant::now();
        }
        if started.elapsed() > STOP_TIMEOUT {
            return Err(Failure::new(format!(
                "the process that holds GPU memory (pid {}) did not exit; see the node's log",
                pids[0]
            )));
        }
        thread::sleep(POLL);
    }
    print_line("released the GPU memory");
    Ok(true)
}
