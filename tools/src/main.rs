//! The entry point of `kos`. The implementation is in the library (`kos.rs`), so that the man page generator
//! can share it.

fn main() {
    kos_rpc::version::set_commit(option_env!("KOS_COMMIT"));
    kos_tools::main()
}
