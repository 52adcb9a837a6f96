//! The daemon with failpoints, for tests: built only with the feature `faults`, never installed. `KOS_HASTE` shortens its waits;
//! with `KOS_OLDER` a node knows no messages of the cluster's record.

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
