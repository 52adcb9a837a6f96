//! The init process (PID 1) of a full sandbox. It forwards the launcher's signals, reaps orphans, and exits
//! when the job's program exits. Linux then kills all other processes in the PID namespace.
#![expect(unsafe_code, reason = "no safe wrapper waits for signals, or sends one with a value")]

use std::fs::File;
use std::io::{self, Write};
use std::mem::MaybeUninit;
use std::os::fd::AsRawFd;
use std::os::fd::{OwnedFd, RawFd};
use std::os::unix::process::ExitStatusExt;
use std::process::ExitStatus;

use rustix::process::{
    Pid, Signal, WaitOptions, WaitStatus, kill_process, kill_process_group, test_kill_process_group, wait,
};

use crate::AttemptCommand;
use crate::program;

/// The signal with which the launcher asks init to suspend the job. `THAW` resumes it.
pub(super) const FREEZE: Signal = Signal::USR1;
pub(super) const THAW: Signal = Signal::USR2;
/// The signal that asks init to send another signal to the job's program. The number of that other signal is
/// passed as the sigqueue(3) value.
const FORWARD: Signal = Signal::HUP;
const SIGNALS: [Signal; 5] = [Signal::TERM, FREEZE, THAW, FORWARD, Signal::CHILD];

/// Blocks the signals that init waits for. The launcher calls this before forking, so that a signal cannot
/// arrive before init is ready.
pub(super) fn block_signals() -> io::Result<()> {
    set_signal_mask(&SIGNALS)
}

/// Unblocks all signals, because the job's program expects an empty signal mask.
pub(crate) fn unblock_signals() -> io::Result<()> {
    set_signal_mask(&[])
}

fn set_signal_mask(signals: &[Signal]) -> io::Result<()> {
    let set = set_of(signals);
    // SAFETY: `set` is initialized, and the pointer for the old mask may be null.
    let failed = unsafe { libc::pthread_sigmask(libc::SIG_SETMASK, &raw const set, std::ptr::null_mut()) };
    if failed == 0 { Ok(()) } else { Err(io::Error::from_raw_os_error(failed)) }
}

fn set_of(signals: &[Signal]) -> libc::sigset_t {
    let mut set = MaybeUninit::uninit();
    // SAFETY: the pointer is valid, and `sigemptyset` initializes the set.
    unsafe { libc::sigemptyset(set.as_mut_ptr()) };
    for signal in signals {
        // SAFETY: the set is initialized, and the signal number is valid.
        unsafe { libc::sigaddset(set.as_mut_ptr(), signal.as_raw()) };
    }
    // SAFETY: `sigemptyset` initialized the set above.
    unsafe { set.assume_init() }
}

/// Handles signals until all programs have exited or one has failed. After SIGTERM, waits for all of them, so
/// that each can shut down cleanly. SIGTERM ends a shell at once, while its children may still save their state. If that
/// signal has ended a program, init therefore also waits for the program's process group.
///
/// `tmp` stays open, because its lock shows that the job's `/tmp` is in use.
///
/// Returns 0, or the status of the first failure. For a signal, that is 128 plus the signal's number.
pub(super) fn serve(
    mut programs: Vec<Pid>,
    bell: &OwnedFd,
    tmp: Option<&File>,
    error_writer: &mut File,
) -> io::Result<i32> {
    let kept = [error_writer.as_raw_fd(), bell.as_raw_fd()].into_iter().chain(tmp.map(File::as_raw_fd));
    close_others(&mut Vec::from_iter(kept))?;
    let set = set_of(&SIGNALS);
    let (mut outcome, mut is_terminating) = (ExitStatus::default(), false);
    let mut groups = Vec::new();
    loop {
        let mut info = MaybeUninit::<libc::siginfo_t>::zeroed();
        // SAFETY: `set` is initialized, and the `siginfo_t` buffer outlives the call.
        let signal = unsafe { libc::sigwaitinfo(&raw const set, info.as_mut_ptr()) };
        match Signal::from_named_raw(signal) {
            Some(Signal::TERM) => {
                is_terminating = true;
                signal_all(Signal::TERM);
                signal_all(Signal::CONT);
            }
            Some(FREEZE) => signal_all(Signal::STOP),
            Some(FORWARD) => {
                // SAFETY: `siginfo_t` contains only plain data and was zero-initialized. The value is zero if
                // the signal was sent without one.
                let number = unsafe { info.assume_init().si_value() }.sival_ptr.addr();
                if i32::try_from(number).map(AttemptCommand::Tell) == Ok(AttemptCommand::ENTER) {
                    rustix::io::write(bell, &1_u64.to_ne_bytes())?;
                }
                if let Some(forwarded) = i32::try_from(number).ok().and_then(Signal::from_named_raw) {
                    for &program in &programs {
                        // Ignore errors. If the program has exited, SIGCHLD follows.
                        let _ = kill_process(program, forwarded);
                    }
                }
            }
            Some(THAW) => signal_all(Signal::CONT),
            _ => {
                while let Some((pid, status)) = reap_child()? {
                    let Some(at) = programs.iter().position(|&program| program == pid) else { continue };
                    programs.swap_remove(at);
                    if outcome.success() {
                        outcome = ExitStatus::from_raw(status.as_raw());
                    }
                    if is_terminating && status.terminating_signal() == Some(libc::SIGTERM) {
                        groups.push(pid);
                    }
                }
                groups.retain(|&group| test_kill_process_group(group).is_ok());
                if programs.is_empty() && groups.is_empty() || !outcome.success() && !is_terminating {
                    let (exit, reason) = program::describe_exit(outcome);
                    error_writer.write_all(reason.as_bytes())?;
                    return Ok(exit);
                }
            }
        }
    }
}

/// Reaps a child that has exited, if there is one.
fn reap_child() -> io::Result<Option<(Pid, WaitStatus)>> {
    match wait(WaitOptions::NOHANG) {
        Err(rustix::io::Errno::CHILD) => Ok(None),
        reaped => Ok(reaped?),
    }
}

/// Asks a sandbox's init process to send the signal `number` to the job's program.
pub(super) fn signal_program(first: Pid, number: i32) {
    let value = libc::sigval { sival_ptr: std::ptr::without_provenance_mut(number.unsigned_abs() as usize) };
    // SAFETY: the pointer only carries an integer and is never dereferenced. Errors are ignored, because the
    // process may have exited.
    let _ = unsafe { libc::sigqueue(first.as_raw_nonzero().get(), FORWARD.as_raw(), value) };
}

/// Signals every other process in the sandbox's PID namespace, like `kill(-1, signal)`.
fn signal_all(signal: Signal) {
    // Ignore errors, because there may be no processes left.
    let _ = kill_process_group(Pid::INIT, signal);
}

/// Closes all descriptors except the given ones. Descriptors inherited from the launcher would keep its pipes
/// and mounts in use.
pub(super) fn close_others(own: &mut [RawFd]) -> io::Result<()> {
    own.sort_unstable();
    let mut first = 0;
    for end in own.iter().map(|fd| fd.cast_unsigned()).chain([libc::c_uint::MAX - 1]) {
        // SAFETY: the closed descriptors are never used again, and the process exits without dropping their owners.
        if first < end && unsafe { libc::close_range(first, end - 1, 0) } != 0 {
            return Err(io::Error::last_os_error());
        }
        first = end + 1;
    }
    Ok(())
}
