//! The daemon for tests that inject faults. It is never installed. The environment variable `KOS_FAULTS` arms
//! its failpoints, and `KOS_HASTE` shortens its timeouts.

fn main() -> std::process::ExitCode {
    if let Ok(haste) = std::env::var("KOS_HASTE") {
        kos_types::set_timeout_divisor(haste.parse().expect("KOS_HASTE: a number above 0"));
    }
    if let Ok(faults) = std::env::var("KOS_FAULTS") {
        kos_store::fault::arm(&faults).expect("KOS_FAULTS");
    }
    kos_rpc::version::set_commit(option_env!("KOS_COMMIT"));
    fabricd::main()
}
