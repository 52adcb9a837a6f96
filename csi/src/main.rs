//! `kos-csi`, the Container Storage Interface (CSI) driver that `kos csi` executes. It provides Kubernetes
//! volumes as directories with quotas, and bind-mounts them for pods.
//!
//! The driver uses only files under the kosfs mount and keeps no state of its own, so it can be restarted at
//! any time.
//!
//! The main modules are:
//!
//! - `server` accepts gRPC requests, and `calls` implements them.
//! - `validate` checks the arguments.
//! - `volumes` manages the directories.
//! - `mounts` manages the bind mounts.

mod authority;
mod bind;
mod calls;
mod mounts;
mod server;
mod validate;
mod volumes;

use std::path::PathBuf;
use std::process::ExitCode;

use clap::Parser;

use self::calls::Driver;
use self::volumes::Volumes;

/// Give Kubernetes volumes: directories of the cluster, with their sizes as quotas
#[derive(Debug, Parser)]
#[command(name = "kos-csi", version)]
struct Args {
    /// Where kosfs is mounted
    #[arg(long, value_name = "DIR", env = "KOS_MOUNT", default_value = "/kos")]
    mount: PathBuf,
    /// Unix socket to listen on
    #[arg(long, value_name = "PATH", env = "CSI_ENDPOINT")]
    #[arg(default_value = "/var/lib/kubelet/plugins/csi.kosfs/csi.sock")]
    endpoint: String,
    /// Register with the kubelet, which replaces the sidecar node-driver-registrar
    #[arg(long)]
    register: bool,
}

fn main() -> ExitCode {
    match run(&Args::parse()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(why) => {
            kos_types::log_line(format_args!("kos csi: {why}"));
            ExitCode::FAILURE
        }
    }
}

fn run(args: &Args) -> Result<(), String> {
    if !rustix::process::geteuid().is_root() {
        return Err("the driver needs root to mount volumes and set quotas; run `sudo kos csi`".to_owned());
    }
    let mount = std::path::absolute(&args.mount).map_err(|e| format!("{}: {e}", args.mount.display()))?;
    let socket = validate::socket(&args.endpoint)?;
    let registration = args.register.then(|| validate::registration_socket(socket)).transpose()?;
    let listeners = [socket]
        .into_iter()
        .chain(registration.as_deref())
        .map(|socket| {
            server::listen(socket).map_err(|e| format!("cannot listen at {}: {e}", socket.display()))
        })
        .collect::<Result<_, _>>()?;
    kos_types::log_line(format_args!("kos csi: {} listens at {}", calls::NAME, socket.display()));
    let driver = Driver::new(Volumes::new(mount), args.register.then(|| socket.display().to_string()));
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.map_err(|e| format!("cannot start: {e}"))?;
    runtime.block_on(server::serve(listeners, driver)).map_err(|e| format!("cannot listen: {e}"))
}
