//! A kernel that reaches outside of its regions ends by a signal; this says what the signal means.

const SAID: &[u8] =
    b"kernel: the kernel accessed memory outside its files, wrote to a file with direction = \"in\", or \
     divided by zero\n";

/// Say a line when the process is about to end by such a signal.
pub(super) fn tell() {
    for signal in [libc::SIGSEGV, libc::SIGBUS, libc::SIGFPE] {
        #[expect(unsafe_code, reason = "no safe wrapper sets a signal's action")]
        // SAFETY: the action is whole: zeros are an empty mask and no flags. The handler only makes calls that are allowed in one.
        unsafe {
            let mut action: libc::sigaction = std::mem::zeroed();
            action.sa_sigaction = say as *const () as usize;
            action.sa_flags = libc::SA_ONSTACK;
            libc::sigaction(signal, &raw const action, std::ptr::null_mut());
        }
    }
}

/// Once it returns, the same instruction fails again, and the signal's own action ends the process.
#[expect(unsafe_code, reason = "little else may be called in a signal's handler")]
extern "C" fn say(signal: libc::c_int) {
    // SAFETY: the bytes are constant. Nothing can be done when they cannot be written.
    let _ = unsafe { libc::write(2, SAID.as_ptr().cast(), SAID.len()) };
    // SAFETY: no handler is installed. Wasmtime's, which may be in front of this one, goes too.
    unsafe { libc::signal(signal, libc::SIG_DFL) };
}
