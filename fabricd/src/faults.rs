//! A test build of the daemon with failpoints. It requires the feature `faults`, and is never installed.
//! `KOS_HASTE` shortens its timeouts, and `KOS_OLDER` emulates a version that does not understand Raft
//! messages.

use std::process::ExitCode;

#[path = "main.rs"]
mod program;

fn main() -> ExitCode {
    if let Ok(haste) = std::env::var("KOS_HASTE") {
        kos_types::make_haste(haste.parse().expect("KOS_HASTE: a number above 0"));
    }
    if std::env::var_os("KOS_OLDER").is_some() {
        fabricd::speak_older();
    }
    program::main()
}
