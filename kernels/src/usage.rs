//! Collects the resource usage of exited processes.
#![expect(unsafe_code, reason = "no safe wrapper exists for wait4")]

use std::fs;
use std::io;
use std::mem::MaybeUninit;
use std::os::unix::process::ExitStatusExt;
use std::process::ExitStatus;

use rustix::process::{Pid, WaitId, WaitIdOptions, waitid};

use kos_types::Usage;

/// Waits for a child to exit, reaps it, and returns its exit status and resource usage.
pub(crate) fn reap(child: Pid) -> io::Result<(ExitStatus, Usage)> {
    waitid(WaitId::Pid(child), WaitIdOptions::EXITED | WaitIdOptions::NOWAIT)?;
    // Read the I/O counters before reaping, which removes the process from `/proc`.
    let bytes = fs::read_to_string(format!("/proc/{}/io", child.as_raw_nonzero())).unwrap_or_default();
    let count =
        |name| bytes.lines().find_map(|line| line.strip_prefix(name)?.trim().parse().ok()).unwrap_or(0);
    let mut status = 0;
    let mut used = MaybeUninit::<libc::rusage>::zeroed();
    // SAFETY: both output pointers refer to locals that outlive the call.
    let reaped = unsafe { libc::wait4(child.as_raw_nonzero().get(), &raw mut status, 0, used.as_mut_ptr()) };
    if reaped < 0 {
        return Err(io::Error::last_os_error());
    }
    // SAFETY: `rusage` contains only integers, and was zero-initialized.
    let used = unsafe { used.assume_init() };
    let millis = |time: libc::timeval| time.tv_sec.unsigned_abs() * 1000 + time.tv_usec.unsigned_abs() / 1000;
    let usage = Usage {
        cpu_ms: millis(used.ru_utime) + millis(used.ru_stime),
        mem_bytes: used.ru_maxrss.unsigned_abs() * 1024,
        read_bytes: count("rchar:"),
        written_bytes: count("wchar:"),
    };
    Ok((ExitStatus::from_raw(status), usage))
}

/// Formats a size as in a job specification, such as `64M`.
pub(crate) fn format_size(bytes: u64) -> String {
    let unit =
        [(30, "G"), (20, "M"), (10, "K")].into_iter().find(|(shift, _)| bytes.trailing_zeros() >= *shift);
    unit.filter(|_| bytes > 0)
        .map_or_else(|| bytes.to_string(), |(shift, name)| format!("{}{name}", bytes >> shift))
}
