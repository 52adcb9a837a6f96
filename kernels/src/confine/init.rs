//! The first process of a job in the full sandbox. It passes orders on, takes up what others leave, and ends when
//! the job's program does; then the kernel ends everything else in there.
#![expect(unsafe_code, reason = "no safe wrapper waits for signals, or sends one with a value")]

use std::fs::File;
use std::io::{self, Write};
use std::mem::MaybeUninit;
use std::os::fd::AsRawFd;
use std::os::unix::process::ExitStatusExt;
use std::process::ExitStatus;

use rustix::process::{Pid, Signal, WaitOptions, kill_process, kill_process_group, wait};

use crate::program;

/// What the launcher sends, and that a child ended. All of them wait until they are asked for.
pub(super) const FREEZE: Signal = Signal::USR1;
pub(super) const THAW: Signal = Signal::USR2;
/// With the number of a signal for the program.
const TELL: Signal = Signal::HUP;
const SIGNALS: [Signal; 5] = [Signal::TERM, FREEZE, THAW, TELL, Signal::CHILD];

/// Have them wait. For the launcher too: they may come before this process has begun.
pub(super) fn hold_signals() -> io::Result<()> {
    hold(&SIGNALS)
}

/// For the program, which expects none to be held.
pub(crate) fn release_signals() -> io::Result<()> {
    hold(&[])
}

fn hold(signals: &[Signal]) -> io::Result<()> {
    let set = set_of(signals);
    // SAFETY: the set is whole, and the old one is not wanted.
    let failed = unsafe { libc::pthread_sigmask(libc::SIG_SETMASK, &raw const set, std::ptr::null_mut()) };
    if failed == 0 { Ok(()) } else { Err(io::Error::from_raw_os_error(failed)) }
}

fn set_of(signals: &[Signal]) -> libc::sigset_t {
    let mut set = MaybeUninit::uninit();
    // SAFETY: this makes the set whole.
    unsafe { libc::sigemptyset(set.as_mut_ptr()) };
    for signal in signals {
        // SAFETY: the set is whole, and the signal one that there is.
        unsafe { libc::sigaddset(set.as_mut_ptr(), signal.as_raw()) };
    }
    // SAFETY: it was made whole above.
    unsafe { set.assume_init() }
}

/// Until the program ends; then its exit status, as shells have it.
pub(super) fn serve(program: Pid, tell_why: &mut File) -> io::Result<i32> {
    close_others(tell_why)?;
    let set = set_of(&SIGNALS);
    loop {
        let mut about = MaybeUninit::<libc::siginfo_t>::zeroed();
        // SAFETY: the set is whole, and what is told of the signal has room until the call is over.
        let signal = unsafe { libc::sigwaitinfo(&raw const set, about.as_mut_ptr()) };
        match Signal::from_named_raw(signal) {
            Some(Signal::TERM) => {
                tell_all(Signal::TERM);
                tell_all(Signal::CONT);
            }
            Some(FREEZE) => tell_all(Signal::STOP),
            Some(TELL) => {
                // SAFETY: it holds numbers only, for which zeros are whole; a signal that was sent without a value has none there.
                let number = unsafe { about.assume_init().si_value() }.sival_ptr.addr();
                if let Some(told) = i32::try_from(number).ok().and_then(Signal::from_named_raw) {
                    // Its end is heard of next.
                    let _ = kill_process(program, told);
                }
            }
            Some(THAW) => tell_all(Signal::CONT),
            _ => {
                while let Some((pid, status)) = wait(WaitOptions::NOHANG)? {
                    if pid == program {
                        let (exit, reason) = program::how_it_ended(ExitStatus::from_raw(status.as_raw()));
                        tell_why.write_all(reason.as_bytes())?;
                        return Ok(exit);
                    }
                }
            }
        }
    }
}

/// Have a job's first process pass a signal on to its program.
pub(super) fn tell_program(first: Pid, number: i32) {
    let value = libc::sigval { sival_ptr: std::ptr::without_provenance_mut(number.unsigned_abs() as usize) };
    // SAFETY: nothing is read through the pointer, which is a number. The process may have ended.
    let _ = unsafe { libc::sigqueue(first.as_raw_nonzero().get(), TELL.as_raw(), value) };
}

/// All in this job but this process, which has no other to reach.
fn tell_all(signal: Signal) {
    // Nobody may be left.
    let _ = kill_process_group(Pid::INIT, signal);
}

/// It has copies of all that the launcher had open, and would keep pipes and mounts in use.
pub(super) fn close_others(own: &impl AsRawFd) -> io::Result<()> {
    let own = own.as_raw_fd().cast_unsigned();
    for (first, last) in [(0, own - 1), (own + 1, libc::c_uint::MAX)] {
        // SAFETY: nothing here uses these descriptors any more, and this process ends without dropping what had them.
        if unsafe { libc::close_range(first, last, 0) } != 0 {
            return Err(io::Error::last_os_error());
        }
    }
    Ok(())
}
