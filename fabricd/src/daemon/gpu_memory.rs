//! `fabricd gpu-memory`, which runs as two processes. The server holds files in GPU memory for programs. Its
//! supervisor restarts the server if it is killed. Both keep running across restarts and upgrades of the
//! daemon.

use std::io::{self, ErrorKind};
use std::os::unix::process::CommandExt as _;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use clap::Parser;
use kos_kernels::gpu_memory::{listen, socket};
use kos_types::{Error, Kind, Result};

use crate::gpus;
use crate::process::{raise_open_file_limit, watch_signals};

/// The command-line argument that selects this mode of `fabricd`.
pub(crate) const MODE: &str = "gpu-memory";
const SUPERVISED_FLAG: &str = "--kept";
/// The delay before a killed GPU memory process is restarted.
const RESTART_DELAY: Duration = Duration::from_millis(200);

/// Keeps a node's sealed files in GPU memory.
#[derive(Debug, Parser)]
#[command(name = "fabricd gpu-memory", version)]
pub(crate) struct Args {
    /// The node's data directory.
    #[arg(long)]
    state: PathBuf,
    /// The number of bytes to use on each GPU.
    #[arg(long)]
    tier_gpu: u64,
    /// Run as the server itself. Without this option, the process starts the server.
    #[arg(long, hide = true)]
    kept: bool,
}

/// Runs `fabricd gpu-memory` until a signal arrives. With `--kept`, this process is the server that holds
/// files in GPU memory. Without that option, it starts and supervises the server.
///
/// # Errors
/// If the process cannot start.
pub(crate) fn run(args: &Args) -> Result<()> {
    let failed = |e: io::Error| Error::io("GPU memory", &e);
    if args.kept { serve(args, failed) } else { supervise().map_err(failed) }
}

/// Runs the GPU memory process, and restarts it whenever it is killed. The files that it held are reloaded on
/// demand.
fn supervise() -> io::Result<()> {
    loop {
        let mut command = Command::new("/proc/self/exe");
        command.arg0("fabricd").args(std::env::args_os().skip(1)).arg(SUPERVISED_FLAG).stdin(Stdio::null());
        let ended = command.status()?;
        // Restart the child only if a signal killed it. A child that returns an exit code was either asked to
        // stop or unable to start. In the second case, it has already logged the reason.
        if ended.code().is_some() {
            return Ok(());
        }
        kos_types::log!("fabricd: the GPU memory process exited ({ended}); restarting it");
        thread::sleep(RESTART_DELAY);
    }
}

fn serve(args: &Args, failed: impl Fn(io::Error) -> Error) -> Result<()> {
    raise_open_file_limit()?;
    let (ends, ended) = mpsc::channel();
    watch_signals(ends)?;
    let listener = match listen(&socket(&args.state).map_err(&failed)?) {
        // Exit without an error, because another instance is already running. This happens if two `kos`
        // commands each start one.
        Err(e) if e.kind() == ErrorKind::WouldBlock => return Ok(()),
        listener => listener.map_err(&failed)?,
    };
    let gpus = gpus::find();
    if gpus.is_empty() {
        listener.close().map_err(&failed)?;
        return Err(Error::new(
            Kind::Unsupported,
            "GPU memory: no usable GPU was found; only NVIDIA's GPUs can hold files",
        ));
    }
    let drained = gpus::drained(&args.state)?;
    let drained: Vec<_> = gpus.iter().map(|gpu| gpu.minor).filter(|minor| drained.contains(minor)).collect();
    let service = listener.serve(gpus, args.tier_gpu).map_err(&failed)?;
    for minor in drained {
        gpus::drain(&args.state, minor, true)?;
    }
    // Wait for a signal. `recv` cannot fail, because the thread that forwards signals keeps its end of the
    // channel open.
    _ = ended.recv();
    service.finish_checkpoints();
    listener.close().map_err(&failed)
}
