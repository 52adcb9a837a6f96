//! The `fabricd` executable, which `kos up` starts. The implementation is in the library, so that a new commit
//! recompiles only this file.

fn main() -> std::process::ExitCode {
    kos_rpc::version::set_commit(option_env!("KOS_COMMIT"));
    fabricd::main()
}
