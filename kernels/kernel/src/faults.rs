//! Prints an explanation when a compute kernel dies from a signal, for example after an access outside its
//! mapped files.

const MESSAGE: &[u8] =
    b"kernel: the kernel accessed memory outside its files, wrote to a file with direction = \"in\", or \
     divided by zero\n";

/// Installs handlers for SIGSEGV, SIGBUS and SIGFPE that print the likely causes of the crash.
pub(super) fn install_handlers() {
    for signal in [libc::SIGSEGV, libc::SIGBUS, libc::SIGFPE] {
        #[expect(unsafe_code, reason = "no safe wrapper sets a signal's action")]
        // SAFETY: a zeroed `sigaction` is valid, with an empty mask and no flags. The handler makes only
        // async-signal-safe calls.
        unsafe {
            let mut action: libc::sigaction = std::mem::zeroed();
            action.sa_sigaction = say as *const () as usize;
            action.sa_flags = libc::SA_ONSTACK;
            libc::sigaction(signal, &raw const action, std::ptr::null_mut());
        }
    }
}

/// Prints the explanation and restores the signal's default action. When the handler returns, the instruction
/// faults again and the process dies.
#[expect(unsafe_code, reason = "a signal handler needs async-signal-safe libc calls")]
extern "C" fn say(signal: libc::c_int) {
    // SAFETY: the buffer is a constant. A write error is ignored, because it cannot be reported.
    let _ = unsafe { libc::write(2, MESSAGE.as_ptr().cast(), MESSAGE.len()) };
    // SAFETY: `SIG_DFL` restores the default action, so no handler code is installed. This also removes
    // Wasmtime's signal handler, which may have forwarded the signal to this function.
    unsafe { libc::signal(signal, libc::SIG_DFL) };
}
