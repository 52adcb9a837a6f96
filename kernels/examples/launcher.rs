//! A minimal launcher process through which `NativeExecutor` can run jobs. Its arguments are:
//! 1. A tag that identifies the launcher in the process list.
//! 2. The mount point.
//! 3. The paths to hide from jobs.

use std::io;
use std::path::PathBuf;

use kos_kernels::launch::{SandboxConfig, run};

fn main() -> io::Result<()> {
    let mut args = std::env::args_os().skip(1).map(PathBuf::from);
    let (Some(_), Some(mount)) = (args.next(), args.next()) else {
        return Err(io::Error::other("arguments: WORD MOUNT [HIDDEN…]"));
    };
    run(SandboxConfig::new(mount, args.collect()))
}
