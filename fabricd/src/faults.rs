//! A test build of the daemon with failpoints, which let tests inject faults. It requires the Cargo feature
//! `faults`, and is never installed. The environment variable `KOS_HASTE` shortens its timeouts.

use std::process::ExitCode;

#[path = "main.rs"]
mod program;

fn main() -> ExitCode {
    if let Ok(haste) = std::env::var("KOS_HASTE") {
        kos_types::set_timeout_divisor(haste.parse().expect("KOS_HASTE: a number above 0"));
    }
    program::main()
}
